//! Chooses the members of each stage.
//!
//! Only *affected* sites become members: a site whose bundle is the same in both revisions would pass a gate without
//! testing anything.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::parts::{Part, changed_assignments};
use super::policy::Scope;
use crate::digest::Digest;
use crate::fleet::blob::BlobRef;
use crate::fleet::desired::{Comparison, Revision, RevisionId};
use crate::fleet::registry::Site;
use crate::fleet::release::transfer::part_of_item;
use crate::fleet::report::{Attribution, Report};
use crate::fleet::{Labels, selects};
use crate::state::tables::UnixMs;

/// The hub's information about an admitted site.
#[derive(Clone, Debug, Default)]
pub struct SiteFacts {
    /// The site's record in the registry.
    pub record: Arc<Site>,
    /// The site's latest report. `None` while the site is offline.
    pub report: Option<Arc<Report>>,
    /// What the hub has concluded from the site's successive reports.
    pub attribution: Arc<Attribution>,
    /// Whether the site may not be changed now, because it is outside its maintenance window. Such a site does not
    /// become a member, and a stage that needs it waits without a timeout.
    pub is_outside_window: bool,
    /// When the site's maintenance window opens. `None` if `is_outside_window` is false, or if the window cannot open.
    pub window_opens_ms: Option<UnixMs>,
}

/// All admitted sites, by name.
pub type Sites = BTreeMap<String, SiteFacts>;

/// The maximum number of members of a count-based stage, as a multiple of the stage's size. A stage replaces a member
/// that has not tested the revision, but the replacement may not test the revision either. Without this limit, repeated
/// replacements could spread the revision through the fleet.
const MEMBERS_PER_STAGE_SLOT_MAX: usize = 3;

/// The current members of all stages.
#[derive(Default)]
pub(super) struct Membership<'a> {
    pub names: BTreeSet<&'a str>,
    /// The number of members that can test the revision later, such as when their nodes return.
    pub untested: usize,
    /// The number of members that cannot test the revision.
    pub untestable: usize,
    /// The number of sites that have left the current stage, because they were removed or are no longer affected.
    pub withdrawn: usize,
    /// The untested part of the revision, if the current stage was added to test such a part.
    pub part: Option<Part>,
    /// The number of members that are ignored when the current stage is filled. The other counts in this struct exclude
    /// these members. A stage that was added to test a part ignores the members of earlier stages.
    pub uncounted: usize,
}

impl Membership<'_> {
    /// The number of members whose nodes run the revision, or will run it. Excludes the `uncounted` members.
    fn exposed(&self) -> usize {
        self.names.len() - self.uncounted - self.untestable
    }

    /// Whether any member is untested, untestable or withdrawn. If so, even a filled stage may add a replacement.
    pub(super) fn needs_replacements(&self) -> bool {
        self.untested + self.untestable + self.withdrawn > 0
    }
}

/// The affected sites, in the order in which stages take them.
pub(super) struct Candidates {
    from: RevisionId,
    names: Vec<String>,
    /// The same names, for lookups.
    name_set: BTreeSet<String>,
    /// One `Part` for each distinct site selector among the shared assignments that differ between the revisions. An
    /// assignment that selects all sites has no part.
    pub assignments: BTreeSet<Part>,
    /// Whether the new revision has a release that the old one lacks.
    pub has_new_release: bool,
}

/// Returns each release of a revision, with the sites that get it.
fn release_assignments(revision: &Revision) -> BTreeSet<(&str, &Labels, BlobRef)> {
    let mut found = BTreeSet::new();
    for assignment in &revision.assignments {
        let releases = assignment.items.iter().filter(|item| part_of_item(item.kind, &item.name).is_some());
        found.extend(releases.map(|item| (assignment.name.as_str(), &assignment.sites, item.content)));
    }
    found
}

impl Candidates {
    /// Lists the sites that the change from `from` to `to` affects. The order is the same in every rollout, so a
    /// repeated attempt reaches the same sites first. The order is not alphabetical, because similar names often mean
    /// similar sites.
    pub(super) fn new(from: &Revision, to: &Revision, sites: &Sites) -> Candidates {
        let mut comparison = Comparison::new(from, to);
        let affected = sites.iter().filter(|(name, site)| comparison.affects(name, &site.record.labels));
        let mut names: Vec<String> = affected.map(|(name, _)| name.clone()).collect();
        names.sort_by_cached_key(|name| Digest::of(name.as_bytes()));
        Candidates {
            from: from.id,
            name_set: names.iter().cloned().collect(),
            names,
            assignments: changed_assignments(from, to),
            has_new_release: !release_assignments(to).is_subset(&release_assignments(from)),
        }
    }

    pub(super) fn len(&self) -> usize {
        self.names.len()
    }

    pub(super) fn contains(&self, site: &str) -> bool {
        self.name_set.contains(site)
    }

    /// The sites in a stage's scope that are not members yet, whether or not they are online.
    pub(super) fn non_members_in_scope<'a>(
        &'a self,
        scope: &Scope,
        members: &BTreeSet<&str>,
        sites: &'a Sites,
    ) -> impl Iterator<Item = (&'a str, &'a SiteFacts)> {
        let others = self.names.iter().filter(|name| !members.contains(name.as_str()));
        others.filter_map(|name| Some((name.as_str(), sites.get(name)?))).filter(move |(name, site)| match scope {
            Scope::Labels(selector) => selects(selector, name, &site.record.labels),
            Scope::Total(_) => true,
        })
    }

    /// The sites that the current stage could add, if they were ready.
    pub(super) fn eligible<'a>(
        &'a self,
        scope: &Scope,
        members: &Membership<'_>,
        sites: &'a Sites,
    ) -> impl Iterator<Item = (&'a str, &'a SiteFacts)> {
        let others = self.non_members_in_scope(scope, &members.names, sites);
        others.filter(|(name, site)| members.part.as_ref().is_none_or(|part| part.reaches(name, site)))
    }

    fn runs_stable_revision(&self, report: &Report) -> bool {
        report.applied == self.from && report.converged
    }

    /// Whether a site could be changed now, but is still applying the stable revision. The report of such a site cannot
    /// serve as a baseline, because problems of the stable revision may still appear.
    pub(super) fn is_lagging(&self, site: &SiteFacts) -> bool {
        let has_refused = |report: &Report| {
            report.rejected.as_ref().is_some_and(|rejected| rejected.revision == self.from)
                || report.details.reverted.as_ref().is_some_and(|reverted| reverted.revision == self.from)
        };
        !site.is_outside_window
            && site.report.as_deref().is_some_and(|report| !self.runs_stable_revision(report) && !has_refused(report))
    }

    /// The number of members that a stage should have. This total includes the members of earlier stages, unless the
    /// stage was added to test a part of the revision.
    fn places(&self, scope: &Scope, members: &Membership<'_>) -> usize {
        match scope {
            _ if members.part.is_some() => 1,
            Scope::Labels(_) => usize::MAX,
            Scope::Total(amount) => amount.count_rounded_up(self.len()),
        }
    }

    /// The number of sites that a stage still needs. A member that has tested nothing does not count toward the stage's
    /// size.
    pub(super) fn vacancies(&self, scope: &Scope, members: &Membership<'_>) -> usize {
        self.places(scope, members).saturating_sub(members.exposed() - members.untested)
    }

    /// Returns the sites that a stage would add, assuming that all `members` have tested the revision.
    pub(super) fn select_new_members<'a>(
        &'a self,
        scope: &Scope,
        members: &BTreeSet<&str>,
        sites: &'a Sites,
    ) -> Vec<(&'a str, &'a Report)> {
        self.select(scope, &Membership { names: members.clone(), ..Membership::default() }, sites, &|_| false)
    }

    /// Returns the online sites that a stage can add now, with the reports that become their baselines. A site that is
    /// still applying the stable revision qualifies only if `is_stuck` returns true, which means that the site has had
    /// enough time to apply that revision.
    ///
    /// Sites that run the stable revision on all their nodes come first. Among those, sites without problems come
    /// first. A site with absent nodes never replaces an untested member. Otherwise one stage would spread to the whole
    /// fleet at night, when nodes are shut down.
    pub(super) fn select<'a>(
        &'a self,
        scope: &Scope,
        members: &Membership<'_>,
        sites: &'a Sites,
        is_stuck: &dyn Fn(&str) -> bool,
    ) -> Vec<(&'a str, &'a Report)> {
        let mut available: Vec<(&str, &Report)> = self
            .eligible(scope, members, sites)
            .filter(|(name, site)| !site.is_outside_window && (!self.is_lagging(site) || is_stuck(name)))
            .filter_map(|(name, site)| Some((name, site.report.as_deref()?)))
            .collect();
        available.sort_by_key(|(_, report)| {
            (!self.runs_stable_revision(report), report.details.has_absent_nodes, report.fault_count() > 0)
        });
        let (places, exposed) = (self.places(scope, members), members.exposed());
        let capacity = self
            .vacancies(scope, members)
            .min(places.saturating_mul(MEMBERS_PER_STAGE_SLOT_MAX).saturating_sub(exposed));
        let mut selected = Vec::new();
        for (name, report) in available {
            let limit = if report.details.has_absent_nodes { places.saturating_sub(exposed) } else { capacity };
            if selected.len() < limit {
                selected.push((name, report));
            }
        }
        selected
    }
}

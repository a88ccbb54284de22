//! Chooses the members of each stage.
//!
//! Only *affected* sites become members: a site whose bundle is the same in both revisions would pass a gate without
//! testing anything.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use agent_compat::sort::CompactSort;
use agent_core::digest::Digest;
use agent_core::labels::{Labels, matches_selector};
use agent_core::state::blob::BlobRef;
use agent_core::state::bundle::RevisionId;
use agent_core::state::tables::UnixMs;
use agent_fleet_records::desired::{Revision, RevisionComparison};
use agent_fleet_records::registry::Site;
use agent_fleet_records::release::transfer::release_part_for_bundle_item;
use agent_fleet_records::report::{ProblemAttribution, Report};
use agent_fleet_records::rollout::{RevisionPart, StageScope};

use super::revision_parts::{applies_to_site, revision_parts_for_site_groups};

/// The hub's information about an admitted site.
#[derive(Clone, Debug, Default)]
pub struct SiteFacts {
    /// The site's record in the registry.
    pub record: Arc<Site>,
    /// The site's latest report. `None` while the site is offline.
    pub report: Option<Arc<Report>>,
    /// The hub's conclusions about which of the site's problems started with a revision, drawn from successive reports.
    pub attribution: Arc<ProblemAttribution>,
    /// Whether the site is outside its maintenance window. Such a site must not be changed now, so it does not join the
    /// rollout. If a stage needs this site, the stage waits without a timeout.
    pub is_outside_window: bool,
    /// When the site's maintenance window opens. `None` if `is_outside_window` is false, or if the window cannot open.
    pub window_opens_ms: Option<UnixMs>,
}

/// All admitted sites, by name.
pub type Sites = BTreeMap<String, SiteFacts>;

/// A stage that is given as a number or percentage may grow to this multiple of its planned size.
///
/// A stage grows when one of its sites does not try out the revision, for example because its nodes are switched off.
/// The stage then adds another site, whose nodes may be off too. Without this limit, the revision could spread through
/// the whole fleet in this way.
const STAGE_GROWTH_FACTOR_MAX: usize = 3;

/// The current members of all stages.
#[derive(Default)]
pub(super) struct RolloutMembership<'a> {
    pub names: BTreeSet<&'a str>,
    /// The number of sites that have not tried out the revision yet, but can do so later. For example, the nodes that
    /// the revision changes are switched off for the night.
    pub untested: usize,
    /// The number of sites that cannot test the revision. For example, the revision changes only kiosk nodes, and the
    /// site has none.
    pub untestable: usize,
    /// The number of sites that have left the current stage, because they were removed or are no longer affected.
    pub withdrawn: usize,
    /// Set if the controller has inserted the current stage to try out an untested change at one site. The value
    /// identifies that change.
    pub part: Option<RevisionPart>,
    /// The number of members from earlier stages that do not count toward the size of the current stage.
    ///
    /// This is normally zero, because the size of a stage includes all earlier stages. But an inserted stage (`part` is
    /// set) needs one site of its own, so it ignores all earlier members. They still appear in `names`, but not in the
    /// other counts of this struct.
    pub uncounted: usize,
}

impl RolloutMembership<'_> {
    /// The number of member sites whose nodes run the revision, or will run it. This leaves out the sites that cannot
    /// try the revision (`untestable`). In an inserted stage, it also leaves out the members of earlier stages
    /// (`uncounted`).
    fn count_sites_running_revision(&self) -> usize {
        self.names.len() - self.uncounted - self.untestable
    }

    /// Whether the stage should add more sites, even if it has already reached its planned size.
    ///
    /// Some members cannot show whether the revision works: they have not tried it yet, are unable to try it, or have
    /// left the stage. Other sites must then take their place.
    pub(super) fn needs_replacement_sites(&self) -> bool {
        self.untested + self.untestable + self.withdrawn > 0
    }
}

/// The sites that the new revision affects, in the order in which they join the rollout.
pub(super) struct CandidateSites {
    from: RevisionId,
    names: Vec<String>,
    /// The contents of `names` as a set, for lookups.
    name_set: BTreeSet<String>,
    /// The site selectors, such as `region=north`, of the `assignment` blocks that the new revision adds, changes or
    /// removes. Blocks that select all sites are left out, and so are `site` blocks, which configure a single site.
    pub changed_site_selectors: BTreeSet<RevisionPart>,
    /// Whether the new revision has a release that the old one lacks.
    pub has_new_release: bool,
}

/// Returns each release of a revision, with the sites that get it.
fn releases_with_selectors(revision: &Revision) -> BTreeSet<(&str, &Labels, BlobRef)> {
    let mut found = BTreeSet::new();
    for assignment in &revision.assignments {
        let releases =
            assignment.items.iter().filter(|item| release_part_for_bundle_item(item.kind, &item.name).is_some());
        found.extend(releases.map(|item| (assignment.name.as_str(), &assignment.sites, item.content)));
    }
    found
}

impl CandidateSites {
    /// Lists the sites that the change from `from` to `to` affects. The order is the same in every rollout, so a
    /// repeated attempt reaches the same sites first. The order is not alphabetical, because sites with similar names
    /// are often alike, and an early stage should test different kinds of site.
    pub(super) fn new(from: &Revision, to: &Revision, sites: &Sites) -> CandidateSites {
        let mut comparison = RevisionComparison::new(from, to);
        let affected = sites.iter().filter(|(name, site)| comparison.affects_site(name, &site.record.labels));
        let mut names: Vec<String> = affected.map(|(name, _)| name.clone()).collect();
        names.compact_sort_by_cached_key(|name| Digest::of(name.as_bytes()));
        CandidateSites {
            from: from.id,
            name_set: names.iter().cloned().collect(),
            names,
            changed_site_selectors: revision_parts_for_site_groups(from, to),
            has_new_release: !releases_with_selectors(to).is_subset(&releases_with_selectors(from)),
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
        scope: &StageScope,
        members: &BTreeSet<&str>,
        sites: &'a Sites,
    ) -> impl Iterator<Item = (&'a str, &'a SiteFacts)> {
        let others = self.names.iter().filter(|name| !members.contains(name.as_str()));
        others.filter_map(|name| Some((name.as_str(), sites.get(name)?))).filter(move |(name, site)| match scope {
            StageScope::Labels(selector) => matches_selector(selector, name, &site.record.labels),
            StageScope::Total(_) => true,
        })
    }

    /// The sites that qualify for the current stage, whether or not they are ready to be updated now.
    pub(super) fn eligible_for_stage<'a>(
        &'a self,
        scope: &StageScope,
        members: &RolloutMembership<'_>,
        sites: &'a Sites,
    ) -> impl Iterator<Item = (&'a str, &'a SiteFacts)> {
        let others = self.non_members_in_scope(scope, &members.names, sites);
        others.filter(|(name, site)| members.part.as_ref().is_none_or(|part| applies_to_site(part, name, site)))
    }

    fn runs_stable_revision(&self, report: &Report) -> bool {
        report.applied == self.from && report.converged
    }

    /// Whether a site is still applying the stable revision. Always false while the site is outside its maintenance
    /// window.
    ///
    /// Such a site should not join the rollout yet. The rollout records a site's existing problems when the site joins
    /// (`HealthBaseline`). A problem that the stable revision causes after that would be blamed on the new revision.
    pub(super) fn is_applying_stable_revision(&self, site: &SiteFacts) -> bool {
        let has_refused = |report: &Report| {
            report.rejected.as_ref().is_some_and(|rejected| rejected.revision == self.from)
                || report.details.reverted.as_ref().is_some_and(|reverted| reverted.revision == self.from)
        };
        !site.is_outside_window
            && site.report.as_deref().is_some_and(|report| !self.runs_stable_revision(report) && !has_refused(report))
    }

    /// The number of members that a stage should have, including the members of earlier stages.
    ///
    /// The exception is a stage that was inserted to try out an untested change (`RolloutMembership::part`). It needs
    /// exactly one new site, regardless of earlier stages.
    fn wanted_member_count(&self, scope: &StageScope, members: &RolloutMembership<'_>) -> usize {
        match scope {
            _ if members.part.is_some() => 1,
            StageScope::Labels(_) => usize::MAX,
            StageScope::Total(amount) => amount.count_rounded_up(self.len()),
        }
    }

    /// The number of sites that a stage still needs to add. Members that have not tested the revision, or cannot test
    /// it, do not count toward the stage's size.
    pub(super) fn missing_member_count(&self, scope: &StageScope, members: &RolloutMembership<'_>) -> usize {
        self.wanted_member_count(scope, members)
            .saturating_sub(members.count_sites_running_revision() - members.untested)
    }

    /// Predicts which sites a stage will add. `members` are the sites of earlier stages. The prediction assumes that
    /// all of them will test the revision. If some do not, the real stage adds more sites to make up for them.
    pub(super) fn select_new_members<'a>(
        &'a self,
        scope: &StageScope,
        members: &BTreeSet<&str>,
        sites: &'a Sites,
    ) -> Vec<(&'a str, &'a Report)> {
        self.select_sites_for_stage(
            scope,
            &RolloutMembership { names: members.clone(), ..RolloutMembership::default() },
            sites,
            &|_| false,
        )
    }

    /// Returns the online sites that a stage can add now. Each comes with its current report, which becomes its
    /// `HealthBaseline`.
    ///
    /// A site is skipped while it is still applying the stable revision. Once `is_stuck` returns true for the site, it
    /// has had enough time and is no longer skipped.
    ///
    /// Sites are preferred by these criteria, in this order:
    ///
    /// 1. All nodes of the site run the stable revision.
    /// 2. The site has no absent nodes.
    /// 3. The site has no problems.
    ///
    /// A stage may exceed its planned size to make up for members that have not tested the revision. It never adds a
    /// site with absent nodes for that purpose. Otherwise the stage would keep growing at night, when nodes are shut
    /// down everywhere.
    pub(super) fn select_sites_for_stage<'a>(
        &'a self,
        scope: &StageScope,
        members: &RolloutMembership<'_>,
        sites: &'a Sites,
        is_stuck: &dyn Fn(&str) -> bool,
    ) -> Vec<(&'a str, &'a Report)> {
        let mut available: Vec<(&str, &Report)> = self
            .eligible_for_stage(scope, members, sites)
            .filter(|(name, site)| {
                !site.is_outside_window && (!self.is_applying_stable_revision(site) || is_stuck(name))
            })
            .filter_map(|(name, site)| Some((name, site.report.as_deref()?)))
            .collect();
        available.compact_sort_by_key(|(_, report)| {
            (!self.runs_stable_revision(report), report.details.has_absent_nodes, report.failure_count() > 0)
        });
        let places = self.wanted_member_count(scope, members);
        let exposed = members.count_sites_running_revision();
        let capacity = self
            .missing_member_count(scope, members)
            .min(places.saturating_mul(STAGE_GROWTH_FACTOR_MAX).saturating_sub(exposed));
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

//! Chooses the members of each stage.
//!
//! Only *affected* sites become members: a site whose bundle is the same in both revisions would pass a gate without
//! testing anything.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::policy::Scope;
use crate::digest::Digest;
use crate::fleet::desired::{Comparison, Revision, RevisionId};
use crate::fleet::registry::Site;
use crate::fleet::report::Report;
use crate::fleet::selects;

/// The hub's information about an admitted site.
#[derive(Clone, Debug, Default)]
pub struct SiteFacts {
    /// The site's record in the registry.
    pub record: Arc<Site>,
    /// The site's latest report. `None` while the site is offline.
    pub report: Option<Arc<Report>>,
    /// Whether the site may not be changed now, because it is outside its maintenance window. Such a site does not
    /// become a member, and a stage that needs it waits without a timeout.
    pub is_outside_window: bool,
}

/// All admitted sites, by name.
pub type Sites = BTreeMap<String, SiteFacts>;

/// The affected sites, in the order in which stages take them.
pub(super) struct Candidates {
    from: RevisionId,
    names: Vec<String>,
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
        Candidates { from: from.id, names }
    }

    pub(super) fn len(&self) -> usize {
        self.names.len()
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

    /// Returns the sites that a stage can add now, with the reports that become their baselines. A site must be online
    /// and run the previous revision. Otherwise, its report would not show the effect of the change.
    pub(super) fn select_new_members<'a>(
        &'a self,
        scope: &Scope,
        members: &BTreeSet<&str>,
        sites: &'a Sites,
    ) -> Vec<(&'a str, &'a Report)> {
        let capacity = match scope {
            Scope::Labels(_) => usize::MAX,
            Scope::Total(amount) => amount.count_rounded_up(self.len()).saturating_sub(members.len()),
        };
        let online = self
            .non_members_in_scope(scope, members, sites)
            .filter(|(_, site)| !site.is_outside_window)
            .filter_map(|(name, site)| Some((name, site.report.as_deref()?)));
        online.filter(|(_, report)| report.applied == self.from && report.converged).take(capacity).collect()
    }
}

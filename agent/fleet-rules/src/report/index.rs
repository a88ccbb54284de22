//! Keeps the sites grouped and counted as they change, so that a page or a summary does not read the whole fleet.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;

use agent_core::filter::Filter;
use agent_core::state::bundle::RevisionId;
use agent_fleet_records::report::{Health, SiteOverview, SiteQuery, SiteStatus, may_have_failed_after_rollout};
use imbl::OrdMap;

type SitesByName = OrdMap<Arc<str>, Arc<SiteOverview>>;

/// A set of sites that queries often select.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SiteGroup {
    /// Every site in the registry.
    All,
    /// All sites except the removed ones.
    Listed,
    /// The connected sites.
    Online,
    /// The admitted sites that are not connected.
    Offline,
    /// The sites with a device that waits for approval.
    Pending,
    /// The sites that have not applied their desired revision.
    Behind,
    /// The sites that are failing or report a problem, whether or not they are online.
    Troubled,
    /// The sites that the status of a finished rollout may list as failed.
    Suspect,
}

impl SiteGroup {
    const ALL: [SiteGroup; 8] = [
        Self::All,
        Self::Listed,
        Self::Online,
        Self::Offline,
        Self::Pending,
        Self::Behind,
        Self::Troubled,
        Self::Suspect,
    ];

    fn contains(self, site: &SiteOverview) -> bool {
        match self {
            Self::All => true,
            Self::Listed => site.status() != SiteStatus::Removed,
            Self::Online => site.status() == SiteStatus::Online,
            Self::Offline => site.status() == SiteStatus::Offline,
            Self::Pending => !site.record.pending.is_empty(),
            Self::Behind => site.is_behind_desired_revision(),
            Self::Suspect => may_have_failed_after_rollout(site),
            Self::Troubled => {
                site.health() == Health::Failing || site.report.as_ref().is_some_and(|it| !it.onsets.is_empty())
            }
        }
    }

    /// Returns a group that contains every match of `query`, and whether it contains nothing else.
    fn covering(query: &SiteQuery) -> (SiteGroup, bool) {
        let SiteQuery { status, labels, search, failing, behind, service, cause, filter } = query;
        let is_exact =
            labels.is_empty() && search.is_empty() && service.is_none() && filter.as_ref().is_none_or(Filter::is_empty);
        match status {
            _ if *failing || cause.is_some() => (Self::Troubled, false),
            _ if *behind => (Self::Behind, false),
            None => (Self::Listed, is_exact),
            Some(SiteStatus::Online) => (Self::Online, is_exact),
            Some(SiteStatus::Offline) => (Self::Offline, is_exact),
            Some(SiteStatus::Pending) => (Self::Pending, is_exact),
            Some(SiteStatus::Removed) => (Self::All, false),
        }
    }
}

/// The totals of a fleet that are not the size of a [`SiteGroup`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SiteCounts {
    /// The devices that wait for approval.
    pub pending_devices: usize,
    /// The online sites whose health is `failing`.
    pub failing: usize,
    /// The online sites whose health is `warning`.
    pub warning: usize,
    /// The online sites whose health is `incomplete`.
    pub incomplete: usize,
    /// The sites by applied revision.
    pub revisions: BTreeMap<RevisionId, usize>,
    /// The sites by lictor version.
    pub versions: BTreeMap<String, usize>,
}

impl SiteCounts {
    /// Adds a site if `sign` is 1, and subtracts it if `sign` is -1.
    fn adjust(&mut self, site: &SiteOverview, sign: isize) {
        let health = (site.status() == SiteStatus::Online).then(|| site.health());
        for (count, share) in [
            (&mut self.pending_devices, site.record.pending.len()),
            (&mut self.failing, usize::from(health == Some(Health::Failing))),
            (&mut self.warning, usize::from(health == Some(Health::Warning))),
            (&mut self.incomplete, usize::from(health.is_some() && site.current_health() == "incomplete")),
        ] {
            *count = count.saturating_add_signed(sign * share.cast_signed());
        }
        adjust_entry(&mut self.revisions, site.last_report().map(|report| report.applied), sign);
        adjust_entry(&mut self.versions, site.server().map(|server| server.version.clone()), sign);
    }
}

fn adjust_entry<K: Ord>(counts: &mut BTreeMap<K, usize>, key: Option<K>, sign: isize) {
    let Some(key) = key else { return };
    match counts.get(&key).unwrap_or(&0).saturating_add_signed(sign) {
        0 => counts.remove(&key),
        count => counts.insert(key, count),
    };
}

/// The sites of a hub. A clone shares them, so a long query needs no lock.
#[derive(Clone, Debug, Default)]
pub struct SiteIndex {
    groups: [SitesByName; SiteGroup::ALL.len()],
    counts: Arc<SiteCounts>,
}

impl SiteIndex {
    /// Adds, replaces or removes one site.
    pub fn set(&mut self, name: &str, site: Option<SiteOverview>) {
        let old = self.group(SiteGroup::All).get_key_value(name);
        if old.map(|(_, old)| &**old) == site.as_ref() {
            return;
        }
        let (key, old) = old.map_or_else(|| (name.into(), None), |(key, old)| (Arc::clone(key), Some(Arc::clone(old))));
        let new = site.map(Arc::new);
        let counts = Arc::make_mut(&mut self.counts);
        old.iter().for_each(|site| counts.adjust(site, -1));
        new.iter().for_each(|site| counts.adjust(site, 1));
        for group in SiteGroup::ALL {
            let members = &mut self.groups[group as usize];
            if let Some(new) = new.as_ref().filter(|site| group.contains(site)) {
                members.insert(Arc::clone(&key), Arc::clone(new));
            } else if old.as_ref().is_some_and(|site| group.contains(site)) {
                members.remove(name);
            }
        }
    }

    /// Replaces all sites. `sites` must be sorted by name.
    pub fn replace_all(&mut self, sites: Vec<SiteOverview>) {
        let before = self.group(SiteGroup::All).clone();
        let mut before = before.values().peekable();
        for site in sites {
            while let Some(removed) = before.next_if(|old| old.name < site.name) {
                self.set(&removed.name, None);
            }
            if before.next_if(|old| old.name == site.name).is_none_or(|old| **old != site) {
                self.set(&site.name.clone(), Some(site));
            }
        }
        before.for_each(|removed| self.set(&removed.name, None));
    }

    fn group(&self, group: SiteGroup) -> &SitesByName {
        &self.groups[group as usize]
    }

    /// The sites of a group, sorted by name.
    pub fn sites(&self, group: SiteGroup) -> impl ExactSizeIterator<Item = &SiteOverview> {
        self.group(group).values().map(|site| &**site)
    }

    /// The fleet's totals.
    pub fn counts(&self) -> &SiteCounts {
        &self.counts
    }

    /// Returns the number of matching sites, and the first `limit` of them whose names sort after `after`.
    pub fn page(&self, query: &SiteQuery, after: &str, limit: usize) -> (usize, Vec<Arc<SiteOverview>>) {
        let (group, is_exact) = SiteGroup::covering(query);
        let candidates = self.group(group);
        if is_exact {
            let rest = candidates.range::<_, str>((Bound::Excluded(after), Bound::Unbounded));
            return (candidates.len(), rest.take(limit).map(|(_, site)| Arc::clone(site)).collect());
        }
        let matches: Vec<_> = candidates.values().filter(|site| query.matches(site)).collect();
        let first = matches.partition_point(|site| site.name.as_str() <= after);
        (matches.len(), matches.into_iter().skip(first).take(limit).cloned().collect())
    }
}

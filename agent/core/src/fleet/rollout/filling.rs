//! Fills the current stage with members, and decides whether the stage must wait for more sites.

use std::collections::BTreeMap;
use std::time::Duration;

use super::parts::{ADDED_STAGES_MAX, Part, widest_untested_part};
use super::policy::Scope;
use super::record::Rollout;
use super::selection::{Candidates, Membership, SiteFacts, Sites};
use crate::Instant;
use crate::fleet::report::Report;
use crate::fleet::window::WindowWait;
use crate::state::State;
use crate::state::tables::{Collection, Index};

/// The leader's in-memory state for choosing the members of one stage.
pub(super) struct MemberSelector {
    opened_at: Instant,
    /// How long the stage waits for a site that is offline, or that is still applying the stable revision.
    grace_period: Duration,
    /// The affected sites, with the registry index from which the list was computed.
    candidates: Option<(Index, Candidates)>,
    /// For each site in the stage's scope that is still applying the stable revision, the time since which it has been
    /// doing so.
    lagging_since: BTreeMap<String, Instant>,
}

impl MemberSelector {
    pub(super) fn new(now: Instant, grace_period: Duration) -> MemberSelector {
        MemberSelector { opened_at: now, grace_period, candidates: None, lagging_since: BTreeMap::new() }
    }

    /// Recomputes the list of affected sites if the registry has changed. The list is `None` while either revision is
    /// unreadable.
    pub(super) fn refresh_candidates(&mut self, state: &State, rollout: &Rollout, sites: &Sites) {
        let registry = state.documents_change_index(Collection::Site);
        if self.candidates.as_ref().is_none_or(|(index, _)| *index != registry) {
            let revisions = state.revision(rollout.from).zip(state.revision(rollout.to));
            self.candidates = revisions.map(|(from, to)| (registry, Candidates::new(&from, &to, sites)));
        }
    }

    /// Whether the revision affects a site. New labels can change the result during a rollout.
    pub(super) fn is_affected(&self, site: &str) -> bool {
        self.candidates.as_ref().is_none_or(|(_, candidates)| candidates.contains(site))
    }

    pub(super) fn has_new_release(&self) -> bool {
        self.candidates.as_ref().is_some_and(|(_, candidates)| candidates.has_new_release)
    }

    /// Returns the sites that the stage adds now, with the reports that become their baselines.
    pub(super) fn select<'a>(
        &'a mut self,
        now: Instant,
        scope: &Scope,
        members: &Membership<'_>,
        sites: &'a Sites,
    ) -> Vec<(&'a str, &'a Report)> {
        let Some((_, candidates)) = &self.candidates else { return Vec::new() };
        let others = candidates.eligible(scope, members, sites);
        let lagging = others.filter(|(_, site)| candidates.is_lagging(site));
        let since = |name: &str| self.lagging_since.get(name).copied().unwrap_or(now);
        let lagging_since: BTreeMap<String, Instant> =
            lagging.map(|(name, _)| (name.to_owned(), since(name))).collect();
        let is_stuck = |name: &str| lagging_since.get(name).is_some_and(|since| *since + self.grace_period <= now);
        let selected = candidates.select(scope, members, sites, &is_stuck);
        self.lagging_since = lagging_since;
        selected
    }

    /// Describes the sites that the stage must wait for, or returns `None` if it can continue with its members.
    pub(super) fn awaited_sites(
        &self,
        now: Instant,
        rollout: &Rollout,
        members: &Membership<'_>,
        sites: &Sites,
    ) -> Option<String> {
        let Some((_, candidates)) = &self.candidates else {
            return Some(format!("revisions {} and {} to be readable at the hub", rollout.from, rollout.to));
        };
        let stage = &rollout.stages[rollout.stage];
        let others: Vec<(&str, &SiteFacts)> = candidates.eligible(&stage.scope, members, sites).collect();
        let expects_more = stage.counts.total() < stage.expected && now < self.opened_at + self.grace_period;
        // If the stage was added for an untested part of the revision, only online sites are eligible. Other suitable
        // sites may be reconnecting, so the stage may still find members later.
        let may_find_sites = !others.is_empty() || members.part.is_some() && expects_more;
        if !may_find_sites || candidates.vacancies(&stage.scope, members) == 0 {
            // If the stage has lost all its members, wait for another site. Otherwise the next stage would get an
            // untested revision.
            let has_lost_all_members = members.withdrawn > 0 && members.names.is_empty() && candidates.len() > 0;
            return has_lost_all_members
                .then(|| format!("another site with {}, because the sites of this stage are gone", stage.scope));
        }
        let held = others.iter().filter(|(_, site)| site.is_outside_window && site.report.is_some());
        if let Some(names) = summarize_names(held.map(|(name, _)| *name)) {
            return Some(format!("the maintenance window of {names}"));
        }
        let lagging = self.lagging_since.iter().filter(|(_, since)| now < **since + self.grace_period);
        if let Some(names) = summarize_names(lagging.map(|(name, _)| name.as_str())) {
            return Some(format!("{names} to finish applying revision {}", rollout.from));
        }
        // At least one site must test the revision, so the stage waits without a timeout for a site to come online.
        let needs_first_member = match stage.scope {
            Scope::Labels(_) => stage.counts.total() == 0,
            Scope::Total(_) => members.names.is_empty(),
        };
        (needs_first_member || expects_more).then(|| "sites of this stage to be online".to_owned())
    }

    /// Returns a part of the revision that none of the `tested` members runs. An extra stage must test that part before
    /// the next stage starts. Returns `None` if the rollout has no members yet, because the next stage is then the
    /// revision's first test anyway.
    pub(super) fn untested_part(
        &self,
        rollout: &Rollout,
        members: &Membership<'_>,
        tested: &[(&str, &SiteFacts)],
        sites: &Sites,
    ) -> Option<Part> {
        let ((_, candidates), next) = (self.candidates.as_ref()?, rollout.stages.get(rollout.stage + 1)?);
        if members.names.is_empty() || rollout.added_stages.len() >= ADDED_STAGES_MAX {
            return None;
        }
        let next: Vec<_> = candidates.non_members_in_scope(&next.scope, &members.names, sites).collect();
        let members = members.names.iter().filter_map(|name| sites.get(*name));
        widest_untested_part(&candidates.assignments, members, tested, &next)
    }

    /// Summarizes the sites that wait for their maintenance windows. Covers the members and the online candidates.
    pub(super) fn window_wait(&self, rollout: &Rollout, members: &Membership<'_>, sites: &Sites) -> Option<WindowWait> {
        if !sites.values().any(|site| site.is_outside_window) {
            return None;
        }
        let ((_, candidates), scope) = (self.candidates.as_ref()?, &rollout.stages[rollout.stage].scope);
        let others = candidates.eligible(scope, members, sites).map(|(_, site)| site);
        let others = others.filter(|site| !rollout.is_filled && site.report.is_some());
        let has_applied = |site: &SiteFacts| site.report.as_ref().is_some_and(|report| report.applied == rollout.to);
        let members = members.names.iter().filter_map(|name| sites.get(*name));
        let all = members.filter(|site| candidates.has_new_release || !has_applied(site)).chain(others);
        WindowWait::of(all.filter(|site| site.is_outside_window).map(|site| site.window_opens_ms))
    }

    /// The next time after `now` at which the stage stops waiting for a site.
    pub(super) fn deadline(&self, now: Instant) -> Option<Instant> {
        let starts = self.lagging_since.values().copied().chain([self.opened_at]);
        starts.map(|since| since + self.grace_period).filter(|at| *at > now).min()
    }
}

/// Names the first site and counts the others. Returns `None` if there is no site.
fn summarize_names<'a>(mut names: impl Iterator<Item = &'a str>) -> Option<String> {
    let first = names.next()?;
    Some(match names.count() {
        0 => first.to_owned(),
        1 => format!("{first} and 1 other site"),
        others => format!("{first} and {others} other sites"),
    })
}

//! Chooses the sites that join the rollout's current stage, and decides whether the stage must wait for more sites.

use std::collections::BTreeMap;
use std::time::Duration;

use agent_core::Instant;
use agent_core::state::State;
use agent_core::state::tables::{Collection, Index};
use agent_fleet_records::desired::RevisionRecords;
use agent_fleet_records::report::Report;
use agent_fleet_records::rollout::{RevisionPart, Rollout, StageScope};
use agent_fleet_records::window::SitesAwaitingWindow;

use super::revision_parts::{EXTRA_TEST_STAGES_MAX, most_widespread_untested_change};
use super::selection::{CandidateSites, RolloutMembership, SiteFacts, Sites};

/// The leader's in-memory state for choosing the members of one stage.
pub(super) struct StageFiller {
    opened_at: Instant,
    /// How long the stage waits for a site that is offline, or that is still applying the stable revision.
    grace_period: Duration,
    /// A cached list of the sites that the new revision affects. The `Index` is that of the last change to the site
    /// registry when the list was computed. The list is recomputed when that index changes.
    candidates: Option<(Index, CandidateSites)>,
    /// The sites that could join this stage, but are still applying the stable revision. Maps each site's name to the
    /// time at which this was first noticed.
    lagging_since: BTreeMap<String, Instant>,
}

impl StageFiller {
    pub(super) fn new(now: Instant, grace_period: Duration) -> StageFiller {
        StageFiller { opened_at: now, grace_period, candidates: None, lagging_since: BTreeMap::new() }
    }

    /// Recomputes the list of sites that the rollout affects, if the site registry has changed. The list is `None`
    /// while the rollout's old or new revision is unreadable.
    pub(super) fn refresh_affected_sites(&mut self, state: &State, rollout: &Rollout, sites: &Sites) {
        let registry = state.last_document_change_index(Collection::Site);
        if self.candidates.as_ref().is_none_or(|(index, _)| *index != registry) {
            let revisions = state.revision(rollout.from).zip(state.revision(rollout.to));
            self.candidates = revisions.map(|(from, to)| (registry, CandidateSites::new(&from, &to, sites)));
        }
    }

    /// Whether the revision affects a site. New labels can change the result during a rollout.
    pub(super) fn is_site_affected(&self, site: &str) -> bool {
        self.candidates.as_ref().is_none_or(|(_, candidates)| candidates.contains(site))
    }

    pub(super) fn revision_has_new_release(&self) -> bool {
        self.candidates.as_ref().is_some_and(|(_, candidates)| candidates.has_new_release)
    }

    /// Returns the sites to add to the stage now, each with its current report. The site's later health is compared
    /// with that report.
    pub(super) fn select_sites<'a>(
        &'a mut self,
        now: Instant,
        scope: &StageScope,
        members: &RolloutMembership<'_>,
        sites: &'a Sites,
    ) -> Vec<(&'a str, &'a Report)> {
        let Some((_, candidates)) = &self.candidates else { return Vec::new() };
        let others = candidates.eligible_for_stage(scope, members, sites);
        let lagging = others.filter(|(_, site)| candidates.is_applying_stable_revision(site));
        let since = |name: &str| self.lagging_since.get(name).copied().unwrap_or(now);
        let lagging_since: BTreeMap<String, Instant> =
            lagging.map(|(name, _)| (name.to_owned(), since(name))).collect();
        let is_stuck = |name: &str| lagging_since.get(name).is_some_and(|since| *since + self.grace_period <= now);
        let selected = candidates.select_sites_for_stage(scope, members, sites, &is_stuck);
        self.lagging_since = lagging_since;
        selected
    }

    /// Describes what the stage is waiting for, such as "the maintenance window of shop-1". Returns `None` if the stage
    /// can continue with the sites that it has.
    pub(super) fn describe_awaited_sites(
        &self,
        now: Instant,
        rollout: &Rollout,
        members: &RolloutMembership<'_>,
        sites: &Sites,
    ) -> Option<String> {
        let Some((_, candidates)) = &self.candidates else {
            return Some(format!("revisions {} and {} to be readable at the hub", rollout.from, rollout.to));
        };
        let stage = &rollout.stages[rollout.stage];
        let others: Vec<(&str, &SiteFacts)> = candidates.eligible_for_stage(&stage.scope, members, sites).collect();
        let expects_more = stage.counts.total() < stage.expected && now < self.opened_at + self.grace_period;
        // An empty `others` normally means that no site is left to add to the stage, because the list includes offline
        // sites.
        //
        // A stage that was inserted to try out one particular change (`members.part` is set) is different. Its list has
        // only online sites, so a suitable site may still appear when it reconnects.
        let may_find_sites = !others.is_empty() || members.part.is_some() && expects_more;
        if !may_find_sites || candidates.missing_member_count(&stage.scope, members) == 0 {
            // If all sites of this stage have dropped out, wait for a replacement. Otherwise the stage would pass with
            // no members, and the next stage would get a revision that no site has tested.
            let has_lost_all_members = members.withdrawn > 0 && members.names.is_empty() && candidates.len() > 0;
            return has_lost_all_members
                .then(|| format!("another site with {}, because the sites of this stage are gone", stage.scope));
        }
        let held = others.iter().filter(|(_, site)| site.is_outside_window && site.report.is_some());
        if let Some(names) = summarize_site_names(held.map(|(name, _)| *name)) {
            return Some(format!("the maintenance window of {names}"));
        }
        let lagging = self.lagging_since.iter().filter(|(_, since)| now < **since + self.grace_period);
        if let Some(names) = summarize_site_names(lagging.map(|(name, _)| name.as_str())) {
            return Some(format!("{names} to finish applying revision {}", rollout.from));
        }
        // A stage must not pass before the revision has run on at least one site. So if the stage has no site yet, it
        // waits for one to come online, however long that takes.
        let needs_first_member = match stage.scope {
            StageScope::Labels(_) => stage.counts.total() == 0,
            StageScope::Total(_) => members.names.is_empty(),
        };
        (needs_first_member || expects_more).then(|| "sites of this stage to be online".to_owned())
    }

    /// Returns a change that the caller must try out in an extra stage before the next stage starts.
    ///
    /// A revision can contain several changes, each for different sites or nodes. `tested` lists the sites that have
    /// tried the revision so far. A change needs an extra stage if none of those sites runs it, and the next stage
    /// would deliver it to several sites.
    ///
    /// Returns `None` if the rollout has no members yet. Nothing has been tried then, and the next stage acts as the
    /// first one.
    pub(super) fn find_untested_change(
        &self,
        rollout: &Rollout,
        members: &RolloutMembership<'_>,
        tested: &[(&str, &SiteFacts)],
        sites: &Sites,
    ) -> Option<RevisionPart> {
        let (_, candidates) = self.candidates.as_ref()?;
        let next = rollout.stages.get(rollout.stage + 1)?;
        if members.names.is_empty() || rollout.added_stages.len() >= EXTRA_TEST_STAGES_MAX {
            return None;
        }
        let next: Vec<_> = candidates.non_members_in_scope(&next.scope, &members.names, sites).collect();
        let members = members.names.iter().filter_map(|name| sites.get(*name));
        most_widespread_untested_change(&candidates.changed_site_selectors, members, tested, &next)
    }

    /// Summarizes the sites that are waiting for their maintenance windows. A waiting site is either a member of the
    /// rollout, or an online site that could still join the current stage.
    pub(super) fn sites_waiting_for_window(
        &self,
        rollout: &Rollout,
        members: &RolloutMembership<'_>,
        sites: &Sites,
    ) -> Option<SitesAwaitingWindow> {
        if !sites.values().any(|site| site.is_outside_window) {
            return None;
        }
        let (_, candidates) = self.candidates.as_ref()?;
        let scope = &rollout.stages[rollout.stage].scope;
        let others = candidates.eligible_for_stage(scope, members, sites).map(|(_, site)| site);
        let others = others.filter(|site| !rollout.is_filled && site.report.is_some());
        let has_applied = |site: &SiteFacts| site.report.as_ref().is_some_and(|report| report.applied == rollout.to);
        let members = members.names.iter().filter_map(|name| sites.get(*name));
        let all = members.filter(|site| candidates.has_new_release || !has_applied(site)).chain(others);
        SitesAwaitingWindow::from_opening_times(
            all.filter(|site| site.is_outside_window).map(|site| site.window_opens_ms),
        )
    }

    /// Returns the next time after `now` at which the stage stops waiting for a site.
    ///
    /// The stage waits up to `grace_period` for offline sites, and for each site that is still applying the stable
    /// revision.
    pub(super) fn deadline(&self, now: Instant) -> Option<Instant> {
        let starts = self.lagging_since.values().copied().chain([self.opened_at]);
        starts.map(|since| since + self.grace_period).filter(|at| *at > now).min()
    }
}

/// Formats a list of sites as, for example, "shop-1 and 3 other sites". Returns `None` if the list is empty.
fn summarize_site_names<'a>(mut names: impl Iterator<Item = &'a str>) -> Option<String> {
    let first = names.next()?;
    Some(match names.count() {
        0 => first.to_owned(),
        1 => format!("{first} and 1 other site"),
        others => format!("{first} and {others} other sites"),
    })
}

//! Records when each site applied the new revision, and checks those times against the rollout's gates.

use std::collections::BTreeMap;

use agent_core::state::State;
use agent_core::state::bundle::RevisionId;
use agent_core::state::tables::Index;
use agent_fleet_records::applied::AppliedRecords;
use agent_fleet_records::rollout::{Phase, RolloutHead, RolloutRecords};

use super::super::Fleet;
use super::super::model::site_name;
use super::{RolloutPlan, SITE_COUNT, STAGE_WAIT_TIME};

/// The stable revision at the start.
pub(super) const OLD_REVISION: RevisionId = 1;

/// The revision that is rolled out.
pub(super) const NEW_REVISION: RevisionId = 2;

/// The keys that a revision changes together.
pub(super) const KEYS: [&str; 2] = ["config/a", "config/b"];

/// The tolerance for recorded times, in microseconds. Changes are observed only between simulation steps, so they are
/// recorded up to one step late.
const TIMING_TOLERANCE_US: u64 = 2 * super::super::STEP_MS_MAX * 1_000;

#[derive(Debug, Default)]
pub(super) struct RolloutLedger {
    /// The site that is off during the whole rollout.
    pub offline: Option<usize>,
    /// How many changes to the rollout have been seen.
    pub writes: u64,
    /// The newest state of the rollout on any hub server.
    head: Option<RolloutHead>,
    /// The stage of each site in the rollout.
    members: BTreeMap<usize, usize>,
    applied: BTreeMap<usize, RevisionId>,
    /// When each site first applied the new revision.
    updated_us: BTreeMap<usize, u64>,
    /// When each site lost power for the rest of the rollout. Temporary power cuts are not recorded.
    lost_power_us: BTreeMap<usize, u64>,
    /// The Raft index at which each host was last checked.
    checked: BTreeMap<String, Index>,
}

impl RolloutLedger {
    pub(super) fn observe_fleet(&mut self, fleet: &Fleet) -> Result<(), String> {
        let now_us = fleet.ground.clock.elapsed_us();
        for host in &fleet.hosts {
            let Some(state) =
                host.life.as_ref().and_then(|life| life.store()).filter(|store| store.is_ready_for_stale_reads())
            else {
                continue;
            };
            let state = state.snapshot();
            if self.checked.insert(host.name.clone(), state.index) != Some(state.index) {
                match host.node.site() {
                    None => self.observe_hub(&state, now_us)?,
                    Some(site) => self.observe_site(site, &state, now_us)?,
                }
            }
        }
        Ok(())
    }

    fn observe_hub(&mut self, state: &State, now_us: u64) -> Result<(), String> {
        let known = self.head.as_ref().map_or(0, |head| head.index);
        let Some(head) = state.rollout_head().filter(|head| head.index > known && head.rollout.to == NEW_REVISION)
        else {
            return Ok(());
        };
        let members = state.rollout_members(head.rollout.id);
        let stages = (0..SITE_COUNT).filter_map(|site| Some((site, members.get(&site_name(site))?.stage)));
        let members: BTreeMap<usize, usize> = stages.collect();
        if self.members.iter().any(|(site, stage)| members.get(site) != Some(stage)) {
            return Err(format!("durability: the members changed from {:?} to {members:?}", self.members));
        }
        // `reached` is the rollout's current stage, or `usize::MAX` once the new revision is stable. All earlier stages
        // have passed their gates.
        let reached = if head.stable == NEW_REVISION { usize::MAX } else { head.rollout.stage };
        (self.writes, self.members, self.head) = (self.writes + 1, members, Some(head));
        let has_waited = |site| {
            let waited_until_us = self.updated_us.get(site)? + STAGE_WAIT_TIME.as_micros() as u64 - TIMING_TOLERANCE_US;
            Some(waited_until_us <= now_us.min(self.lost_power_us.get(site).copied().unwrap_or(u64::MAX)))
        };
        match self.members.iter().find(|(site, stage)| **stage < reached && has_waited(*site) != Some(true)) {
            Some((site, stage)) => Err(format!("gate: stage {stage} passed before site {site} had waited: {self:?}")),
            None => Ok(()),
        }
    }

    fn observe_site(&mut self, site: usize, state: &State, now_us: u64) -> Result<(), String> {
        let revision = state.applied_revision();
        let expected = (revision > 0).then(|| revision.to_string().into_bytes());
        if KEYS.iter().any(|key| state.kv_get(key).value.map(|entry| entry.value.to_vec()) != expected) {
            return Err(format!("atomicity: site {site} has revision {revision} without its keys"));
        }
        let before = self.applied.insert(site, revision).unwrap_or(0);
        if revision < before && (revision != OLD_REVISION || self.phase() != Some(Phase::Undone)) {
            return Err(format!("durability: site {site} went from revision {before} to {revision}"));
        }
        if revision == NEW_REVISION {
            self.updated_us.entry(site).or_insert(now_us);
            if !self.members.contains_key(&site) && self.phase() != Some(Phase::Complete) {
                return Err(format!("containment: site {site} runs the new revision outside a stage: {self:?}"));
            }
        }
        Ok(())
    }

    pub(super) fn record_permanent_power_loss(&mut self, site: usize, now_us: u64) {
        self.lost_power_us.insert(site, now_us);
    }

    pub(super) fn phase(&self) -> Option<Phase> {
        self.head.as_ref().map(|head| head.rollout.phase)
    }

    pub(super) fn all_sites_have_applied(&self, revision: RevisionId) -> bool {
        (0..SITE_COUNT).all(|site| self.applied.get(&site) == Some(&revision))
    }

    /// Checks how the rollout ended, and returns the revision that all sites must get.
    pub(super) fn check_rollout_outcome(&self, plan: &RolloutPlan) -> Result<RevisionId, String> {
        let is_reachable = |site: &usize| Some(*site) != self.offline && !self.lost_power_us.contains_key(site);
        let broken_stage = plan.broken_site.and_then(|site| self.members.get(&site));
        let has_dead_member = self.lost_power_us.keys().any(|site| self.members.contains_key(site));
        let is_right = match (self.phase(), broken_stage) {
            (Some(Phase::Undone), Some(broken)) => self.members.values().all(|stage| stage <= broken),
            (Some(Phase::Undone), None) => has_dead_member,
            (Some(Phase::Complete), None) => {
                (0..SITE_COUNT).filter(is_reachable).all(|site| self.members.contains_key(&site))
            }
            _ => false,
        };
        if !is_right || self.offline.is_some_and(|site| self.members.contains_key(&site)) {
            return Err(format!("outcome: {self:?}"));
        }
        Ok(if self.phase() == Some(Phase::Complete) { NEW_REVISION } else { OLD_REVISION })
    }
}

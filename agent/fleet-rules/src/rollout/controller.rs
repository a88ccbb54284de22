//! The leader's state machine for the current rollout.
//!
//! Each step reads the replicated records and yields at most one write. It takes the first of these actions that
//! applies:
//!
//! 1. Record the sites that have failed.
//! 2. Stop the rollout.
//! 3. Add sites to the current stage.
//! 4. Record that the current stage has passed its health gate.

use std::collections::BTreeMap;
use std::time::Duration;

use agent_compat::sort::CompactSort;
use agent_core::Instant;
use agent_core::state::State;
use agent_core::state::tables::{DocumentOp, UnixMs};
use agent_fleet_records::report::Report;
use agent_fleet_records::rollout::{
    Activity, Counts, MemberBatch, OnFailure, Phase, Rollout, RolloutHead, RolloutMember, RolloutRecords,
    put_member_batch_op,
};

use super::gate::{EarlierTestResults, HealthGate, ReportRequest};
use super::health::{MemberCondition, RolloutSitesSummary, evaluate_report, health_baseline};
use super::selection::{RolloutMembership, SiteFacts, Sites};
use super::stage_filler::StageFiller;
use crate::batches::split_into_batches;

const MEMBERS_PER_BATCH: usize = 64;

/// The maximum number of `MemberBatch` documents in one write that records failed sites. The limit keeps the write
/// below the maximum size of a command, even if every site has a long failure message.
const BATCHES_PER_WRITE: usize = 8;

/// The minimum time between two writes that only update the displayed progress.
const PROGRESS_WRITE_INTERVAL: Duration = Duration::from_secs(1);

/// A few unplugged nodes are normal in a large fleet, so one failed node at a site is usually not blamed on the
/// revision. That changes if nodes fail at many updated sites.
///
/// "Many" means at least this number of sites, and also at least `WIDESPREAD_FAILURE_PERCENT_MIN` percent of the
/// rollout's sites.
const WIDESPREAD_FAILURE_SITES_MIN: usize = 2;
const WIDESPREAD_FAILURE_PERCENT_MIN: usize = 5;

/// The actions that the leader must take after one step of the controller.
#[derive(Debug, Default)]
pub struct ControllerStep {
    /// The operations to write as one Raft command. If there are any, run the controller again after writing them.
    pub ops: Vec<DocumentOp>,
    /// Whether `ops` only update the displayed progress, so that the next step is not urgent.
    pub only_shows_progress: bool,
    /// The sites to ask for a new report. Pass each result to [`Controller::record_requested_report`].
    pub probes: Vec<ReportRequest>,
    /// When to run the controller again, unless the stored rollout or the state of a site changes earlier.
    pub deadline: Option<Instant>,
}

/// Identifies the stage that a [`StageProgress`] belongs to: the rollout's ID, the stage's position, and
/// `Rollout::attempt`, which counts how often the rollout was resumed after a halt.
type StageKey = (u64, usize, u32);

/// The leader's in-memory state for the rollout's current stage.
struct StageProgress {
    key: StageKey,
    gate: HealthGate,
    /// The sites whose failure has not been written to Raft yet. Maps each site's name to the reason for its failure.
    /// These sites have already been removed from `gate`.
    unsaved: BTreeMap<String, String>,
    filler: StageFiller,
}

/// Drives rollouts for one leadership term.
#[derive(Default)]
pub struct Controller {
    progress: Option<StageProgress>,
    next_progress_write: Instant,
}

/// Returned by `StageProgress::evaluate_member` if the site has failed in this rollout.
struct MemberFailed;

/// The inputs of one step.
struct StepInputs<'a> {
    now: Instant,
    wall_ms: UnixMs,
    state: &'a State,
    sites: &'a Sites,
}

impl Controller {
    /// Decides the next write. `sites` is called only while a rollout is running.
    pub fn step(
        &mut self,
        now: Instant,
        wall_ms: UnixMs,
        state: &State,
        sites: impl FnOnce() -> Sites,
    ) -> ControllerStep {
        let stored = state.rollout_head().unwrap_or_default();
        if stored.rollout.phase != Phase::Running {
            self.progress = None;
            return ControllerStep { ops: stored.ops_to_delete_old_members(state), ..ControllerStep::default() };
        }
        let key = (stored.rollout.id, stored.rollout.stage, stored.rollout.attempt);
        self.progress.take_if(|progress| progress.key != key);
        let progress = self.progress.get_or_insert_with(|| {
            let gate = HealthGate::new(&stored.rollout, now);
            StageProgress {
                key,
                filler: StageFiller::new(now, gate.unresponsive_site_timeout()),
                gate,
                unsaved: BTreeMap::new(),
            }
        });
        let mut head = stored.clone();
        let mut step = ControllerStep::default();
        step.ops =
            progress.advance_stage(&StepInputs { now, wall_ms, state, sites: &sites() }, &mut head, &mut step.probes);
        step.deadline = progress.gate.deadline(now).into_iter().chain(progress.filler.deadline(now)).min();
        if step.ops.is_empty() && head != stored {
            if now < self.next_progress_write {
                step.deadline = step.deadline.into_iter().chain([self.next_progress_write]).min();
            } else {
                (step.ops, self.next_progress_write) = (head.to_ops(), now + PROGRESS_WRITE_INTERVAL);
                step.only_shows_progress = true;
            }
        }
        step
    }

    /// Records the result of the report request `probe`. `None` means that the site did not respond.
    pub fn record_requested_report(&mut self, now: Instant, probe: &ReportRequest, report: Option<&Report>) {
        if let Some(progress) = &mut self.progress {
            progress.gate.record_requested_report(now, probe, report);
        }
    }
}

impl StageProgress {
    /// Runs one step of the current stage. Updates the rollout's state in `head`, and returns the operations to write
    /// to Raft.
    ///
    /// `head` may change even if the result is empty. Such a change affects only the progress that is displayed to
    /// operators.
    fn advance_stage(
        &mut self,
        inputs: &StepInputs<'_>,
        head: &mut RolloutHead,
        probes: &mut Vec<ReportRequest>,
    ) -> Vec<DocumentOp> {
        let mut batches = inputs.state.rollout_member_batches(head.rollout.id);
        self.filler.refresh_affected_sites(inputs.state, &head.rollout, inputs.sites);
        let members = self.evaluate_members(inputs, &mut head.rollout, &batches);
        head.rollout.window_wait = self.filler.sites_waiting_for_window(&head.rollout, &members, inputs.sites);
        if !self.unsaved.is_empty() {
            return [head.to_ops(), self.record_failures(&head.rollout, &mut batches)].concat();
        }
        if let Some(failure) = reason_to_stop(&head.rollout, &batches) {
            let undo = head.rollout.policy.on_failure == OnFailure::Undo;
            head.rollout.enter_phase(if undo { Phase::Undone } else { Phase::Halted }, inputs.wall_ms);
            head.rollout.failure = Some(failure);
            return if undo { head.to_ops_signaling_new_targets() } else { head.to_ops() };
        }
        let is_empty = head.rollout.stages[head.rollout.stage].counts.total() == 0;
        if is_empty {
            self.gate.cancel_wait(inputs.now);
        }
        let may_grow = !head.rollout.is_filled || members.needs_replacement_sites() && !self.gate.has_wait_started();
        if may_grow && let Some(ops) = self.fill_stage_with_sites(inputs, head, &members, batches.len()) {
            return ops;
        }
        if is_empty {
            return self.finish_stage(inputs, head, &members, &batches);
        }
        let prior = count_earlier_test_results(&head.rollout, &batches);
        let Some(activity) = self.gate.advance((inputs.now, inputs.wall_ms), prior, probes) else {
            return self.finish_stage(inputs, head, &members, &batches);
        };
        head.rollout
            .set_wait_reason(activity, (activity == Activity::Sites).then(|| self.gate.describe_missing_tests()));
        head.rollout.wait_until_ms = self.gate.wait_end_ms().filter(|_| activity == Activity::Wait);
        Vec::new()
    }

    /// Marks the current stage as passed, and moves to the next stage or completes the rollout.
    ///
    /// A revision can contain several changes for different sites or nodes, and the sites so far may have tried only
    /// some of them. If the next stage would give an untried change to several sites, an extra stage is inserted to try
    /// it first.
    ///
    /// No extra stage is needed for a change that failed at a site, if an operator has since resumed the rollout
    /// anyway.
    fn finish_stage(
        &self,
        inputs: &StepInputs<'_>,
        head: &mut RolloutHead,
        members: &RolloutMembership<'_>,
        batches: &[MemberBatch],
    ) -> Vec<DocumentOp> {
        let is_accepted = |member: &RolloutMember| member.failure.is_some() && member.attempt < head.rollout.attempt;
        let tested = batches
            .iter()
            .flatten()
            .filter(|(site, member)| self.gate.has_site_tested_revision(site) || is_accepted(member));
        let tested: Vec<_> = tested.filter_map(|(site, _)| Some((site.as_str(), inputs.sites.get(site)?))).collect();
        if let Some(part) = self.filler.find_untested_change(&head.rollout, members, &tested, inputs.sites) {
            head.rollout.insert_test_stage(part);
        }
        advance_past_gate(head, inputs.wall_ms)
    }

    /// Returns the facts about the member `site`, or `None` if it no longer takes part in the rollout. That happens if
    /// the site was removed, or if the revision no longer affects it.
    fn site_facts_if_affected<'a>(&self, inputs: &StepInputs<'a>, site: &str) -> Option<&'a SiteFacts> {
        inputs.sites.get(site).filter(|_| self.filler.is_site_affected(site))
    }

    /// Summarizes the reports of all sites in the rollout. Each report is evaluated on its own, without regard to the
    /// other sites.
    fn summarize_members(
        &self,
        inputs: &StepInputs<'_>,
        rollout: &Rollout,
        batches: &[MemberBatch],
    ) -> RolloutSitesSummary {
        let alone = RolloutSitesSummary {
            has_new_release: self.filler.revision_has_new_release(),
            ..RolloutSitesSummary::default()
        };
        let mut peers = alone;
        let mut total = 0;
        let mut losing_nodes = 0;
        for (site, member) in batches.iter().flatten() {
            let Some(report) = self.site_facts_if_affected(inputs, site).map(|facts| facts.report.as_deref()) else {
                continue;
            };
            total += 1;
            losing_nodes +=
                usize::from(report.is_some_and(|report| report.details.failed_nodes.possibly_caused_by_revision() > 0));
            peers.have_tested |= member.stage < rollout.stage;
            match evaluate_report(&member.baseline, rollout.to, report, alone) {
                _ if member.failure.is_some() => {}
                MemberCondition::Healthy => peers.have_tested = true,
                MemberCondition::Untested(_) => peers.may_test_later = true,
                MemberCondition::Updating => peers.are_updating = true,
                _ => {}
            }
        }
        peers.are_losing_nodes = losing_nodes >= WIDESPREAD_FAILURE_SITES_MIN
            && losing_nodes * 100 >= total * WIDESPREAD_FAILURE_PERCENT_MIN;
        peers
    }

    /// Evaluates the health of the members of all stages. Earlier stages are included, because a revision can break a
    /// site long after that site's stage has passed.
    fn evaluate_members<'a>(
        &mut self,
        inputs: &StepInputs<'_>,
        rollout: &mut Rollout,
        batches: &'a [MemberBatch],
    ) -> RolloutMembership<'a> {
        let peers = self.summarize_members(inputs, rollout, batches);
        let mut members = RolloutMembership {
            part: rollout.added_stages.get(&rollout.stage).cloned(),
            ..RolloutMembership::default()
        };
        rollout.stages.iter_mut().for_each(|stage| stage.counts = Counts::default());
        for (site, member) in batches.iter().flatten() {
            let Some(counts) = rollout.stages.get_mut(member.stage).map(|stage| &mut stage.counts) else { continue };
            let Some(condition) = self.evaluate_member(inputs, (site, member), peers) else {
                members.withdrawn += usize::from(member.stage == rollout.stage);
                continue;
            };
            members.names.insert(site);
            match condition {
                _ if members.part.is_some() && member.stage != rollout.stage => members.uncounted += 1,
                Ok(MemberCondition::Untested(_)) => members.untested += 1,
                Ok(MemberCondition::Untestable(_)) => members.untestable += 1,
                _ => {}
            }
            match condition {
                Ok(MemberCondition::Updating) => counts.updating += 1,
                Ok(MemberCondition::Healthy) => counts.healthy += 1,
                Ok(MemberCondition::Untested(_) | MemberCondition::Untestable(_)) => counts.untested += 1,
                Ok(MemberCondition::Unhealthy(_) | MemberCondition::Rejected(_)) => counts.unhealthy += 1,
                Ok(MemberCondition::Silent) => counts.silent += 1,
                Err(MemberFailed) => counts.failed += 1,
            }
        }
        members
    }

    /// Returns the condition of `site`, or `None` if the site no longer takes part in the rollout. A failed site stays
    /// failed even if it is removed from the fleet.
    fn evaluate_member(
        &mut self,
        inputs: &StepInputs<'_>,
        (site, member): (&str, &RolloutMember),
        peers: RolloutSitesSummary,
    ) -> Option<Result<MemberCondition, MemberFailed>> {
        if member.failure.is_some() {
            self.unsaved.remove(site);
            self.gate.remove(site);
        }
        if member.failure.is_some() || self.unsaved.contains_key(site) {
            return Some(Err(MemberFailed));
        }
        let Some(facts) = self.site_facts_if_affected(inputs, site) else {
            self.gate.remove(site);
            return None;
        };
        Some(self.gate.evaluate_member(inputs.now, (site, member), facts, peers).map_err(|reason| {
            self.unsaved.insert(site.to_owned(), reason);
            MemberFailed
        }))
    }

    fn record_failures(&mut self, rollout: &Rollout, batches: &mut [MemberBatch]) -> Vec<DocumentOp> {
        // Drop the failures of sites that are not members anymore. A restore of the hub can remove members.
        self.unsaved.retain(|site, _| batches.iter().any(|batch| batch.contains_key(site)));
        let changed = batches.iter_mut().enumerate().filter_map(|(position, batch)| {
            let failed = batch.iter_mut().filter_map(|(site, member)| Some((member, self.unsaved.get(site)?)));
            let mut is_changed = false;
            for (member, reason) in failed {
                (member.failure, member.attempt, is_changed) = (Some(reason.clone()), rollout.attempt, true);
            }
            is_changed.then(|| put_member_batch_op(rollout.id, position, batch))
        });
        changed.take(BATCHES_PER_WRITE).collect()
    }

    /// Adds sites to the current stage. The result is one of these:
    ///
    /// - Operations to write. They add sites, or mark the stage as filled (`Rollout::is_filled`).
    /// - An empty list. No site can be added now, and the stage must wait for more sites.
    /// - `None`. The stage is already filled, so the caller can go on to the health gate.
    fn fill_stage_with_sites(
        &mut self,
        inputs: &StepInputs<'_>,
        head: &mut RolloutHead,
        members: &RolloutMembership<'_>,
        batch_count: usize,
    ) -> Option<Vec<DocumentOp>> {
        let stage = &head.rollout.stages[head.rollout.stage];
        let mut taken = self.filler.select_sites(inputs.now, &stage.scope, members, inputs.sites);
        // Sort by name. The controller looks up every member each time it runs, and these lookups are much faster in
        // name order.
        taken.compact_sort_by_key(|(name, _)| *name);
        if !taken.is_empty() {
            return Some(add_members(head, &taken, inputs.sites, batch_count));
        }
        if head.rollout.is_filled && stage.counts.total() > 0 {
            return None;
        }
        if let Some(awaited) = self.filler.describe_awaited_sites(inputs.now, &head.rollout, members, inputs.sites) {
            head.rollout.set_wait_reason(Activity::Sites, Some(awaited));
            return Some(Vec::new());
        }
        let was_filled = std::mem::replace(&mut head.rollout.is_filled, true);
        (!was_filled).then(|| head.to_ops())
    }
}

/// Returns the write that adds `sites` to the current stage. They are stored in new `MemberBatch` documents, after the
/// `batch_count` existing ones.
///
/// Each such write makes every hub server revisit all sites. To keep these writes few, one write adds as many sites as
/// fit into one command.
fn add_members(
    head: &mut RolloutHead,
    sites: &[(&str, &Report)],
    facts: &Sites,
    batch_count: usize,
) -> Vec<DocumentOp> {
    let Rollout { id, stage, from, .. } = head.rollout;
    let member = |(site, report): &(&str, &Report)| {
        let baseline = health_baseline(report, &facts[*site].attribution, from);
        ((*site).to_owned(), RolloutMember { stage, baseline, ..RolloutMember::default() })
    };
    let batches = sites.chunks(MEMBERS_PER_BATCH).zip(batch_count..);
    let ops = batches.map(|(sites, position)| put_member_batch_op(id, position, &sites.iter().map(member).collect()));
    let added = split_into_batches(ops).next().unwrap_or_default();
    let count = sites.len().min(added.len() * MEMBERS_PER_BATCH);
    head.rollout.stages[stage].counts.updating += u32::try_from(count).unwrap_or(u32::MAX);
    head.rollout.set_wait_reason(Activity::Updates, None);
    head.to_ops_signaling_new_targets().into_iter().chain(added).collect()
}

fn count_earlier_test_results(rollout: &Rollout, batches: &[MemberBatch]) -> EarlierTestResults {
    // An earlier stage has passed its gate, so at least one of its sites has tested the revision. Its counts may no
    // longer show that, because a site is counted in `untested` again when its nodes shut down. So count at least one
    // site for each earlier stage that has members.
    let passed = |counts: &Counts| (counts.total() - counts.untested).max(counts.total().min(1)) as usize;
    let is_accepted = |member: &&RolloutMember| {
        member.stage == rollout.stage && member.failure.is_some() && member.attempt < rollout.attempt
    };
    EarlierTestResults {
        passed_sites: rollout.stages[..rollout.stage].iter().map(|stage| passed(&stage.counts)).sum(),
        accepted_failures: batches.iter().flat_map(MemberBatch::values).filter(is_accepted).count(),
    }
}

/// Returns the reason why the rollout must stop, or `None` if it may continue. A stage in which every site failed stops
/// the rollout regardless of the failure limit.
fn reason_to_stop(rollout: &Rollout, batches: &[MemberBatch]) -> Option<String> {
    let members = || batches.iter().flatten();
    let failed: Vec<(&String, &RolloutMember)> =
        members().filter(|(_, member)| member.failure.is_some() && member.attempt == rollout.attempt).collect();
    let (site, first) = failed.first()?;
    let total = members().count();
    let stage = &rollout.stages[rollout.stage];
    let has_lost_stage =
        stage.counts.failed == stage.counts.total() && failed.iter().any(|(_, member)| member.stage == rollout.stage);
    (failed.len() > rollout.policy.failures.count_rounded_down(total) || has_lost_stage).then(|| {
        let count = failed.len();
        let reason = first.failure.as_deref().unwrap_or_default();
        let position = rollout.describe_stage(rollout.stage);
        format!("{count} of {total} updated sites failed in {position}; {site}: {reason}")
    })
}

fn advance_past_gate(head: &mut RolloutHead, wall_ms: UnixMs) -> Vec<DocumentOp> {
    let rollout = &mut head.rollout;
    if rollout.stage + 1 < rollout.stages.len() {
        (rollout.stage, rollout.is_filled) = (rollout.stage + 1, false);
        rollout.enter_phase(Phase::Running, wall_ms);
        // Signal a change, so that the hub checks again what to send to each site. The sites of the next stage may now
        // download the revision ahead of their maintenance windows.
        return head.to_ops_signaling_new_targets();
    }
    rollout.enter_phase(Phase::Complete, wall_ms);
    head.stable = rollout.to;
    head.to_ops_signaling_new_targets()
}

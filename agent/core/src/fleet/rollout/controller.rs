//! The leader's state machine for the current rollout.
//!
//! Each step reads the replicated records and yields at most one write. In order of precedence, a step stores failures,
//! stops the rollout, adds members to the current stage, or marks that stage's gate as passed.

use std::collections::BTreeMap;
use std::time::Duration;

use super::filling::MemberSelector;
use super::gate::{Gate, PriorEvidence, Probe};
use super::health::{Baseline, Condition, Peers};
use super::policy::OnFailure;
use super::record::{Activity, Counts, Member, MemberBatch, Phase, Rollout, RolloutHead, put_member_batch_op};
use super::selection::{Membership, SiteFacts, Sites};
use crate::Instant;
use crate::fleet::batches::split_into_commands;
use crate::fleet::report::Report;
use crate::state::State;
use crate::state::tables::{DocumentOp, UnixMs};

const MEMBERS_PER_BATCH: usize = 64;

/// The maximum number of member batches in one write of failures. This many batches stay below the size limit of a
/// command, even if every member has a long failure message.
const BATCHES_PER_WRITE: usize = 8;

/// The minimum time between two writes that only update the displayed progress.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);

/// When a site loses a single node, the revision is blamed if enough members of the rollout have a failed node. The
/// count of such members must reach both the number and the percentage below, because in a large fleet it is normal for
/// a few nodes to be unplugged.
const SITES_LOSING_NODES_MIN: usize = 2;
const SITES_LOSING_NODES_PERCENT_MIN: usize = 5;

/// The actions that the leader must take after one step of the controller.
#[derive(Debug, Default)]
pub struct Step {
    /// The operations of one command. If the list is not empty, take another step after writing the command.
    pub ops: Vec<DocumentOp>,
    /// The sites to ask for a new report. Pass each result to [`Controller::record_probe_result`].
    pub probes: Vec<Probe>,
    /// When to take the next step, unless the records or the sites change earlier.
    pub deadline: Option<Instant>,
}

/// Identifies the stage that a [`Progress`] belongs to: the rollout, its stage and its attempt.
type StageKey = (u64, usize, u32);

/// The leader's in-memory state for the current stage.
struct Progress {
    key: StageKey,
    gate: Gate,
    /// The failure reasons that are not stored yet, by site name. The gate has stopped tracking these failed sites.
    unsaved: BTreeMap<String, String>,
    filler: MemberSelector,
}

/// Drives rollouts for one leadership term.
#[derive(Default)]
pub struct Controller {
    progress: Option<Progress>,
    next_progress_write: Instant,
}

/// Marks a member that has failed.
struct MemberFailed;

/// The inputs of one step.
struct Inputs<'a> {
    now: Instant,
    wall_ms: UnixMs,
    state: &'a State,
    sites: &'a Sites,
}

impl Controller {
    /// Decides the next write. `sites` is called only while a rollout is running.
    pub fn step(&mut self, now: Instant, wall_ms: UnixMs, state: &State, sites: impl FnOnce() -> Sites) -> Step {
        let stored = state.rollout_head().unwrap_or_default();
        if stored.rollout.phase != Phase::Running {
            self.progress = None;
            return Step { ops: stored.delete_old_members_ops(state), ..Step::default() };
        }
        let key = (stored.rollout.id, stored.rollout.stage, stored.rollout.attempt);
        self.progress.take_if(|progress| progress.key != key);
        let progress = self.progress.get_or_insert_with(|| {
            let gate = Gate::new(&stored.rollout, now);
            Progress {
                key,
                filler: MemberSelector::new(now, gate.unresponsive_site_timeout()),
                gate,
                unsaved: BTreeMap::new(),
            }
        });
        let (mut head, mut step) = (stored.clone(), Step::default());
        step.ops = progress.decide(&Inputs { now, wall_ms, state, sites: &sites() }, &mut head, &mut step.probes);
        step.deadline = progress.gate.deadline(now).into_iter().chain(progress.filler.deadline(now)).min();
        if step.ops.is_empty() && head != stored {
            if now < self.next_progress_write {
                step.deadline = step.deadline.into_iter().chain([self.next_progress_write]).min();
            } else {
                (step.ops, self.next_progress_write) = (head.store_ops(), now + PROGRESS_INTERVAL);
            }
        }
        step
    }

    /// Records the result of a probe. `None` means that the site did not respond.
    pub fn record_probe_result(&mut self, now: Instant, probe: &Probe, report: Option<&Report>) {
        if let Some(progress) = &mut self.progress {
            progress.gate.record_probe_result(now, probe, report);
        }
    }
}

impl Progress {
    /// Returns the write operations that the rollout needs. An empty result means that any change to `head` affects
    /// only the displayed progress.
    fn decide(&mut self, inputs: &Inputs<'_>, head: &mut RolloutHead, probes: &mut Vec<Probe>) -> Vec<DocumentOp> {
        let mut batches = inputs.state.rollout_member_batches(head.rollout.id);
        self.filler.refresh_candidates(inputs.state, &head.rollout, inputs.sites);
        let members = self.observe(inputs, &mut head.rollout, &batches);
        head.rollout.window_wait = self.filler.window_wait(&head.rollout, &members, inputs.sites);
        if !self.unsaved.is_empty() {
            return [head.store_ops(), self.save_failures(&head.rollout, &mut batches)].concat();
        }
        if let Some(failure) = reason_to_stop(&head.rollout, &batches) {
            let undo = head.rollout.policy.on_failure == OnFailure::Undo;
            head.rollout.enter_phase(if undo { Phase::Undone } else { Phase::Halted }, inputs.wall_ms);
            head.rollout.failure = Some(failure);
            return if undo { head.store_ops_with_target_change() } else { head.store_ops() };
        }
        let is_empty = head.rollout.stages[head.rollout.stage].counts.total() == 0;
        if is_empty {
            self.gate.cancel_wait(inputs.now);
        }
        let may_grow = !head.rollout.is_filled || members.needs_replacements() && !self.gate.has_started_wait();
        if may_grow && let Some(ops) = self.fill_stage(inputs, head, &members, batches.len()) {
            return ops;
        }
        if is_empty {
            return self.finish_stage(inputs, head, &members, &batches);
        }
        let prior = prior_evidence(&head.rollout, &batches);
        let Some(activity) = self.gate.advance((inputs.now, inputs.wall_ms), prior, probes) else {
            return self.finish_stage(inputs, head, &members, &batches);
        };
        head.rollout
            .set_activity(activity, (activity == Activity::Sites).then(|| self.gate.describe_missing_evidence()));
        head.rollout.wait_until_ms = self.gate.wait_until_ms().filter(|_| activity == Activity::Wait);
        Vec::new()
    }

    /// Marks the gate as passed. Inserts an extra stage if the next stage would deliver an untested part of the
    /// revision to several sites. A failed member counts as having tested the revision if an operator has accepted the
    /// failure.
    fn finish_stage(
        &self,
        inputs: &Inputs<'_>,
        head: &mut RolloutHead,
        members: &Membership<'_>,
        batches: &[MemberBatch],
    ) -> Vec<DocumentOp> {
        let is_accepted = |member: &Member| member.failure.is_some() && member.attempt < head.rollout.attempt;
        let tested =
            batches.iter().flatten().filter(|(site, member)| self.gate.has_tested(site) || is_accepted(member));
        let tested: Vec<_> = tested.filter_map(|(site, _)| Some((site.as_str(), inputs.sites.get(site)?))).collect();
        if let Some(part) = self.filler.untested_part(&head.rollout, members, &tested, inputs.sites) {
            head.rollout.add_stage_for(part);
        }
        advance_past_gate(head, inputs.wall_ms)
    }

    /// Returns the facts about a member, or `None` if the site was removed or the revision no longer affects it.
    fn participant<'a>(&self, inputs: &Inputs<'a>, site: &str) -> Option<&'a SiteFacts> {
        inputs.sites.get(site).filter(|_| self.filler.is_affected(site))
    }

    /// Summarizes the reports of all members. Each report is evaluated without regard to the other members.
    fn survey_peers(&self, inputs: &Inputs<'_>, rollout: &Rollout, batches: &[MemberBatch]) -> Peers {
        let alone = Peers { has_new_release: self.filler.has_new_release(), ..Peers::default() };
        let (mut peers, mut total, mut losing_nodes) = (alone, 0, 0);
        for (site, member) in batches.iter().flatten() {
            let Some(report) = self.participant(inputs, site).map(|facts| facts.report.as_deref()) else { continue };
            total += 1;
            losing_nodes += usize::from(report.is_some_and(|report| report.details.failed_nodes.suspicious() > 0));
            peers.have_tested |= member.stage < rollout.stage;
            match member.baseline.condition(rollout.to, report, alone) {
                _ if member.failure.is_some() => {}
                Condition::Healthy => peers.have_tested = true,
                Condition::Untested(_) => peers.may_test_later = true,
                Condition::Updating => peers.are_updating = true,
                _ => {}
            }
        }
        peers.are_losing_nodes =
            losing_nodes >= SITES_LOSING_NODES_MIN && losing_nodes * 100 >= total * SITES_LOSING_NODES_PERCENT_MIN;
        peers
    }

    /// Checks the members of all stages, because a revision can break a site long after that site's own gate.
    fn observe<'a>(
        &mut self,
        inputs: &Inputs<'_>,
        rollout: &mut Rollout,
        batches: &'a [MemberBatch],
    ) -> Membership<'a> {
        let peers = self.survey_peers(inputs, rollout, batches);
        let mut members =
            Membership { part: rollout.added_stages.get(&rollout.stage).cloned(), ..Membership::default() };
        rollout.stages.iter_mut().for_each(|stage| stage.counts = Counts::default());
        for (site, member) in batches.iter().flatten() {
            let Some(counts) = rollout.stages.get_mut(member.stage).map(|stage| &mut stage.counts) else { continue };
            let Some(condition) = self.observe_member(inputs, (site, member), peers) else {
                members.withdrawn += usize::from(member.stage == rollout.stage);
                continue;
            };
            members.names.insert(site);
            match condition {
                _ if members.part.is_some() && member.stage != rollout.stage => members.uncounted += 1,
                Ok(Condition::Untested(_)) => members.untested += 1,
                Ok(Condition::Untestable(_)) => members.untestable += 1,
                _ => {}
            }
            match condition {
                Ok(Condition::Updating) => counts.updating += 1,
                Ok(Condition::Healthy) => counts.healthy += 1,
                Ok(Condition::Untested(_) | Condition::Untestable(_)) => counts.untested += 1,
                Ok(Condition::Unhealthy(_) | Condition::Rejected(_)) => counts.unhealthy += 1,
                Ok(Condition::Silent) => counts.silent += 1,
                Err(MemberFailed) => counts.failed += 1,
            }
        }
        members
    }

    /// Returns the condition of a member, or `None` if the member no longer takes part in the rollout. A failed member
    /// stays failed even if its site is removed.
    fn observe_member(
        &mut self,
        inputs: &Inputs<'_>,
        (site, member): (&str, &Member),
        peers: Peers,
    ) -> Option<Result<Condition, MemberFailed>> {
        if member.failure.is_some() {
            self.unsaved.remove(site);
            self.gate.remove(site);
        }
        if member.failure.is_some() || self.unsaved.contains_key(site) {
            return Some(Err(MemberFailed));
        }
        let Some(facts) = self.participant(inputs, site) else {
            self.gate.remove(site);
            return None;
        };
        Some(self.gate.observe(inputs.now, (site, member), facts, peers).map_err(|reason| {
            self.unsaved.insert(site.to_owned(), reason);
            MemberFailed
        }))
    }

    fn save_failures(&mut self, rollout: &Rollout, batches: &mut [MemberBatch]) -> Vec<DocumentOp> {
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

    /// Adds members to the current stage, waits for sites, or marks the stage as filled. Returns `None` if the stage is
    /// already filled and can proceed with the members that it has.
    fn fill_stage(
        &mut self,
        inputs: &Inputs<'_>,
        head: &mut RolloutHead,
        members: &Membership<'_>,
        batch_count: usize,
    ) -> Option<Vec<DocumentOp>> {
        let stage = &head.rollout.stages[head.rollout.stage];
        let mut taken = self.filler.select(inputs.now, &stage.scope, members, inputs.sites);
        // Sort by name, because each step looks up every member, and these lookups are much faster in name order.
        taken.sort_by_key(|(name, _)| *name);
        if !taken.is_empty() {
            return Some(add_members(head, &taken, inputs.sites, batch_count));
        }
        if head.rollout.is_filled && stage.counts.total() > 0 {
            return None;
        }
        if let Some(awaited) = self.filler.awaited_sites(inputs.now, &head.rollout, members, inputs.sites) {
            head.rollout.set_activity(Activity::Sites, Some(awaited));
            return Some(Vec::new());
        }
        let was_filled = std::mem::replace(&mut head.rollout.is_filled, true);
        (!was_filled).then(|| head.store_ops())
    }
}

/// Returns the write that adds sites to the current stage, in new batches after the `batch_count` existing ones. It
/// adds as many of `sites` as fit into one command, because each such write makes every hub server revisit all sites.
fn add_members(
    head: &mut RolloutHead,
    sites: &[(&str, &Report)],
    facts: &Sites,
    batch_count: usize,
) -> Vec<DocumentOp> {
    let Rollout { id, stage, from, .. } = head.rollout;
    let member = |(site, report): &(&str, &Report)| {
        let baseline = Baseline::of(report, &facts[*site].attribution, from);
        ((*site).to_owned(), Member { stage, baseline, ..Member::default() })
    };
    let batches = sites.chunks(MEMBERS_PER_BATCH).zip(batch_count..);
    let ops = batches.map(|(sites, position)| put_member_batch_op(id, position, &sites.iter().map(member).collect()));
    let added = split_into_commands(ops).next().unwrap_or_default();
    let count = sites.len().min(added.len() * MEMBERS_PER_BATCH);
    head.rollout.stages[stage].counts.updating += u32::try_from(count).unwrap_or(u32::MAX);
    head.rollout.set_activity(Activity::Updates, None);
    head.store_ops_with_target_change().into_iter().chain(added).collect()
}

fn prior_evidence(rollout: &Rollout, batches: &[MemberBatch]) -> PriorEvidence {
    // Count at least one member for each earlier stage that has members. Such a stage had tested the revision by the
    // time it passed its gate, even if all its nodes have shut down since.
    let passed = |counts: &Counts| (counts.total() - counts.untested).max(counts.total().min(1)) as usize;
    let is_accepted = |member: &&Member| {
        member.stage == rollout.stage && member.failure.is_some() && member.attempt < rollout.attempt
    };
    PriorEvidence {
        passed: rollout.stages[..rollout.stage].iter().map(|stage| passed(&stage.counts)).sum(),
        accepted: batches.iter().flat_map(MemberBatch::values).filter(is_accepted).count(),
    }
}

/// Returns the reason why the rollout must stop, or `None` if it may continue. A stage in which every site failed stops
/// the rollout regardless of the failure limit.
fn reason_to_stop(rollout: &Rollout, batches: &[MemberBatch]) -> Option<String> {
    let members = || batches.iter().flatten();
    let failed: Vec<(&String, &Member)> =
        members().filter(|(_, member)| member.failure.is_some() && member.attempt == rollout.attempt).collect();
    let (site, first) = failed.first()?;
    let (total, stage) = (members().count(), &rollout.stages[rollout.stage]);
    let has_lost_stage =
        stage.counts.failed == stage.counts.total() && failed.iter().any(|(_, member)| member.stage == rollout.stage);
    (failed.len() > rollout.policy.failures.count_rounded_down(total) || has_lost_stage).then(|| {
        let (count, reason) = (failed.len(), first.failure.as_deref().unwrap_or_default());
        format!(
            "{count} of {total} updated sites failed in stage {}; {site}: {reason}",
            rollout.stage_name(rollout.stage)
        )
    })
}

fn advance_past_gate(head: &mut RolloutHead, wall_ms: UnixMs) -> Vec<DocumentOp> {
    let rollout = &mut head.rollout;
    if rollout.stage + 1 < rollout.stages.len() {
        (rollout.stage, rollout.is_filled) = (rollout.stage + 1, false);
        rollout.enter_phase(Phase::Running, wall_ms);
        // The sites of the next stage may now download the revision ahead of their maintenance windows.
        return head.store_ops_with_target_change();
    }
    rollout.enter_phase(Phase::Complete, wall_ms);
    head.stable = rollout.to;
    head.store_ops_with_target_change()
}

//! The leader's state machine for the current rollout.
//!
//! Each step reads the replicated records and yields at most one write. In order of precedence, a step stores failures,
//! stops the rollout, adds members to the current stage, or passes its gate.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::gate::{Gate, Probe};
use super::health::{Baseline, Condition};
use super::policy::{OnFailure, Scope};
use super::record::{Activity, Counts, Member, MemberBatch, Phase, Rollout, RolloutHead, put_member_batch_op};
use super::selection::{Candidates, Sites};
use crate::Instant;
use crate::fleet::report::Report;
use crate::state::State;
use crate::state::tables::{Collection, DocumentOp, Index, UnixMs};

const MEMBERS_PER_BATCH: usize = 64;

/// The maximum number of member batches in one write. This many batches stay below the size limit of a command, even if
/// every member has a long failure message.
const BATCHES_PER_WRITE: usize = 8;

/// The minimum time between two writes that only update the displayed progress.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);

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
    /// The failure reasons that are not stored yet, by site. The gate no longer tracks these members.
    unsaved: BTreeMap<String, String>,
    /// The affected sites, with the registry index from which the list was computed.
    candidates: Option<(Index, Candidates)>,
}

/// Drives rollouts for one leadership term.
#[derive(Default)]
pub struct Controller {
    progress: Option<Progress>,
    next_progress_write: Instant,
}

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
        let progress = self.progress.get_or_insert_with(|| Progress {
            key,
            gate: Gate::new(&stored.rollout, now),
            unsaved: BTreeMap::new(),
            candidates: None,
        });
        let (mut head, mut step) = (stored.clone(), Step::default());
        step.ops = progress.decide(&Inputs { now, wall_ms, state, sites: &sites() }, &mut head, &mut step.probes);
        step.deadline = progress.gate.deadline(now);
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
    /// Returns the write operations that the rollout needs. If the result is empty, this method has changed only the
    /// displayed progress in `head`.
    fn decide(&mut self, inputs: &Inputs<'_>, head: &mut RolloutHead, probes: &mut Vec<Probe>) -> Vec<DocumentOp> {
        let mut batches = inputs.state.rollout_member_batches(head.rollout.id);
        self.observe(inputs, &mut head.rollout, &batches);
        if !self.unsaved.is_empty() {
            return [head.store_ops(), self.save_failures(&head.rollout, &mut batches)].concat();
        }
        if let Some(failure) = reason_to_stop(&head.rollout, &batches) {
            let undo = head.rollout.policy.on_failure == OnFailure::Undo;
            head.rollout.enter_phase(if undo { Phase::Undone } else { Phase::Halted }, inputs.wall_ms);
            head.rollout.failure = Some(failure);
            return if undo { head.store_ops_with_target_change() } else { head.store_ops() };
        }
        if !head.rollout.is_filled {
            return self.fill_stage(inputs, head, &batches);
        }
        let is_empty = head.rollout.stages[head.rollout.stage].counts.total() == 0;
        let activity = if is_empty { None } else { self.gate.advance(inputs.now, inputs.wall_ms, probes) };
        if activity.is_none() {
            return pass_gate(head, inputs.wall_ms);
        }
        head.rollout.activity = activity;
        head.rollout.wait_until_ms = self.gate.wait_until_ms().filter(|_| activity == Some(Activity::Wait));
        Vec::new()
    }

    /// Checks the members of all stages, because a revision can break a site long after that site's own gate.
    fn observe(&mut self, inputs: &Inputs<'_>, rollout: &mut Rollout, batches: &[MemberBatch]) {
        rollout.stages.iter_mut().for_each(|stage| stage.counts = Counts::default());
        for (site, member) in batches.iter().flatten() {
            let Some(counts) = rollout.stages.get_mut(member.stage).map(|stage| &mut stage.counts) else { continue };
            if member.failure.is_some() {
                self.unsaved.remove(site);
                self.gate.remove(site);
            }
            if member.failure.is_some() || self.unsaved.contains_key(site) {
                counts.failed += 1;
                continue;
            }
            let report = inputs.sites.get(site).and_then(|facts| facts.report.as_deref());
            match self.gate.observe(inputs.now, site, member, report) {
                Ok(Condition::Updating) => counts.updating += 1,
                Ok(Condition::Healthy) => counts.healthy += 1,
                Ok(Condition::Unhealthy(_) | Condition::Rejected(_)) => counts.unhealthy += 1,
                Ok(Condition::Silent) => counts.silent += 1,
                Err(reason) => {
                    self.unsaved.insert(site.clone(), reason);
                    counts.failed += 1;
                }
            }
        }
    }

    fn save_failures(&mut self, rollout: &Rollout, batches: &mut [MemberBatch]) -> Vec<DocumentOp> {
        // A restore can remove members.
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

    /// Adds members to the current stage, or marks it as filled.
    fn fill_stage(&mut self, inputs: &Inputs<'_>, head: &mut RolloutHead, batches: &[MemberBatch]) -> Vec<DocumentOp> {
        let is_late = inputs.now >= self.gate.offline_sites_deadline();
        let Some(candidates) = self.candidates(inputs, &head.rollout) else {
            head.rollout.activity = Some(Activity::Sites);
            return Vec::new();
        };
        let members: BTreeSet<&str> = batches.iter().flat_map(MemberBatch::keys).map(String::as_str).collect();
        let (position, id) = (head.rollout.stage, head.rollout.id);
        let stage = &mut head.rollout.stages[position];
        let mut taken = candidates.select_new_members(&stage.scope, &members, inputs.sites);
        taken.truncate(MEMBERS_PER_BATCH * BATCHES_PER_WRITE);
        if !taken.is_empty() {
            let member =
                |report: &Report| Member { stage: position, baseline: Baseline::of(report), ..Member::default() };
            let added = taken.chunks(MEMBERS_PER_BATCH).zip(batches.len()..).map(|(sites, number)| {
                put_member_batch_op(
                    id,
                    number,
                    &sites.iter().map(|(site, report)| ((*site).to_owned(), member(report))).collect(),
                )
            });
            stage.counts.updating += u32::try_from(taken.len()).unwrap_or(u32::MAX);
            head.rollout.activity = Some(Activity::Updates);
            return head.store_ops_with_target_change().into_iter().chain(added).collect();
        }
        // At least one site must test the revision, so the stage waits without a timeout for a site to come online.
        let is_untested = match stage.scope {
            Scope::Labels(_) => stage.counts.total() == 0,
            Scope::Total(_) => members.is_empty(),
        };
        let has_capacity = match stage.scope {
            Scope::Labels(_) => true,
            Scope::Total(amount) => members.len() < amount.count_rounded_up(candidates.len()),
        };
        let could_grow =
            has_capacity && candidates.non_members_in_scope(&stage.scope, &members, inputs.sites).next().is_some();
        if could_grow && (is_untested || stage.counts.total() < stage.expected && !is_late) {
            head.rollout.activity = Some(Activity::Sites);
            return Vec::new();
        }
        head.rollout.is_filled = true;
        head.store_ops()
    }

    /// Returns the affected sites, or `None` if a revision cannot be read.
    fn candidates(&mut self, inputs: &Inputs<'_>, rollout: &Rollout) -> Option<&Candidates> {
        let registry = inputs.state.documents_change_index(Collection::Site);
        if self.candidates.as_ref().is_none_or(|(index, _)| *index != registry) {
            let (from, to) = (inputs.state.revision(rollout.from)?, inputs.state.revision(rollout.to)?);
            self.candidates = Some((registry, Candidates::new(&from, &to, inputs.sites)));
        }
        self.candidates.as_ref().map(|(_, candidates)| candidates)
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
        format!("{count} of {total} updated sites failed in stage {}; {site}: {reason}", stage.scope)
    })
}

fn pass_gate(head: &mut RolloutHead, wall_ms: UnixMs) -> Vec<DocumentOp> {
    let rollout = &mut head.rollout;
    if rollout.stage + 1 < rollout.stages.len() {
        (rollout.stage, rollout.is_filled) = (rollout.stage + 1, false);
        rollout.enter_phase(Phase::Running, wall_ms);
        return head.store_ops();
    }
    rollout.enter_phase(Phase::Complete, wall_ms);
    head.stable = rollout.to;
    head.store_ops_with_target_change()
}

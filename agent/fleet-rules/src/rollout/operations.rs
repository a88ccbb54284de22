//! An operator's changes to rollouts. Each function returns one command, which fails if the stored rollout records have
//! changed since the function read them.

use std::collections::BTreeSet;

use agent_core::labels::matches_selector;
use agent_core::state::State;
use agent_core::state::bundle::RevisionId;
use agent_core::state::restore::issued_ids::next_rollout_id;
use agent_core::state::tables::{Collection, DocumentOp, UnixMs};
use agent_fleet_records::applied::AppliedRecords;
use agent_fleet_records::datacenters::DatacenterTargets;
use agent_fleet_records::desired::{Revision, RevisionRecords};
use agent_fleet_records::rollout::{
    CountOrPercent, Counts, HoldRecord, Phase, Policy, Rollout, RolloutHead, RolloutRecords, Stage, StageScope,
    end_hold_op,
};
use agent_fleet_records::window::WindowExemptions;

use super::selection::{CandidateSites, Sites};

/// Why a rollout was not started or changed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RolloutError {
    /// The revision does not exist.
    #[error("there is no revision {0}: list the revisions with `lictor fleet revisions`")]
    UnknownRevision(RevisionId),
    /// There has been no rollout.
    #[error("there is no rollout: start one with `lictor fleet apply`")]
    NoRollout,
    /// A stage's selector matches no registered site.
    #[error("stage {0} matches no site: check the labels with `lictor site list`")]
    EmptyStage(StageScope),
    /// The stable revision has changed since the caller planned this change.
    #[error(
        "the stable revision is {stable}, but this change was planned against revision {base}: run `lictor fleet plan` \
        again, and review the result"
    )]
    BaseChanged {
        /// The revision that the caller expected to be stable.
        base: RevisionId,
        /// The stable revision.
        stable: RevisionId,
    },
    /// The revision is already the stable revision.
    #[error("revision {0} is already the stable revision")]
    AlreadyStable(RevisionId),
    /// Only one rollout can be active.
    #[error(
        "the rollout of revision {to} is {}: let it complete, or cancel it with `lictor rollout undo`",
        phase.name()
    )]
    Active {
        /// The revision of the active rollout.
        to: RevisionId,
        /// The phase of the active rollout.
        phase: Phase,
    },
    /// The operation does not apply to the rollout's phase.
    #[error("cannot {action} the rollout of revision {to}, because it is {}", phase.name())]
    WrongPhase {
        /// The operation.
        action: &'static str,
        /// The revision of the rollout.
        to: RevisionId,
        /// The phase of the rollout.
        phase: Phase,
    },
    /// The caller named a rollout that is not the latest rollout.
    #[error("rollout {0} is not the latest rollout: run `lictor rollout status`")]
    Superseded(u64),
    /// Delivery is on hold, because the hub was restored from a backup. A staged rollout or an undo is not possible
    /// now. Both would send some sites the backup's stable revision, which may be older than what those sites run.
    #[error(
        "delivery is on hold, because the hub was restored: run `lictor rollout status`, and then `lictor fleet apply` \
        without -stages, or `lictor rollout confirm`"
    )]
    OnHold,
    /// The first rollout after a restore cannot be undone. An undo would deliver the backup's revision, which no
    /// operator has confirmed.
    #[error(
        "cannot undo the first rollout after a restore, because the sites would get the backup's revision {0}, which may \
        have been withdrawn since: apply a corrected directory, or review that revision with `lictor fleet show \
        -revision={0} SITE` and run `lictor rollout start {0}`"
    )]
    UndoAfterRestore(RevisionId),
    /// A new primary lacks the revision that the datacenters run, so a failed stage could not return to it.
    #[error(
        "the datacenters run a revision of their former primary, to which a failed stage could not return: first apply \
        the directory of that revision without -stages"
    )]
    StagesAfterFormerPrimary,
    /// The first rollout of a new primary cannot be undone.
    #[error(
        "cannot undo the first rollout of a new primary, because the datacenters would lose all of their definitions: \
        apply a corrected directory"
    )]
    UndoAfterFormerPrimary,
    /// An operator tried to end the delivery hold, but delivery is not on hold.
    #[error("delivery is not on hold, so there is nothing to confirm")]
    NotOnHold,
    /// After a restore from a backup, the hub delivers nothing until an operator confirms the backup's stable revision.
    /// The operator has tried to confirm a different revision. The value is the stable revision, the only one that can
    /// be confirmed.
    #[error("the backup's stable revision is {0}: run `lictor rollout status`, and review its effect")]
    OtherRevisionOnHold(RevisionId),
}

/// A validated request to start a rollout.
#[derive(Clone, Debug)]
pub struct StartRequest {
    /// The revision to roll out.
    pub revision: RevisionId,
    /// The stable revision that the caller expects.
    pub base: RevisionId,
    /// The stages. The last stage covers 100% of the sites. Without stages, the revision becomes stable at once.
    pub stages: Vec<StageScope>,
    /// The wait time, timeout and failure limit that apply to each stage.
    pub policy: Policy,
    /// Whether the rollout ignores maintenance windows.
    pub is_emergency: bool,
}

/// A change to the latest rollout.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    /// Stops a running rollout.
    Pause,
    /// Continues a paused or halted rollout. The sites whose failures halted the rollout no longer count against the
    /// failure limit.
    Resume,
    /// Moves all sites back to the previous revision.
    Undo,
    /// Makes the rollout an emergency, which ignores maintenance windows.
    Expedite,
}

impl Action {
    /// The name in commands and routes.
    pub fn name(self) -> &'static str {
        match self {
            Action::Pause => "pause",
            Action::Resume => "resume",
            Action::Undo => "undo",
            Action::Expedite => "expedite",
        }
    }
}

/// Starts a rollout. While delivery is on hold after a restore, only a rollout without stages can start, and it ends
/// the hold.
///
/// # Errors
/// [`RolloutError`].
pub fn start(
    state: &State,
    request: &StartRequest,
    sites: &Sites,
    wall_ms: UnixMs,
) -> Result<Vec<DocumentOp>, RolloutError> {
    let RolloutHead { stable, rollout: latest, index } = state.rollout_head().unwrap_or_default();
    let hold = state.delivery_hold();
    if hold.is_some() && (!request.stages.is_empty() || request.revision == stable) {
        return Err(RolloutError::OnHold);
    }
    if latest.phase.is_active() {
        return Err(RolloutError::Active { to: latest.to, phase: latest.phase });
    }
    if request.base != stable {
        return Err(RolloutError::BaseChanged { base: request.base, stable });
    }
    let id = Revision::document_id(request.revision);
    let stored =
        state.document(Collection::Revision, &id).value.ok_or(RolloutError::UnknownRevision(request.revision))?;
    if request.revision == stable {
        return Err(RolloutError::AlreadyStable(stable));
    }
    let revision = |id| state.revision(id).ok_or(RolloutError::UnknownRevision(id));
    let from = revision(stable)?;
    let to = revision(request.revision)?;
    let candidates = CandidateSites::new(&from, &to, sites);
    let is_staged = !request.stages.is_empty();
    let follows_former_primary = replaces_revision_of_former_primary(state, &from, &to);
    if is_staged && follows_former_primary {
        return Err(RolloutError::StagesAfterFormerPrimary);
    }
    let rollout = Rollout {
        id: next_rollout_id(state),
        from: stable,
        to: request.revision,
        phase: if is_staged { Phase::Running } else { Phase::Complete },
        policy: request.policy,
        stages: plan_stages(&add_canary_stage_if_needed(&request.stages, &candidates, sites), &candidates, sites)?,
        affected: saturating_site_count(candidates.len()),
        started_ms: wall_ms,
        changed_ms: wall_ms,
        follows_restore: hold.is_some(),
        follows_former_primary,
        exemptions: latest.exemptions_for_next_rollout(request.revision, request.is_emergency),
        ..Rollout::default()
    };
    let head = RolloutHead { stable: if is_staged { stable } else { request.revision }, rollout, index };
    let is_retained = DocumentOp::Expect { collection: Collection::Revision, id, index: stored.modify_index };
    Ok(head
        .to_ops_signaling_new_targets()
        .into_iter()
        .chain([is_retained])
        .chain(hold.map(|_| end_hold_op()))
        .collect())
}

/// Ends the delivery hold that follows a restore, so that all sites get the stable revision. Fails unless `revision` is
/// the stable revision.
///
/// # Errors
/// [`RolloutError`].
pub fn confirm_restored_revision(state: &State, revision: RevisionId) -> Result<Vec<DocumentOp>, RolloutError> {
    let mut head = state.delivery_hold().and(state.rollout_head()).ok_or(RolloutError::NotOnHold)?;
    if revision != head.stable {
        return Err(RolloutError::OtherRevisionOnHold(head.stable));
    }
    // Clear the exemptions from maintenance windows. If the backup contains an emergency rollout, that emergency is
    // over and must not override the windows.
    head.rollout.exemptions = WindowExemptions::default();
    Ok(head.to_ops_signaling_new_targets().into_iter().chain([end_hold_op()]).collect())
}

/// Whether `to` selects datacenters, and this one runs items that the stable revision, `from`, cannot have given it.
fn replaces_revision_of_former_primary(state: &State, from: &Revision, to: &Revision) -> bool {
    let selects_datacenters = |revision: &Revision| revision.datacenter_patterns().next().is_some();
    selects_datacenters(to)
        && !selects_datacenters(from)
        && state.datacenter_hub().is_some()
        && !state.applied_bundle().items.is_empty()
}

fn saturating_site_count(sites: usize) -> u32 {
    u32::try_from(sites).unwrap_or(u32::MAX)
}

/// The early stages of a rollout can all be empty, for example if their labels match no affected site. The last stage
/// would then send the revision to all sites at once, untested. In that case, this function inserts a canary stage of
/// one site before the last stage.
fn add_canary_stage_if_needed(scopes: &[StageScope], candidates: &CandidateSites, sites: &Sites) -> Vec<StageScope> {
    let is_empty =
        |scope: &StageScope| candidates.non_members_in_scope(scope, &BTreeSet::new(), sites).next().is_none();
    match scopes {
        [early @ .., last] if !early.is_empty() && early.iter().all(is_empty) && candidates.len() > 1 => {
            [early, &[StageScope::Total(CountOrPercent::Count(1)), last.clone()]].concat()
        }
        _ => scopes.to_vec(),
    }
}

fn plan_stages(scopes: &[StageScope], candidates: &CandidateSites, sites: &Sites) -> Result<Vec<Stage>, RolloutError> {
    let mut members = BTreeSet::new();
    let plan = |scope: &StageScope| {
        if let StageScope::Labels(selector) = scope
            && !sites.iter().any(|(name, site)| matches_selector(selector, name, &site.record.labels))
        {
            return Err(RolloutError::EmptyStage(scope.clone()));
        }
        let taken = candidates.select_new_members(scope, &members, sites);
        members.extend(taken.iter().map(|(name, _)| *name));
        Ok(Stage { scope: scope.clone(), expected: saturating_site_count(taken.len()), counts: Counts::default() })
    };
    scopes.iter().map(plan).collect()
}

/// Pauses, resumes, undoes or expedites the latest rollout. `id`, if given, must be that rollout's number.
///
/// # Errors
/// [`RolloutError`].
pub fn change_latest_rollout(
    state: &State,
    action: Action,
    id: Option<u64>,
    wall_ms: UnixMs,
) -> Result<Vec<DocumentOp>, RolloutError> {
    let mut head = state.rollout_head().ok_or(RolloutError::NoRollout)?;
    if state.delivery_hold().is_some() {
        return Err(RolloutError::OnHold);
    }
    let rollout = &mut head.rollout;
    if let Some(id) = id.filter(|id| *id != rollout.id) {
        return Err(RolloutError::Superseded(id));
    }
    let phase = match (action, rollout.phase) {
        (Action::Pause, Phase::Paused) | (Action::Resume, Phase::Running) => return Ok(Vec::new()),
        (Action::Pause, Phase::Running) => Phase::Paused,
        (Action::Resume, Phase::Paused | Phase::Halted) => Phase::Running,
        (Action::Undo, _) if rollout.follows_restore => return Err(RolloutError::UndoAfterRestore(rollout.from)),
        (Action::Undo, _) if rollout.follows_former_primary => return Err(RolloutError::UndoAfterFormerPrimary),
        (Action::Undo, _) => Phase::Undone,
        (Action::Expedite, phase) if phase != Phase::Undone => {
            rollout.exemptions.is_emergency = true;
            return Ok(head.to_ops_signaling_new_targets());
        }
        (_, phase) => return Err(RolloutError::WrongPhase { action: action.name(), to: rollout.to, phase }),
    };
    rollout.attempt += u32::from((action, rollout.phase) == (Action::Resume, Phase::Halted));
    if rollout.phase != phase {
        rollout.enter_phase(phase, wall_ms);
    }
    rollout.failure = None;
    head.stable = rollout.from;
    Ok(if action == Action::Undo { head.to_ops_signaling_new_targets() } else { head.to_ops() })
}

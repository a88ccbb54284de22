//! The replicated records of rollouts.
//!
//! Every write replaces the [`RolloutHead`] with a check-and-set, which serializes the changes made by the leader and
//! by operators. Members are stored in batches, because the full list would not fit into one command.

use std::collections::{BTreeMap, BTreeSet};

use serde::de::IgnoredAny;
use serde::{Deserialize, Serialize};

use super::health::Baseline;
use super::parts::Part;
use super::policy::{Policy, Scope};
use crate::fleet::desired::RevisionId;
use crate::fleet::window::{Exemptions, WindowWait};
use crate::state::State;
use crate::state::document::OPS_MAX;
use crate::state::tables::{Collection, Document, DocumentOp, Index, UnixMs};

pub(super) const HEAD_ID: &str = "head";
const MEMBERS_PREFIX: &str = "members/";

/// The document that is written whenever the target of any site changes.
pub(super) const TARGETS_ID: &str = "targets";

/// The stable revision and the latest rollout.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct RolloutHead {
    /// The revision of every site that is not a member of an active rollout.
    pub stable: RevisionId,
    /// The latest rollout.
    pub rollout: Rollout,
    /// The modify index of the stored record, or zero.
    #[serde(skip)]
    pub index: Index,
}

/// The state of a rollout.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Phase {
    /// The rollout advances when its gates pass.
    Running,
    /// An operator has paused the rollout. Its members keep the new revision.
    Paused,
    /// Too many sites failed. The members keep the new revision.
    Halted,
    /// The new revision has become the stable revision.
    #[default]
    Complete,
    /// The previous revision is the target of all sites again.
    Undone,
}

impl Phase {
    /// Whether the members of the rollout get a different revision than the other sites.
    pub fn is_active(self) -> bool {
        matches!(self, Phase::Running | Phase::Paused | Phase::Halted)
    }

    /// The name in JSON.
    pub fn name(self) -> &'static str {
        match self {
            Phase::Running => "running",
            Phase::Paused => "paused",
            Phase::Halted => "halted",
            Phase::Complete => "complete",
            Phase::Undone => "undone",
        }
    }
}

/// The event that a running rollout is waiting for. Do not add a variant, because version 0.7 would be unable to read
/// the rollout.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Activity {
    /// Sites must become available, or must start to test the revision.
    Sites,
    /// The members must apply the revision.
    Updates,
    /// The wait time must pass.
    Wait,
    /// Every member must confirm its health.
    Gate,
}

/// The number of a stage's members in each condition.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Counts {
    /// The sites that do not run the revision yet.
    pub updating: u32,
    /// The sites that run the revision and have no new problem.
    pub healthy: u32,
    /// The sites that have a new problem, and may still recover.
    pub unhealthy: u32,
    /// The sites that do not respond, and may still recover.
    pub silent: u32,
    /// The failed sites. Includes failures from before the rollout was resumed, which no longer count against the
    /// failure limit.
    pub failed: u32,
    /// The sites that have not tested any part of the revision, for example because the affected nodes are absent.
    pub untested: u32,
}

impl Counts {
    /// The number of members.
    pub fn total(&self) -> u32 {
        self.updating + self.healthy + self.unhealthy + self.silent + self.failed + self.untested
    }
}

/// One stage of a rollout.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct Stage {
    /// The sites that may become members of the stage.
    pub scope: Scope,
    /// The number of members that the stage was expected to have when the rollout started.
    pub expected: u32,
    /// The progress of the stage's members. Only for display.
    pub counts: Counts,
}

/// The change of a fleet from one revision to another.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Rollout {
    /// The number of the rollout.
    #[serde(rename = "ID")]
    pub id: u64,
    /// The revision that was stable at the start.
    pub from: RevisionId,
    /// The new revision.
    pub to: RevisionId,
    /// The state.
    pub phase: Phase,
    /// Why a gate stopped the rollout. The reason is cleared when an operator resumes or undoes the rollout.
    pub failure: Option<String>,
    /// The limits of the gates.
    pub policy: Policy,
    /// The stages. Empty if the revision became stable at once.
    pub stages: Vec<Stage>,
    /// The stages that were added to test a part of the revision, keyed by position. Each added stage takes one site
    /// from the scope of the next stage.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub added_stages: BTreeMap<usize, Part>,
    /// The position of the current stage. All earlier stages have passed their gates.
    pub stage: usize,
    /// Whether the current stage has all its members.
    pub is_filled: bool,
    /// How often an operator has resumed the rollout after it halted.
    pub attempt: u32,
    /// The number of sites whose bundle in `to` differs from their bundle in `from`, counted when the rollout started.
    pub affected: u32,
    /// The event that the rollout is waiting for. Only for display.
    pub activity: Option<Activity>,
    /// A description of what the rollout needs during [`Activity::Sites`]. The text completes the phrase "waiting for".
    /// Only for display.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub waiting_for: Option<String>,
    /// When the wait time ends. Only for display.
    pub wait_until_ms: Option<UnixMs>,
    /// When the rollout started.
    pub started_ms: UnixMs,
    /// When the phase or the stage last changed.
    pub changed_ms: UnixMs,
    /// Whether this rollout ended the delivery hold that follows a restore of the hub. If so, the sites may have been
    /// running revisions other than `from`.
    #[serde(skip_serializing_if = "crate::fleet::trailer::is_default")]
    pub follows_restore: bool,
    /// The changes that do not wait for a maintenance window.
    pub exemptions: Exemptions,
    /// The sites of a running rollout that wait for their maintenance windows. Only for display.
    pub window_wait: Option<WindowWait>,
}

impl Rollout {
    /// Names the stage at a position, such as `10%`. The name is empty if there is no such stage.
    pub fn stage_name(&self, position: usize) -> String {
        let planned = || self.stages.get(position).map(|stage| stage.scope.to_string());
        self.added_stages.get(&position).map(Part::to_string).or_else(planned).unwrap_or_default()
    }

    /// Adds a stage for `part` after the current stage. Does nothing if the current stage is the last stage.
    pub(super) fn add_stage_for(&mut self, part: Part) {
        let position = self.stage + 1;
        let Some(next) = self.stages.get_mut(position) else { return };
        next.expected = next.expected.saturating_sub(1);
        let added = Stage { scope: next.scope.clone(), expected: 1, counts: Counts::default() };
        self.stages.insert(position, added);
        self.added_stages.insert(position, part);
    }

    pub(super) fn enter_phase(&mut self, phase: Phase, wall_ms: UnixMs) {
        (self.phase, self.changed_ms, self.activity, self.wait_until_ms) = (phase, wall_ms, None, None);
        self.waiting_for = None;
    }

    pub(super) fn set_activity(&mut self, activity: Activity, waiting_for: Option<String>) {
        (self.activity, self.waiting_for, self.wait_until_ms) = (Some(activity), waiting_for, None);
    }
}

/// A site that a rollout has assigned to the new revision.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Member {
    /// The position of the member's stage.
    pub stage: usize,
    /// The site's problems before it got the revision.
    pub(super) baseline: Baseline,
    /// Why the member failed. A failure is final.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub failure: Option<String>,
    /// The [`Rollout::attempt`] in which the member failed. Failures of earlier attempts do not count against the
    /// limit.
    pub(super) attempt: u32,
}

/// The members in one document, by site name.
pub(super) type MemberBatch = BTreeMap<String, Member>;

fn put_document_op(id: &str, value: &impl Serialize, cas: Option<Index>) -> DocumentOp {
    let text = serde_json::to_string(value).expect("strings and numbers can be serialized");
    DocumentOp::Put { document: Box::new(Document::new(Collection::Rollout, id, text.into())), cas }
}

fn members_prefix(rollout: u64) -> String {
    format!("{MEMBERS_PREFIX}{rollout}/")
}

pub(super) fn put_member_batch_op(rollout: u64, position: usize, batch: &MemberBatch) -> DocumentOp {
    put_document_op(&format!("{}{position:06}", members_prefix(rollout)), batch, None)
}

impl RolloutHead {
    /// The revisions that must not be deleted.
    pub fn pinned_revisions(&self) -> [RevisionId; 3] {
        [self.stable, self.rollout.from, self.rollout.to]
    }

    /// Returns an operation that fails its command if the head has changed since it was read.
    pub fn expect_unchanged(&self) -> DocumentOp {
        DocumentOp::Expect { collection: Collection::Rollout, id: HEAD_ID.to_owned(), index: self.index }
    }

    /// Returns the operation that writes the head. The operation fails if the head has changed since it was read.
    pub(super) fn store_ops(&self) -> Vec<DocumentOp> {
        vec![put_document_op(HEAD_ID, self, Some(self.index))]
    }

    /// Writes the head as [`RolloutHead::store_ops`] does, and also signals that at least one site has a different
    /// target revision.
    pub(super) fn store_ops_with_target_change(&self) -> Vec<DocumentOp> {
        // Delete the `TARGETS_ID` document first, because rewriting it with the same text would not signal a change.
        // The same text can recur, because a replacement cluster issues the same Raft indexes as the cluster that wrote
        // the backup.
        let delete = DocumentOp::Delete { collection: Collection::Rollout, id: TARGETS_ID.to_owned(), cas: None };
        let marker = put_document_op(TARGETS_ID, &BTreeMap::from([("After", self.index)]), None);
        self.store_ops().into_iter().chain([delete, marker]).collect()
    }

    /// Returns the operations that delete member batches of earlier rollouts, as many as fit into one command.
    pub(super) fn delete_old_members_ops(&self, state: &State) -> Vec<DocumentOp> {
        let current = members_prefix(self.rollout.id);
        let ids = state.documents_with_id_prefix(Collection::Rollout, MEMBERS_PREFIX).map(|(_, batch)| &batch.id);
        let old = ids.filter(|id| !id.starts_with(&current)).take(OPS_MAX - 1);
        let mut ops: Vec<DocumentOp> =
            old.map(|id| DocumentOp::Delete { collection: Collection::Rollout, id: id.clone(), cas: None }).collect();
        if !ops.is_empty() {
            ops.push(self.expect_unchanged());
        }
        ops
    }
}

impl State {
    /// Returns the stable revision and the latest rollout, or `None` until the first rollout. To watch for changes, use
    /// the `documents` topic of [`Collection::Rollout`].
    pub fn rollout_head(&self) -> Option<RolloutHead> {
        let document = self.document(Collection::Rollout, HEAD_ID).value?;
        Some(RolloutHead { index: document.modify_index, ..serde_json::from_str(&document.text).ok()? })
    }

    /// The members of a rollout, by site name.
    pub fn rollout_members(&self, rollout: u64) -> BTreeMap<String, Member> {
        self.rollout_member_batches(rollout).into_iter().flatten().collect()
    }

    /// The names of a rollout's members. This is cheaper than [`State::rollout_members`].
    pub(super) fn rollout_member_names(&self, rollout: u64) -> BTreeSet<String> {
        let decode = |text: &str| serde_json::from_str::<BTreeMap<String, IgnoredAny>>(text).unwrap_or_default();
        let batches = self.documents_with_id_prefix(Collection::Rollout, members_prefix(rollout));
        batches.flat_map(|(_, batch)| decode(&batch.text).into_keys()).collect()
    }

    pub(super) fn rollout_member_batches(&self, rollout: u64) -> Vec<MemberBatch> {
        let batches = self.documents_with_id_prefix(Collection::Rollout, members_prefix(rollout));
        batches.map(|(_, batch)| serde_json::from_str(&batch.text).unwrap_or_default()).collect()
    }
}

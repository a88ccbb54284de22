//! The replicated records of rollouts.
//!
//! Every write replaces the [`RolloutHead`] with a check-and-set, which serializes the changes made by the leader and
//! by operators. Members are stored in batches, because the full list would not fit into one command.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use agent_core::labels::Labels;
use agent_core::state::State;
use agent_core::state::bundle::RevisionId;
use agent_core::state::document::OPS_MAX;
use agent_core::state::restore::delivery_hold::ROLLOUT_HEAD_ID;
use agent_core::state::tables::{Collection, Document, DocumentOp, Index, UnixMs};
use agent_core::trailer::is_default;
use serde::de::IgnoredAny;
use serde::{Deserialize, Serialize};

use super::policy::{Policy, StageScope};
use crate::evidence::format_selector;
use crate::window::{SitesAwaitingWindow, WindowExemptions};

const MEMBERS_PREFIX: &str = "members/";

/// The ID of a document that exists only to signal changes. It is rewritten whenever any site's target revision
/// changes, which wakes the tasks that watch it.
pub(super) const TARGET_CHANGE_SIGNAL_ID: &str = "targets";

/// The main stored record of rollouts. It holds the stable revision and the latest rollout. The rollout's member sites
/// are stored separately.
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
    /// Too many sites failed. The rollout's members keep the new revision.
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

/// What a running rollout is waiting for. Do not add a variant, because a server of another version would be unable
/// to read the rollout.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Activity {
    /// Waiting for sites to become available, or for the nodes that the revision changes to start running.
    Sites,
    /// Waiting for the member sites to apply the revision.
    Updates,
    /// Waiting for the stage's wait time (`Policy::wait_ms`) to pass.
    Wait,
    /// Waiting for every member site to confirm its health with a new report, so that the stage passes its gate.
    Gate,
}

/// The number of a stage's member sites, by status.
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
    /// The sites that have failed. Resuming a halted rollout does not reset this count, although the earlier failures
    /// no longer count against the failure limit.
    pub failed: u32,
    /// The sites that have not tested any part of the revision, for example because the affected nodes are absent.
    pub untested: u32,
}

impl Counts {
    /// The number of the stage's member sites.
    pub fn total(&self) -> u32 {
        self.updating + self.healthy + self.unhealthy + self.silent + self.failed + self.untested
    }
}

/// One stage of a rollout.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct Stage {
    /// The sites that may become members of the stage.
    pub scope: StageScope,
    /// The expected number of members, as estimated at the start of the rollout.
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
    /// The revision that was stable when the rollout started.
    pub from: RevisionId,
    /// The new revision.
    pub to: RevisionId,
    /// Whether the rollout is running, paused, halted, complete or undone.
    pub phase: Phase,
    /// Why a gate stopped the rollout. The reason is cleared when an operator resumes or undoes the rollout.
    pub failure: Option<String>,
    /// The wait time, timeout and failure limit that apply to each stage.
    pub policy: Policy,
    /// The stages. Empty if the revision became stable at once.
    pub stages: Vec<Stage>,
    /// The extra stages that the controller has inserted to try out changes that had not run anywhere yet. The key is
    /// the stage's index in `stages`, and the value is the change to try out.
    ///
    /// An extra stage updates a single site, which would otherwise have been in the next stage.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub added_stages: BTreeMap<usize, RevisionPart>,
    /// The position of the current stage. All earlier stages have passed their gates.
    pub stage: usize,
    /// Whether the current stage has finished adding sites.
    pub is_filled: bool,
    /// How often an operator has resumed the rollout after it halted.
    pub attempt: u32,
    /// The number of sites whose bundle in `to` differs from their bundle in `from`, counted when the rollout started.
    pub affected: u32,
    /// What the rollout is waiting for. Only for display.
    pub activity: Option<Activity>,
    /// Which sites the rollout is waiting for, as text that completes the phrase "waiting for". Set only while
    /// `activity` is [`Activity::Sites`]. Only for display.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub waiting_for: Option<String>,
    /// When the current stage's wait time (`Policy::wait_ms`) ends. Only for display.
    pub wait_until_ms: Option<UnixMs>,
    /// When the rollout started.
    pub started_ms: UnixMs,
    /// When the phase or the stage last changed.
    pub changed_ms: UnixMs,
    /// Whether this rollout ended the delivery hold after a restore of the hub. In that case, the `from` field is only
    /// the backup's stable revision. It is not necessarily the revision that the sites were running.
    #[serde(skip_serializing_if = "agent_core::trailer::is_default")]
    pub follows_restore: bool,
    /// Whether the datacenters ran a revision of a former primary before, which this hub does not have.
    #[serde(skip_serializing_if = "agent_core::trailer::is_default")]
    pub follows_former_primary: bool,
    /// Which updates may ignore maintenance windows. An emergency rollout is one example.
    pub exemptions: WindowExemptions,
    /// The sites of a running rollout that wait for their maintenance windows. Only for display.
    pub window_wait: Option<SitesAwaitingWindow>,
}

impl Rollout {
    /// Returns the name of the stage at `position`, or an empty string if there is no such stage. An example name is
    /// `10%`.
    pub fn stage_name(&self, position: usize) -> String {
        let planned = || self.stages.get(position).map(|stage| stage.scope.to_string());
        self.added_stages.get(&position).map(RevisionPart::to_string).or_else(planned).unwrap_or_default()
    }

    /// Returns a phrase that identifies the stage at `position` in a sentence, such as `stage 2 (10%)`.
    pub fn describe_stage(&self, position: usize) -> String {
        format!("stage {} ({})", position + 1, self.stage_name(position))
    }

    /// Inserts an extra stage after the current stage. It updates a single site, to try out the changes that `part`
    /// identifies. Does nothing if the current stage is the last stage.
    pub fn insert_test_stage(&mut self, part: RevisionPart) {
        let position = self.stage + 1;
        let Some(next) = self.stages.get_mut(position) else { return };
        next.expected = next.expected.saturating_sub(1);
        let added = Stage { scope: next.scope.clone(), expected: 1, counts: Counts::default() };
        self.stages.insert(position, added);
        self.added_stages.insert(position, part);
    }

    /// Changes the phase, and records when that happened.
    pub fn enter_phase(&mut self, phase: Phase, wall_ms: UnixMs) {
        (self.phase, self.changed_ms, self.activity, self.wait_until_ms) = (phase, wall_ms, None, None);
        self.waiting_for = None;
    }

    /// Records what the current stage is waiting for.
    pub fn set_wait_reason(&mut self, activity: Activity, waiting_for: Option<String>) {
        (self.activity, self.waiting_for, self.wait_until_ms) = (Some(activity), waiting_for, None);
    }
}

/// A site that a rollout has assigned to the new revision.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct RolloutMember {
    /// The index of the member's stage in `Rollout::stages`.
    pub stage: usize,
    /// The site's problems before it got the revision.
    pub baseline: HealthBaseline,
    /// Why the member failed. A failure is final.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub failure: Option<String>,
    /// If `failure` is set, the [`Rollout::attempt`] in which the member failed. Failures of earlier attempts do not
    /// count against the rollout's failure limit.
    pub attempt: u32,
}

/// The problems that a site had when it became a member of the rollout.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct HealthBaseline {
    /// The number of problems.
    pub count: u32,
    /// The hashes of the first problems.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub known: Vec<u32>,
    /// The number of failed nodes. Each failed node is also one problem in `count`, the site's total number of
    /// problems.
    #[serde(skip_serializing_if = "is_default")]
    pub failed_nodes: u32,
    /// If the site had rejected the stable revision, a hash of the error that it reported.
    #[serde(skip_serializing_if = "is_default")]
    pub rejection: Option<u32>,
    /// Whether the site had not finished an earlier update when it joined the rollout. This is true in two cases:
    ///
    /// - Some of its nodes were still applying a revision.
    /// - It ran a revision other than the stable one, and had not reported a rejection that would explain this.
    #[serde(skip_serializing_if = "is_default")]
    pub was_stuck: bool,
}

/// The changes in a revision that are meant for one group of sites or nodes. A selector identifies the group.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum RevisionPart {
    /// The changes for sites that match this selector, such as `region=north`. It is the site selector of an assignment
    /// that has changed.
    Sites(Labels),
    /// The changes for nodes that match this selector, such as `role=kiosk`.
    Nodes(Labels),
}

impl fmt::Display for RevisionPart {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            RevisionPart::Sites(selector) => write!(out, "1 site with {}", format_selector(selector)),
            RevisionPart::Nodes(selector) => write!(out, "1 site with {} nodes", format_selector(selector)),
        }
    }
}

/// The members of a rollout that are stored together in one document, by site name.
pub type MemberBatch = BTreeMap<String, RolloutMember>;

fn put_document_op(id: &str, value: &impl Serialize, cas: Option<Index>) -> DocumentOp {
    let text = serde_json::to_string(value).expect("strings and numbers can be serialized");
    DocumentOp::Put { document: Box::new(Document::new(Collection::Rollout, id, text.into())), cas }
}

fn member_batch_id_prefix(rollout: u64) -> String {
    format!("{MEMBERS_PREFIX}{rollout}/")
}

/// Returns the operation that stores one batch of a rollout's members.
pub fn put_member_batch_op(rollout: u64, position: usize, batch: &MemberBatch) -> DocumentOp {
    put_document_op(&format!("{}{position:06}", member_batch_id_prefix(rollout)), batch, None)
}

impl RolloutHead {
    /// The revisions that must not be deleted.
    pub fn pinned_revisions(&self) -> [RevisionId; 3] {
        [self.stable, self.rollout.from, self.rollout.to]
    }

    /// Returns an operation that makes the whole command fail if the stored `RolloutHead` has changed since it was
    /// read.
    pub fn expect_unchanged_op(&self) -> DocumentOp {
        DocumentOp::Expect { collection: Collection::Rollout, id: ROLLOUT_HEAD_ID.to_owned(), index: self.index }
    }

    /// Returns a list with the one operation that stores this record. The operation fails if the stored record has
    /// changed since it was read.
    pub fn to_ops(&self) -> Vec<DocumentOp> {
        vec![put_document_op(ROLLOUT_HEAD_ID, self, Some(self.index))]
    }

    /// Like [`RolloutHead::to_ops`], but the operations also wake the watchers of the sites' target revisions. Use this
    /// when the target revision of any site changes.
    pub fn to_ops_signaling_new_targets(&self) -> Vec<DocumentOp> {
        // Watchers wake when the `TARGET_CHANGE_SIGNAL_ID` document changes, but not if it is overwritten with
        // identical contents. Its only content is a Raft index, and a cluster that was restored from a backup can reach
        // the same index twice. So delete the document before writing it, which is always a change.
        let delete =
            DocumentOp::Delete { collection: Collection::Rollout, id: TARGET_CHANGE_SIGNAL_ID.to_owned(), cas: None };
        let marker = put_document_op(TARGET_CHANGE_SIGNAL_ID, &BTreeMap::from([("After", self.index)]), None);
        self.to_ops().into_iter().chain([delete, marker]).collect()
    }

    /// Returns the operations that delete the member lists (`MemberBatch`) of earlier rollouts, as many as fit into one
    /// command.
    pub fn ops_to_delete_old_members(&self, state: &State) -> Vec<DocumentOp> {
        let current = member_batch_id_prefix(self.rollout.id);
        let ids = state.documents_with_id_prefix(Collection::Rollout, MEMBERS_PREFIX).map(|(_, batch)| &batch.id);
        let old = ids.filter(|id| !id.starts_with(&current)).take(OPS_MAX - 1);
        let mut ops: Vec<DocumentOp> =
            old.map(|id| DocumentOp::Delete { collection: Collection::Rollout, id: id.clone(), cas: None }).collect();
        if !ops.is_empty() {
            ops.push(self.expect_unchanged_op());
        }
        ops
    }
}

/// Reads the records of rollouts from the [`State`].
pub trait RolloutRecords {
    /// Returns the stable revision and the latest rollout, or `None` until the first rollout. To watch for changes, use
    /// the `documents` topic of [`Collection::Rollout`].
    fn rollout_head(&self) -> Option<RolloutHead>;

    /// The members of a rollout, by site name.
    fn rollout_members(&self, rollout: u64) -> BTreeMap<String, RolloutMember>;

    /// The names of a rollout's members. This is cheaper than [`State::rollout_members`].
    fn rollout_member_names(&self, rollout: u64) -> BTreeSet<String>;

    /// The members of a rollout, in the batches in which they are stored.
    fn rollout_member_batches(&self, rollout: u64) -> Vec<MemberBatch>;
}

impl RolloutRecords for State {
    fn rollout_head(&self) -> Option<RolloutHead> {
        let document = self.document(Collection::Rollout, ROLLOUT_HEAD_ID).value?;
        Some(RolloutHead { index: document.modify_index, ..serde_json::from_str(&document.text).ok()? })
    }

    fn rollout_members(&self, rollout: u64) -> BTreeMap<String, RolloutMember> {
        self.rollout_member_batches(rollout).into_iter().flatten().collect()
    }

    fn rollout_member_names(&self, rollout: u64) -> BTreeSet<String> {
        let decode = |text: &str| serde_json::from_str::<BTreeMap<String, IgnoredAny>>(text).unwrap_or_default();
        let batches = self.documents_with_id_prefix(Collection::Rollout, member_batch_id_prefix(rollout));
        batches.flat_map(|(_, batch)| decode(&batch.text).into_keys()).collect()
    }

    fn rollout_member_batches(&self, rollout: u64) -> Vec<MemberBatch> {
        let batches = self.documents_with_id_prefix(Collection::Rollout, member_batch_id_prefix(rollout));
        batches.map(|(_, batch)| serde_json::from_str(&batch.text).unwrap_or_default()).collect()
    }
}

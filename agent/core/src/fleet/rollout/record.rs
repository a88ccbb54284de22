//! The stored records of rollouts.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::fleet::desired::RevisionId;
use crate::state::State;
use crate::state::tables::Collection;

const HEAD_ID: &str = "head";

/// The stable revision and the latest rollout.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Head {
    /// The revision of every site that is not a member of an active rollout.
    pub stable: RevisionId,
    /// The latest rollout.
    pub rollout: Rollout,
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
    /// The new revision is the stable one.
    #[default]
    Complete,
    /// All sites are back on the previous revision.
    Undone,
}

impl Phase {
    /// Whether the members of the rollout get another revision than the other sites.
    pub fn is_active(self) -> bool {
        matches!(self, Phase::Running | Phase::Paused | Phase::Halted)
    }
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
    /// Why a gate stopped the rollout. It is cleared when an operator resumes or undoes the rollout.
    pub failure: Option<String>,
}

/// A site that a rollout has given the new revision.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Member {
    /// The position of its stage.
    pub stage: usize,
}

impl Head {
    /// The revisions that must not be deleted.
    pub fn pinned(&self) -> [RevisionId; 3] {
        [self.stable, self.rollout.from, self.rollout.to]
    }
}

impl State {
    /// `None` until the first rollout. Topic: `documents` of [`Collection::Rollout`].
    pub fn rollout_head(&self) -> Option<Head> {
        serde_json::from_str(&self.document(Collection::Rollout, HEAD_ID).value?.text).ok()
    }

    /// The members of a rollout, by site name.
    pub fn rollout_members(&self, id: u64) -> BTreeMap<String, Member> {
        let batches = self.documents_below(Collection::Rollout, format!("members/{id}/"));
        batches.flat_map(|(_, batch)| serde_json::from_str::<BTreeMap<_, _>>(&batch.text).unwrap_or_default()).collect()
    }
}

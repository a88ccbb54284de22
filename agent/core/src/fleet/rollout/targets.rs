//! The revision that each site should run now.

use std::collections::BTreeSet;

use super::record::{Rollout, TARGETS_ID};
use crate::fleet::delivery::Terms;
use crate::fleet::desired::RevisionId;
use crate::state::State;
use crate::state::tables::{Collection, Index};
use crate::watch::Topic;

/// The target revisions of all sites. Loading them visits every member of the rollout, so cache the result by
/// [`Targets::index`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Targets {
    stable: RevisionId,
    rollout: Rollout,
    members: BTreeSet<String>,
}

impl Targets {
    /// Loads the targets. Returns `None` if the hub has never had a desired state, or if delivery is on hold. Sites
    /// then keep their current state.
    pub fn load(state: &State) -> Option<Targets> {
        let head = state.rollout_head().filter(|_| state.delivery_hold().is_none())?;
        let members = head.rollout.phase.is_active().then(|| state.rollout_member_names(head.rollout.id));
        Some(Targets { stable: head.stable, rollout: head.rollout, members: members.unwrap_or_default() })
    }

    /// The last index at which the targets may have changed.
    pub fn index(state: &State) -> Index {
        state.document(Collection::Rollout, TARGETS_ID).value.map_or(0, |marker| marker.modify_index)
    }

    /// Returns the topic that fires when the targets may have changed.
    pub fn topic() -> Topic {
        Topic::document(Collection::Rollout, TARGETS_ID)
    }

    /// The revision that a site should run.
    pub fn revision(&self, site: &str) -> RevisionId {
        if self.members.contains(site) { self.rollout.to } else { self.stable }
    }

    /// The latest rollout. This copy is at least as recent as the last change of the targets.
    pub fn rollout(&self) -> &Rollout {
        &self.rollout
    }

    /// The terms on which a site applies a revision.
    pub fn terms(&self, revision: RevisionId) -> Terms {
        let Rollout { id, to, policy, .. } = self.rollout;
        match revision == to {
            true => Terms { rollout: id, timeout_seconds: policy.timeout_ms.div_ceil(1000), ..Terms::default() },
            false => Terms::default(),
        }
    }
}

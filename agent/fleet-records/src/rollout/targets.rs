//! The revision that each site should run now.

use std::collections::BTreeSet;

use agent_core::state::State;
use agent_core::state::bundle::RevisionId;
use agent_core::state::tables::{Collection, Index};
use agent_core::watch::Topic;

use super::record::{Rollout, TARGET_CHANGE_SIGNAL_ID};
use crate::delivery::BundleApplyOptions;
use crate::rollout::{HoldRecord, RolloutRecords};

/// The target revisions of all sites. Loading them visits every member of the rollout, so cache the result by
/// [`TargetRevisions::last_change_index`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TargetRevisions {
    stable: RevisionId,
    rollout: Rollout,
    members: BTreeSet<String>,
}

impl TargetRevisions {
    /// Loads the target revisions of all sites. Returns `None` if the hub has never had a desired state, or if delivery
    /// is on hold. Without a target, each site keeps running what it has.
    pub fn load(state: &State) -> Option<TargetRevisions> {
        let head = state.rollout_head().filter(|_| state.delivery_hold().is_none())?;
        let members = head.rollout.phase.is_active().then(|| state.rollout_member_names(head.rollout.id));
        Some(TargetRevisions { stable: head.stable, rollout: head.rollout, members: members.unwrap_or_default() })
    }

    /// The last index at which the targets may have changed.
    pub fn last_change_index(state: &State) -> Index {
        state.document(Collection::Rollout, TARGET_CHANGE_SIGNAL_ID).value.map_or(0, |marker| marker.modify_index)
    }

    /// Returns the topic that fires when the target revision of any site may have changed.
    pub fn topic() -> Topic {
        Topic::document(Collection::Rollout, TARGET_CHANGE_SIGNAL_ID)
    }

    /// The revision that a site should run.
    pub fn revision(&self, site: &str) -> RevisionId {
        if self.members.contains(site) { self.rollout.to } else { self.stable }
    }

    /// The latest rollout, as it was when this value was loaded. The copy may be out of date, because a cached value is
    /// reloaded only when a target revision changes.
    pub fn rollout(&self) -> &Rollout {
        &self.rollout
    }

    /// Returns the options to send to a site together with `revision`. If `revision` is the one that the latest rollout
    /// delivers, they contain that rollout's ID and timeout. For any other revision, they are the defaults.
    pub fn bundle_options_for(&self, revision: RevisionId) -> BundleApplyOptions {
        let Rollout { id, to, policy, .. } = self.rollout;
        match revision == to {
            true => BundleApplyOptions {
                rollout: id,
                timeout_seconds: policy.timeout_ms.div_ceil(1000),
                ..BundleApplyOptions::default()
            },
            false => BundleApplyOptions::default(),
        }
    }
}

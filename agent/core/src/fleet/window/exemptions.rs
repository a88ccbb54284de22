//! The changes that do not wait for a maintenance window.
//!
//! A site can be offline during several rollouts, so each rollout inherits the exemptions of the previous one.

use serde::{Deserialize, Serialize};

use crate::fleet::desired::RevisionId;
use crate::fleet::registry::Site;
use crate::fleet::rollout::{Phase, Rollout, Targets};
use crate::state::State;

/// The maximum number of undone revisions that are remembered.
const UNDONE_REVISIONS_MAX: usize = 32;

/// The exemptions that are stored with a rollout.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Exemptions {
    /// Whether an operator has declared the rollout an emergency.
    pub is_emergency: bool,
    /// Whether the rollout's `from` revision became stable through an emergency rollout.
    pub(super) follows_emergency: bool,
    /// The revisions of earlier rollouts that were undone, oldest first.
    undone: Vec<RevisionId>,
}

/// The exemption that is stored with a site when its labels are changed in an emergency. The exemption applies only to
/// the revision that was the site's target at the time of the relabeling, and not to later rollouts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct EmergencyRelabeling {
    pub(super) rollout: u64,
    pub(super) revision: RevisionId,
}

impl EmergencyRelabeling {
    /// Returns the exemption for a site that is relabeled now, or `None` if the site has no target.
    pub fn new(state: &State, site: &str) -> Option<EmergencyRelabeling> {
        let targets = Targets::load(state)?;
        Some(EmergencyRelabeling { rollout: targets.rollout().id, revision: targets.revision(site) })
    }
}

impl Rollout {
    /// Returns the exemptions for a new rollout of `revision` that follows this rollout.
    pub fn next_rollout_exemptions(&self, revision: RevisionId, is_emergency: bool) -> Exemptions {
        let (was_undone, exemptions) = (self.phase == Phase::Undone, &self.exemptions);
        let mut undone: Vec<RevisionId> = self.undone_revisions().filter(|undone| *undone != revision).collect();
        undone.drain(..undone.len().saturating_sub(UNDONE_REVISIONS_MAX));
        let follows_emergency = if was_undone { exemptions.follows_emergency } else { exemptions.is_emergency };
        Exemptions { is_emergency, follows_emergency, undone }
    }

    /// Whether a site may change from the revision `running` to the revision `next` while its window is closed. If both
    /// are the same revision, the change comes from new labels. Such a change waits for the window even if the revision
    /// was rolled out as an emergency, unless the relabeling was an emergency too.
    pub fn is_exempt_from_windows(&self, site: &Site, running: RevisionId, next: RevisionId) -> bool {
        let is_urgent = self.is_urgent(next);
        let is_undo = self.undone_revisions().any(|undone| undone == running);
        let is_relabeled_urgently = site.emergency_relabeling.is_some_and(|relabeling| {
            relabeling.revision == next && (running == next || relabeling.rollout == self.id)
        });
        is_relabeled_urgently || running != next && (is_urgent || is_undo || running == 0 && self.treats_as_new(site))
    }

    fn is_urgent(&self, revision: RevisionId) -> bool {
        let Exemptions { is_emergency, follows_emergency, .. } = self.exemptions;
        is_emergency && revision == self.to || follows_emergency && revision == self.from
    }

    /// The revisions whose rollouts were undone. Only the most recent ones are remembered.
    pub fn undone_revisions(&self) -> impl Iterator<Item = RevisionId> {
        self.exemptions.undone.iter().copied().chain((self.phase == Phase::Undone).then_some(self.to))
    }

    /// Whether a site without a revision counts as new. Not every such site is new: before a fleet's first rollout,
    /// established sites have no revision either.
    fn treats_as_new(&self, site: &Site) -> bool {
        self.from != 0 || site.device.as_ref().is_some_and(|device| device.since_ms > self.started_ms)
    }
}

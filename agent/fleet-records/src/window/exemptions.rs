//! Exemptions from maintenance windows. An exempt update is applied even while the site's window is closed. Examples
//! are emergency rollouts and undos.
//!
//! Each rollout inherits the exemptions of the previous one, because a site can be offline during several rollouts.

use agent_core::state::State;
use agent_core::state::bundle::RevisionId;
use serde::{Deserialize, Serialize};

use crate::registry::Site;
use crate::rollout::{Phase, Rollout, TargetRevisions};

/// The maximum number of undone revisions that are remembered.
const UNDONE_REVISIONS_MAX: usize = 32;

/// A rollout's exemptions from maintenance windows. An exempt update is applied even while the site's window is closed.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct WindowExemptions {
    /// Whether an operator has declared the rollout an emergency.
    pub is_emergency: bool,
    /// Whether the previous revision (`Rollout::from`) was an emergency.
    ///
    /// A site may have been offline during that emergency rollout. This flag lets the site still get that revision
    /// outside its window.
    pub follows_emergency: bool,
    /// The revisions of earlier rollouts that were undone, oldest first. A site that still runs one of them is updated
    /// without waiting for its window.
    undone: Vec<RevisionId>,
}

/// Exempts a site from its maintenance window after its labels were changed in an emergency. The exemption is stored
/// with the site. It applies only to the site's target revision at the time of the label change, and not to later
/// rollouts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct EmergencyLabelChange {
    /// The latest rollout at the time of the change.
    pub rollout: u64,
    /// The target revision of the site at that time.
    pub revision: RevisionId,
}

impl EmergencyLabelChange {
    /// Creates the record for an emergency change of the labels of `site`. The record exempts the site's current target
    /// revision from the maintenance window. Returns `None` if the site has no target revision.
    pub fn new(state: &State, site: &str) -> Option<EmergencyLabelChange> {
        let targets = TargetRevisions::load(state)?;
        Some(EmergencyLabelChange { rollout: targets.rollout().id, revision: targets.revision(site) })
    }
}

impl Rollout {
    /// Returns the maintenance window exemptions for a new rollout of `revision` that follows this rollout.
    pub fn exemptions_for_next_rollout(&self, revision: RevisionId, is_emergency: bool) -> WindowExemptions {
        let was_undone = self.phase == Phase::Undone;
        let exemptions = &self.exemptions;
        let mut undone: Vec<RevisionId> = self.undone_revisions().filter(|undone| *undone != revision).collect();
        undone.drain(..undone.len().saturating_sub(UNDONE_REVISIONS_MAX));
        let follows_emergency = if was_undone { exemptions.follows_emergency } else { exemptions.is_emergency };
        WindowExemptions { is_emergency, follows_emergency, undone }
    }

    /// Whether a site may change from the revision `running` to the revision `next` while its window is closed.
    ///
    /// `running` and `next` are the same if the site only needs a different bundle because its labels have changed.
    /// Such an update is exempt only if the label change was marked as an emergency. An emergency rollout does not
    /// exempt it.
    pub fn is_exempt_from_windows(&self, site: &Site, running: RevisionId, next: RevisionId) -> bool {
        if let Some(lost) = self.revision_lost_in_repair(site, running) {
            return next == lost || self.is_exempt_from_windows(site, lost, next);
        }
        let is_urgent = self.is_emergency_revision(next);
        let is_undo = self.undone_revisions().any(|undone| undone == running);
        let is_relabeled_urgently = site.emergency_relabeling.is_some_and(|relabeling| {
            relabeling.revision == next && (running == next || relabeling.rollout == self.id)
        });
        is_relabeled_urgently
            || running != next && (is_urgent || is_undo || running == 0 && self.is_site_new_to_fleet(site))
    }

    /// The revision that a site which now runs `running` has lost in a repair. It gets that one back at any time.
    pub fn revision_lost_in_repair(&self, site: &Site, running: RevisionId) -> Option<RevisionId> {
        let (rollout, reported) = site.revision_before_repair?;
        (rollout == self.id && running < reported).then_some(reported)
    }

    fn is_emergency_revision(&self, revision: RevisionId) -> bool {
        let WindowExemptions { is_emergency, follows_emergency, .. } = self.exemptions;
        is_emergency && revision == self.to || follows_emergency && revision == self.from
    }

    /// The revisions whose rollouts were undone. Only the most recent ones are remembered.
    pub fn undone_revisions(&self) -> impl Iterator<Item = RevisionId> {
        self.exemptions.undone.iter().copied().chain((self.phase == Phase::Undone).then_some(self.to))
    }

    /// Whether `site`, which has no revision yet, is new to the fleet. A new site gets its first revision without
    /// waiting for its window.
    ///
    /// After the fleet's first rollout, every site without a revision counts as new. During that first rollout,
    /// long-established sites have no revision either, so a site counts as new only if it was admitted after the
    /// rollout started.
    fn is_site_new_to_fleet(&self, site: &Site) -> bool {
        self.from != 0 || site.device.as_ref().is_some_and(|device| device.since_ms > self.started_ms)
    }
}

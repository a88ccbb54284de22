//! The delivery hold: after a hub is restored from a backup, it temporarily stops delivering revisions to its sites.

use agent_core::fleet::desired::RevisionId;
pub use agent_core::fleet::rollout::ConfirmEffect;
use serde::{Deserialize, Serialize};

use crate::site::{Labels, SiteStatus};

/// The response of `GET /v1/fleet/rollout/hold`. The endpoint returns `null` if there is no hold.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct HoldView {
    /// When the hub was restored.
    pub since: String,
    /// The backup's stable revision. If an operator confirms this revision, all sites receive it.
    pub stable: RevisionId,
    /// The revision whose rollout was active in the backup. The restore canceled that rollout.
    pub canceled: Option<RevisionId>,
    /// The sites, sorted by name.
    pub sites: Vec<HeldSite>,
}

/// A site whose delivery is on hold.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct HeldSite {
    /// The name of the site.
    pub name: String,
    /// `online`, `offline` or `pending`.
    pub status: SiteStatus,
    /// The revision in the site's last report.
    pub applied_revision: Option<RevisionId>,
    /// How the site is affected if an operator confirms the backup's stable revision: `changes`, `unchanged` or
    /// `unknown`.
    pub effect: ConfirmEffect,
    /// The label changes that the site lost when the hub was restored. Applying them returns the site's labels to their
    /// state before the restore. An empty value removes a label. The hub learns of these changes when the site
    /// reconnects.
    pub lost_label_changes: Labels,
}

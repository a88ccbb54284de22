//! The delivery hold: after a hub is restored from a backup, it temporarily stops delivering revisions to its sites.

use agent_core::state::bundle::RevisionId;
pub use agent_fleet_records::rollout::ConfirmEffect;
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
    /// The revision that was being rolled out when the backup was taken. The restore canceled that rollout.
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
    /// Whether the site would change if an operator confirmed the backup's stable revision. The JSON value is
    /// `changes`, `unchanged` or `unknown`.
    pub effect: ConfirmEffect,
    /// Restoring the hub from a backup can undo changes to the site's labels. Apply these label changes to get the lost
    /// labels back. An empty value removes a label. The hub notices lost labels only when the site reconnects.
    pub lost_label_changes: Labels,
}

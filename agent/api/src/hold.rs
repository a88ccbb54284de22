//! The hold on delivery that follows a restore of a hub.

use agent_core::fleet::desired::RevisionId;
pub use agent_core::fleet::rollout::ConfirmEffect;
use serde::{Deserialize, Serialize};

use crate::site::{Labels, SiteStatus};

/// The response of `GET /v1/fleet/rollout/hold`, which is `null` without a hold.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct HoldView {
    /// When the hub was restored.
    pub since: String,
    /// The backup's stable revision, which all sites get if an operator confirms it.
    pub stable: RevisionId,
    /// The revision of the rollout that was active in the backup, and that the restore canceled.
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
    /// What confirming would do to the site: `changes`, `unchanged` or `unknown`.
    pub effect: ConfirmEffect,
    /// The label changes that would give the site the labels that it had before the restore. An empty value removes a
    /// label. The hub learns of them when the site reconnects.
    pub lost_label_changes: Labels,
}

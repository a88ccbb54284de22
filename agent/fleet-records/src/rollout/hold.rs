//! The delivery hold, which stops the delivery of revisions after the hub is restored from a backup.
//!
//! The desired state in a backup may have been withdrawn after the backup was taken. The command that restores the
//! state therefore also writes a hold. During the hold, no site has a target revision. An operator ends the hold by
//! confirming the backup's stable revision, or by making another revision stable.

use agent_core::digest::Digest;
use agent_core::state::State;
use agent_core::state::bundle::RevisionId;
use agent_core::state::restore::delivery_hold::HOLD_DOCUMENT_ID;
use agent_core::state::tables::{Collection, DocumentOp, UnixMs};
use serde::{Deserialize, Serialize};

use crate::report::{Report, SiteOverview, SiteStatus};

/// The stored record that stops the delivery of revisions after the hub is restored.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct DeliveryHold {
    /// When the hub was restored.
    pub since_ms: UnixMs,
    /// The revision of the rollout that was active in the backup. The restore canceled that rollout.
    pub canceled: Option<RevisionId>,
}

/// Reads the hold on delivery from the [`State`].
pub trait HoldRecord {
    /// The hold on delivery, if there is one. To watch for changes, use [`super::TargetRevisions::topic`].
    fn delivery_hold(&self) -> Option<DeliveryHold>;
}

impl HoldRecord for State {
    fn delivery_hold(&self) -> Option<DeliveryHold> {
        // Delivery stays on hold even if the record cannot be decoded.
        Some(
            serde_json::from_str(&self.document(Collection::Rollout, HOLD_DOCUMENT_ID).value?.text).unwrap_or_default(),
        )
    }
}

/// Returns the operation that ends the delivery hold.
///
/// Ending the hold gives the sites target revisions again, so the hub's delivery tasks must wake up. The same command
/// must therefore also contain the operations from `RolloutHead::to_ops_signaling_new_targets`.
pub fn end_hold_op() -> DocumentOp {
    DocumentOp::Delete { collection: Collection::Rollout, id: HOLD_DOCUMENT_ID.to_owned(), cas: None }
}

/// How ending the delivery hold would affect a site. Assumes that the operator confirms the stable revision from the
/// backup.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ConfirmEffect {
    /// The site would get a different bundle. It runs another revision now, or its items differ from those in the
    /// stable revision.
    Changes,
    /// The hub cannot tell whether the site would change, because it has no current report. The site is offline or
    /// waits for approval.
    #[default]
    Unknown,
    /// The site would not change, because it already runs the stable revision.
    Unchanged,
}

impl ConfirmEffect {
    /// Predicts how ending the delivery hold would affect `site`, by comparing its report with the revision `stable`.
    /// Returns `None` for a removed site.
    ///
    /// The result is `Unknown` unless the site has sent a report since it last connected. An older report may have come
    /// out of the backup, and be long outdated.
    ///
    /// A site can change even if it already runs `stable`: the backup may have older labels for it, which select a
    /// different bundle. So the bundle digest in the report is compared with `items`, the digest of the bundle that the
    /// site would get.
    pub fn of(site: &SiteOverview, stable: RevisionId, items: Option<Digest>) -> Option<ConfirmEffect> {
        let both = site.connection.as_ref().zip(site.report.as_ref());
        let current = both.filter(|(connection, stored)| stored.received_ms >= connection.since_ms);
        let has_items = |report: &Report| items.is_none_or(|items| report.details.matches_bundle_digest(items));
        (site.status() != SiteStatus::Removed).then_some(match current {
            None => ConfirmEffect::Unknown,
            Some((_, stored)) if stored.report.applied == stable && has_items(&stored.report) => {
                ConfirmEffect::Unchanged
            }
            Some(_) => ConfirmEffect::Changes,
        })
    }
}

//! The delivery hold, which stops the delivery of revisions after the hub is restored from a backup.
//!
//! The desired state in a backup may have been withdrawn after the backup was taken. The command that restores the
//! state therefore also writes a hold. During the hold, no site has a target revision. An operator ends the hold by
//! confirming the backup's stable revision, or by making another revision stable.

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::record::ROLLOUT_HEAD_ID;
use crate::digest::Digest;
use crate::fleet::desired::RevisionId;
use crate::fleet::report::{Report, SiteOverview, SiteStatus};
use crate::state::State;
use crate::state::tables::{Collection, Document, DocumentOp, UnixMs};

const HOLD_DOCUMENT_ID: &str = "hold";

/// The stored record that stops the delivery of revisions after the hub is restored.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct DeliveryHold {
    /// When the hub was restored.
    pub since_ms: UnixMs,
    /// The revision of the rollout that was active in the backup. The restore canceled that rollout.
    pub canceled: Option<RevisionId>,
}

impl State {
    /// The hold on delivery, if there is one. To watch for changes, use [`super::TargetRevisions::topic`].
    pub fn delivery_hold(&self) -> Option<DeliveryHold> {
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

/// Returns the documents that put a restored hub's delivery on hold and cancel its active rollout.
///
/// This function runs as part of `apply`, so servers of different lictor versions must get exactly the same result.
/// Decoding and encoding a `RolloutHead` would break that, because newer versions have more fields. The function
/// therefore edits that record as raw JSON.
pub(crate) fn delivery_hold_documents(saved: &State, now_ms: UnixMs) -> Vec<Document> {
    let Some(stored) = saved.document(Collection::Rollout, ROLLOUT_HEAD_ID).value else { return Vec::new() };
    let mut head: Value = serde_json::from_str(&stored.text).unwrap_or_default();
    let mut canceled = Value::Null;
    if matches!(head["Rollout"]["Phase"].as_str(), Some("running" | "paused" | "halted")) {
        let rollout = &mut head["Rollout"];
        canceled = rollout["To"].clone();
        rollout["Phase"] = "undone".into();
        rollout["ChangedMs"] = now_ms.into();
        for field in ["Failure", "Activity", "WaitUntilMs"] {
            rollout[field] = Value::Null;
        }
    }
    let documents = [(ROLLOUT_HEAD_ID, head), (HOLD_DOCUMENT_ID, json!({"Canceled": canceled, "SinceMs": now_ms}))];
    documents.map(|(id, body)| Document::new(Collection::Rollout, id, body.to_string().into())).into()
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

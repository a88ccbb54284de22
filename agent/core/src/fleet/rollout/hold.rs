//! The delivery hold, which stops the delivery of revisions after the hub is restored from a backup.
//!
//! The desired state in a backup may have been withdrawn after the backup was taken. The command that restores the
//! state therefore also writes a hold. During the hold, no site has a target revision. An operator ends the hold by
//! confirming the backup's stable revision, or by making another revision stable.

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::record::HEAD_ID;
use crate::digest::Digest;
use crate::fleet::desired::RevisionId;
use crate::fleet::report::{Report, SiteState, SiteStatus};
use crate::state::State;
use crate::state::tables::{Collection, Document, DocumentOp, UnixMs};

const HOLD_ID: &str = "hold";

/// The record of a hold.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Hold {
    /// When the hub was restored.
    pub since_ms: UnixMs,
    /// The revision of the rollout that was active in the backup. The restore canceled that rollout.
    pub canceled: Option<RevisionId>,
}

impl State {
    /// The hold on delivery, if there is one. To watch for changes, use [`super::Targets::topic`].
    pub fn delivery_hold(&self) -> Option<Hold> {
        // Delivery stays on hold even if the record cannot be decoded.
        Some(serde_json::from_str(&self.document(Collection::Rollout, HOLD_ID).value?.text).unwrap_or_default())
    }
}

/// Returns the operation that ends a hold. Write it together with a change of the targets.
pub(super) fn end_hold_op() -> DocumentOp {
    DocumentOp::Delete { collection: Collection::Rollout, id: HOLD_ID.to_owned(), cas: None }
}

/// Returns the documents that put a restored hub on hold and cancel its active rollout.
///
/// This function runs as part of `apply`, so every version of lictor must write the same text. The function therefore
/// edits the rollout head as raw JSON instead of using `RolloutHead`, which gains fields over time.
pub(crate) fn documents_for_restore_hold(saved: &State, now_ms: UnixMs) -> Vec<Document> {
    let Some(stored) = saved.document(Collection::Rollout, HEAD_ID).value else { return Vec::new() };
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
    let documents = [(HEAD_ID, head), (HOLD_ID, json!({"Canceled": canceled, "SinceMs": now_ms}))];
    documents.map(|(id, body)| Document::new(Collection::Rollout, id, body.to_string().into())).into()
}

/// What confirming the stable revision would do to a site.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ConfirmEffect {
    /// The site runs a different revision or different items, and would change.
    Changes,
    /// The site has no current report, because it is offline or waits for approval.
    #[default]
    Unknown,
    /// The site already runs the stable revision.
    Unchanged,
}

impl ConfirmEffect {
    /// Compares a site's report with the stable revision. Only a report from the current connection counts, because an
    /// earlier report may be as old as the backup. Returns `None` for a removed site.
    ///
    /// `items` is the digest of the items that the stable revision assigns to the site. If the restore has brought back
    /// older labels, these items can differ from the applied items even though the revision is the same. A site of
    /// version 0.7 reports no digest.
    pub fn of(site: &SiteState, stable: RevisionId, items: Option<Digest>) -> Option<ConfirmEffect> {
        let both = site.connection.as_ref().zip(site.report.as_ref());
        let current = both.filter(|(connection, stored)| stored.received_ms >= connection.since_ms);
        let has_items = |report: &Report| items.is_none_or(|items| report.details.matches_items(items));
        (site.status() != SiteStatus::Removed).then_some(match current {
            None => ConfirmEffect::Unknown,
            Some((_, stored)) if stored.report.applied == stable && has_items(&stored.report) => {
                ConfirmEffect::Unchanged
            }
            Some(_) => ConfirmEffect::Changes,
        })
    }
}

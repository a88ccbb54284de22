//! The hold on delivery that follows a restore of the hub.
//!
//! The desired state in a backup may have been withdrawn since. The command that restores the state therefore also
//! writes the hold, under which no site has a target revision. An operator ends the hold by confirming the backup's
//! stable revision, or by making another revision stable.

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
    /// The revision of the rollout that was active in the backup, and that the restore canceled.
    pub canceled: Option<RevisionId>,
}

impl State {
    /// The hold on delivery, if there is one. Topic: [`super::Targets::topic`].
    pub fn delivery_hold(&self) -> Option<Hold> {
        // A record that cannot be decoded still holds delivery.
        Some(serde_json::from_str(&self.document(Collection::Rollout, HOLD_ID).value?.text).unwrap_or_default())
    }
}

/// Returns the operation that ends a hold. Write it together with a change of the targets.
pub(super) fn end_hold_op() -> DocumentOp {
    DocumentOp::Delete { collection: Collection::Rollout, id: HOLD_ID.to_owned(), cas: None }
}

/// Returns the documents that put a restored hub on hold and cancel its active rollout.
///
/// This function is part of `apply`, so every version must write the same text. It therefore edits the JSON of the
/// head, whose Rust type gains fields over time.
pub(crate) fn hold_documents(saved: &State, now_ms: UnixMs) -> Vec<Document> {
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
    /// The site runs something else, and would change.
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
    /// `items` is the digest of the items that the revision gives the site. They can differ from the site's items of
    /// the same revision if the restore has brought back older labels. A site of version 0.7 reports no digest.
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

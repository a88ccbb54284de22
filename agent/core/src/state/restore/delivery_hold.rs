//! A restored hub delivers no revision until an operator confirms one, because the backup may hold a withdrawn one.

use serde_json::{Value, json};

use crate::state::State;
use crate::state::tables::{Collection, Document, UnixMs};

/// The ID of the record with the stable revision and the latest rollout.
pub const ROLLOUT_HEAD_ID: &str = "head";

/// The ID of the record that puts delivery on hold.
pub const HOLD_DOCUMENT_ID: &str = "hold";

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

//! Records when a failing replica was last current, so that a restart or a new leader does not reset its lag.

use agent_core::digest::Digest;
use agent_core::state::State;
use agent_core::state::tables::{Collection, Document, DocumentOp, UnixMs};
use serde::{Deserialize, Serialize};

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Outage {
    last_current_ms: UnixMs,
}

fn document_id(task: &str) -> String {
    format!("replication/outage/{}", Digest::of(task.as_bytes()).hex())
}

/// When the replication `task` was last current, if it has been failing since.
pub fn last_current_ms(state: &State, task: &str) -> Option<UnixMs> {
    let document = state.document(Collection::Setting, &document_id(task)).value?;
    serde_json::from_str(&document.text).ok().map(|outage: Outage| outage.last_current_ms)
}

/// Returns the write that records the start of an outage, or its end if `since_ms` is `None`. Returns `None` if that is
/// already recorded.
pub fn update_op(state: &State, task: &str, since_ms: Option<UnixMs>) -> Option<DocumentOp> {
    match (last_current_ms(state, task), since_ms) {
        (None, Some(last_current_ms)) => {
            let text = serde_json::to_string(&Outage { last_current_ms }).ok()?;
            let document = Document::new(Collection::Setting, &document_id(task), text.into());
            Some(DocumentOp::Put { document: Box::new(document), cas: None })
        }
        (Some(_), None) => {
            Some(DocumentOp::Delete { collection: Collection::Setting, id: document_id(task), cas: None })
        }
        (Some(_), Some(_)) | (None, None) => None,
    }
}

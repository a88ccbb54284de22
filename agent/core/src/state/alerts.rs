//! Where the state of notifiers is stored. A restore and the catalog need only the documents' IDs.
//!
//! | Document ID | Contents |
//! |---|---|
//! | `queue/NAME` | The next sequence number, and the count of dropped messages |
//! | `alert/NAME/KEY` | An open alert |
//! | `message/NAME/SEQUENCE` | A queued message |

use std::collections::BTreeSet;
use std::sync::Arc;

use super::catalog::SERF_HEALTH;
use super::tables::{Collection, Document, State, Status};
use crate::digest::Digest;

const QUEUE_HEADER_ID_PREFIX: &str = "queue/";

/// The ID of the document that lists each server's notifiers.
pub const NOTIFIER_LIST_DOCUMENT_ID: &str = "servers";

/// The ID of the header of a notifier's queue.
pub fn queue_header_id(notifier: &str) -> String {
    format!("{QUEUE_HEADER_ID_PREFIX}{notifier}")
}

/// The ID of an open alert.
pub fn alert_id(notifier: &str, key: &str) -> String {
    format!("alert/{notifier}/{key}")
}

/// The prefix of the IDs of a notifier's messages.
pub fn message_id_prefix(notifier: &str) -> String {
    format!("message/{notifier}/")
}

/// The key of the alert about a check.
pub fn check_alert_key(node: &str, id: &str) -> String {
    // Hash the names, because their length is unbounded but the length of a document ID is limited.
    let digest = Digest::of(format!("{}/{node}/{id}", node.len()).as_bytes());
    format!("check/{}", digest.hex())
}

/// The names of the notifiers that have a queue.
pub fn notifier_names(state: &State) -> BTreeSet<&str> {
    state.documents_with_id_prefix(Collection::Alert, QUEUE_HEADER_ID_PREFIX).map(|(name, _)| name).collect()
}

/// Returns all documents of a notifier in deletion order. The queue's header comes last, so that [`notifier_names`]
/// still finds a partly deleted notifier.
pub fn documents_of_notifier(state: &State, notifier: &str) -> impl Iterator<Item = Arc<Document>> {
    let prefixes = [alert_id(notifier, ""), message_id_prefix(notifier)];
    let records = prefixes.into_iter().flat_map(|prefix| state.documents_with_id_prefix(Collection::Alert, prefix));
    let header = state.document(Collection::Alert, &queue_header_id(notifier)).value;
    records.map(|(_, document)| Arc::clone(document)).chain(header)
}

/// Returns the alert documents to store when a backup is restored into a running cluster. `saved` is the state in the
/// backup, and `live` is the state of the running cluster.
///
/// If a notifier has a queue in `live`, it keeps that queue and its open alerts, because its receiver has already seen
/// the messages from `live`. Any other notifier gets its queue and open alerts from the backup, as in a restore into a
/// new cluster.
pub fn alert_documents_after_restore(saved: &State, live: &State) -> Vec<Arc<Document>> {
    let mut documents = live.document_list(Collection::Alert).value;
    for name in notifier_names(saved).difference(&notifier_names(live)) {
        documents.extend(documents_of_notifier(saved, name));
    }
    if live.document(Collection::Alert, NOTIFIER_LIST_DOCUMENT_ID).value.is_none() {
        documents.extend(saved.document(Collection::Alert, NOTIFIER_LIST_DOCUMENT_ID).value);
    }
    documents
}

/// Whether `node` is unreachable, and a notifier has an open alert about it. Removing such a node from the catalog
/// would report a recovery. `node` is in lowercase.
pub(crate) fn has_open_alert_while_unreachable(state: &State, node: &str) -> bool {
    let is_open = |key: String| {
        let has_alert = |notifier| state.document(Collection::Alert, &alert_id(notifier, &key)).value.is_some();
        notifier_names(state).into_iter().any(has_alert)
    };
    state.checks.find(node, SERF_HEALTH).is_some_and(|check| check.status == Status::Critical)
        && state.checks.records_on_node(node).any(|check| is_open(check_alert_key(node, &check.id)))
}

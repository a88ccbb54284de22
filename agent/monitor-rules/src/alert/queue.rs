//! The replicated state of one notifier: its open alerts and its queue of messages.
//!
//! Every `WriteBatch` is a check-and-set on the `queue/NAME` document. A message therefore cannot be queued twice, even
//! if a former leader is still writing or if a write is retried because its outcome is unknown. Messages are removed
//! only from the front of the queue.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use agent_core::state::document::{DocumentBody, OPS_MAX, TEXT_BYTES_MAX};
use agent_core::state::tables::{Collection, Document, DocumentOp, Documents, UnixMs};
use agent_core::state::{State, alerts};
use agent_node_rules::plugin::notification::{Event, Notification, Severity};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

/// An alert that has not ended: its failure message has been queued or delivered, but its recovery message has not been
/// queued yet.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct OpenAlert {
    /// The alert's ID, which is included in each message about the alert.
    #[serde(rename = "ID")]
    pub id: String,
    /// A description of the failure, such as `node n1 is unreachable`.
    pub subject: String,
    /// The severity in the alert's latest message.
    pub severity: Severity,
    /// The labels in the alert's messages.
    pub labels: BTreeMap<String, String>,
    /// When the failure started.
    pub started_at_ms: UnixMs,
}

/// A message that has not been delivered yet.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct QueuedMessage {
    /// When the message was queued.
    pub queued_at_ms: UnixMs,
    /// The notification that is passed to the plugin.
    pub notification: Notification,
}

#[derive(Default, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct QueueHeader {
    next_sequence: u64,
    dropped: u64,
}

/// A read-only view of one notifier's state.
#[derive(Clone, Copy)]
pub struct Queue<'a> {
    state: &'a State,
    name: &'a str,
}

impl<'a> Queue<'a> {
    /// Creates a view of the queue and the open alerts of the notifier `name`. Both are empty if the notifier has never
    /// queued a message.
    pub fn new(state: &'a State, name: &'a str) -> Queue<'a> {
        Queue { state, name }
    }

    /// The names of the notifiers that have a `queue/NAME` document.
    pub fn notifier_names(state: &State) -> BTreeSet<&str> {
        alerts::notifier_names(state)
    }

    /// The number of queued messages.
    pub fn length(&self) -> u64 {
        let first = self.messages().next().and_then(|(sequence, _)| sequence.parse().ok());
        first.map_or(0, |first| self.header().known.next_sequence.saturating_sub(first))
    }

    /// The number of messages that were dropped because the queue was full or the receiver rejected them.
    pub fn dropped_message_count(&self) -> u64 {
        self.header().known.dropped
    }

    /// The oldest message.
    pub fn oldest(&self) -> Option<QueuedMessage> {
        Some(parse(self.oldest_message_document()?)?.known)
    }

    /// The open alerts.
    pub fn alerts(&self) -> impl Iterator<Item = OpenAlert> {
        self.alert_documents().filter_map(|(_, document)| Some(parse(document)?.known))
    }

    /// The number of open alerts.
    pub fn alert_count(&self) -> usize {
        self.alert_documents().count()
    }

    /// The document of the oldest message.
    pub(super) fn oldest_message_document(&self) -> Option<&'a Arc<Document>> {
        self.messages().next().map(|(_, document)| document)
    }

    /// Returns the keys of the open alerts, limited to keys that start with `prefix`.
    pub fn alert_keys(&self, prefix: &str) -> impl Iterator<Item = &'a str> + use<'a> {
        let start = self.alert_id("").len();
        let documents = self.state.documents_with_id_prefix(Collection::Alert, self.alert_id(prefix));
        documents.map(move |(_, document)| &document.id[start..])
    }

    /// Whether the alert with this key is open.
    pub fn has_alert(&self, key: &str) -> bool {
        self.state.document(Collection::Alert, &self.alert_id(key)).value.is_some()
    }

    /// The open alert with this key.
    pub fn alert(&self, key: &str) -> Option<DocumentBody<OpenAlert>> {
        parse(&*self.state.document(Collection::Alert, &self.alert_id(key)).value?)
    }

    /// Returns the keys of the alerts that have changed since `known`, which is an earlier snapshot of the state's
    /// documents. Then updates `known` to the current snapshot.
    pub(super) fn changed_alerts(&self, known: &mut Documents) -> Vec<String> {
        let prefix = self.alert_id("");
        let before = std::mem::replace(known, self.state.documents.clone());
        let changed = before.changed_ids(&self.state.documents, Collection::Alert);
        changed.filter_map(|id| Some(id.strip_prefix(&prefix)?.to_owned())).collect()
    }

    fn alert_id(&self, key: &str) -> String {
        alerts::alert_id(self.name, key)
    }

    fn alert_documents(&self) -> impl Iterator<Item = (&'a str, &'a Arc<Document>)> + use<'a> {
        self.state.documents_with_id_prefix(Collection::Alert, self.alert_id(""))
    }

    fn messages(&self) -> impl Iterator<Item = (&'a str, &'a Arc<Document>)> + use<'a> {
        self.state.documents_with_id_prefix(Collection::Alert, alerts::message_id_prefix(self.name))
    }

    fn header_document_id(&self) -> String {
        alerts::queue_header_id(self.name)
    }

    fn header_document(&self) -> Option<Arc<Document>> {
        self.state.document(Collection::Alert, &self.header_document_id()).value
    }

    fn header(&self) -> DocumentBody<QueueHeader> {
        self.header_document().and_then(|document| parse(&document)).unwrap_or_default()
    }
}

/// One atomic write that opens, updates or closes alerts, and queues their messages.
pub(super) struct WriteBatch<'a> {
    queue: Queue<'a>,
    header: DocumentBody<QueueHeader>,
    length: u64,
    text_bytes: usize,
    ops: Vec<DocumentOp>,
}

impl<'a> WriteBatch<'a> {
    pub(super) fn new(queue: Queue<'a>) -> WriteBatch<'a> {
        WriteBatch { queue, header: queue.header(), length: queue.length(), text_bytes: 0, ops: Vec::new() }
    }

    /// The length of the queue after this write.
    pub(super) fn length(&self) -> u64 {
        self.length
    }

    /// Whether another message fits into the batch. The batch must also have space for 3 more operations: one for the
    /// message's alert, one for the queue header, and one that removes a delivered message.
    pub(super) fn has_capacity(&self) -> bool {
        self.ops.len() + 4 <= OPS_MAX && self.text_bytes < TEXT_BYTES_MAX / 2
    }

    /// Queues a message. A recovery message also deletes the open alert `key`. Any other message stores `alert` under
    /// `key`.
    pub(super) fn push(&mut self, key: &str, alert: &DocumentBody<OpenAlert>, message: &QueuedMessage) {
        let id = self.queue.alert_id(key);
        match message.notification.event {
            Event::Recovery => self.ops.push(DocumentOp::Delete { collection: Collection::Alert, id, cas: None }),
            Event::Failure | Event::Test => self.put(&id, alert),
        }
        self.put(
            &format!("{}{:020}", alerts::message_id_prefix(self.queue.name), self.header.known.next_sequence),
            message,
        );
        self.header.known.next_sequence += 1;
        self.length += 1;
    }

    /// Returns the batch's operations, followed by one that updates the queue header. `dropped` is the total number of
    /// dropped messages, which the header stores.
    ///
    /// If the batch has no messages, the result is normally empty. Set `saves_count` to update the header anyway.
    pub(super) fn finish(mut self, dropped: u64, saves_count: bool) -> Vec<DocumentOp> {
        if !self.ops.is_empty() || saves_count {
            self.header.known.dropped = dropped;
            let cas = self.queue.header_document().map_or(0, |document| document.modify_index);
            let document = Box::new(encode_document(&self.queue.header_document_id(), &self.header));
            self.ops.push(DocumentOp::Put { document, cas: Some(cas) });
        }
        self.ops
    }

    fn put(&mut self, id: &str, content: &impl Serialize) {
        let document = Box::new(encode_document(id, content));
        self.text_bytes += document.text.len();
        self.ops.push(DocumentOp::Put { document, cas: None });
    }
}

pub(super) fn parse<T: DeserializeOwned>(document: &Document) -> Option<DocumentBody<T>> {
    DocumentBody::parse(&document.text).ok()
}

pub(super) fn encode_document(id: &str, content: &impl Serialize) -> Document {
    let text = serde_json::to_string(content).expect("strings and numbers can be serialized");
    Document::new(Collection::Alert, id, text.into())
}

/// Deletes a document unless it has changed.
pub(super) fn delete(document: &Document) -> DocumentOp {
    DocumentOp::Delete { collection: Collection::Alert, id: document.id.clone(), cas: Some(document.modify_index) }
}

//! Records the notifiers that each server declares, and deletes a notifier's state once no server declares that
//! notifier.
//!
//! The leader cannot tell from its own configuration which notifiers are unused, because the servers' configurations
//! differ during a rolling change. Each server therefore writes the names of its `notify` blocks to a shared document
//! whenever the names change. A server's entry stays in the document while the server is down.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use serde::{Deserialize, Serialize};

use agent_core::Instant;
use agent_core::state::State;
pub use agent_core::state::alerts::{NOTIFIER_LIST_DOCUMENT_ID, documents_of_notifier};
use agent_core::state::document::{DocumentBody, OPS_MAX};
use agent_core::state::tables::{Collection, DocumentOp, Index};

use super::queue::{self, Queue};
use super::settings::{NotifierDeclarations, NotifierRules};

/// How long a server's list of notifiers is kept after the server leaves Raft, in case the server rejoins or is
/// replaced.
pub(crate) const DEPARTED_SERVER_GRACE_PERIOD: Duration = Duration::from_secs(3600);

#[derive(Default, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct NotifiersByServer {
    /// Maps each server's node ID to the notifiers that the server declares.
    servers: BTreeMap<String, DocumentBody<ServerNotifiers>>,
}

#[derive(Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct ServerNotifiers {
    node: String,
    notifiers: BTreeSet<String>,
    /// Empty in a record that version 0.9 has stored.
    rules: BTreeMap<String, NotifierRules>,
}

fn read_declared_notifiers(state: &State) -> (DocumentBody<NotifiersByServer>, Index) {
    let document = state.document(Collection::Alert, NOTIFIER_LIST_DOCUMENT_ID).value;
    let content = document.as_deref().and_then(queue::parse).unwrap_or_default();
    (content, document.map_or(0, |document| document.modify_index))
}

fn store_declared_notifiers_op(content: &DocumentBody<NotifiersByServer>, index: Index) -> DocumentOp {
    match content.known.servers.is_empty() {
        true => DocumentOp::Delete {
            collection: Collection::Alert,
            id: NOTIFIER_LIST_DOCUMENT_ID.to_owned(),
            cas: Some(index),
        },
        false => DocumentOp::Put {
            document: Box::new(queue::encode_document(NOTIFIER_LIST_DOCUMENT_ID, content)),
            cas: Some(index),
        },
    }
}

/// Returns a map from each notifier to the names of the servers that declare it.
pub fn servers_declaring_each_notifier(state: &State) -> BTreeMap<String, Vec<String>> {
    let mut found: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for DocumentBody { known: ServerNotifiers { node, notifiers, .. }, .. } in
        read_declared_notifiers(state).0.known.servers.into_values()
    {
        notifiers.into_iter().for_each(|name| found.entry(name).or_default().push(node.clone()));
    }
    found.values_mut().for_each(|servers| servers.sort());
    found
}

/// Returns the notifiers that a leader runs: its `own`, and those that only other servers declare.
pub fn with_notifiers_of_other_servers(state: &State, own: &NotifierDeclarations) -> NotifierDeclarations {
    let servers = read_declared_notifiers(state).0.known.servers.into_values();
    let recorded = servers.flat_map(|server| {
        let ServerNotifiers { notifiers, rules, .. } = server.known;
        rules.into_iter().filter(move |(name, _)| notifiers.contains(name) && !own.contains_key(name))
    });
    recorded.filter_map(|(name, rules)| Some((name, rules.into_settings()?))).chain(own.clone()).collect()
}

/// Returns the write that records a server's notifiers, or `None` if they are already recorded.
pub fn declare_notifiers_op(
    state: &State,
    id: &str,
    node: &str,
    rules: BTreeMap<String, NotifierRules>,
) -> Option<DocumentOp> {
    let (mut content, index) = read_declared_notifiers(state);
    if rules.is_empty() {
        content.known.servers.remove(id)?;
    } else {
        let stored = content.known.servers.entry(id.to_owned()).or_default();
        let wanted = ServerNotifiers { node: node.to_owned(), notifiers: rules.keys().cloned().collect(), rules };
        if stored.known == wanted {
            return None;
        }
        stored.known = wanted;
    }
    Some(store_declared_notifiers_op(&content, index))
}

/// The leader's state machine that deletes the state of unused notifiers.
#[derive(Default)]
pub struct UnusedNotifierCleanup {
    /// The servers that have left Raft but whose notifiers are still recorded. Each value is the time when the server's
    /// absence was first noticed.
    departed: BTreeMap<String, Instant>,
}

impl UnusedNotifierCleanup {
    /// Returns the operations of the next cleanup step, or an empty list if there is nothing to delete. `members` are
    /// the node IDs of the Raft members.
    pub fn plan_next_step(&mut self, now: Instant, state: &State, members: &BTreeSet<String>) -> Vec<DocumentOp> {
        let (mut content, index) = read_declared_notifiers(state);
        let servers = &mut content.known.servers;
        let departed = servers.keys().filter(|id| !members.contains(*id));
        self.departed = departed.map(|id| (id.clone(), self.departed.get(id).copied().unwrap_or(now))).collect();
        let recorded = servers.len();
        servers.retain(|id, _| self.departed.get(id).is_none_or(|since| now < *since + DEPARTED_SERVER_GRACE_PERIOD));
        if servers.len() < recorded {
            return vec![store_declared_notifiers_op(&content, index)];
        }
        let is_declared = |name: &str| servers.values().any(|server| server.known.notifiers.contains(name));
        let Some(name) = Queue::notifier_names(state).into_iter().find(|name| !is_declared(name)) else {
            return Vec::new();
        };
        let unchanged =
            DocumentOp::Expect { collection: Collection::Alert, id: NOTIFIER_LIST_DOCUMENT_ID.to_owned(), index };
        let unused = documents_of_notifier(state, name);
        std::iter::once(unchanged).chain(unused.map(|found| queue::delete(&found))).take(OPS_MAX).collect()
    }
}

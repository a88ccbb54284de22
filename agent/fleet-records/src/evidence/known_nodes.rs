//! Stores a record of each node of a site, because a node that shuts down leaves the catalog, and its metadata would
//! otherwise be lost.

use std::collections::BTreeMap;

use agent_compat::sort::CompactSort;
use agent_core::labels::Labels;
use agent_core::state::State;
use agent_core::state::tables::{Collection, Document, DocumentOp, Node, UnixMs};
use serde::{Deserialize, Serialize};

use crate::datacenters::DatacenterTargets;

/// The prefix of a node record's document ID in [`Collection::Applied`]. The rest of the ID is the case-folded node
/// name.
const NODE_DOCUMENT_PREFIX: &str = "node/";

/// Every agent sets this node metadata key, so its presence shows that a node runs an agent. A catalog node without the
/// key is external, or its agent has not registered yet.
const NETWORK_SEGMENT_META_KEY: &str = "consul-network-segment";

/// How long a node is remembered after it has left the catalog.
const DEPARTED_NODE_RETENTION_MS: u64 = 30 * 24 * 60 * 60 * 1000;

/// The maximum number of records for nodes that have left the catalog. The nodes that left first are evicted first.
const DEPARTED_NODES_MAX: usize = 256;

/// The start of 2020. A clock that shows an earlier time has not been set, so it must not be used to record when a node
/// left.
const PLAUSIBLE_TIME_MIN_MS: UnixMs = 1_577_836_800_000;

/// The maximum number of operations in one write. This many node records fit into one command, even with metadata of
/// the maximum size.
const RECORDS_PER_COMMAND_MAX: usize = 8;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct KnownNode {
    name: String,
    meta: Labels,
    /// When the node left the catalog.
    left_ms: Option<UnixMs>,
}

fn is_agent(node: &Node) -> bool {
    node.meta.contains_key(NETWORK_SEGMENT_META_KEY)
}

fn decode(document: &Document) -> KnownNode {
    serde_json::from_str(&document.text).unwrap_or_default()
}

/// Returns the node metadata of the site's agents, by node name. This includes the agents that have recently left the
/// catalog.
pub(super) fn metadata_by_node(state: &State) -> BTreeMap<String, Labels> {
    let documents = state.documents_with_id_prefix(Collection::Applied, NODE_DOCUMENT_PREFIX);
    let remembered = documents.filter(|(folded, _)| state.nodes.get(*folded).is_none_or(|node| !is_agent(node)));
    // A revoked node is not expected back.
    let remembered = remembered.filter(|(folded, _)| !state.is_revoked(folded));
    let remembered = remembered.map(|(_, document)| decode(document)).map(|node| (node.name, node.meta));
    let current = state.nodes.values().filter(|node| is_agent(node)).map(|node| (node.name.clone(), node.meta.clone()));
    remembered.chain(current).collect()
}

/// Returns the next batch of operations that updates the stored node records to match the catalog, or no operations if
/// they are current. A datacenter without a hub stores no such records.
pub fn ops_to_update_known_nodes(state: &State, now_ms: UnixMs) -> Vec<DocumentOp> {
    let documents = state.documents_with_id_prefix(Collection::Applied, NODE_DOCUMENT_PREFIX);
    let stored: BTreeMap<&str, KnownNode> = documents.map(|(folded, document)| (folded, decode(document))).collect();
    let wanted = if state.is_target_of_any_hub() { nodes_to_remember(state, &stored, now_ms) } else { BTreeMap::new() };
    let id = |folded: &str| format!("{NODE_DOCUMENT_PREFIX}{folded}");
    let forgotten = stored.keys().filter(|folded| !wanted.contains_key(*folded));
    let deletes =
        forgotten.map(|folded| DocumentOp::Delete { collection: Collection::Applied, id: id(folded), cas: None });
    let puts = wanted.iter().filter(|(folded, node)| stored.get(*folded) != Some(*node)).map(|(folded, node)| {
        let text = serde_json::to_string(node).expect("strings and numbers can be serialized");
        DocumentOp::Put { document: Box::new(Document::new(Collection::Applied, &id(folded), text.into())), cas: None }
    });
    deletes.chain(puts).take(RECORDS_PER_COMMAND_MAX).collect()
}

fn nodes_to_remember<'a>(
    state: &'a State,
    stored: &BTreeMap<&'a str, KnownNode>,
    now_ms: UnixMs,
) -> BTreeMap<&'a str, KnownNode> {
    let mut nodes = BTreeMap::new();
    let mut departed = Vec::new();
    for (folded, node) in stored {
        if state.nodes.contains_key(*folded) {
            nodes.insert(*folded, node.clone());
            continue;
        }
        let left_ms = node.left_ms.or((now_ms >= PLAUSIBLE_TIME_MIN_MS).then_some(now_ms));
        if left_ms.is_none_or(|left_ms| now_ms.saturating_sub(left_ms) < DEPARTED_NODE_RETENTION_MS) {
            departed.push((*folded, KnownNode { left_ms, ..node.clone() }));
        }
    }
    departed.compact_sort_by_key(|(_, node)| node.left_ms);
    nodes.extend(departed.into_iter().rev().take(DEPARTED_NODES_MAX));
    for (folded, node) in state.nodes.iter().filter(|(_, node)| is_agent(node)) {
        nodes.insert(folded.as_str(), KnownNode { name: node.name.clone(), meta: node.meta.clone(), left_ms: None });
    }
    nodes
}

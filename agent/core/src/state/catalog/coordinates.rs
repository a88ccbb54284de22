//! The network coordinates that API clients set for nodes without an agent.
//!
//! Agents measure their own coordinates and gossip them. A monitor such as consul-esm measures the coordinates of
//! external nodes. Each such coordinate is stored as a document that expires, so that the coordinate of a removed node
//! does not stay forever.

use serde::{Deserialize, Serialize};

use super::Node;
use crate::state::tables::{Collection, Document, DocumentOp, Index, State, UnixMs, fold_case};
use agent_gossip::coordinate::Coordinate;

/// The prefix of the IDs of coordinate documents. The case-folded node name follows the prefix.
const COORDINATE_ID_PREFIX: &str = "coordinate/";

/// How long a coordinate is stored after its last update: 7 days.
const COORDINATE_LIFETIME_MS: u64 = 7 * 24 * 60 * 60 * 1000;

#[derive(Serialize, Deserialize)]
struct StoredCoordinate {
    /// The node's create index, which distinguishes the node from a later node with the same name.
    node_create_index: Index,
    coordinate: Coordinate,
}

impl Node {
    /// The operation that stores a coordinate for this node.
    pub fn put_coordinate_op(&self, coordinate: Coordinate, now_ms: UnixMs) -> DocumentOp {
        let text = serde_json::json!(StoredCoordinate { node_create_index: self.create_index, coordinate }).to_string();
        let mut document = Document::new(
            Collection::Setting,
            &format!("{COORDINATE_ID_PREFIX}{}", fold_case(&self.name)),
            text.into(),
        );
        document.expires_ms = now_ms.saturating_add(COORDINATE_LIFETIME_MS);
        DocumentOp::Put { document: Box::new(document), cas: None }
    }
}

impl State {
    /// The stored coordinates of registered nodes, with the nodes' names.
    pub fn stored_coordinates(&self, now_ms: UnixMs) -> Vec<(String, Coordinate)> {
        let documents = self.documents_with_id_prefix(Collection::Setting, COORDINATE_ID_PREFIX);
        let live = documents.filter(|(_, document)| now_ms < document.expires_ms);
        live.filter_map(|(name, document)| {
            let node = self.nodes.get(name)?;
            let stored = serde_json::from_str::<StoredCoordinate>(&document.text).ok()?;
            (stored.node_create_index == node.create_index).then(|| (node.name.clone(), stored.coordinate))
        })
        .collect()
    }
}

//! The JSON view of nodes.

use agent_core::state::tables::{Index, Node};
use serde::Serialize;

use super::NullWhenEmpty;

/// A node in the format of `/v1/catalog/nodes`.
#[derive(Clone, Copy, Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct NodeView<'a> {
    #[serde(rename = "ID")]
    id: &'a str,
    node: &'a str,
    address: &'a str,
    datacenter: &'a str,
    tagged_addresses: NullWhenEmpty<'a>,
    meta: NullWhenEmpty<'a>,
    create_index: Index,
    modify_index: Index,
}

impl<'a> NodeView<'a> {
    /// Creates the view of a node in the catalog of `datacenter`.
    pub fn new(node: &'a Node, datacenter: &'a str) -> Self {
        NodeView {
            id: &node.id,
            node: &node.name,
            address: &node.address,
            datacenter,
            tagged_addresses: NullWhenEmpty(&node.tagged_addresses),
            meta: NullWhenEmpty(&node.meta),
            create_index: node.create_index,
            modify_index: node.modify_index,
        }
    }
}

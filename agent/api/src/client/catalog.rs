//! The catalog of nodes and services: `/v1/catalog`.

use std::collections::BTreeMap;

use serde::Deserialize;

use super::{build_call_with_name, wire};
use crate::{Call, Client, Request};

/// A node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Node {
    /// The node ID; may be empty for an external node.
    #[serde(rename = "ID")]
    pub id: String,
    /// The node name.
    #[serde(rename = "Node")]
    pub name: String,
    /// The node's IP address or host name.
    pub address: String,
    /// The node's datacenter.
    pub datacenter: String,
    /// Additional addresses, such as `lan` and `wan`.
    #[serde(deserialize_with = "wire::nullable")]
    pub tagged_addresses: BTreeMap<String, String>,
    /// The node metadata.
    #[serde(alias = "NodeMeta", deserialize_with = "wire::nullable")]
    pub meta: BTreeMap<String, String>,
}

/// A service instance.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Service {
    /// The instance ID, which is unique on its node.
    #[serde(rename = "ID")]
    pub id: String,
    /// The service name.
    #[serde(rename = "Service")]
    pub name: String,
    /// The kind of service, such as `connect-proxy`; empty for an ordinary service.
    pub kind: String,
    /// The instance's address; empty if the instance uses the node's address.
    pub address: String,
    /// The instance's port; 0 for none.
    #[serde(deserialize_with = "wire::port")]
    pub port: u16,
    /// The instance's tags.
    #[serde(deserialize_with = "wire::nullable")]
    pub tags: Vec<String>,
    /// The service metadata.
    #[serde(deserialize_with = "wire::nullable")]
    pub meta: BTreeMap<String, String>,
    /// The instance's load-balancing weights.
    #[serde(deserialize_with = "wire::nullable")]
    pub weights: Weights,
}

/// Load-balancing weights by health.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Weights {
    /// The weight while all checks pass.
    pub passing: u32,
    /// The weight while a check is in the warning state.
    pub warning: u32,
}

impl Default for Weights {
    fn default() -> Self {
        Weights { passing: 1, warning: 1 }
    }
}

/// A node with its services.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct NodeServices {
    /// The node.
    pub node: Node,
    /// The node's services by instance ID.
    #[serde(deserialize_with = "wire::nullable")]
    pub services: BTreeMap<String, Service>,
}

/// The catalog endpoints. Created by [`Client::catalog`].
pub struct Catalog<'a>(pub(super) &'a Client);

impl Catalog<'_> {
    /// Lists the known datacenters.
    pub fn datacenters(&self) -> Request<Vec<String>> {
        self.0.collection_request(Call::get("/v1/catalog/datacenters"))
    }

    /// Lists all nodes.
    pub fn nodes(&self) -> Request<Vec<Node>> {
        self.0.collection_request(Call::get("/v1/catalog/nodes"))
    }

    /// Reads a node by name or ID.
    pub fn node(&self, node: &str) -> Request<Option<NodeServices>> {
        self.0.json(build_call_with_name("GET", "/v1/catalog/node", node))
    }

    /// Lists all service names with their tags.
    pub fn services(&self) -> Request<BTreeMap<String, Vec<String>>> {
        self.0.json(Call::get("/v1/catalog/services"))
    }

    /// Lists the nodes that run a service, with one entry per instance. To read the instances themselves, use
    /// [`crate::health::Health::service`].
    pub fn service_nodes(&self, service: &str) -> Request<Vec<Node>> {
        self.0.collection_request(build_call_with_name("GET", "/v1/catalog/service", service))
    }
}

//! A compiled discovery chain. The types serialize to the format of `/v1/discovery-chain`.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize, Serializer};
use serde_json::Value;

use crate::shape::number_to_json;

/// The routing graph of one service.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Chain {
    /// The service.
    pub service_name: String,
    /// The namespace, which is always `default`.
    pub namespace: String,
    /// The datacenter in which the service is resolved.
    pub datacenter: String,
    /// The protocol of all services in the chain.
    pub protocol: String,
    /// The ID of the first node.
    pub start_node: String,
    /// The nodes, by ID.
    pub nodes: BTreeMap<String, Node>,
    /// The targets, by ID.
    pub targets: BTreeMap<String, Target>,
    /// A hash of the overrides that changed the chain; `None` if no override changed it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub customization_hash: Option<String>,
}

/// One routing step.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(tag = "Type", rename_all = "lowercase", rename_all_fields = "PascalCase")]
pub enum Node {
    /// Selects the next node based on the HTTP request.
    Router {
        /// The service and namespace.
        name: String,
        /// The routes in order. The last route matches every request.
        routes: Vec<Route>,
    },
    /// Selects the next node by weight.
    Splitter {
        /// The node's name, in the form `service.namespace`.
        name: String,
        /// The alternatives, with nested splitters flattened.
        splits: Vec<Split>,
    },
    /// Selects the target (a set of service instances) and its failover targets.
    Resolver {
        /// The node's name, which is the ID of the resolver's primary target.
        name: String,
        /// The resolver's settings: its targets and timeouts.
        resolver: Resolver,
        /// The `LoadBalancer` of the `service-resolver` entry; null if it has none.
        #[serde(default, skip_serializing_if = "Value::is_null")]
        load_balancer: Value,
    },
}

impl Node {
    /// The key of the node in [`Chain::nodes`].
    pub(super) fn id(&self) -> String {
        match self {
            Node::Router { name, .. } => format!("router:{name}"),
            Node::Splitter { name, .. } => format!("splitter:{name}"),
            Node::Resolver { name, .. } => format!("resolver:{name}"),
        }
    }
}

/// One route of a router.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Route {
    /// The route as written in the `service-router` entry. Only HTTP proxies interpret it.
    pub definition: Value,
    /// The ID of the next node.
    pub next_node: String,
}

/// One alternative of a splitter.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Split {
    /// The `RequestHeaders` and `ResponseHeaders` of the split; null if the split has neither.
    #[serde(skip_serializing_if = "Value::is_null")]
    pub definition: Value,
    /// The percentage of requests.
    #[serde(serialize_with = "serialize_go_float")]
    pub weight: f64,
    /// The ID of the next node.
    pub next_node: String,
}

/// The last step of a chain.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Resolver {
    /// The connect timeout, as a Go duration.
    pub connect_timeout: String,
    /// The request timeout, as a Go duration; empty for none.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub request_timeout: String,
    /// Whether the service has no `service-resolver` entry.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub default: bool,
    /// The ID of the primary target.
    pub target: String,
    /// The targets to try if the primary target has no instance.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub failover: Option<Failover>,
}

/// The failover targets of a resolver.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Failover {
    /// The target IDs, in order.
    pub targets: Vec<String>,
}

/// The instances of a service in one datacenter or peer.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Target {
    /// The key of the target in [`Chain::targets`].
    #[serde(rename = "ID")]
    pub id: String,
    /// The service.
    pub service: String,
    /// The name of the subset; empty for all instances.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub service_subset: String,
    /// The namespace, which is always `default`.
    pub namespace: String,
    /// The datacenter; empty for a peer's service.
    pub datacenter: String,
    /// The peer that exports the service; empty if the service is not a peer's.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub peer: String,
    /// The gateway setting for a remote datacenter.
    pub mesh_gateway: MeshGateway,
    /// The definition of the subset.
    pub subset: Subset,
    /// Whether the service has an `ExternalSNI`.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub external: bool,
    /// The TLS server name.
    #[serde(rename = "SNI")]
    pub sni: String,
    /// The target's unique name within the trust domain.
    pub name: String,
}

/// The mesh gateway setting of a target.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct MeshGateway {
    /// The mode: `none`, `local` or `remote`; empty if unset.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub mode: String,
}

/// A selection of a service's instances.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Subset {
    /// A filter expression; empty for all instances.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub filter: String,
    /// Whether instances with warnings are excluded.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub only_passing: bool,
}

/// Serializes a float as Go does, which prints whole numbers without a fraction.
fn serialize_go_float<S: Serializer>(number: &f64, serializer: S) -> Result<S::Ok, S::Error> {
    number_to_json(*number).serialize(serializer)
}

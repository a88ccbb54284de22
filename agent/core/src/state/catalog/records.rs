//! Nodes, services and checks as they are stored, and the registration that writes them.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::Shared;
use crate::state::tables::Index;

/// A node name. Lookups ignore ASCII case, as DNS does: tables are keyed by [`crate::state::tables::fold`].
pub type NodeName = String;

/// A service name as registered. Lookups ignore ASCII case.
pub type ServiceName = String;

/// A service instance's id, unique on its node.
pub type ServiceId = String;

/// A check's id, unique on its node.
pub type CheckId = String;

/// A host in the catalog.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Node {
    /// UUID in text form, or empty for nodes registered without one.
    pub id: String,
    /// Name as registered.
    pub name: NodeName,
    /// IP address or host name.
    pub address: String,
    /// Addresses by purpose: `lan`, `wan`, `lan_ipv4` and so on.
    pub tagged_addresses: BTreeMap<String, String>,
    /// Free metadata.
    pub meta: BTreeMap<String, String>,
    /// When the node appeared.
    pub create_index: Index,
    /// When a field of it last changed.
    pub modify_index: Index,
}

/// An address a service is reached at for one purpose.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServiceAddress {
    /// IP address or host name.
    pub address: String,
    /// TCP or UDP port.
    pub port: u16,
}

/// DNS SRV weights by health.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Weights {
    /// Weight while all checks pass.
    pub passing: u32,
    /// Weight while the worst check warns.
    pub warning: u32,
}

impl Default for Weights {
    /// Consul's default: both one.
    fn default() -> Self {
        Weights { passing: 1, warning: 1 }
    }
}

/// One instance of a service on a node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Service {
    /// The node it runs on, as registered.
    pub node: NodeName,
    /// Unique on the node.
    pub id: ServiceId,
    /// The service's name.
    pub name: ServiceName,
    /// Empty (an ordinary service), `connect-proxy`, `mesh-gateway` and so on.
    pub kind: String,
    /// Tags in registration order.
    pub tags: Shared<Vec<String>>,
    /// Own address, or empty for the node's.
    pub address: String,
    /// Port, zero when it has none.
    pub port: u16,
    /// Addresses by purpose.
    pub tagged_addresses: BTreeMap<String, ServiceAddress>,
    /// Free metadata.
    pub meta: Shared<BTreeMap<String, String>>,
    /// DNS SRV weights.
    pub weights: Weights,
    /// Whether the catalog's tags win over the agent's during anti-entropy.
    pub enable_tag_override: bool,
    /// `Connect.Native`: the application speaks the mesh protocol itself.
    pub connect_native: bool,
    /// `Proxy` as the client sent it (JSON text), kept for those who read it back; empty when none was sent.
    /// It also holds [`Service::listeners`].
    pub proxy_json: String,
    /// When the instance appeared.
    pub create_index: Index,
    /// When a field of it last changed.
    pub modify_index: Index,
}

/// Health of a check. Ordered from good to bad.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Status {
    /// All is well.
    Passing,
    /// Works, with trouble ahead; still answered by DNS.
    Warning,
    /// Broken; not answered. The state of a check that has not run yet.
    #[default]
    Critical,
}

impl Status {
    /// Consul's word for it.
    pub fn as_str(self) -> &'static str {
        match self {
            Status::Passing => "passing",
            Status::Warning => "warning",
            Status::Critical => "critical",
        }
    }

    /// Reads Consul's word for it.
    pub fn parse(text: &str) -> Option<Status> {
        match text {
            "passing" => Some(Status::Passing),
            "warning" => Some(Status::Warning),
            "critical" => Some(Status::Critical),
            _ => None,
        }
    }
}

/// How a check in the catalog is run, for the external monitors (consul-esm) that read it. Never run by the servers.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CheckDefinition {
    /// URL, empty unless an HTTP check.
    pub http: String,
    /// `TLSServerName` of an HTTP check.
    pub tls_server_name: String,
    /// Whether certificates go unverified.
    pub tls_skip_verify: bool,
    /// Request headers.
    pub header: BTreeMap<String, Vec<String>>,
    /// Request method.
    pub method: String,
    /// Request body.
    pub body: String,
    /// `host:port`, empty unless a TCP check.
    pub tcp: String,
    /// Time between runs, in milliseconds; zero when not given.
    pub interval_ms: u64,
    /// Limit of one run, in milliseconds; zero when not given.
    pub timeout_ms: u64,
    /// How long critical before the service is removed, in milliseconds; zero for never.
    pub deregister_critical_service_after_ms: u64,
}

/// A check and its latest result.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Check {
    /// The node it belongs to, as registered.
    pub node: NodeName,
    /// Unique on the node.
    pub id: CheckId,
    /// Human name.
    pub name: String,
    /// Latest result.
    pub status: Status,
    /// Human notes.
    pub notes: String,
    /// What the latest run printed.
    pub output: String,
    /// The instance it belongs to; empty for a check of the node.
    pub service_id: ServiceId,
    /// Filled in by the state machine from the instance.
    pub service_name: ServiceName,
    /// Filled in by the state machine from the instance.
    pub service_tags: Shared<Vec<String>>,
    /// `http`, `tcp`, `ttl` and so on; empty when unknown.
    pub kind: String,
    /// How external monitors run it.
    pub definition: Shared<CheckDefinition>,
    /// When the check appeared.
    pub create_index: Index,
    /// When a field of it last changed.
    pub modify_index: Index,
}

/// The body of [`crate::state::Command::Register`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Register {
    /// The node.
    pub node: Node,
    /// Leave an existing node record as it is (only add the service and checks).
    pub skip_node_update: bool,
    /// A service instance on it.
    pub service: Option<Service>,
    /// Checks of the node or of its services.
    pub checks: Vec<Check>,
}

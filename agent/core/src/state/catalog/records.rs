//! Nodes, services and checks as they are stored, and the registration that writes them.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::Shared;
use crate::state::tables::Index;

/// A node name. Lookups ignore ASCII case, as DNS does: tables are keyed by [`crate::state::tables::fold_case`].
pub type NodeName = String;

/// A service name as registered. Lookups ignore ASCII case.
pub type ServiceName = String;

/// A service instance's ID, unique on its node.
pub type ServiceId = String;

/// A check's ID, unique on its node.
pub type CheckId = String;

/// A host in the catalog.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Node {
    /// The node ID, a UUID in text form; empty for nodes registered without an ID.
    pub id: String,
    /// Name as registered.
    pub name: NodeName,
    /// IP address or host name.
    pub address: String,
    /// Addresses by purpose: `lan`, `wan`, `lan_ipv4` and so on.
    pub tagged_addresses: BTreeMap<String, String>,
    /// User-defined metadata.
    pub meta: BTreeMap<String, String>,
    /// The Raft index at which the node was created.
    pub create_index: Index,
    /// The Raft index of the last change.
    pub modify_index: Index,
}

/// A tagged address of a service.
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
    /// Weight while the worst check status is `warning`.
    pub warning: u32,
}

impl Default for Weights {
    /// Consul's default: both weights are 1.
    fn default() -> Self {
        Weights { passing: 1, warning: 1 }
    }
}

/// One instance of a service on a node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Service {
    /// The node name, as registered.
    pub node: NodeName,
    /// The instance ID, unique on the node.
    pub id: ServiceId,
    /// The service's name.
    pub name: ServiceName,
    /// The kind: empty for an ordinary service, or `connect-proxy`, `mesh-gateway` and so on.
    pub kind: String,
    /// Tags in registration order.
    pub tags: Shared<Vec<String>>,
    /// The service address, or empty to use the node's address.
    pub address: String,
    /// The port; zero if the service has no port.
    pub port: u16,
    /// Addresses by purpose.
    pub tagged_addresses: BTreeMap<String, ServiceAddress>,
    /// User-defined metadata.
    pub meta: Shared<BTreeMap<String, String>>,
    /// DNS SRV weights.
    pub weights: Weights,
    /// Whether the catalog's tags override the agent's tags during anti-entropy.
    pub enable_tag_override: bool,
    /// `Connect.Native`: whether the application supports the mesh natively.
    pub connect_native: bool,
    /// The `Proxy` field as the client sent it, in JSON; empty if the client sent no such field. The JSON also holds
    /// [`Service::listeners`].
    pub proxy_json: String,
    /// The Raft index at which the instance was created.
    pub create_index: Index,
    /// The Raft index of the last change.
    pub modify_index: Index,
}

/// The status of a check, ordered from best to worst.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Status {
    /// Healthy.
    Passing,
    /// Degraded, but still included in DNS answers.
    Warning,
    /// Failing, and excluded from DNS answers. Also the status of a check that has not run yet.
    #[default]
    Critical,
}

impl Status {
    /// Returns Consul's name for the status.
    pub fn as_str(self) -> &'static str {
        match self {
            Status::Passing => "passing",
            Status::Warning => "warning",
            Status::Critical => "critical",
        }
    }

    /// Parses Consul's name for a status.
    pub fn parse(text: &str) -> Option<Status> {
        match text {
            "passing" => Some(Status::Passing),
            "warning" => Some(Status::Warning),
            "critical" => Some(Status::Critical),
            _ => None,
        }
    }
}

/// The definition of a catalog check, for external monitors such as consul-esm. The servers never run the check.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CheckDefinition {
    /// URL, empty unless an HTTP check.
    pub http: String,
    /// `TLSServerName` of an HTTP check.
    pub tls_server_name: String,
    /// Whether to skip certificate verification.
    pub tls_skip_verify: bool,
    /// Request headers.
    pub header: BTreeMap<String, Vec<String>>,
    /// Request method.
    pub method: String,
    /// The request body. A session check sends no request, and reuses this field for its
    /// [`Check::required_session_name`], because the stored format cannot gain a field.
    pub body: String,
    /// `host:port`, empty unless a TCP check.
    pub tcp: String,
    /// Time between runs, in milliseconds; zero when not given.
    pub interval_ms: u64,
    /// Timeout of one run, in milliseconds; zero when not given.
    pub timeout_ms: u64,
    /// How long the check may be critical before the service is deregistered, in milliseconds; zero for never.
    pub deregister_critical_service_after_ms: u64,
}

/// A check and its latest result.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Check {
    /// The node name, as registered.
    pub node: NodeName,
    /// The check ID, unique on the node.
    pub id: CheckId,
    /// Human-readable name.
    pub name: String,
    /// Latest result.
    pub status: Status,
    /// Human-readable notes.
    pub notes: String,
    /// The output of the latest run.
    pub output: String,
    /// The ID of the checked instance; empty for a node check.
    pub service_id: ServiceId,
    /// The name of the checked service. The state machine copies it from the instance.
    pub service_name: ServiceName,
    /// The tags of the checked service. The state machine copies them from the instance.
    pub service_tags: Shared<Vec<String>>,
    /// The check type: `http`, `tcp`, `ttl` and so on; empty when unknown.
    pub kind: String,
    /// The definition for external monitors.
    pub definition: Shared<CheckDefinition>,
    /// The Raft index at which the check was created.
    pub create_index: Index,
    /// The Raft index of the last change.
    pub modify_index: Index,
}

/// The body of [`crate::state::Command::Register`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Register {
    /// The node.
    pub node: Node,
    /// Whether to leave an existing node record unchanged and add only the service and checks.
    pub skip_node_update: bool,
    /// A service instance on the node.
    pub service: Option<Service>,
    /// Checks of the node or of its services.
    pub checks: Vec<Check>,
}

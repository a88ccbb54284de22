//! Validated check and service definitions.
//!
//! `agent-api` decodes them from JSON and HCL, [`crate::local`] stores them, and [`crate::health`] schedules the
//! checks.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use agent_core::state::tables::{CheckId, Service, ServiceId, Status};
use serde::{Deserialize, Serialize};

use crate::origin::{CheckRunPermissions, Origin};
use crate::plugin::tls::PluginTls;

/// TLS options of a check that opens a connection.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TlsOptions {
    /// The server name to send and verify; empty to use the target host.
    pub server_name: String,
    /// Accept any certificate.
    pub skip_verify: bool,
}

/// The type of a check, with its parameters.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum CheckKind {
    /// Requests a URL: 2xx passes, 429 warns, anything else is critical.
    Http {
        /// The URL.
        url: String,
        /// Method, empty for GET.
        method: String,
        /// Headers.
        header: BTreeMap<String, Vec<String>>,
        /// The request body.
        body: String,
        /// Evaluate a redirect response instead of following it.
        disable_redirects: bool,
        /// TLS options.
        tls: TlsOptions,
    },
    /// Opens a TCP connection.
    Tcp {
        /// `host:port`.
        address: String,
        /// Also perform a TLS handshake.
        use_tls: bool,
        /// TLS options.
        tls: TlsOptions,
    },
    /// Sends a datagram: a response or a timeout passes, an ICMP error is critical.
    Udp {
        /// `host:port`.
        address: String,
    },
    /// Calls `grpc.health.v1.Health/Check`.
    Grpc {
        /// `host:port` or `host:port/service`.
        target: String,
        /// Whether to connect over TLS.
        use_tls: bool,
        /// TLS options.
        tls: TlsOptions,
    },
    /// Sends an HTTP/2 PING.
    H2ping {
        /// `host:port`.
        address: String,
        /// Whether to connect over TLS.
        use_tls: bool,
        /// TLS options.
        tls: TlsOptions,
    },
    /// Runs a process: exit 0 passes, 1 warns, anything else is critical.
    Script {
        /// Program and arguments.
        args: Vec<String>,
    },
    /// Runs a process in a container. Exit codes mean the same as for a script.
    Docker {
        /// The container's ID or name.
        container: String,
        /// Program and arguments.
        args: Vec<String>,
    },
    /// Runs a plugin that this agent's configuration declares.
    Plugin {
        /// The plugin's name.
        plugin: String,
        /// The plugin's input, a JSON object.
        config: String,
    },
    /// Expects periodic updates, and becomes critical if none arrives within the TTL.
    Ttl {
        /// The TTL in milliseconds.
        ttl_ms: u64,
    },
    /// Mirrors the worst check of another service or node.
    Alias {
        /// The target node; empty for the local node.
        node: String,
        /// The target service ID; empty for the node's own checks.
        service: String,
    },
    /// Never runs and keeps its initial status. Used for maintenance mode.
    #[default]
    Fixed,
}

impl CheckKind {
    /// Whether the agent runs the check at an interval.
    pub fn is_probed(&self) -> bool {
        !matches!(self, CheckKind::Ttl { .. } | CheckKind::Alias { .. } | CheckKind::Fixed)
    }

    /// Returns Consul's name for the kind, as in a check's `Type`.
    pub fn as_str(&self) -> &'static str {
        match self {
            CheckKind::Http { .. } => "http",
            CheckKind::Tcp { .. } => "tcp",
            CheckKind::Udp { .. } => "udp",
            CheckKind::Grpc { .. } => "grpc",
            CheckKind::H2ping { .. } => "h2ping",
            CheckKind::Script { .. } => "script",
            CheckKind::Docker { .. } => "docker",
            CheckKind::Plugin { .. } => "plugin",
            CheckKind::Ttl { .. } => "ttl",
            CheckKind::Alias { .. } => "alias",
            CheckKind::Fixed => "maintenance",
        }
    }
}

/// A check definition. Defaults (IDs, minimums, timeouts) are already applied.
///
/// Persisted as JSON. A field that is missing from an older file gets its default.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct CheckSpec {
    /// The check ID, unique on this agent.
    pub id: CheckId,
    /// The display name.
    pub name: String,
    /// Free-form notes.
    pub notes: String,
    /// The service instance that owns the check; empty for a node check.
    pub service_id: ServiceId,
    /// Status until the first result; `None` means critical.
    pub initial_status: Option<Status>,
    /// The check type and its parameters.
    pub kind: CheckKind,
    /// The TLS settings of a plugin check; `None` for the defaults.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub plugin_tls: Option<Arc<PluginTls>>,
    /// The tag that the service has while this check passes. Such a check does not affect health.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub sets_tag: Option<String>,
    /// Time between runs, at least one second; zero for kinds that do not run.
    pub interval_ms: u64,
    /// The timeout of one run; zero for the kind's default.
    pub timeout_ms: u64,
    /// Consecutive successes needed to become passing.
    pub success_before_passing: u32,
    /// Consecutive failures needed to become warning.
    pub failures_before_warning: u32,
    /// Consecutive failures needed to become critical.
    pub failures_before_critical: u32,
    /// How long the check may be critical before the service is deregistered; zero for never.
    pub deregister_critical_service_after_ms: u64,
    /// The maximum stored output, in bytes; zero for the agent's default.
    pub output_bytes_max: usize,
    /// The ACL token for syncing the check to the catalog; empty for the agent's token.
    pub token: String,
    /// The source of the definition.
    pub origin: Origin,
    /// The limits that apply to one run of the check. They are derived from `origin` when the run starts.
    #[serde(skip)]
    pub permit: CheckRunPermissions,
}

/// Formats the check without its token and parameters, which may contain credentials.
impl fmt::Debug for CheckSpec {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let CheckSpec { id, service_id, kind, origin, .. } = self;
        write!(f, "{} check {id:?} of service {service_id:?} from {origin:?}", kind.as_str())
    }
}

impl CheckSpec {
    /// Creates a node check with only an ID and a kind.
    pub fn new(id: &str, kind: CheckKind) -> Self {
        CheckSpec { id: id.to_owned(), name: id.to_owned(), kind, ..CheckSpec::default() }
    }
}

/// A service definition, with its checks.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServiceSpec {
    /// The catalog record. The node and indexes are filled in later.
    pub service: Service,
    /// The service's checks, with IDs and `service_id` filled in.
    pub checks: Vec<CheckSpec>,
    /// The ACL token for syncing the service to the catalog; empty for the agent's token.
    pub token: String,
    /// The source of the service definition and its checks.
    #[serde(default)]
    pub origin: Origin,
}

impl ServiceSpec {
    /// Creates a service definition that comes from an API caller and has no token.
    pub fn new(service: Service, checks: Vec<CheckSpec>) -> Self {
        ServiceSpec { service, checks, token: String::new(), origin: Origin::Token }
    }
}

/// Formats the service definition without its token.
impl fmt::Debug for ServiceSpec {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let ServiceSpec { service, checks, origin, token: _ } = self;
        write!(f, "{service:?} with {checks:?} from {origin:?}")
    }
}

/// The result of one probe.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CheckOutcome {
    /// The resulting status.
    pub status: Status,
    /// The check output.
    pub output: String,
    /// Why the check did not pass, for the log.
    ///
    /// More people can read the log than a check's output. The cause therefore omits the URL and the response body,
    /// and there is none for a script or a plugin, whose output could be anything.
    pub loggable_cause: Option<String>,
}

impl CheckOutcome {
    /// Creates an outcome that adds no cause to the log.
    pub fn new(status: Status, output: String) -> Self {
        CheckOutcome { status, output, loggable_cause: None }
    }

    /// Sets the cause for the log, unless the check passed or `cause` is empty.
    #[must_use]
    pub fn with_loggable_cause(self, cause: &str) -> Self {
        let is_logged = self.status != Status::Passing && !cause.is_empty();
        CheckOutcome { loggable_cause: is_logged.then(|| cause.to_owned()), ..self }
    }
}

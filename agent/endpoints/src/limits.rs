//! Configurable limits and options of the HTTP API.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use agent_cluster::load_shedding::rate::RateLimiter;
use agent_compat::cidr::Cidr;
use agent_core::acl;
use agent_core::signature::PublicKey;

use super::Ui;

/// Settings that restrict the mesh and peering.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct MeshSettings {
    /// The decision when no intention matches; `None` uses the default ACL policy.
    pub default_intention_policy: Option<acl::DefaultPolicy>,
    /// Whether `peering.enabled` is set to false.
    pub peering_disabled: bool,
    /// Whether `connect.enabled` is set to false, which also disables an existing CA.
    pub connect_disabled: bool,
}

/// The configured limits and options.
#[derive(Clone, Debug)]
pub struct ApiLimits {
    /// The maximum size of a KV value, in bytes.
    pub kv_value_bytes_max: usize,
    /// The maximum size of a transaction body, in bytes.
    pub txn_bytes_max: usize,
    /// The maximum buffer size of a connection, in bytes. It bounds the request line and headers.
    pub buffer_bytes_max: usize,
    /// The default wait time of a blocking query, in milliseconds.
    pub wait_default_ms: u64,
    /// The maximum wait time of a blocking query, in milliseconds.
    pub wait_max_ms: u64,
    /// The minimum session TTL, in milliseconds.
    pub session_ttl_min_ms: u64,
    /// Whether JSON is always indented (`-dev`).
    pub pretty: bool,
    /// Headers added to every response (`http_config.response_headers`).
    pub response_headers: BTreeMap<String, String>,
    /// Whether responses from other datacenters use the addresses tagged `wan` (`translate_wan_addrs`).
    pub wan_addresses: bool,
    /// Path prefixes that return 403 (`http_config.block_endpoints`).
    pub blocked: Vec<String>,
    /// The networks that may send write requests (`http_config.allow_write_http_from`); empty allows all.
    pub writers: Vec<Cidr>,
    /// The public names under which a request without a token may arrive over loopback (`http_config.allowed_hosts`).
    pub allowed_hosts: Vec<String>,
    /// Whether every caller on another host needs a client certificate.
    pub verifies_callers: bool,
    /// The lifetime of the certificates that the built-in CA issues.
    pub certificate_lifetime: Duration,
    /// The keys that may sign published plugins (`plugin_trust`); empty requires no signature.
    pub plugin_trust: Vec<PublicKey>,
    /// The agent's memory limit (`limits.memory`); zero for no limit.
    pub memory_bytes_max: u64,
    /// The web UI; `None` if it is disabled.
    pub ui: Option<Ui>,
    /// Settings that restrict the mesh and peering.
    pub mesh: MeshSettings,
    /// The request rate limiter, shared by all code that handles rate-limited requests.
    pub rates: Arc<RateLimiter>,
}

impl Default for ApiLimits {
    fn default() -> Self {
        ApiLimits {
            kv_value_bytes_max: agent_core::state::kv::VALUE_BYTES_MAX,
            txn_bytes_max: agent_core::state::kv::VALUE_BYTES_MAX,
            buffer_bytes_max: 16 << 10,
            wait_default_ms: 300_000,
            wait_max_ms: 600_000,
            session_ttl_min_ms: 10_000,
            pretty: false,
            response_headers: BTreeMap::new(),
            wan_addresses: false,
            blocked: Vec::new(),
            writers: Vec::new(),
            verifies_callers: false,
            allowed_hosts: Vec::new(),
            certificate_lifetime: Duration::from_secs(72 * 3600),
            plugin_trust: Vec::new(),
            memory_bytes_max: 0,
            ui: None,
            mesh: MeshSettings::default(),
            rates: Arc::default(),
        }
    }
}

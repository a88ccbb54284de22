//! The validated configuration: groups of plain values, one for each subsystem.
//!
//! The `build` module applies the defaults and validates the values.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

use agent_cluster::acl::{AccessSettings, Secret};
use agent_compat::cidr::Cidr;
use agent_core::ca::invitation::Invitation;
use agent_core::signature::PublicKey;
use agent_core::state::tables::AutopilotConfig;
use agent_dns::EncryptedDnsAddresses;
use agent_gossip::{Key, Timing};
use agent_monitor_rules::alert::settings::NotifierDeclarations;
use agent_query_rules::dns::DnsConfig;
use agent_runtime::env::ListenAddress;
use agent_wan_rules::replication::keys::KeyReplicationRule;
use serde_json::Value;

use super::resources::ResourceLimits;
use crate::backup::BackupSettings;
pub use agent_cluster::gossip::RetryJoin;
use agent_cluster::load_shedding::rate::RateLimits;
use agent_endpoints::MeshSettings;
use agent_local::discovery::DiscovererDeclarations;
use agent_local::plugin::PluginDeclarations;
use agent_runtime::telemetry::audit_sink::AuditOutput;
use agent_runtime::telemetry::{Level, SyslogOptions};
use agent_tls::{AgentTlsSettings, PortTlsSettings};

/// The validated configuration of an agent.
#[derive(Clone, Debug, PartialEq)]
pub struct Config {
    /// The node's name, ID and metadata.
    pub identity: NodeIdentity,
    /// Listen and advertise addresses.
    pub network: NetworkConfig,
    /// The server role and its bootstrap mode.
    pub server: ServerSettings,
    /// The initial autopilot settings. Their Raft index fields are zero.
    pub autopilot: AutopilotConfig,
    /// `-dev`: a single in-memory server.
    pub dev: bool,
    /// Whether a change to a configuration file triggers a reload.
    pub auto_reload: bool,
    /// The data directory; `None` only with `-dev`.
    pub data_dir: Option<PathBuf>,
    /// The file that holds the process id.
    pub pid_file: Option<PathBuf>,
    /// DNS policy, domains and recursors.
    pub dns: DnsConfig,
    /// Request limits and timeouts.
    pub limits: Limits,
    /// Request rate limits.
    pub rates: RateLimits,
    /// ACL settings.
    pub access: AccessSettings,
    /// HTTP API settings.
    pub http: HttpSettings,
    /// The web UI.
    pub web_ui: WebUi,
    /// TLS settings of the HTTPS port.
    pub https_tls: PortTlsSettings,
    /// TLS settings for traffic between agents.
    pub agent_tls: AgentTlsSettings,
    /// The lifetime of the agent certificates that the built-in CA issues.
    pub certificate_lifetime: Duration,
    /// Health check settings.
    pub checks: HealthCheckSettings,
    /// Plugins.
    pub plugins: PluginsConfig,
    /// The actions that a hub is allowed to trigger on this node.
    pub fleet: super::FleetLimits,
    /// The keys that may sign the releases that this node runs. An empty list disables updates.
    pub release_keys: Vec<agent_fleet_records::release::ReleaseKey>,
    /// The secrets and local ports that this node shares with service and check definitions. They come from the
    /// `secret` blocks and `shared_ports`.
    pub shared: super::SharedResources,
    /// The `notify` blocks, by name.
    pub notifiers: NotifierDeclarations,
    /// Registration of containers as services.
    pub containers: ContainersConfig,
    /// The `discover` blocks, by name.
    pub discover: DiscovererDeclarations,
    /// Scheduled backups, if enabled.
    pub backup: Option<BackupSettings>,
    /// The sinks of the audit log; empty if it is disabled.
    pub audit: Vec<AuditOutput>,
    /// Whether the agent runs the proxies of its own services (`connect.sidecars`).
    pub runs_sidecars: bool,
    /// The settings for running the gateways that are registered with this agent (`connect.gateways`); `None` if the
    /// agent runs no gateways.
    pub gateways: Option<super::GatewaySettings>,
    /// The initial mesh CA configuration (`connect.ca_config`), as JSON with the API's field names.
    pub mesh_authority: Option<Secret>,
    /// Config entries to create if they do not exist.
    pub mesh_entries: Vec<Value>,
    /// Settings that restrict the mesh and peering.
    pub mesh_switches: MeshSettings,
    /// The resource limits of the `profile`.
    pub resources: ResourceLimits,
    /// Logs.
    pub log: LogSettings,
    /// Shutdown behavior.
    pub leave: LeaveSettings,
    /// LAN gossip.
    pub gossip: GossipConfig,
    /// WAN federation.
    pub wan: WanConfig,
    /// Metrics.
    pub telemetry: Telemetry,
    /// Owner and mode of Unix sockets.
    pub unix_sockets: UnixSockets,
}

/// The node's name, ID and metadata.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeIdentity {
    /// The node's name.
    pub node_name: String,
    /// The node's UUID in lower case; `None` to read it from the data directory or generate it.
    pub node_id: Option<String>,
    /// The datacenter, lower case.
    pub datacenter: String,
    /// Metadata of the node.
    pub node_meta: BTreeMap<String, String>,
    /// Extra addresses of the node by name.
    pub tagged_addresses: BTreeMap<String, String>,
}

/// Plugin settings.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PluginsConfig {
    /// The declared plugins, by name.
    pub declared: PluginDeclarations,
    /// The memory limit of all plugin runs together, in bytes (`plugin_memory_max`).
    pub memory_bytes_max: u64,
    /// The keys that may sign published plugins (`plugin_trust`). If the list is empty, no signature is required.
    pub trusted: Vec<PublicKey>,
    /// The directory of the bundled plugins (`plugin_dir`).
    pub directory: PathBuf,
    /// Whether the agent may compile components, if the binary has the compiler (`plugin_compile`).
    pub compile: bool,
}

/// Listen and advertise addresses.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NetworkConfig {
    /// The bind address for traffic between agents. It may be the wildcard address (`0.0.0.0` or `::`).
    pub bind: IpAddr,
    /// The advertised address. It is never the wildcard address.
    pub advertise: IpAddr,
    /// Whether the operator has written a public address for the traffic between agents.
    pub has_chosen_public_address: bool,
    /// The addresses that are advertised for one family, by tag, such as `lan_ipv6`.
    pub family_addresses: BTreeMap<&'static str, IpAddr>,
    /// Whether `bind` and `advertise` are temporary fallbacks, used until the host has a routable address.
    pub is_fallback: bool,
    /// Whether `bind` is a wildcard, and a socket that is bound to `::` accepts both IPv4 and IPv6.
    pub may_use_dual_stack: bool,
    /// The HTTP listen addresses; empty if disabled.
    pub http: Vec<ListenAddress>,
    /// The HTTPS listen addresses; empty if disabled.
    pub https: Vec<ListenAddress>,
    /// The IPv6 loopback address on which the agent also serves HTTP if it can bind that address; `None` if the listen
    /// addresses are configured explicitly.
    pub http_extra_loopback: Option<SocketAddr>,
    /// The DNS listen addresses, for UDP and TCP; empty if disabled.
    pub dns: Vec<SocketAddr>,
    /// The IPv6 loopback address on which the agent also serves DNS if it can bind that address. This is the DNS
    /// counterpart of [`NetworkConfig::http_extra_loopback`].
    pub dns_extra_loopback: Option<SocketAddr>,
    /// DNS over TLS, HTTPS and QUIC.
    pub encrypted_dns: EncryptedDnsAddresses,
    /// Port numbers.
    pub ports: Ports,
}

/// Port numbers. `None` disables a port. `Some(0)` lets the OS choose the port, but a config file cannot produce that
/// value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Ports {
    /// DNS.
    pub dns: Option<u16>,
    /// The HTTP API.
    pub http: Option<u16>,
    /// The HTTP API with TLS.
    pub https: Option<u16>,
    /// Server RPC and Raft.
    pub server: Option<u16>,
    /// LAN gossip.
    pub serf_lan: Option<u16>,
    /// WAN federation.
    pub serf_wan: Option<u16>,
    /// The first and last port of the range for sidecar proxies.
    pub sidecars: (u16, u16),
}

/// The server role and its bootstrap mode.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ServerSettings {
    /// Whether the agent is a server.
    pub enabled: bool,
    /// Whether this server may elect itself leader of a new cluster.
    pub bootstrap: bool,
    /// The number of servers to wait for before the first election; zero if unset.
    pub bootstrap_expect: u32,
    /// The multiplier for Raft timeouts, 1 to 10.
    pub raft_multiplier: u32,
    /// Whether this server answers multicast DNS queries.
    pub announce: bool,
}

/// Request limits and timeouts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limits {
    /// The maximum size of a KV value, in bytes.
    pub kv_value_bytes_max: u64,
    /// The maximum size of a transaction body, in bytes.
    pub txn_bytes_max: u64,
    /// The maximum size of the request line and headers, in bytes (`http_config.max_header_bytes`).
    pub header_bytes_max: usize,
    /// The maximum number of connections per client address; zero for no limit.
    pub http_conns_per_client_max: usize,
    /// How long a blocking query may wait.
    pub query_time_max: Duration,
    /// The wait time of a blocking query that specifies no wait time.
    pub query_time_default: Duration,
    /// The minimum session TTL.
    pub session_ttl_min: Duration,
    /// How long a write or read waits for a leader, or for a server to answer.
    pub rpc_hold_timeout: Duration,
    /// The resident memory limit, in bytes, that load shedding enforces (`limits.memory`).
    pub memory_bytes_max: Option<u64>,
}

/// HTTP API settings.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HttpSettings {
    /// Headers added to every response.
    pub response_headers: BTreeMap<String, String>,
    /// Path prefixes that are answered with 403.
    pub block_endpoints: Vec<String>,
    /// The networks that may call write endpoints; empty allows all.
    pub allow_write_http_from: Vec<Cidr>,
    /// The public names under which a request without a token may arrive over loopback.
    pub allowed_hosts: Vec<String>,
    /// Whether remote nodes and services are returned with their `wan` tagged addresses.
    pub translate_wan_addrs: bool,
}

/// The web UI.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WebUi {
    /// Whether the built-in UI is served.
    pub enabled: bool,
    /// A directory with a custom UI to serve instead.
    pub dir: Option<PathBuf>,
    /// The URL path of the UI, with a slash at both ends.
    pub content_path: String,
}

/// Health check settings.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HealthCheckSettings {
    /// Whether script checks from config files may run.
    pub scripts_from_files: bool,
    /// Whether script checks registered over HTTP may run.
    pub scripts_from_http: bool,
    /// How long a sync is deferred if only a check's output has changed.
    pub update_interval: Duration,
    /// The maximum size of stored check output, in bytes.
    pub output_bytes_max: usize,
    /// Whether check output is discarded.
    pub discard_output: bool,
}

/// Logging settings.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogSettings {
    /// The lowest level to log.
    pub level: Level,
    /// Whether to log as JSON.
    pub json: bool,
    /// The path of the log file, or of the log directory if the path ends with a slash.
    pub file: Option<PathBuf>,
    /// The size at which the file is rotated; zero for no limit.
    pub rotate_bytes: u64,
    /// The age at which the file is rotated.
    pub rotate_duration: Duration,
    /// The number of rotated files to keep: 0 keeps all, and a negative number keeps none.
    pub rotate_files_max: i64,
    /// The syslog facility and tag, if syslog is enabled.
    pub syslog: Option<SyslogOptions>,
}

/// Shutdown behavior.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LeaveSettings {
    /// Whether SIGTERM triggers a graceful leave.
    pub on_terminate: bool,
    /// Whether SIGINT stops the agent without leaving.
    pub skip_on_interrupt: bool,
    /// How long a server keeps serving requests after it has left.
    pub drain_time: Duration,
}

/// LAN gossip settings.
#[derive(Clone, Debug, PartialEq)]
pub struct GossipConfig {
    /// The gossip listen address, if it differs from [`NetworkConfig::bind`].
    pub bind: Option<IpAddr>,
    /// Probe and broadcast timing.
    pub timing: Timing,
    /// Networks that members may connect from; empty allows all.
    pub allowed: Vec<Cidr>,
    /// The gossip key. A keyring file takes precedence over this key.
    pub key: Option<Key>,
    /// Whether unencrypted packets are rejected when a key is set.
    pub verify_incoming: bool,
    /// Whether outgoing packets are encrypted when a key is set.
    pub verify_outgoing: bool,
    /// Whether the keyring is persisted to a file.
    pub keyring_file: bool,
    /// How long failed members are remembered.
    pub reconnect_timeout: Duration,
    /// How long this client agent may be failed before it counts as having left.
    pub advertised_reconnect_timeout: Option<Duration>,
    /// Whether to rejoin known peers even after a graceful leave.
    pub rejoin_after_leave: bool,
    /// Addresses to join at startup. At least one must respond.
    pub start_join: Vec<String>,
    /// Addresses to join with retries.
    pub retry_join: RetryJoin,
    /// The agent's invitation, if any. Its servers are included in `retry_join`.
    pub invitation: Option<Invitation>,
}

/// WAN federation settings.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WanConfig {
    /// Whether the configuration sets `ports.serf_wan`.
    pub is_port_set: bool,
    /// Whether the configuration sets `wan.keep_alive`, which then also limits paths without NAT.
    pub is_keep_alive_set: bool,
    /// The WAN listen address, if it differs from [`NetworkConfig::bind`].
    pub bind: Option<IpAddr>,
    /// The advertised WAN address, if it differs from [`NetworkConfig::advertise`].
    pub advertise: Option<IpAddr>,
    /// Server addresses or invitations of other datacenters.
    pub join: Vec<String>,
    /// The maximum backoff between connection attempts.
    pub retry_interval: Duration,
    /// Networks that WAN connections may come from; empty for all (`serf_wan_allowed_cidrs`).
    pub allowed: Vec<Cidr>,
    /// The key prefixes to replicate.
    pub replicate: Vec<KeyReplicationRule>,
    /// The settings for connections between a hub and its sites, from the `wan` and `remote_write` blocks.
    pub fleet: agent_fleet::FleetSettings,
}

/// Registration of containers as services.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ContainersConfig {
    /// The container engine's socket; `None` disables registration.
    pub socket: Option<PathBuf>,
    /// The address to register for every service. If empty, the host address on which the container publishes the port
    /// is used.
    pub address: String,
    /// Whether to register the containers' own addresses and ports, instead of those published on the host.
    pub internal: bool,
    /// Whether to register only containers that set `SERVICE_NAME`.
    pub explicit: bool,
    /// Tags added to every service.
    pub tags: Vec<String>,
    /// The ACL token for registering the services; empty for the default token.
    pub token: Secret,
}

/// Metrics.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Telemetry {
    /// Whether gauge names omit the host name.
    pub disable_hostname: bool,
    /// The prefix of every metric name.
    pub prefix: String,
    /// The name prefixes of metrics to report.
    pub allow: Vec<String>,
    /// The name prefixes of metrics to drop.
    pub block: Vec<String>,
    /// Whether to report metrics that match no prefix in `allow` or `block`.
    pub keep_unmatched: bool,
    /// The statsd address, with its port.
    pub statsd: Option<String>,
    /// The statsite address, with its port.
    pub statsite: Option<String>,
    /// The Datadog collector's address, with its port.
    pub dogstatsd: Option<String>,
    /// Tags added to every Datadog metric.
    pub dogstatsd_tags: Vec<String>,
}

/// The owner and mode of Unix sockets. An empty field leaves that attribute of the socket unchanged.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct UnixSockets {
    /// The owner's name or UID.
    pub user: String,
    /// The group's name or GID.
    pub group: String,
    /// The file mode, in octal.
    pub mode: String,
}

#[cfg(test)]
impl Config {
    /// Returns the `-dev` configuration for `node_name` on a loopback-only host, for tests. No files are read, and
    /// the OS chooses every port.
    #[must_use]
    pub(crate) fn dev_for_tests(node_name: &str) -> Config {
        let mut document = super::build::dev_mode_defaults();
        document.set("node_name", node_name.into());
        let mut config = super::build::build_config(&document, true, &[], &mut Vec::new())
            .expect("the -dev defaults are a valid configuration");
        let any = SocketAddr::from(([127, 0, 0, 1], 0));
        let zero = Some(0);
        config.network.http = vec![ListenAddress::Tcp(any)];
        config.network.dns = vec![any];
        config.network.ports = Ports {
            dns: zero,
            http: zero,
            https: None,
            server: zero,
            serf_lan: zero,
            serf_wan: None,
            ..config.network.ports
        };
        config
    }
}

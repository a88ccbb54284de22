//! The input of the checks: an agent's measurements of itself, its host and its servers.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::time::Duration;

use agent_core::state::tables::UnixMs;
use agent_node_rules::shortage::ResourceShortage;
use serde::{Deserialize, Serialize};

use super::faults::Fault;
use super::rates::RateFacts;
use crate::alert::status::NotifierStatus;
use crate::node_status::problem::RejectedRevision;

/// The state of one agent at one moment.
#[derive(Clone, Debug, Default)]
pub struct Facts {
    /// The node name.
    pub node: String,
    /// The agent's wall clock.
    pub now_ms: UnixMs,
    /// The relevant parts of the configuration.
    pub config: ConfigSummary,
    /// The servers of the datacenter, including this agent if it is a server.
    pub servers: Vec<ServerProbeResult>,
    /// The nodes that were imported from Consul, and do not run lictor yet. Empty on a client agent.
    pub unmigrated_nodes: Vec<String>,
    /// The LAN gossip pool.
    pub gossip: GossipFacts,
    /// The state of WAN federation; `None` if the caller lacks `operator:read`.
    pub federation: Option<FederationFacts>,
    /// The certificates in use.
    pub certificates: Vec<Certificate>,
    /// Whether HTTPS or encrypted DNS is enabled without a usable certificate.
    pub lacks_https_certificate: bool,
    /// The extent to which ACLs protect the API.
    pub acl: AclState,
    /// The services and checks that could not be registered or updated, because ACLs denied the request.
    pub denied_registrations: Vec<ComponentFailure>,
    /// The catalog writes that failed because the agent token lacks permission: updates of this node, and
    /// deregistrations of services and checks.
    pub denied_agent_updates: Vec<ComponentFailure>,
    /// The failing services that the agent has withdrawn from the catalog, because ACLs prevent the agent from updating
    /// their catalog entries.
    pub withdrawn_services: Vec<String>,
    /// Whether RPC peers are authenticated with TLS.
    pub verifies_rpc: bool,
    /// The file systems that the agent writes to.
    pub disks: Vec<Result<Disk, ComponentFailure>>,
    /// The configured paths that the service's systemd sandbox hides or makes read-only, each with the cause.
    pub blocked_paths: Vec<(ConfiguredPath, String)>,
    /// Whether requests without a token get the permissions of a default token.
    pub has_default_token: bool,
    /// The resources that are running low.
    pub shortages: Vec<ResourceShortage>,
    /// The state of scheduled backups, if they are configured.
    pub backup: Option<BackupFacts>,
    /// The templates whose last rendering failed.
    pub failed_templates: Vec<ComponentFailure>,
    /// The templates that have never been rendered, each with the data that the template is waiting for.
    pub waiting_templates: Vec<UnrenderedTemplate>,
    /// The templates whose data cannot be read.
    pub template_data_errors: Vec<(ComponentFailure, TemplateReadFailure)>,
    /// The templates that have been rendered and now wait, such as for a deleted key. The cause is the missing data.
    pub outdated_templates: Vec<ComponentFailure>,
    /// The `discover` blocks.
    pub discoverers: Vec<DiscovererFacts>,
    /// The declared plugins.
    pub plugins: Vec<PluginFacts>,
    /// The notifiers. Empty on a client agent.
    pub notifiers: Vec<NotifierStatus>,
    /// The node name of each Raft member, by RPC address. Empty on a client agent.
    pub server_names: BTreeMap<SocketAddr, String>,
    /// Whether the agent runs the checks by itself, and not for a caller.
    pub is_unattended: bool,
    /// The failures that keep happening.
    pub faults: Vec<Fault>,
    /// What the agent's counters have shown lately.
    pub rates: RateFacts,
    /// The usual time of Raft's recent flushes.
    pub flush_time: Option<Duration>,
    /// A description of the caller and the data with the most writes at this agent, if they are many.
    pub busiest_writer: Option<String>,
    /// Set if the servers do not know the DNS token.
    pub unknown_dns_token: Option<UnknownDnsToken>,
}

impl Facts {
    /// Whether to report the state of other agents. Unasked, only servers do, so that one failure does not cause a
    /// finding on every client agent.
    pub(super) fn reports_on_others(&self) -> bool {
        !self.is_unattended || self.servers.iter().any(|server| server.is_self)
    }
}

/// The effect of an unknown DNS token, which DNS replaces with the anonymous token.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum UnknownDnsToken {
    /// The anonymous token can read no service.
    HidesServices,
    /// The anonymous token can read some services.
    ShowsSomeServices,
}

/// The parts of the configuration that the checks need. Updated on every reload.
#[derive(Clone, Debug, Default)]
pub struct ConfigSummary {
    /// The keys that are set but have no effect.
    pub ignored: Vec<String>,
    /// The changed settings that the last reload could not apply.
    pub restart_required: Vec<String>,
    /// Why the last reload failed, without the configured values; `None` if it succeeded.
    pub reload_error: Option<String>,
    /// The files and directories of the host that the configuration names.
    pub paths: Vec<ConfiguredPath>,
    /// The API addresses that other hosts can use without a client certificate.
    pub exposed_api: Vec<String>,
    /// Whether other hosts can reach the gossip and RPC ports.
    pub is_networked: bool,
    /// Whether unencrypted gossip is accepted or sent even if there is a gossip key.
    pub allows_plain_gossip: bool,
    /// Whether HTTPS or encrypted DNS is enabled.
    pub has_tls_port: bool,
    /// Whether the certificate for HTTPS and encrypted DNS comes from a file.
    pub has_https_file: bool,
    /// `fleet.dns_policy`, which may be empty; `None` if DNS is disabled.
    pub dns_policy: Option<String>,
    /// The data directory and the backup directory.
    pub directories: Vec<PathBuf>,
    /// The time between scheduled backups.
    pub backup_interval: Duration,
    /// Whether the profile is `edge`, which is for hosts with flash storage.
    pub is_edge: bool,
}

/// A file or directory that the configuration names.
#[derive(Clone, Debug)]
pub struct ConfiguredPath {
    /// The path.
    pub path: PathBuf,
    /// The setting that names it, such as `log_file`.
    pub setting: String,
    /// Whether the agent writes there.
    pub is_written: bool,
}

/// The result of contacting one server.
#[derive(Clone, Debug)]
pub struct ServerProbeResult {
    /// The server's RPC address.
    pub address: SocketAddr,
    /// Whether the server is this agent.
    pub is_self: bool,
    /// The server's response, or the reason why the server did not respond.
    pub status: Result<ServerStatus, String>,
}

/// A server's view of the cluster.
#[derive(Clone, Debug)]
pub struct ServerStatus {
    /// Whether the server is the leader or is in contact with the leader.
    pub has_leader: bool,
    /// Whether the datacenter is a site of a hub.
    pub is_site: bool,
    /// Whether the server waits for `import-consul`.
    pub is_import_pending: bool,
    /// The RPC addresses of the voters.
    pub voters: Vec<SocketAddr>,
    /// On the leader, why each unhealthy server is unhealthy, by RPC address.
    pub unhealthy: BTreeMap<SocketAddr, String>,
    /// How far the server's clock is ahead of the agent's, in milliseconds. The value is a range, because the
    /// measurement is uncertain by the round-trip time.
    pub clock_offset_ms: RangeInclusive<i64>,
    /// The work that the server's own configuration asks for.
    pub duties: ServerDuties,
}

/// The work that a server does only if its own configuration asks for it.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ServerDuties {
    /// Whether it saves scheduled backups.
    pub backups: bool,
    /// Whether it sends measured values by remote write.
    pub remote_write: bool,
    /// Whether it accepts sites at `wan.extra_tcp_port`.
    pub extra_tcp_port: bool,
    /// Whether one of its notifiers reports an error.
    pub has_failing_notifier: bool,
}

/// The addresses that a hub's sites dial.
#[derive(Clone, Debug, Default)]
pub struct HubAddresses {
    /// The IP addresses to which they resolve on this host.
    pub resolved: BTreeSet<IpAddr>,
    /// The node name of the server that has an IP address.
    pub owners: BTreeMap<IpAddr, String>,
}

/// The state of the LAN gossip pool.
#[derive(Clone, Debug, Default)]
pub struct GossipFacts {
    /// Whether a gossip key is installed.
    pub is_encrypted: bool,
    /// Why the last attempt to join has failed, if an agent has responded.
    pub join_rejection: Option<JoinRejection>,
    /// The members that are marked as failed.
    pub failed: Vec<String>,
    /// The live members that respond to probes only over TCP.
    pub udp_blocked: Vec<String>,
    /// The live servers whose gossip port accepts no TCP connection.
    pub tcp_blocked: Vec<String>,
    /// The live servers that do not support the datacenter's feature level. Empty on a client agent.
    pub outdated_servers: Vec<String>,
    /// Each gossip address that several members advertise, with their names.
    pub shared_addresses: Vec<(SocketAddr, Vec<String>)>,
    /// This agent's advertised gossip address.
    pub advertised_address: String,
    /// Whether no interface of this host has that address. Known only while no member probes this agent.
    pub is_advertised_address_foreign: bool,
}

/// Why an agent that responds cannot be joined.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum JoinRejection {
    /// It is a Consul agent.
    Consul,
    /// A member has this agent's name.
    Name,
    /// A member has this agent's node ID.
    NodeId,
    /// The gossip keys differ, or only one side has a key.
    GossipKey,
    /// It belongs to another datacenter.
    Datacenter,
    /// It has no gossip key, and does not know this agent's public address.
    PublicAddress,
}

/// The state of WAN federation. Empty on a client agent.
#[derive(Clone, Debug, Default)]
pub struct FederationFacts {
    /// The remote servers to which there is neither a connection nor a relayed route.
    pub unreachable: Vec<ComponentFailure>,
    /// The replication tasks whose last attempt failed.
    pub replication: Vec<ComponentFailure>,
    /// The other replication tasks, each with the milliseconds by which it may be behind its source.
    pub replication_lags: Vec<(String, u64)>,
    /// Whether this datacenter is a site of some hub.
    pub is_site: bool,
    /// The hub's revision that this site has rejected. Only the site's leader knows it.
    pub rejected_revision: Option<RejectedRevision>,
    /// This hub's sites that are not connected.
    pub offline_sites: Vec<String>,
    /// The number of devices that wait for approval at this hub.
    pub pending_devices: usize,
    /// The client agents that are waiting for approval to join a site, each named as `NODE.SITE`.
    pub pending_clients: Vec<String>,
    /// Whether this hub has stopped sending desired state to its sites because the hub was restored. Delivery resumes
    /// only after an operator acts.
    pub is_delivery_on_hold: bool,
    /// Where `wan.addresses` leads; `None` unless that is set, on a hub with several servers.
    pub hub_addresses: Option<HubAddresses>,
    /// Without `wan.addresses`: the IDs of long-lived site invitations that predate all servers but one.
    pub early_invitations: Vec<String>,
}

/// A failed component and the cause.
#[derive(Clone, Debug)]
pub struct ComponentFailure {
    /// The name or address of the component that failed, such as a server, a template or a service.
    pub subject: String,
    /// The reported cause.
    pub cause: String,
}

/// A template that has never been rendered.
#[derive(Clone, Debug)]
pub struct UnrenderedTemplate {
    /// The template's output file.
    pub destination: String,
    /// The data that the template is waiting for.
    pub data: String,
    /// Whether some of the missing data is in Vault.
    pub needs_vault: bool,
}

/// Why a template's data cannot be read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TemplateReadFailure {
    /// ACLs reject the query.
    Denied,
    /// The servers are unreachable, or respond with an error.
    Unavailable,
    /// A request to Vault fails, or the secret does not exist.
    Vault,
    /// A local file cannot be read.
    File,
}

/// A certificate in use.
#[derive(Clone, Debug)]
pub struct Certificate {
    /// The certificate's role, such as `HTTPS certificate`.
    pub name: &'static str,
    /// The expiration time.
    pub until_ms: UnixMs,
    /// How the certificate is replaced.
    pub source: CertificateSource,
}

/// Where a certificate comes from, which determines how it is replaced.
#[derive(Clone, Copy, Debug)]
pub enum CertificateSource {
    /// The certificate comes from a file, which the operator must replace.
    File,
    /// The built-in CA issued the certificate. The agent renews it halfway through its lifetime.
    BuiltInCa {
        /// The length of the certificate's validity period. The CA backdates the start, and that extra time is
        /// included.
        validity_ms: u64,
    },
    /// The certificate is the built-in CA's own. The operator must rotate it.
    BuiltInCaRoot,
    /// The certificate is the mesh CA's root certificate. The operator must rotate it.
    MeshCa,
}

/// The extent to which ACLs protect the API.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum AclState {
    /// `acl.enabled` is off.
    #[default]
    Disabled,
    /// ACLs are enabled but not bootstrapped, so the first caller of the bootstrap endpoint gets a management token.
    NotBootstrapped,
    /// Requests are allowed unless a rule denies them.
    DefaultAllow,
    /// Requests are denied unless a rule allows them.
    DefaultDeny,
}

/// The file system of a directory.
#[derive(Clone, Debug)]
pub struct Disk {
    /// The directory.
    pub path: String,
    /// The space available to unprivileged users.
    pub free_bytes: u64,
    /// The size of the file system.
    pub total_bytes: u64,
    /// Whether the file system is mounted read-only, as happens after I/O errors.
    pub is_read_only: bool,
    /// Whether the file system is on an SD card or eMMC.
    pub is_card: bool,
}

/// The state of scheduled backups.
#[derive(Clone, Copy, Debug)]
pub struct BackupFacts {
    /// The time since the last successful backup run, or since the backup task started if no run has succeeded. A run
    /// that finds nothing new to save also counts as successful.
    pub age: Duration,
    /// The number of consecutive failed runs.
    pub failures: u32,
}

/// A `discover` block.
#[derive(Clone, Debug)]
pub struct DiscovererFacts {
    /// The name of the `discover` block.
    pub name: String,
    /// The error of the last run; `None` if there was no error.
    pub error: Option<String>,
    /// The number of services whose catalog registration was denied by ACLs.
    pub blocked: usize,
    /// The number of results that were not registered.
    pub rejected: usize,
    /// The ID of the first discovery result that was rejected instead of registered, and the reason.
    pub first_rejection: Option<ComponentFailure>,
}

/// A declared plugin.
#[derive(Clone, Debug)]
pub struct PluginFacts {
    /// The plugin's name in the configuration.
    pub name: String,
    /// Whether any version is loaded.
    pub is_running: bool,
    /// Whether the loaded version was precompiled by the previous engine.
    pub is_outdated: bool,
    /// Why the newest version could not be fetched or was rejected.
    pub error: Option<String>,
}

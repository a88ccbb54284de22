//! Site connections: a hub's connections to its sites, and a site's to its hubs. The rules are in
//! [`agent_core::fleet`].
//!
//! ```text
//! accept.rs          the hub's side of the handshake
//! dial.rs            the site's side: its leader keeps one connection to each hub
//! first_contact.rs   `lictor init` redeems an invitation before the site's server has started
//! reachability.rs    the site tests whether it could open a new connection to its hub
//! changed_sites.rs   tracks changed sites for the hub's periodic tasks
//! clients.rs         the hub admits and revokes the client agents of a site
//! connections.rs     the site connections of all servers in this datacenter
//! delivery/          sends the desired state to sites, and applies it there
//! forward.rs         carries the connections of `site forward`
//! keep_alive.rs      the site adapts its keepalives to its NAT
//! known_nodes.rs     the site remembers the nodes that have shut down
//! siblings.rs        shares connections between the servers of this datacenter
//! outbound.rs        sends requests, with permissions in place of tokens
//! inbound.rs         serves requests within the connection's permissions
//! reply.rs           encodes responses, and filters received ones
//! quota.rs           limits the memory, time and request rate of one site
//! records.rs         caches decoded site records and policies
//! releases/          carries the files of releases from the hub to a site's servers
//! reporting.rs       the site builds and sends its report
//! reports.rs         the hub receives, shares and saves reports
//! rollout.rs         the hub's leader drives staged rollouts
//! rotation.rs        carries CA rotations across the connection
//! history.rs         records the events that the hub causes or observes
//! sorted_lookup.rs   merge-joins tables that are sorted by site name
//! status.rs          the sites as operators see them
//! hub_updates.rs     sends a connected site its renewed admission ticket and the hub's new servers
//! targets_cache.rs   caches the revision that each site should run
//! traffic.rs         the hub counts each site's traffic
//! transport.rs       the interface that the rest of `wan` calls
//! tunnel.rs          the flow control of a mesh tunnel
//! tunnel_quota.rs    limits on the number and the memory of tunnels
//! periodic_tasks.rs  the hub's periodic work
//! values/            carries the values of checks to the hub
//! windows.rs         the hub's maintenance windows
//! ```
//!
//! Work for one site never iterates over the other sites. Opening or closing a connection causes no Raft write.

mod accept;
mod changed_sites;
mod clients;
mod connections;
mod delivery;
mod dial;
pub mod first_contact;
pub mod forward;
mod history;
mod hub_updates;
mod inbound;
mod keep_alive;
mod known_nodes;
mod outbound;
mod periodic_tasks;
mod quota;
mod reachability;
mod records;
mod releases;
mod reply;
mod reporting;
mod reports;
mod rollout;
mod rotation;
mod siblings;
mod sorted_lookup;
mod status;
mod targets_cache;
mod traffic;
mod transport;
mod tunnel;
mod tunnel_quota;
mod values;
mod windows;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use agent_cluster::Server;
use agent_cluster::acl::AccessControl;
use agent_cluster::leader::LeaderScope;
use agent_cluster::leader::levels::FeatureLevels;
use agent_cluster::wan::{ServerIdentity, Wan};
use agent_core::acl::rules::Rule;
use agent_core::fleet::PinnedCa;
use agent_core::fleet::hub::FleetMembership;
use agent_core::fleet::wire::ServerInfo;
use agent_core::store::Store;
use agent_fleet_rules::clients::relay_limit::RelayRateLimiter;
use agent_raft::Consensus;
use agent_runtime::env::Env;
use agent_runtime::release_files::FileStore;
use agent_runtime::telemetry::Metrics;
use agent_tls::WanTls;
use agent_uplink::{Dialer, KEEP_ALIVE_DEFAULT, ProxySettings};
use tokio::sync::{Notify, watch};

pub use reporting::supports_node_statuses;
pub use reports::RefreshError;
pub use values::RemoteWriteSettings;

/// The `wan` and `remote_write` blocks of the configuration.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FleetSettings {
    /// On a site: the longest idle time before the site sends a keepalive over QUIC.
    pub keep_alive: Duration,
    /// On a site: the ACL rules that limit what a hub may do here.
    pub hub_policy: Option<Vec<Rule>>,
    /// On a site: the proxy for TCP connections.
    pub proxy: ProxySettings,
    /// On a hub: the public addresses that sites dial.
    pub addresses: Vec<String>,
    /// On a hub: a TCP port to listen on, in addition to the WAN port.
    pub extra_tcp_port: Option<u16>,
    /// On a hub: the CA that sites should trust in addition to the current CA.
    pub next_ca: Option<PinnedCa>,
    /// On a hub: the remote write endpoint to which the hub forwards the values that its sites send.
    pub remote_write: Option<RemoteWriteSettings>,
}

impl Default for FleetSettings {
    fn default() -> Self {
        FleetSettings {
            keep_alive: KEEP_ALIVE_DEFAULT,
            hub_policy: None,
            proxy: ProxySettings::default(),
            addresses: Vec::new(),
            extra_tcp_port: None,
            next_ca: None,
            remote_write: None,
        }
    }
}

impl FleetSettings {
    /// Applies `HTTPS_PROXY` and `NO_PROXY`.
    pub fn with_proxy_from_env(self) -> FleetSettings {
        FleetSettings { proxy: ProxySettings::from_env(), ..self }
    }
}

/// The parts of a server that site connections use.
pub struct FleetDeps {
    /// The replicated state.
    pub store: Arc<Store>,
    /// The Raft node.
    pub consensus: Consensus,
    /// Tracks the cluster's feature level.
    pub levels: Arc<FeatureLevels>,
    /// The metrics registry, which counts Raft writes.
    pub metrics: Arc<Metrics>,
    /// The ACL resolver, which resolves the tokens of local clients and creates temporary tokens for remote clients.
    pub access: Arc<AccessControl>,
    /// The store for downloaded release files.
    pub release_files: FileStore,
}

/// One server's fleet state. The server's datacenter can be a hub, a site or both.
pub struct Fleet {
    env: Env,
    identity: ServerIdentity,
    settings: FleetSettings,
    /// The entries of `retry_join_wan`.
    configured: Vec<String>,
    deps: FleetDeps,
    /// The instance ID that this server sends in its handshakes. See [`agent_core::fleet::wire::Hello::instance`].
    instance: u64,
    connections: connections::Connections,
    records: records::SiteRecordCache,
    targets: targets_cache::TargetRevisionsCache,
    reports: reports::Reports,
    reported_failures: history::ReportedFailures,
    statuses: reporting::ReceivedNodeStatuses,
    outbox: values::ValueOutbox,
    values: values::ReceivedValues,
    views: status::SiteStatusCache,
    windows: windows::MaintenanceWindows,
    buffers: quota::BufferQuota,
    tunnel_windows: Arc<tunnel_quota::TotalWindowGrowth>,
    delivery: delivery::BundleDelivery,
    releases: releases::ReleaseFileState,
    forwards: forward::PortForwardState,
    /// The lock that serializes admissions. Concurrent admissions would otherwise race to update the same invitation
    /// record.
    admissions: tokio::sync::Mutex<()>,
    relay_limit: parking_lot::Mutex<RelayRateLimiter>,
    /// The dialer of the WAN endpoint and the current TLS certificate; `None` until the WAN port is open.
    endpoint: watch::Sender<Option<(Dialer, Arc<WanTls>)>>,
    attempts: watch::Sender<dial::HubConnectionAttempts>,
    /// On a hub: the addresses of the live servers; empty if `wan.addresses` is set.
    server_addresses: watch::Sender<Vec<SocketAddr>>,
    /// The keepalive interval of the latest connection to each hub.
    keep_alive_intervals: watch::Sender<BTreeMap<String, Duration>>,
    /// Notified by `join -wan`, to end the current reconnect backoff early.
    redial: Notify,
}

impl Fleet {
    /// Creates this server's fleet state, and registers it with `wan`. The Raft node must already be running.
    pub fn new_attached_to_wan(wan: &Wan, settings: FleetSettings, deps: FleetDeps) -> Arc<Fleet> {
        let fleet = Arc::new(Fleet {
            env: wan.env.clone(),
            identity: wan.identity.clone(),
            settings,
            configured: wan.settings.join.clone(),
            deps,
            instance: wan.env.random.u64(),
            connections: connections::Connections::new(wan.env.clone()),
            records: records::SiteRecordCache::default(),
            targets: targets_cache::TargetRevisionsCache::default(),
            reports: reports::Reports::default(),
            reported_failures: history::ReportedFailures::default(),
            statuses: reporting::ReceivedNodeStatuses::default(),
            outbox: values::ValueOutbox::default(),
            values: values::ReceivedValues::default(),
            views: status::SiteStatusCache::default(),
            windows: windows::MaintenanceWindows::default(),
            buffers: quota::BufferQuota::for_all_sites(),
            tunnel_windows: Arc::default(),
            delivery: delivery::BundleDelivery::default(),
            releases: releases::ReleaseFileState::default(),
            forwards: forward::PortForwardState::default(),
            admissions: tokio::sync::Mutex::default(),
            relay_limit: parking_lot::Mutex::default(),
            endpoint: watch::Sender::default(),
            attempts: watch::Sender::default(),
            server_addresses: watch::Sender::default(),
            keep_alive_intervals: watch::Sender::default(),
            redial: Notify::new(),
        });
        wan.attach_site_connections(fleet.clone(), Arc::clone(&fleet.deps.store));
        fleet
    }

    /// The fleet settings, which come from the `wan` and `remote_write` blocks of the configuration.
    pub fn settings(&self) -> &FleetSettings {
        &self.settings
    }

    /// The hubs of this datacenter.
    pub fn hubs(&self) -> Vec<String> {
        let state = self.deps.store.snapshot();
        let joined =
            state.hubs().filter(|(_, hub)| hub.stage == FleetMembership::Joined).map(|(name, _)| name.to_owned());
        let configured = self.configured_invitations().map(|invitation| invitation.datacenter);
        joined.chain(configured.filter(|name| state.hub(name).is_none())).collect()
    }

    fn leader_scope(&self) -> LeaderScope {
        LeaderScope::new(&self.deps.consensus, &self.deps.levels, &self.deps.metrics)
    }

    fn server(&self) -> Server<'_> {
        let FleetDeps { store, consensus, levels, metrics, .. } = &self.deps;
        Server { datacenter: &self.identity.datacenter, env: &self.env, store, consensus, levels, metrics }
    }

    /// The description of this server that is sent to the other end of a connection.
    pub fn server_info(&self) -> ServerInfo {
        let cluster = format!("{:x}", self.deps.consensus.cluster_id().unwrap_or(0));
        ServerInfo { cluster, node: self.identity.node.clone(), version: env!("CARGO_PKG_VERSION").to_owned() }
    }
}

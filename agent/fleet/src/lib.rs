//! Site connections: a hub's connections to its sites, and a site's to its hubs. The rules are in
//! [`agent_fleet_rules`], and the stored records in [`agent_fleet_records`].
//!
//! ```text
//! context.rs         what all parts share
//! accept.rs          the hub's side of the handshake
//! dial.rs            the site's side: its leader keeps one connection to each hub
//! dialer.rs          the site's knowledge of its hubs, its keepalives and its tests of the uplink
//! first_contact.rs   `lictor init` redeems an invitation before the site's server has started
//! changed_sites.rs   tracks changed sites for the hub's periodic tasks
//! clients.rs         the hub admits and revokes the client agents of a site
//! connections.rs     the site connections of all servers in this datacenter
//! datacenters/       the sessions of a hub with its own datacenter, and with those of its federation
//! hub_link.rs        a site connection or such a session, as a target's leader uses it
//! delivery/          sends the desired state to sites, and applies it there
//! forward.rs         carries the connections of `site forward`
//! known_nodes.rs     the site remembers the nodes that have shut down
//! siblings.rs        shares connections between the servers of this datacenter
//! outbound.rs        sends requests, with permissions in place of tokens
//! inbound.rs         serves requests within the connection's permissions
//! reply.rs           encodes responses, and filters received ones
//! quota.rs           limits the memory, time and request rate of one site
//! records.rs         caches decoded site records and policies
//! rejected.rs        the devices that the hub has rejected, which an administrator can still admit
//! releases/          carries the files of releases from the hub to a site's servers
//! repair/            the connection of a site's server that cannot start or has no leader
//! reporting.rs       the site builds and sends its report
//! reports.rs         the hub receives, shares and saves reports, and records their failures and traffic
//! rollout.rs         the hub's leader drives staged rollouts
//! rotation.rs        carries CA rotations across the connection
//! sorted_lookup.rs   merge-joins tables that are sorted by site name
//! status.rs          the sites as operators see them
//! hub_updates.rs     sends a connected site its renewed admission ticket and the hub's new servers
//! targets_cache.rs   caches the revision that each site should run
//! transport.rs       the interfaces that `agent-cluster` calls
//! tunnel.rs          the flow control of a mesh tunnel
//! tunnel_quota.rs    limits on the number and the memory of tunnels
//! periodic_tasks.rs  the hub's periodic work
//! values/            carries the values of checks to the hub
//! windows.rs         the hub's maintenance windows
//! ```
//!
//! Work for one site never iterates over the other sites. Opening or closing a connection causes no Raft write.
//!
//! # Paths through several crates
//!
//! **Connections.** A site leaves a silent hub server only for one that responds (`wan_rules::failover`). A hub
//! server that has lost contact with the leader closes and refuses site connections, and sites then try it last
//! (`fleet_rules::dial`). The hub's periodic work visits only the sites that have changed (`fleet::changed_sites`).
//!
//! **A site's client agent.** The agent signs an application with its device key, and binds it to the certificate of a
//! server that it found on the LAN. The server relays the application, and issues a certificate if the hub admits the
//! key. The hub's signature authenticates that server (`fleet_records::clients`). `cluster::ca::reenrollment` applies
//! again when the servers have another CA.
//!
//! **Desired state.** `fleet apply` stores a revision and its content-addressed blobs at the hub.
//! `fleet_rules::rollout` decides which revision each site gets. The hub sends the site the difference on one stream.
//! The site's leader stores the blobs, validates the bundle against the site's own limits, and applies it with one
//! command (`fleet_records::applied`). Each node then runs its definitions (`daemon::agent::fleet`). The hub expands a
//! site's name and labels when it computes the bundle, and never stores the result. Outside its maintenance window
//! (`fleet_records::window`), a site gets only a list of blobs to download ahead. If several assignments declare one
//! plugin, the bundle has a block for each (`fleet_records::desired::plugin_scope`), and a node runs the additional
//! blocks as aliases of one loaded plugin.
//!
//! **Revert.** A new bundle is unconfirmed until a new connection to the hub works. Otherwise the site's leader applies
//! the previous bundle again, and the last confirmed one if that fails too. A node that crashes repeatedly or reaches
//! no leader runs its previous definitions, and restores the files that they had rendered from keys
//! (`fleet_records::applied::confirmation`). A revision that the hub has undone is only a last resort, after hours
//! without the hub. `template::ledger` records each write and command of a hub's template beforehand, so that the files
//! of a removed template can be reverted.
//!
//! **Reported state.** Nodes send their status to the site's leader, which sends the hub a bounded report when it
//! changes (`fleet_records::report`). Hub servers share reports in memory, and answer fleet queries without contacting
//! any site. A site reports whether a running node has tested its revision (`fleet_records::evidence::RevisionCoverage`).
//! From successive reports, the hub works out which problems started with a revision
//! (`fleet_records::report::attribution`). If the members of a rollout have tested only a part of the revision, the
//! controller adds a stage for the rest (`fleet_rules::rollout::revision_parts`).
//!
//! **Values.** Each node samples the metrics that its site's `values` blocks select, keeps them in its backlog, and
//! sends them to the site's leader. The leader sends batches within a byte budget on one stream (`fleet_rules::values`).
//! A batch is dated by the site's estimate of the hub's clock. Hub servers share recent values in memory. The server
//! that received a batch forwards it by remote write, and only then lets the nodes forget it. A block travels as a key
//! of the bundle.
//!
//! **Release.** A signed manifest travels as a key of the bundle, and each node verifies it (`fleet_records::release`).
//! Its files travel by digest, outside Raft and snapshots: from a quorum of hub servers to the site's leader, then to
//! its other servers, and from the servers to client agents (`fleet::releases`). `daemon::release` installs them in the
//! data directory, and restarts the agent. The installed binary then supervises the release's agent as its child, and
//! replaces it if it exits or hangs. The agent itself returns if it does not reach the hub. It confirms the release
//! once the revision is stable. The hub's reply to a node's connection test says whether the site's maintenance window
//! permits a restart (`fleet_rules::release::RestartRules`).
//!
//! **Forwarded port.** An HTTP upgrade at any hub agent becomes a flow-controlled tunnel of the site connection. The
//! hub authorizes the token for as long as the connection lasts. The site resolves the target through gossip, within
//! `fleet.forward`, and refuses the ports of agents (`fleet_records::forward`). Both ends audit it and limit its time.
//!
//! # Decisions that affect other crates
//!
//! - **Sites are not members of the WAN pool.** Gossip costs every member more as the pool grows. An idle site sends
//!   nothing but keepalives, even while a mesh connection is open: a packet each second would cost over 300 MB a month.
//! - **The hub enforces maintenance windows, with a compiled-in time zone database.** A site's clock may be wrong, and
//!   all hub servers must agree, also in a container without zoneinfo files.
//! - **Mesh tunnels on a site connection have their own flow control.** QUIC has one window size for all streams, which
//!   is either too small for a download or too large for hundreds of stalled ones (`fleet::tunnel`). Management streams
//!   are sent first, then the newest transfers of tunnels, and the congestion window shrinks when packets queue on the
//!   path (`uplink`). Between federated servers and peers, each tunnel adds a whole stream window to its connection.

mod accept;
mod changed_sites;
mod clients;
mod connections;
mod context;
mod datacenters;
mod delivery;
mod dial;
mod dialer;
pub mod first_contact;
pub mod forward;
mod hub_link;
mod hub_updates;
mod inbound;
mod known_nodes;
mod outbound;
mod periodic_tasks;
mod quota;
mod records;
mod rejected;
pub mod release_files;
mod releases;
pub mod repair;
mod reply;
mod reporting;
mod reports;
mod rollout;
mod rotation;
mod siblings;
mod sorted_lookup;
mod status;
mod targets_cache;
mod transport;
mod tunnel;
mod tunnel_quota;
mod values;
mod windows;

use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use agent_cluster::acl::AccessControl;
use agent_cluster::gossip::GossipHandle;
use agent_cluster::leader::levels::FeatureLevels;
use agent_cluster::load_shedding::ResponseBudget;
use agent_cluster::wan::Wan;
use agent_core::acl::rules::Rule;
use agent_core::ca::pinned::PinnedCa;
use agent_core::store::Store;
use agent_fleet_records::wire::ServerInfo;
use agent_fleet_rules::clients::relay_limit::RelayRateLimiter;
use agent_fleet_rules::rejected_devices::RejectedDevices;
use agent_raft::Consensus;
use agent_runtime::env::BoxFuture;
use agent_runtime::telemetry::Metrics;
use agent_uplink::{KEEP_ALIVE_DEFAULT, ProxySettings};
use tokio::sync::watch;

use crate::release_files::FileStore;
use context::Context;
use delivery::BundleSender;
use dialer::HubDialer;
use forward::PortForwards;
use hub_link::HubLink;
use windows::MaintenanceWindows;

pub use connections::Connections;
pub use delivery::{BundleCache, BundleReceiver};
pub use records::Registry;
pub use releases::ReleaseFiles;
pub use reporting::ReceivedNodeStatuses;
pub use reports::{RefreshError, Reports};
pub use values::{ReceivedValues, RemoteWriteSettings, ValueOutbox};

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
    /// Applies `HTTPS_PROXY` and `NO_PROXY`, unless a proxy is configured.
    pub fn with_proxy_from_env(self) -> FleetSettings {
        if self.proxy == ProxySettings::default() {
            FleetSettings { proxy: ProxySettings::from_env(), ..self }
        } else {
            self
        }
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
    /// The memory for responses, including those that arrive over site connections.
    pub responses: ResponseBudget,
}

/// The parts of one server's fleet, and the handshakes and requests that use several of them. The server's datacenter
/// can be a hub, a site or both. Each part owns its state, and uses only the parts that precede it here.
pub struct Fleet {
    context: Arc<Context>,
    /// On a hub: its sites.
    pub registry: Arc<Registry>,
    /// The connections to sites and hubs, on all servers of this datacenter.
    pub connections: Arc<Connections>,
    dialer: Arc<HubDialer>,
    /// On a site: the statuses of its nodes.
    pub statuses: Arc<ReceivedNodeStatuses>,
    windows: Arc<MaintenanceWindows>,
    /// On a hub: the bundles of its revisions.
    pub bundles: Arc<BundleCache>,
    /// On a hub: what its sites have reported.
    pub reports: Arc<Reports>,
    sender: Arc<BundleSender>,
    /// On a site: the desired state from its hub.
    pub receiver: Arc<BundleReceiver>,
    /// The files of releases.
    pub releases: Arc<ReleaseFiles>,
    /// On a hub: the values that its sites have sent.
    pub values: Arc<ReceivedValues>,
    /// On a site: the values to send to its hub.
    pub outbox: Arc<ValueOutbox>,
    /// The connections of `site forward`.
    pub forwards: Arc<PortForwards>,
    views: status::SiteStatusCache,
    /// The lock that serializes admissions. Concurrent admissions would otherwise race to update the same invitation
    /// record.
    admissions: tokio::sync::Mutex<()>,
    relay_limit: parking_lot::Mutex<RelayRateLimiter>,
    /// On a hub: the addresses of the live servers; empty if `wan.addresses` is set.
    server_addresses: watch::Sender<Vec<SocketAddr>>,
    rejected: parking_lot::Mutex<RejectedDevices>,
    sessions: datacenters::HubSessions,
}

impl Fleet {
    /// Creates this server's fleet state, and registers it with `wan`. The Raft node must already be running.
    pub fn new_attached_to_wan(wan: &Wan, settings: FleetSettings, deps: FleetDeps) -> Arc<Fleet> {
        let context = Arc::new(Context::new(wan, settings, deps));
        let connections = Arc::new(Connections::new(wan.env.clone()));
        let registry = Registry::new(&context);
        let dialer = HubDialer::new(&context, &registry, &connections);
        let statuses = ReceivedNodeStatuses::new(&context);
        let windows = MaintenanceWindows::new(&context, &registry, &connections);
        let bundles = BundleCache::new(&context);
        let reports = Reports::new(&context, &registry, &connections, &bundles);
        let sender = BundleSender::new(&context, &registry, &windows, &bundles, &reports);
        let receiver = BundleReceiver::new(&context, &dialer, &statuses);
        let releases = ReleaseFiles::new(&context, &connections, &dialer, &windows, &sender, &receiver);
        let values = ReceivedValues::new(&context, &registry);
        let outbox = ValueOutbox::new(&context);
        let forwards = PortForwards::new(&context, &registry, &connections);
        let fleet = Arc::new(Fleet {
            context,
            registry,
            connections,
            dialer,
            statuses,
            windows,
            bundles,
            reports,
            sender,
            receiver,
            releases,
            values,
            outbox,
            forwards,
            views: status::SiteStatusCache::default(),
            admissions: tokio::sync::Mutex::default(),
            relay_limit: parking_lot::Mutex::default(),
            rejected: parking_lot::Mutex::default(),
            sessions: watch::Sender::default(),
            server_addresses: watch::Sender::default(),
        });
        wan.attach_site_connections(fleet.clone(), Arc::clone(&fleet.context.store));
        fleet
    }

    /// Runs the tasks of a hub and of a target that need no WAN port, until the future is dropped.
    pub fn run_tasks(self: Arc<Self>, gossip: GossipHandle) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            tokio::join!(
                self.receiver.confirm_bundles(&gossip, &self.releases),
                self.run_hub_maintenance(),
                self.outbox.clear_queue_after_each_term(),
                self.context.leader_scope().run(|leader| known_nodes::maintain_known_nodes(&self, leader)),
                rollout::run(&self),
                datacenters::offer_sessions(&self, datacenters::Transport::InProcess(gossip.clone()))
            );
        })
    }

    /// On a target's leader: receives the desired state from `hub`, and sends it reports and values.
    async fn follow_hub(&self, gossip: &GossipHandle, hub: &str, link: &HubLink) -> Infallible {
        tokio::select! {
            biased;
            never = reporting::run(self, gossip, hub, link) => never,
            never = self.receiver.subscribe_to_desired_state(hub, link) => never,
            never = self.outbox.send_values(hub, link) => never,
        }
    }

    /// The fleet settings, which come from the `wan` and `remote_write` blocks of the configuration.
    pub fn settings(&self) -> &FleetSettings {
        &self.context.settings
    }

    /// The hubs of this datacenter.
    pub fn hubs(&self) -> Vec<String> {
        self.context.hubs()
    }

    /// Resolves once the hub that manages this site says that a repair has replaced this cluster.
    pub async fn wait_until_retired_by_hub(&self) {
        let mut retired = self.dialer.retired_by.subscribe();
        // This cannot fail, because `self` owns the sender.
        let _ = retired.wait_for(|hub| hub.is_some() && *hub == self.receiver.managing_hub()).await;
    }

    /// Watches whether the hub has removed or replaced this device.
    pub fn watch_unregistration(&self) -> watch::Receiver<bool> {
        self.dialer.is_unregistered.subscribe()
    }

    /// The description of this server that is sent to the other end of a connection.
    pub fn server_info(&self) -> ServerInfo {
        self.context.server_info()
    }
}

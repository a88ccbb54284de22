//! WAN federation over QUIC. Servers are addressed by name, and only one side needs to accept inbound connections.
//!
//! ```text
//! connector.rs         dials and accepts connections
//! member_connection.rs the tasks of one connection, and when it closes
//! keep_alive.rs        keepalives and NAT probes
//! open_paths.rs        which connections need no frequent keepalives
//! handshake.rs         the handshake
//! admission.rs         redeems invitations, and stores the CAs that they introduce
//! first_contact.rs     `lictor init` redeems an invitation before the first server has started
//! records.rs           stores the CAs and addresses of connected datacenters
//! sharing.rs           exchanges those records with other datacenters
//! trust.rs             which CA is trusted for which datacenter
//! transports.rs        whether QUIC or TCP works for each dialed address
//! tcp_port.rs          whether the port also accepts TCP
//! links.rs             open connections and the WAN gossip pool
//! views.rs             describes connections for the HTTP API and for metrics
//! datacenters.rs       which datacenters are known; drops those that were removed or became sites
//! exchange.rs          the wire format
//! body.rs              HTTP response bodies, and their errors
//! remote.rs            requests to a datacenter or a peer
//! attempts.rs          tries the servers of a target, and remembers their failures
//! cache/               the last responses of other datacenters, also on disk
//! failover.rs          prepared query failover
//! serving.rs           serves or relays incoming requests
//! site_connections.rs  the interface to the `agent-fleet` crate
//! peers.rs             connections to cluster peers
//! ```
//!
//! Each request lists its whole route, so a request cannot loop. Each gossip message has its own
//! stream, so packet loss delays a probe but does not make the probe fail. On a lossy connection, a read request is
//! sent again after one round trip. A write that may have been applied is never retried. While a connection is in use,
//! the dialing side sends a packet every second. These packets are needed after an address change, because a NAT blocks
//! inbound packets until it has seen an outbound packet.
//!
//! The federation rules are in [`agent_wan_rules`]. The WAN port stays closed, and this module uses almost no memory,
//! until federation or peering is configured.

mod admission;
mod attempts;
mod body;
mod ca_rotation;
mod cache;
mod connector;
mod datacenters;
pub mod exchange;
mod failover;
pub mod first_contact;
mod handshake;
pub mod keep_alive;
mod links;
mod member_connection;
mod names;
mod open_paths;
mod outage_grace;
mod peers;
pub mod primary;
mod records;
mod remote;
mod serving;
mod sharing;
mod silent_target;
pub mod site_connections;
mod tcp_port;
mod transports;
mod trust;
mod views;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use agent_compat::cidr::Cidr;
use agent_core::ca::invitation::Invitation;
use agent_core::store::Store;
use agent_raft::Consensus;
use agent_runtime::env::{BoxFuture, Env};
use agent_runtime::telemetry::Metrics;
use agent_tls::AgentTls;
use agent_wan_rules::Server;
use agent_wan_rules::cache::RemoteDatacenterCache;
use agent_wan_rules::pool::Status;
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot, watch};

use crate::client::StaleResponses;
use crate::gossip::{GossipHandle, JoinError};
use crate::leader::levels::FeatureLevels;
use crate::rpc::RpcHandlers;

pub use agent_wan_rules::dialing::PORT;

pub use body::UNSTREAMED_BODY_BYTES_MAX;
pub use cache::RemoteDnsQuery;
use cache::SharedRemoteCache;
use connector::JoinRequest;
pub use connector::StartError;
pub use failover::{FailoverError, QueryClient};
use links::Links;
pub use names::RemoteQueryResult;
pub use open_paths::OPEN_PATH_KEEP_ALIVE;
pub use peers::{FORWARDED_QUERY_PARAMETERS, PeeringRedeemError};
pub use remote::{RemoteError, limit_untrusted_lookup};
use site_connections::SiteConnections;
pub use views::{DialFailureView, LinkView};

/// The memory limit for cached responses of cluster peers, in bytes.
const PEER_CACHE_BYTES_MAX: usize = 1 << 20;

/// The limit on pending `join -wan` requests.
const PENDING_JOINS_MAX: usize = 16;

/// The error message that a server returns when its WAN port is disabled.
pub const PORT_DISABLED_ERROR: &str = "ports.serf_wan is disabled on this server";

/// The settings of WAN federation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WanSettings {
    /// The address to listen on. Port zero disables federation.
    pub bind: SocketAddr,
    /// The advertised address.
    pub advertise: SocketAddr,
    /// `retry_join_wan`: addresses or invitations.
    pub join: Vec<String>,
    /// The other datacenters that are named in the configuration: the primary, and the sources of `replicate` blocks.
    pub sources: Vec<String>,
    /// The primary datacenter; empty for this one.
    pub primary: String,
    /// The longest time between two keepalives (`wan.keep_alive`).
    pub keep_alive: Duration,
    /// The same for a connection to a federated datacenter that can also reach this server.
    pub open_path_keep_alive: Duration,
    /// `retry_interval_wan`: the maximum delay before redialing a server that did not respond.
    pub retry_interval: Duration,
    /// Whether to open the WAN port at startup even if `join` lists no address.
    pub is_open: bool,
    /// The data directory, if there is one.
    pub data_dir: Option<PathBuf>,
    /// Whether DNS answers use the address tagged `wan` for nodes and services in other datacenters.
    pub wan_addresses: bool,
    /// Whether this server connects to cluster peers (`peering.enabled`).
    pub peering_enabled: bool,
    /// The addresses that WAN connections may come from or go to (`serf_wan_allowed_cidrs`); empty allows all.
    pub allowed: Vec<Cidr>,
}

impl Default for WanSettings {
    fn default() -> Self {
        let nowhere = SocketAddr::new(IpAddr::from([0, 0, 0, 0]), 0);
        WanSettings {
            bind: nowhere,
            advertise: nowhere,
            join: Vec::new(),
            sources: Vec::new(),
            primary: String::new(),
            keep_alive: agent_uplink::KEEP_ALIVE_DEFAULT,
            open_path_keep_alive: OPEN_PATH_KEEP_ALIVE,
            retry_interval: Duration::from_secs(30),
            is_open: false,
            data_dir: None,
            wan_addresses: false,
            peering_enabled: true,
            allowed: Vec::new(),
        }
    }
}

/// This server's identity.
#[derive(Clone, Debug)]
pub struct ServerIdentity {
    /// The node name.
    pub node: String,
    /// The datacenter.
    pub datacenter: String,
    /// The domain of the names in certificates.
    pub domain: String,
    /// The node ID.
    pub id: String,
    /// The gossip tags.
    pub tags: BTreeMap<String, String>,
}

impl ServerIdentity {
    /// Returns the DNS name that this datacenter's server certificates contain.
    pub fn server_name(&self) -> String {
        format!("server.{}.{}", self.datacenter, self.domain.trim_matches('.')).to_lowercase()
    }
}

/// The WAN connections of one server.
pub struct Wan {
    /// The clock, the network and the source of randomness.
    pub env: Env,
    /// The WAN settings.
    pub settings: WanSettings,
    /// This server.
    pub identity: ServerIdentity,
    /// The WAN pool and its connections. Set when the port is open.
    links: OnceLock<Weak<Links>>,
    /// The connections between a hub and its sites. Set before the server accepts requests.
    fleet: OnceLock<Arc<dyn SiteConnections>>,
    is_wanted: watch::Sender<bool>,
    /// The port, once it is open.
    opened: watch::Sender<Option<u16>>,
    /// The last responses of cluster peers.
    pub peer_cache: StaleResponses,
    cache: Arc<SharedRemoteCache>,
    /// The replicated state. Empty until the Raft node is running. `attach_site_connections` then sets `fleet` first,
    /// and this field second.
    store: OnceLock<Arc<Store>>,
    joins: mpsc::Sender<JoinRequest>,
    to_join: Mutex<Option<mpsc::Receiver<JoinRequest>>>,
}

impl fmt::Debug for Wan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Wan").field(&self.settings).finish()
    }
}

/// The parts of the agent that WAN connections use.
pub struct Deps {
    /// The TLS certificates for connections between agents.
    pub tls: Arc<AgentTls>,
    /// The replicated state, which lists the cluster peers.
    pub store: Arc<Store>,
    /// The LAN pool, which lists the other servers of this datacenter.
    pub gossip: GossipHandle,
    /// The Raft node, which stores the CAs of admitted datacenters.
    pub consensus: Consensus,
    /// Tracks the cluster's feature level.
    pub levels: Arc<FeatureLevels>,
    /// The metrics registry, which counts Raft writes.
    pub metrics: Arc<Metrics>,
    /// Whether this datacenter has ACLs enabled.
    pub has_acls: bool,
    /// Serves remote requests.
    pub serve: Arc<dyn RpcHandlers>,
    /// Returns the cluster ID, once there is one.
    pub cluster: Arc<dyn Fn() -> Option<u128> + Send + Sync>,
}

impl Wan {
    /// Returns the links, or `None` unless the WAN port is open.
    ///
    /// `Wan` holds only a weak reference, and the connector owns the links. A strong reference would form a cycle,
    /// because the links refer to the handlers, and the handlers refer to this `Wan`. A cycle would keep the agent's
    /// other tasks from ending.
    fn links_if_running(&self) -> Option<Arc<Links>> {
        self.links.get()?.upgrade()
    }

    /// Creates a `Wan`. Does not open the WAN port yet.
    pub fn new(env: Env, settings: WanSettings, identity: ServerIdentity) -> Arc<Wan> {
        let (joins, to_join) = mpsc::channel(PENDING_JOINS_MAX);
        let is_wanted = watch::Sender::new(settings.is_open || !settings.join.is_empty());
        let to_join = Mutex::new(Some(to_join));
        let opened = watch::Sender::default();
        let peer_cache = StaleResponses::new(env.clone(), PEER_CACHE_BYTES_MAX);
        let cache = SharedRemoteCache::new(env.clone());
        Arc::new(Wan {
            env,
            settings,
            identity,
            links: OnceLock::new(),
            fleet: OnceLock::new(),
            is_wanted,
            opened,
            peer_cache,
            cache,
            store: OnceLock::new(),
            joins,
            to_join,
        })
    }

    /// Registers the site connections and the replicated state, which exist only once the Raft node is running.
    pub fn attach_site_connections(&self, fleet: Arc<dyn SiteConnections>, store: Arc<Store>) {
        self.fleet.get_or_init(|| fleet);
        self.store.get_or_init(|| store);
    }

    /// Returns the hubs, and then the datacenters of the WAN pool sorted by distance. Sites are not trusted, so they
    /// receive failover traffic only if they are named explicitly.
    pub fn trusted_datacenters(&self) -> Vec<String> {
        let mut names = self.fleet.get().map(|fleet| fleet.hubs()).unwrap_or_default();
        names.extend(self.datacenters().into_iter().map(|(name, _)| name));
        names
    }

    /// Creates the WAN state with the port disabled, for tests.
    pub fn disabled(env: Env) -> Arc<Wan> {
        let identity = ServerIdentity {
            node: String::new(),
            datacenter: String::new(),
            domain: String::new(),
            id: String::new(),
            tags: BTreeMap::new(),
        };
        Wan::new(env, WanSettings::default(), identity)
    }

    /// Returns the DNS name that this datacenter's server certificates contain.
    pub fn server_name(&self) -> String {
        self.identity.server_name()
    }

    /// Evicts all cached responses.
    pub fn clear_caches(&self) {
        self.peer_cache.clear();
        self.cache.update(RemoteDatacenterCache::clear);
    }

    /// Returns the member record that this server advertises to the WAN pool.
    fn advertised_member_record(&self) -> Server {
        let ServerIdentity { node, datacenter, id, tags, .. } = &self.identity;
        Server {
            name: format!("{node}.{datacenter}").into(),
            life: self.env.clock.wall_ms(),
            datacenter: datacenter.as_str().into(),
            id: id.as_str().into(),
            address: self.settings.advertise,
            leaves: false,
            tags: Arc::new(tags.clone()),
        }
    }

    /// The configured WAN port.
    pub fn port(&self) -> u16 {
        self.settings.bind.port()
    }

    /// Returns a receiver that holds the WAN port number once the port is open.
    pub fn watch_listening_port(&self) -> watch::Receiver<Option<u16>> {
        self.opened.subscribe()
    }

    /// Asks the WAN task to open the WAN port. Does nothing if the port is disabled.
    pub fn ask_to_open_port(&self) {
        if self.port() > 0 {
            self.is_wanted.send_if_modified(|is_wanted| !std::mem::replace(is_wanted, true));
        }
    }

    /// Resolves when the WAN port must be opened, because of the settings or a call to `ask_to_open_port`. Never
    /// resolves if the port is disabled.
    pub(crate) async fn wait_until_port_requested(&self) {
        // An error means that the server is shutting down.
        if self.port() == 0 || self.is_wanted.subscribe().wait_for(|is_wanted| *is_wanted).await.is_err() {
            std::future::pending::<()>().await;
        }
    }

    /// Connects to a server of another datacenter.
    ///
    /// # Errors
    /// The remote server does not respond or rejects this server, or the WAN port is disabled.
    pub async fn join(&self, address: &str) -> Result<(), JoinError> {
        let refused = |why: &str| JoinError { reasons: vec![why.to_owned()] };
        if self.port() == 0 {
            return Err(refused(PORT_DISABLED_ERROR));
        }
        self.ask_to_open_port();
        if let Some((fleet, invitation)) = self.fleet.get().zip(Invitation::parse_site_invitation(address)) {
            return fleet.join(&invitation).await.map_err(|cause| refused(&cause));
        }
        let (reply, joined) = oneshot::channel();
        let join = JoinRequest { address: address.to_owned(), reply };
        self.joins.try_send(join).map_err(|_| refused("too many WAN joins are pending: try again later"))?;
        let datacenter = joined.await.unwrap_or_else(|_| Err(refused("the agent is shutting down")))?;
        match self.links_if_running() {
            Some(links) if records::wait_until_stored(&links, &datacenter).await => Ok(()),
            _ => Err(refused(
                "connected, but could not store the datacenter for the next start: check that this datacenter has \
                 a leader",
            )),
        }
    }

    /// Maintains the WAN connections for as long as the future is polled.
    ///
    /// # Errors
    /// The listener cannot start.
    pub fn run(self: Arc<Self>, deps: Deps) -> BoxFuture<'static, Result<(), StartError>> {
        Box::pin(async move {
            self.wait_until_port_requested().await;
            let joins = self.to_join.lock().take();
            let joins = joins.ok_or(StartError::AlreadyRunning)?;
            let fleet = self.fleet.get().cloned().expect("a server attaches its fleet before it starts its tasks");
            connector::run(&self, deps, fleet, joins).await
        })
    }

    /// The members of the WAN pool, this server first.
    pub fn members(&self) -> Vec<(Server, Status)> {
        self.links_if_running()
            .map_or_else(|| vec![(self.advertised_member_record(), Status::Alive)], |links| links.members())
    }

    /// Returns the node IDs of a datacenter's known servers, including failed ones.
    ///
    /// The servers of a site or a hub are not members of the WAN pool. For such a datacenter, returns its cluster ID
    /// instead.
    pub(crate) fn server_ids(&self, datacenter: &str) -> BTreeSet<Arc<str>> {
        let cluster = self.fleet.get().and_then(|fleet| fleet.cluster_id_of(datacenter));
        let servers = self.members().into_iter().map(|(server, _)| server);
        servers.filter(|server| *server.datacenter == *datacenter).map(|server| server.id).chain(cluster).collect()
    }

    /// Waits until [`Wan::server_ids`] has an ID that is not in `known`.
    pub(crate) async fn wait_for_new_server(&self, datacenter: &str, known: &BTreeSet<Arc<str>>) {
        let Some(links) = self.links_if_running() else { return std::future::pending().await };
        let mut changed = links.changed.subscribe();
        while self.server_ids(datacenter).is_subset(known) && changed.changed().await.is_ok() {}
    }

    /// The reachable servers of other datacenters, each with its round-trip time.
    pub fn remote_server_rtts(&self) -> Vec<(Server, Duration)> {
        let members = self.links_if_running().map(|links| links.remote_members()).unwrap_or_default();
        members.into_iter().filter_map(|(server, rtt)| Some((server, rtt?))).collect()
    }

    /// The open connections.
    pub fn links(&self) -> Vec<LinkView> {
        self.links_if_running().map(|links| links.connection_views()).unwrap_or_default()
    }

    /// The addresses whose last connection attempt failed.
    pub fn failures(&self) -> Vec<DialFailureView> {
        self.links_if_running()
            .map(|links| [links.fleet.failures(), links.connection_failures()].concat())
            .unwrap_or_default()
    }

    /// Announces to the WAN pool that this server is leaving gracefully.
    pub async fn leave(&self) {
        if let Some(links) = self.links_if_running() {
            links.leave().await;
        }
    }
}

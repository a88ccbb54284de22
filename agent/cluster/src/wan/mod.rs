//! WAN federation over QUIC. Servers are addressed by name, and only one side needs to accept inbound connections.
//!
//! ```text
//! connector.rs  dials and accepts connections
//! greeting.rs   the handshake
//! trust.rs      which CA is trusted for which datacenter
//! links.rs      open connections and the WAN gossip pool
//! exchange.rs   the wire format
//! remote.rs     requests to a datacenter or a peer
//! failover.rs   prepared query failover
//! serving.rs    serves or relays incoming requests
//! fleet/        connections between a hub and its sites
//! peers.rs      connections to cluster peers
//! ```
//!
//! A request lists its whole route of at most four hops, so it cannot loop. Each gossip message has its own stream, so
//! packet loss delays a probe but does not fail it. On a lossy connection, a read is sent again after one round trip. A
//! write that may have been applied is never retried. The dialing side sends a packet every second while a connection
//! is in use, because a NAT with a new address admits nothing before that.
//!
//! The rules are in [`agent_core::wan`]. The port stays closed, and almost no memory is used, until federation or
//! peering is configured.

mod connector;
pub mod exchange;
mod failover;
mod fleet;
mod greeting;
mod links;
mod names;
mod peers;
mod remote;
mod serving;
mod trust;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use std::time::Duration;

use agent_compat::cidr::Cidr;
use agent_core::ca::invitation::Invitation;
use agent_core::store::Store;
use agent_core::wan::Server;
use agent_core::wan::pool::Status;
use agent_runtime::env::Env;
use agent_tls::AgentTls;
use tokio::sync::{mpsc, oneshot, watch};

use crate::client::{StaleDnsAnswers, StaleResponses};
use crate::gossip::{GossipHandle, JoinError};
use crate::rpc::RpcHandlers;

use connector::Join;
pub use fleet::{Fleet, FleetDeps, FleetSettings, SiblingRequest};
use links::Links;
pub use links::{FailureView, LinkView};
pub use names::RemoteQueryResult;
pub use peers::PEER_PARAMETERS;
pub use remote::RemoteError;

/// What is kept of other data centres' answers, in bytes.
const SEEN_BYTES_MAX: usize = 1 << 20;

/// Addresses that wait to be joined by hand.
const JOINS_MAX: usize = 16;

/// Why a server can't be linked with others.
pub const PORT_DISABLED: &str = "ports.serf_wan is disabled on this server";

/// The port between data centres, unless another one is configured.
pub const PORT: u16 = 8302;

/// What of the configuration is about other data centres.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WanSettings {
    /// Where to listen; port zero switches it all off.
    pub bind: SocketAddr,
    /// Where others may reach this server.
    pub advertise: SocketAddr,
    /// Servers of other data centres: addresses, or the lines of invitations.
    pub join: Vec<String>,
    /// The longest pause between two attempts to reach one of them.
    pub retry_interval: Duration,
    /// Whether others are let in although there are none to join.
    pub is_open: bool,
    /// Where this server keeps what outlives it; `None` keeps nothing.
    pub data_dir: Option<PathBuf>,
    /// Whether DNS gives the addresses of others that are tagged `wan`.
    pub wan_addresses: bool,
    /// Whether this server connects to cluster peers (`peering.enabled`).
    pub peering_enabled: bool,
    /// The addresses that WAN connections may come from or go to (`serf_wan_allowed_cidrs`); empty allows all.
    pub allowed: Vec<Cidr>,
    /// The settings of site connections.
    pub fleet: FleetSettings,
}

impl Default for WanSettings {
    fn default() -> Self {
        let nowhere = SocketAddr::new(IpAddr::from([0, 0, 0, 0]), 0);
        WanSettings {
            bind: nowhere,
            advertise: nowhere,
            join: Vec::new(),
            retry_interval: Duration::from_secs(30),
            is_open: false,
            data_dir: None,
            wan_addresses: false,
            peering_enabled: true,
            allowed: Vec::new(),
            fleet: FleetSettings::default(),
        }
    }
}

/// Who this server is to others.
#[derive(Clone, Debug)]
pub struct Identity {
    /// The node name.
    pub node: String,
    /// The data centre.
    pub datacenter: String,
    /// What names in certificates end in.
    pub domain: String,
    /// The node id.
    pub id: String,
    /// What else its members say of themselves.
    pub tags: BTreeMap<String, String>,
}

impl Identity {
    /// What the certificates of this data centre's servers are for.
    pub fn server_name(&self) -> String {
        format!("server.{}.{}", self.datacenter, self.domain.trim_matches('.')).to_lowercase()
    }
}

/// The authorities of other data centres by name, as DER in base 64.
pub type DatacenterCas = Arc<dyn Fn() -> BTreeMap<String, String> + Send + Sync>;

/// This server's side of all links.
pub struct Wan {
    env: Env,
    settings: WanSettings,
    identity: Identity,
    /// Set once another data centre is wanted.
    links: OnceLock<Arc<Links>>,
    /// Set before the server accepts requests.
    fleet: OnceLock<Arc<Fleet>>,
    is_wanted: watch::Sender<bool>,
    /// The port, once it is open.
    opened: watch::Sender<Option<u16>>,
    /// What other data centres answered last.
    pub seen: StaleResponses,
    dns_cache: StaleDnsAnswers,
    joins: mpsc::Sender<Join>,
    to_join: Mutex<Option<mpsc::Receiver<Join>>>,
}

impl fmt::Debug for Wan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Wan").field(&self.settings).finish()
    }
}

/// What links need of the rest of the agent.
pub struct Deps {
    /// The certificates between agents.
    pub tls: Arc<AgentTls>,
    /// The authorities of sites that were let in.
    pub sites: DatacenterCas,
    /// The replicated state, which knows the peers.
    pub store: Arc<Store>,
    /// The LAN pool, which knows the siblings.
    pub gossip: GossipHandle,
    /// The site connections.
    pub fleet: Arc<Fleet>,
    /// Answers what others ask.
    pub serve: Arc<dyn RpcHandlers>,
    /// The cluster, once there is one.
    pub cluster: Arc<dyn Fn() -> Option<u128> + Send + Sync>,
}

impl Wan {
    /// Links of which there are none yet.
    pub fn new(env: Env, settings: WanSettings, identity: Identity) -> Arc<Wan> {
        let (joins, to_join) = mpsc::channel(JOINS_MAX);
        let is_wanted = watch::Sender::new(settings.is_open || !settings.join.is_empty());
        let (to_join, opened) = (Mutex::new(Some(to_join)), watch::Sender::default());
        let seen = StaleResponses::new(env.clone(), SEEN_BYTES_MAX);
        let dns_cache = StaleDnsAnswers::new(env.clone(), SEEN_BYTES_MAX / 4);
        Arc::new(Wan {
            env,
            settings,
            identity,
            links: OnceLock::new(),
            fleet: OnceLock::new(),
            is_wanted,
            opened,
            seen,
            dns_cache,
            joins,
            to_join,
        })
    }

    /// Creates this server's part in a fleet, which needs the running Raft node.
    pub fn attach_fleet(&self, deps: FleetDeps) -> Arc<Fleet> {
        Arc::clone(self.fleet.get_or_init(|| Arc::new(Fleet::new(self, deps))))
    }

    /// The hubs, and then the equal datacenters by distance. Sites are not trusted, so they receive failover traffic
    /// only if they are named.
    pub fn trusted_datacenters(&self) -> Vec<String> {
        let mut names = self.fleet.get().map(|fleet| fleet.hubs()).unwrap_or_default();
        names.extend(self.datacenters().into_iter().map(|(name, _)| name));
        names
    }

    /// Links for tests of other parts: none are ever opened.
    pub fn alone(env: Env) -> Arc<Wan> {
        let identity = Identity {
            node: String::new(),
            datacenter: String::new(),
            domain: String::new(),
            id: String::new(),
            tags: BTreeMap::new(),
        };
        Wan::new(env, WanSettings::default(), identity)
    }

    /// What the certificates of this data centre's servers are for.
    pub fn server_name(&self) -> String {
        self.identity.server_name()
    }

    /// Forgets what other data centres have answered.
    pub fn forget(&self) {
        self.seen.clear();
        self.dns_cache.clear();
    }

    /// This server as others see it.
    fn me(&self) -> Server {
        let Identity { node, datacenter, id, tags, .. } = &self.identity;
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

    /// Whether other data centres are answered.
    pub fn is_open(&self) -> bool {
        self.links.get().is_some()
    }

    /// The port on which other data centres are answered.
    pub fn port(&self) -> u16 {
        self.settings.bind.port()
    }

    /// The port on which other data centres are answered, once they are.
    pub fn opened(&self) -> watch::Receiver<Option<u16>> {
        self.opened.subscribe()
    }

    /// Has links opened: another data centre may come.
    pub fn want(&self) {
        if self.port() > 0 {
            self.is_wanted.send_if_modified(|is_wanted| !std::mem::replace(is_wanted, true));
        }
    }

    /// Resolves when links are wanted.
    pub async fn wanted(&self) {
        // An error means that nobody can want them any more.
        if self.port() == 0 || self.is_wanted.subscribe().wait_for(|is_wanted| *is_wanted).await.is_err() {
            std::future::pending::<()>().await;
        }
    }

    /// Links with a server of another data centre. Returns when there is a link.
    ///
    /// # Errors
    /// It does not answer, or does not let us in; or this server has no port for that.
    pub async fn join(&self, address: &str) -> Result<(), JoinError> {
        let refused = |why: &str| JoinError { reasons: vec![why.to_owned()] };
        if self.port() == 0 {
            return Err(refused(PORT_DISABLED));
        }
        self.want();
        if let Some((fleet, invitation)) = self.fleet.get().zip(Invitation::for_site(address)) {
            return fleet.join(&invitation).await.map_err(|cause| refused(&cause));
        }
        let (reply, joined) = oneshot::channel();
        let join = Join { address: address.to_owned(), reply };
        self.joins.try_send(join).map_err(|_| refused("too many WAN joins are pending: try again later"))?;
        joined.await.unwrap_or_else(|_| Err(refused("the agent is shutting down")))
    }

    /// Keeps links for as long as it is polled.
    ///
    /// # Errors
    /// The port can't be opened; the text says why.
    pub async fn run(self: Arc<Self>, deps: Deps) -> Result<(), String> {
        self.wanted().await;
        let joins = self.to_join.lock().unwrap_or_else(PoisonError::into_inner).take();
        let joins = joins.ok_or("the WAN connector is already running")?;
        connector::run(&self, deps, joins).await
    }

    /// The servers of all data centres that are known, this one first.
    pub fn members(&self) -> Vec<(Server, Status)> {
        self.links.get().map_or_else(|| vec![(self.me(), Status::Alive)], |links| links.members())
    }

    /// The node IDs of a datacenter's known servers, including failed ones. For a site or a hub, its cluster ID.
    pub(crate) fn server_ids(&self, datacenter: &str) -> BTreeSet<Arc<str>> {
        let cluster = self.fleet.get().and_then(|fleet| fleet.cluster_of(datacenter));
        let servers = self.members().into_iter().map(|(server, _)| server);
        servers.filter(|server| *server.datacenter == *datacenter).map(|server| server.id).chain(cluster).collect()
    }

    /// The other data centres, the nearest first, each with its round trip in microseconds if a way leads there.
    pub fn datacenters(&self) -> Vec<(String, Option<u64>)> {
        self.links.get().map(|links| links.datacenters()).unwrap_or_default()
    }

    /// The servers of other data centres that can be reached, each with the round trip to it.
    pub fn distances(&self) -> Vec<(Server, Duration)> {
        self.links.get().map(|links| links.distances()).unwrap_or_default()
    }

    /// The links as operators see them.
    pub fn links(&self) -> Vec<LinkView> {
        self.links.get().map(|links| links.views()).unwrap_or_default()
    }

    /// Where no link could be opened the last time.
    pub fn failures(&self) -> Vec<FailureView> {
        self.links.get().map(|links| [links.deps.fleet.failures(), links.failure_views()].concat()).unwrap_or_default()
    }

    /// Tells the others that this server goes on purpose.
    pub async fn leave(&self) {
        if let Some(links) = self.links.get() {
            links.leave().await;
        }
    }

    /// Marks a server as gone for good. Returns whether it is known.
    pub fn force_leave(&self, name: &str) -> bool {
        self.links.get().is_some_and(|links| links.force_leave(name))
    }
}

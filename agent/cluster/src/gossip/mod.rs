//! Runs the gossip state machine: sockets, files, and a handle for the rest of the agent.
//!
//! ```text
//!  UDP 8301 ──────────────┐            ┌─> roster: the pool's members, published on each change
//!  TCP 8301 ─ streams.rs ─┤  task.rs   ├─> heard: user events that apply to this agent
//!  GossipHandle ──────────┤ (Gossip)   ├─> files.rs: keys, and peers for the next start
//!  time ──────────────────┘            └─> the log (log.rs)
//! ```
//!
//! All protocol rules are in [`agent_gossip`]. Network input is bounded in count, size and time.

mod addresses;
mod consul_peer;
mod faults;
mod files;
mod handle;
pub mod key_recovery;
pub mod key_transfer;
mod latest_value;
mod log;
mod rejoin;
pub mod retry_join;
pub mod roster;
mod settings;
mod streams;
mod task;
#[cfg(test)]
mod tests;
mod user_events;

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use agent_gossip::{Gossip, KeyRing};
use agent_node_rules::local::LocalView;
use agent_runtime::env::{DatagramSocket, Env, ListenAddress, Listener};
use agent_runtime::task::{SpawnBoxed, spawn_blocking};
use rand::SeedableRng;
use rand::rngs::StdRng;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;

use self::latest_value::LatestValue;

pub use addresses::resolve;
pub use files::{
    KeyError, KeyringError, KeyringParseError, decode_key, encode_key, has_keyring, known_members, replace_keyring,
    save_keyring,
};
pub use handle::{GossipError, GossipHandle, JoinError, Roster};
pub use settings::{MemberIdentity, PoolSettings, RetryJoin};
pub use user_events::{ReceivedEvents, UserEventFilter};

/// The capacity of the gossip task's request queue. Senders wait when it is full.
const REQUEST_QUEUE_CAPACITY: usize = 64;

/// The number of attempts to find an ephemeral port that is free for both TCP and UDP.
const EPHEMERAL_PORT_ATTEMPTS: usize = 16;

/// The bound sockets of a gossip pool. The sockets are bound first, so that a port conflict is reported before any task
/// starts.
pub struct GossipSockets {
    listener: Box<dyn Listener>,
    socket: Box<dyn DatagramSocket>,
    /// The address that both sockets are bound to.
    pub address: SocketAddr,
}

/// Why gossip could not start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// An address cannot be bound.
    #[error("could not listen for gossip on {address}: {}", describe_bind_error(error))]
    Bind {
        /// The address.
        address: SocketAddr,
        /// The cause.
        error: io::Error,
    },
    /// The keyring file cannot be used.
    #[error(transparent)]
    Keyring(#[from] KeyringError),
    /// The task that loads the keyring panicked or was canceled.
    #[error(transparent)]
    Task(#[from] tokio::task::JoinError),
}

fn describe_bind_error(error: &io::Error) -> String {
    match error.kind() {
        io::ErrorKind::AddrInUse => "bind: address already in use; set ports.serf_lan to a free port".to_owned(),
        _ => error.to_string(),
    }
}

/// Binds TCP and UDP on one address. Port zero selects an ephemeral port that is free for both.
///
/// # Errors
/// [`StartError::Bind`].
pub async fn bind(env: &Env, address: SocketAddr) -> Result<GossipSockets, StartError> {
    let refused = |error| StartError::Bind { address, error };
    let mut tries = 0;
    loop {
        let listener = env.network.listen(&ListenAddress::Tcp(address)).await.map_err(refused)?;
        let ListenAddress::Tcp(found) = listener.local_address() else {
            return Err(refused(io::ErrorKind::Unsupported.into()));
        };
        tries += 1;
        match env.network.datagrams(found).await {
            Ok(socket) => return Ok(GossipSockets { listener, socket, address: found }),
            Err(error)
                if error.kind() == io::ErrorKind::AddrInUse
                    && address.port() == 0
                    && tries < EPHEMERAL_PORT_ATTEMPTS => {}
            Err(error) => return Err(refused(error)),
        }
    }
}

/// The dependencies of the gossip task.
pub struct Deps {
    /// The clock, network and random source.
    pub env: Env,
    /// This member's identity and the pool's settings.
    pub settings: PoolSettings,
    /// The bound sockets.
    pub bound: GossipSockets,
    /// Returns this agent's local services, which determine the user events that apply to it.
    pub local: Box<dyn Fn() -> Arc<LocalView> + Send + Sync>,
}

/// Loads the gossip files and spawns the gossip tasks in `tasks`. The tasks end when `tasks` is dropped or `stop`
/// becomes true.
///
/// # Errors
/// [`StartError::Keyring`] if the keyring cannot be used.
pub async fn start(
    deps: Deps,
    tasks: &mut JoinSet<()>,
    stop: &watch::Receiver<bool>,
) -> Result<GossipHandle, StartError> {
    let Deps { env, settings, bound, local } = deps;
    let files = settings.files();
    let keys = load_keys(&settings, files.clone()).await?;
    let peers_before = load_peers(files.clone()).await;
    let config = settings.gossip_config(bound.address, keys, env.clock.wall_ms());
    let interest = UserEventFilter::new(&settings.identity.name, local);
    let machine = Gossip::new(env.now(), config, seeded_rng(&env));

    let (requests, queue) = mpsc::channel(REQUEST_QUEUE_CAPACITY);
    let roster = LatestValue::new(Roster::of(&machine, 1));
    let heard = LatestValue::new(ReceivedEvents::default());
    let rosters = roster.clone();
    let events = heard.clone();
    let (peers, changed) = watch::channel(Arc::default());
    let port = bound.address.port();
    let limits = Arc::new(streams::StreamLimits::default());
    let (arriving, arrivals) = streams::inbound_frame_channel();
    let network = Arc::clone(&env.network);
    tasks.spawn_boxed(streams::accept(bound.listener, arriving, Arc::clone(&limits), stop.clone()));
    if let Some(files) = files.clone() {
        tasks.spawn_boxed(files::persist_peers(files, changed, settings.rejoin_after_leave));
    }
    let (wanted_key, wanted) = watch::channel(None);
    let keys = files.filter(|_| settings.keyring_file);
    let parts = task::GossipTaskInputs {
        env,
        machine,
        socket: bound.socket,
        arrivals,
        requests: queue,
        limits: Arc::clone(&limits),
        keys,
    };
    tasks.spawn_boxed(task::run(
        parts,
        task::GossipPublishers { roster, heard, peers, interest, wanted_key },
        stop.clone(),
    ));
    let handle = GossipHandle::new(requests, rosters, events, limits, network, port, wanted);
    tasks.spawn_boxed(rejoin::rejoin(handle.clone(), peers_before));
    Ok(handle)
}

/// Loads the peers of the previous run, for rejoining.
async fn load_peers(files: Option<files::GossipFiles>) -> Vec<SocketAddr> {
    match files {
        Some(files) => spawn_blocking(move || files.load_peers()).await.unwrap_or_default(),
        None => Vec::new(),
    }
}

/// Loads the stored keyring. If there is none, uses the configured key and stores it for the next start.
async fn load_keys(settings: &PoolSettings, files: Option<files::GossipFiles>) -> Result<KeyRing, StartError> {
    let configured = settings.key.clone();
    let Some(files) = files.filter(|_| settings.keyring_file) else {
        return Ok(KeyRing::new(configured));
    };
    Ok(spawn_blocking(move || files.load_keys(configured)).await??)
}

/// Creates the state machine's random number generator. All 32 bytes of its seed come from `env`.
fn seeded_rng(env: &Env) -> StdRng {
    let mut seed = [0; 32];
    for chunk in seed.as_chunks_mut::<8>().0 {
        chunk.copy_from_slice(&env.random.u64().to_le_bytes());
    }
    StdRng::from_seed(seed)
}

//! Runs the gossip state machine: sockets, files, and a handle for the rest of the agent.
//!
//! ```text
//!  UDP 8301 ──────────────┐            ┌─> roster: who is in the pool, published when it changes
//!  TCP 8301 ─ streams.rs ─┤  task.rs   ├─> heard: user events that concern this agent
//!  GossipHandle ──────────┤ (Gossip)   ├─> files.rs: keys, and peers for the next start
//!  time ──────────────────┘            └─> the log (log.rs)
//! ```
//!
//! All protocol rules are in [`agent_core::gossip`]. Network input is bounded in count, size and time.

mod addresses;
mod files;
mod handle;
mod heard;
mod log;
mod published;
mod rejoin;
pub mod retry_join;
pub mod roster;
mod settings;
mod streams;
mod task;
#[cfg(test)]
mod tests;

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use agent_core::gossip::{Gossip, KeyRing};
use agent_core::local::LocalView;
use agent_runtime::env::{Datagrams, Env, ListenAddress, Listener};
use rand::SeedableRng;
use rand::rngs::StdRng;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;

use self::published::Latest;

pub use addresses::resolve;
pub use files::save_keyring;
pub use files::{decode_key, encode_key};
pub use handle::{GossipError, GossipHandle, JoinError, Roster};
pub use heard::{Interest, ReceivedEvents};
pub use settings::{MemberIdentity, PoolSettings, RetryJoin};

/// Requests of the rest of the agent that wait for the loop; more wait at the sender.
const REQUESTS: usize = 64;

/// How often a port that is free for streams may turn out to be taken for datagrams, when the system chooses it.
const PORT_TRIES: usize = 16;

/// The bound sockets of a pool. Binding first reports port conflicts before anything starts.
pub struct GossipSockets {
    listener: Box<dyn Listener>,
    socket: Box<dyn Datagrams>,
    /// Where both really are.
    pub address: SocketAddr,
}

/// Why gossip could not start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// An address can't be listened on.
    #[error("could not listen for gossip on {address}: {}", bind_failure(error))]
    Bind {
        /// Which.
        address: SocketAddr,
        /// Why not.
        error: io::Error,
    },
    /// A file can't be used. The text names it and the cure.
    #[error("{0}")]
    File(String),
}

fn bind_failure(error: &io::Error) -> String {
    match error.kind() {
        io::ErrorKind::AddrInUse => "bind: address already in use; set ports.serf_lan to a free port".to_owned(),
        _ => error.to_string(),
    }
}

/// Listens for streams and datagrams on one address. Port zero lets the system choose one that is free for both.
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
            Err(error) if error.kind() == io::ErrorKind::AddrInUse && address.port() == 0 && tries < PORT_TRIES => {}
            Err(error) => return Err(refused(error)),
        }
    }
}

/// The dependencies of the gossip task.
pub struct Deps {
    /// The outside world.
    pub env: Env,
    /// Who we are and how the pool runs.
    pub settings: PoolSettings,
    /// Its sockets.
    pub bound: GossipSockets,
    /// What this agent registered: it decides which user events concern it.
    pub local: Box<dyn Fn() -> Arc<LocalView> + Send + Sync>,
}

/// Reads the files and starts the loop, in `tasks`. It ends with them, or when `stop` turns true.
///
/// # Errors
/// [`StartError::File`] when there are keys that can't be used.
pub async fn start(
    deps: Deps,
    tasks: &mut JoinSet<()>,
    stop: &watch::Receiver<bool>,
) -> Result<GossipHandle, StartError> {
    let Deps { env, settings, bound, local } = deps;
    let files = settings.files();
    let keys = load_keys(&settings, files.clone()).await?;
    let peers_before = load_peers(files.clone()).await;
    let config = settings.machine(bound.address, keys, env.clock.wall_ms());
    let interest = Interest::new(&settings.identity.name, local);
    let machine = Gossip::new(env.now(), config, rng(&env));

    let (requests, queue) = mpsc::channel(REQUESTS);
    let (roster, heard) = (Latest::new(Roster::of(&machine, 1)), Latest::new(ReceivedEvents::default()));
    let (rosters, events) = (roster.clone(), heard.clone());
    let (peers, changed) = watch::channel(Arc::default());
    let port = bound.address.port();
    let limits = Arc::new(streams::Limits::default());
    let (arriving, arrivals) = streams::channel();
    let network = Arc::clone(&env.network);
    tasks.spawn(streams::accept(bound.listener, arriving, Arc::clone(&limits), stop.clone()));
    if let Some(files) = files.clone() {
        tasks.spawn(files::keep_peers(files, changed, settings.rejoin_after_leave));
    }
    let keys = files.filter(|_| settings.keyring_file);
    let parts = task::Parts {
        env,
        machine,
        socket: bound.socket,
        arrivals,
        requests: queue,
        limits: Arc::clone(&limits),
        keys,
    };
    tasks.spawn(task::run(parts, task::Publishers { roster, heard, peers, interest }, stop.clone()));
    let handle = GossipHandle::new(requests, rosters, events, limits, network, port);
    tasks.spawn(rejoin::rejoin(handle.clone(), peers_before));
    Ok(handle)
}

/// Peers of the last run, to be looked for.
async fn load_peers(files: Option<files::Files>) -> Vec<SocketAddr> {
    match files {
        Some(files) => tokio::task::spawn_blocking(move || files.load_peers()).await.unwrap_or_default(),
        None => Vec::new(),
    }
}

/// The keys of the last run, or the configured one, which is kept for the next.
async fn load_keys(settings: &PoolSettings, files: Option<files::Files>) -> Result<KeyRing, StartError> {
    let configured = settings.key.clone();
    let Some(files) = files.filter(|_| settings.keyring_file) else {
        return Ok(KeyRing::new(configured));
    };
    let read = tokio::task::spawn_blocking(move || files.load_keys(configured)).await;
    read.map_err(|error| StartError::File(error.to_string()))?.map_err(StartError::File)
}

/// Random numbers of the machine, seeded with as many bits as its generator has.
fn rng(env: &Env) -> StdRng {
    let mut seed = [0; 32];
    for chunk in seed.chunks_exact_mut(8) {
        chunk.copy_from_slice(&env.random.u64().to_le_bytes());
    }
    StdRng::from_seed(seed)
}

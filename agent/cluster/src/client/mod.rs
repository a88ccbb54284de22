//! A client agent's access to the servers. A client stores only its local services and forwards everything else.
//!
//! ```text
//! gossip's roster ── run ──▶ agent_core::client::server_list ──▶ Servers::forward ── rpc::Pool ──▶ a server
//!                                                                    ▲
//!                   agent_endpoints::forwarding  dns.rs  catalog.rs ─┘
//! ```
//!
//! This module keeps the server list. `forward.rs` sends requests, as [`agent_core::forwarding`] decides.

mod cache;
mod catalog;
mod dns;
mod event_counter;
mod forward;
mod leader;
mod migration;
mod poll;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::future::Future;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use agent_core::client::server_list::{Input, Output, ServerList};
use agent_core::leader::autopilot::CandidateServer;
use agent_core::leader::reconcile::GossipPresence;
use agent_gossip::Status;
use agent_runtime::env::Env;
use agent_runtime::task::spawn;
use agent_runtime::telemetry::Metrics;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::watch;

use crate::acl::AccessControl;
use crate::gossip::{GossipHandle, roster};
use crate::load_shedding::rate::{RateLimitKind, RateLimiter};
use crate::rpc::Pool;
use event_counter::EventCounter;
use migration::ImportWait;

pub use cache::{CachedResponse, StaleDnsAnswers, StaleResponses, set_staleness_headers};
pub use catalog::{ClientAgentCatalog, RemoteCatalog};
pub use forward::{AttemptError, ForwardError};
pub use migration::ImportGate;

/// The maximum number of servers that this agent announces itself to at once. Gossip informs the remaining servers.
const SERVERS_TO_CONTACT_MAX: usize = 8;

/// A client agent's list of servers, shared by all its requests.
pub struct Servers {
    env: Env,
    /// Connections to the servers.
    pub pool: Pool,
    metrics: Arc<Metrics>,
    /// How long a request is held while no server responds.
    pub hold_time: Duration,
    list: Mutex<ServerList>,
    /// The number of gossip members.
    members: AtomicUsize,
    /// Event counters that other tasks wait on.
    happened: ServerEventCounters,
    /// Responses that are served while no server is reachable.
    pub seen: StaleResponses,
    dns_cache: StaleDnsAnswers,
    /// The source of the agent's own tokens.
    access: Arc<AccessControl>,
    rates: OnceLock<Arc<RateLimiter>>,
    /// Whether this agent has replaced a Consul client, and the servers may still lack Consul's data.
    import_wait: watch::Sender<ImportWait>,
}

/// One counter for each kind of event that affects the server list.
#[derive(Default)]
struct ServerEventCounters {
    /// Incremented when a server is added or removed.
    changed: EventCounter,
    /// Incremented when a server is added.
    appeared: EventCounter,
    /// Incremented when a server fails. The task that retries failed servers must then recompute its deadline.
    failed: EventCounter,
    /// Incremented when the servers turn out not to know this agent. The agent then announces itself to them again.
    forgotten: EventCounter,
    /// Incremented when no server has answered a request.
    unanswered: EventCounter,
}

impl Servers {
    /// Creates an empty server list, which [`run`] fills. `seen_bytes_max` is the total size limit of the caches: 80%
    /// for HTTP responses, and 20% for DNS answers.
    pub fn new(
        env: Env,
        pool: Pool,
        metrics: Arc<Metrics>,
        access: Arc<AccessControl>,
        hold_time: Duration,
        seen_bytes_max: usize,
    ) -> Arc<Servers> {
        let list = Mutex::new(ServerList::new(env.random.u64()));
        let seen = StaleResponses::new(env.clone(), seen_bytes_max - seen_bytes_max / 5);
        let dns_cache = StaleDnsAnswers::new(env.clone(), seen_bytes_max / 5);
        let members = AtomicUsize::new(1);
        let happened = ServerEventCounters::default();
        Arc::new(Servers {
            env,
            pool,
            metrics,
            hold_time,
            list,
            members,
            happened,
            seen,
            dns_cache,
            access,
            rates: OnceLock::new(),
            import_wait: watch::Sender::new(ImportWait::Over),
        })
    }

    /// Applies `limits.rpc_rate` to DNS queries and anti-entropy. HTTP requests are not limited here, because the HTTP
    /// API checks the limit itself.
    pub fn with_rate_limit(self: Arc<Self>, rates: Arc<RateLimiter>) -> Arc<Servers> {
        self.rates.get_or_init(|| rates);
        self
    }

    /// Counts a request against `limits.rpc_rate`.
    fn check_rpc_rate_limit(&self) -> Result<(), ForwardError> {
        let Some(rates) = self.rates.get() else { return Ok(()) };
        let admitted = rates.admit(RateLimitKind::Rpc, self.env.now(), &self.metrics);
        admitted.map_err(|error| ForwardError::Unreachable(error.to_string()))
    }

    /// Replaces the servers. [`run`] does so whenever gossip changes.
    pub fn set_servers(&self, candidates: Vec<CandidateServer>) {
        self.update_server_list(Input::Servers(candidates));
    }

    /// The number of servers that are alive in gossip.
    pub fn count(&self) -> usize {
        self.server_list().alive_count()
    }

    /// Waits for the next request that no server answers.
    pub(crate) async fn wait_for_unanswered_request(&self) {
        self.happened.unanswered.wait_for_change(self.happened.unanswered.get()).await;
    }

    /// Evicts all cached responses.
    pub fn clear_caches(&self) {
        self.seen.clear();
        self.dns_cache.clear();
    }

    fn server_list(&self) -> MutexGuard<'_, ServerList> {
        self.list.lock()
    }

    fn update_server_list(&self, input: Input) {
        let outputs = self.server_list().step(self.env.now(), input);
        for output in &outputs {
            match output {
                Output::Appeared(address) => {
                    tracing::info!(server = %address, "Adding server");
                    self.happened.appeared.increment();
                }
                Output::Gone(address) => {
                    tracing::info!(server = %address, "Removing server");
                    self.pool.remove_peer(*address);
                }
            }
        }
        if !outputs.is_empty() {
            self.happened.changed.increment();
        }
    }

    /// Marks a server as failed, so that the next request goes to another server.
    fn mark_failed(&self, address: SocketAddr) {
        self.update_server_list(Input::Failed(address));
        self.happened.failed.increment();
    }
}

/// An event that wakes the loop.
enum Event {
    Stop,
    Pool,
    Failed,
    Forgotten,
    Due,
}

/// Updates the server list from gossip until `stop` resolves.
pub async fn run(servers: Arc<Servers>, pool: GossipHandle, datacenter: String, stop: impl Future<Output = ()>) {
    let mut stop = std::pin::pin!(stop);
    let mut forgotten = servers.happened.forgotten.get();
    let mut clusters = BTreeSet::new();
    loop {
        let roster = pool.roster();
        servers.members.store(roster.members.len(), Ordering::Relaxed);
        let candidates = roster::servers_in_datacenter(&roster, &datacenter);
        let known = std::mem::replace(&mut clusters, candidates.iter().filter_map(|server| server.cluster).collect());
        servers.set_servers(candidates);
        if !known.is_empty() && !clusters.is_subset(&known) {
            // The cluster ID is new, but the servers may have kept their addresses. Treat them as new servers anyway,
            // so that blocking queries restart. An index from the old cluster is not valid in the new one.
            servers.happened.appeared.increment();
        }
        loop {
            let failed = servers.happened.failed.get();
            let deadline = servers.server_list().deadline();
            let due = async {
                match deadline {
                    Some((at, _)) => tokio::time::sleep_until(servers.env.to_tokio_instant(at)).await,
                    None => std::future::pending().await,
                }
            };
            let event = tokio::select! {
                biased;
                () = &mut stop => Event::Stop,
                _ = pool.wait_for_roster_change(roster.version) => Event::Pool,
                _ = servers.happened.failed.wait_for_change(failed) => Event::Failed,
                count = servers.happened.forgotten.wait_for_change(forgotten) => {
                    forgotten = count;
                    Event::Forgotten
                }
                () = due => Event::Due,
            };
            match event {
                Event::Stop => return,
                Event::Pool => break,
                Event::Failed => {}
                Event::Forgotten => drop(spawn(announce_to_servers(pool.clone(), datacenter.clone()))),
                Event::Due => servers.rebalance(),
            }
        }
    }
}

/// Sends a gossip join to the live servers, so that they learn of this agent. The join is needed because a server that
/// lost its state still appears alive at its old address. Without the join, that server would not learn of any client
/// agent until the next gossip state exchange.
async fn announce_to_servers(pool: GossipHandle, datacenter: String) {
    // Do not join while this agent is leaving, because the join would add the agent to the cluster again.
    let stays = pool.inspect(|machine| machine.me().status == Status::Alive).await;
    if stays != Ok(true) {
        return;
    }
    let roster = pool.roster();
    let heard = roster::servers_in_datacenter(&roster, &datacenter).into_iter().map(|candidate| candidate.server);
    let heard: BTreeSet<String> =
        heard.filter(|server| server.presence == GossipPresence::Alive).map(|server| server.name).collect();
    let members = roster.members.iter().filter(|member| heard.contains(&*member.profile.name));
    let hosts: Vec<String> =
        members.take(SERVERS_TO_CONTACT_MAX).map(|member| member.profile.address.to_string()).collect();
    if let Err(error) = pool.join(&hosts).await {
        tracing::debug!(%error, "could not contact the servers over gossip");
    }
}

//! A client agent's access to the servers. A client stores only its local services and forwards everything else.
//!
//! ```text
//! gossip's roster ── run ──▶ agent_core::client::server_list ──▶ Servers::call_with_retries ── rpc::Pool ──▶ a server
//!                                                                    ▲
//!                    agent_endpoints::by_server  dns.rs  catalog.rs ─┘
//! ```
//!
//! This module decides how long a request is held while no server responds. A request with an unknown outcome is
//! retried only if it is idempotent.

mod cache;
mod catalog;
mod count;
mod dns;
mod poll;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::future::Future;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use agent_core::backoff::Backoff;
use agent_core::client::retry::is_retryable_request;
use agent_core::client::server_list::{Input, Output, ServerList};
use agent_core::leader::reconcile::Presence;
use agent_gossip::Status;
use agent_runtime::env::Env;
use agent_runtime::task::spawn;
use agent_runtime::telemetry::{Counter, Metrics};
use parking_lot::{Mutex, MutexGuard};
use tokio::time::Instant;

use crate::acl::AccessControl;
use crate::gossip::{GossipHandle, roster};
use crate::load_shedding::rate::{RateLimitKind, RateLimiter};
use crate::rpc::{CallError, Pool};
use count::EventCounter;

pub use cache::{CachedResponse, StaleDnsAnswers, StaleResponses, set_staleness_headers};
pub use catalog::{CatalogViaServers, RemoteCatalog};
pub use dns::REMOTE_DNS_CACHE_FALLBACK_DELAY;

/// The backoff after all servers have failed. Its maximum is short, so that a recovered server is found even before
/// gossip reports it.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(50), Duration::from_secs(1));

/// The maximum number of servers that this agent announces itself to at once. Gossip informs the remaining servers.
const ANNOUNCEMENT_RECIPIENTS_MAX: usize = 8;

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
    happened: ServerEvents,
    /// Responses that are served while no server is reachable.
    pub seen: StaleResponses,
    dns_cache: StaleDnsAnswers,
    /// The agent's own tokens.
    access: Arc<AccessControl>,
    rates: OnceLock<Arc<RateLimiter>>,
}

/// Counters of server list events.
#[derive(Default)]
struct ServerEvents {
    /// Incremented when a server is added or removed.
    changed: EventCounter,
    /// Incremented when a server is added.
    appeared: EventCounter,
    /// Incremented when a server fails, which changes the server list's deadline.
    failed: EventCounter,
    /// Incremented when this agent must announce itself again, because the servers do not know it.
    forgotten: EventCounter,
}

/// The retry and timeout rules of a request.
#[derive(Clone, Copy, Debug)]
pub struct RetryPolicy {
    /// The deadline for retries.
    pub until: Instant,
    /// Whether the request may be retried even if a server may have processed it.
    pub repeatable: bool,
    /// The per-server timeout; `None` waits for as long as the server is alive.
    pub limit: Option<Duration>,
}

/// Why a forwarded request got no response.
///
/// The error messages match Consul's, because clients match on their text.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ForwardError {
    /// No server is known.
    #[error("No known Consul servers")]
    NoServers,
    /// No server was reachable, so the request was not processed.
    #[error("rpc error getting client: failed to get conn: {0}")]
    Unreachable(String),
    /// A server may have processed the request.
    #[error("rpc error making call: {0}")]
    Unknown(String),
}

impl ForwardError {
    /// Classifies a failed call. Returns `Unknown` if the call must not be retried.
    pub fn of(error: CallError, reads: bool) -> ForwardError {
        let (may_be_done, why) = match error {
            CallError::NotSent(why) | CallError::Refused(why) => (false, why),
            CallError::Lost(why) => (true, why),
        };
        match is_retryable_request(may_be_done, reads) {
            true => ForwardError::Unreachable(why),
            false => ForwardError::Unknown(why),
        }
    }
}

impl Servers {
    /// Creates an empty server list, which [`run`] fills. `seen_bytes_max` limits the size of cached responses, and DNS
    /// answers get 20% of that limit.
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
        let happened = ServerEvents::default();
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
        })
    }

    /// Applies `limits.rpc_rate` to DNS queries and anti-entropy. The HTTP API applies the limit to its own requests.
    pub fn with_rate_limit(self: Arc<Self>, rates: Arc<RateLimiter>) -> Arc<Servers> {
        self.rates.get_or_init(|| rates);
        self
    }

    /// Checks `limits.rpc_rate`, and then sends the request with [`Servers::call_with_retries`].
    async fn call_rate_limited<T, F>(
        &self,
        patience: RetryPolicy,
        call: impl Fn(SocketAddr) -> F,
    ) -> Result<T, ForwardError>
    where
        F: Future<Output = Result<T, CallError>>,
    {
        self.check_rpc_rate_limit()?;
        self.call_with_retries(patience, call).await
    }

    /// Counts a request against `limits.rpc_rate`.
    fn check_rpc_rate_limit(&self) -> Result<(), ForwardError> {
        let Some(rates) = self.rates.get() else { return Ok(()) };
        let admitted = rates.admit(RateLimitKind::Rpc, self.env.now(), &self.metrics);
        admitted.map_err(|error| ForwardError::Unreachable(error.to_string()))
    }

    /// The number of servers that are alive in gossip.
    pub fn count(&self) -> usize {
        self.list().alive_count()
    }

    /// Evicts all cached responses.
    pub fn clear_caches(&self) {
        self.seen.clear();
        self.dns_cache.clear();
    }

    /// Returns `token`, or an empty string if the server at `address` is too old to decode a request with a token. Call
    /// this method for each attempt, because a request may start before any server is known.
    fn token_for_server<'a>(&self, address: SocketAddr, token: &'a str) -> &'a str {
        if self.list().lacks_acl_token_support(address) { "" } else { token }
    }

    fn list(&self) -> MutexGuard<'_, ServerList> {
        self.list.lock()
    }

    fn step(&self, input: Input) {
        let outputs = self.list().step(self.env.now(), input);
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
    pub fn mark_failed(&self, address: SocketAddr) {
        self.step(Input::Failed(address));
        self.happened.failed.increment();
    }

    /// Tries the servers in order until one responds, and retries as the policy allows.
    pub async fn call_with_retries<T, F>(
        &self,
        patience: RetryPolicy,
        call: impl Fn(SocketAddr) -> F,
    ) -> Result<T, ForwardError>
    where
        F: Future<Output = Result<T, CallError>>,
    {
        self.metrics.count(Counter::Rpc);
        let mut backoff = BACKOFF;
        loop {
            let seen = self.happened.changed.get();
            let failure = match self.try_each_server(patience, &call).await {
                Ok(answer) => return Ok(answer),
                Err(failure) => failure,
            };
            if Instant::now() >= patience.until || matches!(failure, ForwardError::Unknown(_)) {
                self.metrics.count(Counter::RpcFailed);
                return Err(failure);
            }
            tokio::select! {
                biased;
                _ = self.happened.changed.wait_for_change(seen) => {}
                () = tokio::time::sleep_until(patience.until.min(Instant::now() + backoff.next_delay())) => {}
            }
        }
    }

    /// Tries each server at most once.
    async fn try_each_server<T, F>(
        &self,
        patience: RetryPolicy,
        call: impl Fn(SocketAddr) -> F,
    ) -> Result<T, ForwardError>
    where
        F: Future<Output = Result<T, CallError>>,
    {
        let mut failure = ForwardError::NoServers;
        let order: Vec<SocketAddr> = self.list().order().collect();
        for address in order {
            match self.call_server(address, patience.limit, call(address)).await {
                Ok(answer) => return Ok(answer),
                Err(error) => {
                    tracing::debug!(server = %address, %error, "RPC failed to server");
                    self.mark_failed(address);
                    failure = ForwardError::of(error, patience.repeatable);
                    if matches!(failure, ForwardError::Unknown(_)) {
                        return Err(failure);
                    }
                }
            }
        }
        Err(failure)
    }

    /// Waits for one server's response, until `limit` elapses or the server is no longer alive.
    async fn call_server<T>(
        &self,
        address: SocketAddr,
        limit: Option<Duration>,
        call: impl Future<Output = Result<T, CallError>>,
    ) -> Result<T, CallError> {
        let too_slow = async {
            match limit {
                Some(limit) => tokio::time::sleep(limit).await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            biased;
            answer = call => answer,
            () = self.wait_until_server_not_alive(address) => Err(CallError::Lost("the server left the cluster or failed".to_owned())),
            () = too_slow => Err(CallError::Lost("timed out waiting for the server".to_owned())),
        }
    }

    /// Resolves when gossip stops listing the server at `address` as alive. If the server is not alive at the time of
    /// the call, the future never resolves.
    async fn wait_until_server_not_alive(&self, address: SocketAddr) {
        let mut seen = self.happened.changed.get();
        if !self.list().is_alive(address) {
            std::future::pending::<()>().await;
        }
        while self.list().is_alive(address) {
            seen = self.happened.changed.wait_for_change(seen).await;
        }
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
        servers.step(Input::Servers(candidates));
        if !known.is_empty() && !clusters.is_subset(&known) {
            // The servers have started a new cluster at their old addresses. Report these servers as newly added,
            // because a blocking query's index from the old cluster is not valid in the new cluster.
            servers.happened.appeared.increment();
        }
        loop {
            let failed = servers.happened.failed.get();
            let deadline = servers.list().deadline();
            let due = async {
                match deadline {
                    Some((at, _)) => tokio::time::sleep_until(servers.env.deadline(at)).await,
                    None => std::future::pending().await,
                }
            };
            let event = tokio::select! {
                biased;
                () = &mut stop => Event::Stop,
                _ = pool.roster_changed(roster.version) => Event::Pool,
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
                Event::Due => servers.step(Input::Tick),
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
        heard.filter(|server| server.presence == Presence::Alive).map(|server| server.name).collect();
    let members = roster.members.iter().filter(|member| heard.contains(&*member.profile.name));
    let hosts: Vec<String> =
        members.take(ANNOUNCEMENT_RECIPIENTS_MAX).map(|member| member.profile.address.to_string()).collect();
    if let Err(error) = pool.join(&hosts).await {
        tracing::debug!(%error, "could not contact the servers over gossip");
    }
}

//! A client agent's access to the servers. A client stores only its local services and forwards everything else.
//!
//! ```text
//! gossip's roster ── run ──▶ agent_core::client::server_list ──▶ Servers::call_with_retries ── rpc::Pool ──▶ a server
//!                                                                    ▲
//!                   agent_endpoints::forwarding  dns.rs  catalog.rs ─┘
//! ```
//!
//! This module decides how long a request is held while no server responds. A request with an unknown outcome is
//! retried only if it is idempotent.

mod cache;
mod catalog;
mod dns;
mod event_counter;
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

use agent_core::backoff::Backoff;
use agent_core::client::retry::is_retryable_request;
use agent_core::client::server_list::{Input, Output, ServerList};
use agent_core::leader::reconcile::GossipPresence;
use agent_core::migration::CLIENT_WAITS_MESSAGE;
use agent_gossip::Status;
use agent_runtime::env::Env;
use agent_runtime::silence;
use agent_runtime::task::spawn;
use agent_runtime::telemetry::{Counter, Metrics};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::watch;
use tokio::time::Instant;

use crate::acl::AccessControl;
use crate::gossip::{GossipHandle, roster};
use crate::load_shedding::rate::{RateLimitKind, RateLimiter};
use crate::rpc::{CallError, Pool};
use event_counter::EventCounter;
use migration::ImportWait;

pub use cache::{CachedResponse, StaleDnsAnswers, StaleResponses, set_staleness_headers};
pub use catalog::{ClientAgentCatalog, RemoteCatalog};
pub use dns::DNS_CACHE_FALLBACK_DELAY;
pub use leader::SLOW_SERVER_TIME;
pub use migration::ImportGate;

/// The backoff after all servers have failed. Its maximum is short, so that a recovered server is found even before
/// gossip reports it.
const ALL_SERVERS_FAILED_BACKOFF: Backoff = Backoff::new(Duration::from_millis(50), Duration::from_secs(1));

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

/// The retry and timeout rules of a request.
#[derive(Clone, Copy, Debug)]
pub struct RetryPolicy {
    /// The deadline for retries.
    pub until: Instant,
    /// Whether the request may be retried even if a server may have processed it.
    pub repeatable: bool,
    /// How long a call to each server may be silent. `None` waits for as long as the server is alive.
    pub per_server_timeout: Option<Duration>,
}

/// Why a forwarded request got no response.
///
/// The messages of errors that Consul also has match Consul's, because clients match on their text.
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
    /// This agent replaces a Consul client, and does not use servers that lack Consul's data.
    #[error("{CLIENT_WAITS_MESSAGE}")]
    AwaitsImport,
}

impl ForwardError {
    /// Converts the error of a failed call. Pass true for `reads` if executing the call twice is harmless, as for a
    /// read.
    ///
    /// The result is `Unreachable`, which permits a retry, if the server did not process the call or if `reads` is
    /// true. Otherwise the result is `Unknown`, because the server may already have processed the call.
    pub fn from_call_error(error: CallError, reads: bool) -> ForwardError {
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

    /// Returns the token to send to the server at `address`. This is `token`, or an empty string if that server is too
    /// old to decode a request with a token.
    ///
    /// Call this method for each attempt, not once per request. When a request starts, the server list may still be
    /// empty, so the servers' versions are not known yet.
    fn token_for_server<'a>(&self, address: SocketAddr, token: &'a str) -> &'a str {
        if self.server_list().is_too_old_for_acl_tokens(address) { "" } else { token }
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
    pub fn mark_failed(&self, address: SocketAddr) {
        self.update_server_list(Input::Failed(address));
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
        self.call_leader_first(None, patience, ImportGate::Wait, call).await
    }

    /// Tries `leader` once, if there is one, and then continues as [`Servers::call_with_retries`]. A repeatable request
    /// waits for a silent leader only for [`SLOW_SERVER_TIME`].
    pub async fn call_leader_first<T, F>(
        &self,
        mut leader: Option<SocketAddr>,
        patience: RetryPolicy,
        gate: ImportGate,
        call: impl Fn(SocketAddr) -> F,
    ) -> Result<T, ForwardError>
    where
        F: Future<Output = Result<T, CallError>>,
    {
        self.metrics.increment(Counter::Rpc);
        let mut backoff = ALL_SERVERS_FAILED_BACKOFF;
        loop {
            let seen = self.happened.changed.get();
            let failure = match self.try_each_server(leader.take(), patience, gate, &call).await {
                Ok(answer) => return Ok(answer),
                Err(failure) => failure,
            };
            if Instant::now() >= patience.until
                || matches!(failure, ForwardError::Unknown(_) | ForwardError::AwaitsImport)
            {
                self.metrics.increment(Counter::RpcFailed);
                self.happened.unanswered.increment();
                return Err(failure);
            }
            tokio::select! {
                biased;
                _ = self.happened.changed.wait_for_change(seen) => {}
                () = tokio::time::sleep_until(patience.until.min(Instant::now() + backoff.next_delay())) => {}
            }
        }
    }

    /// Runs `call` against the servers in turn, starting with `leader`.
    async fn try_each_server<T, F>(
        &self,
        leader: Option<SocketAddr>,
        patience: RetryPolicy,
        gate: ImportGate,
        call: impl Fn(SocketAddr) -> F,
    ) -> Result<T, ForwardError>
    where
        F: Future<Output = Result<T, CallError>>,
    {
        let mut failure = ForwardError::NoServers;
        let order: Vec<SocketAddr> = self.server_list().addresses_by_preference().collect();
        let shortcut = leader.map(|leader| (leader, patience.repeatable.then_some(SLOW_SERVER_TIME)));
        // On a slow and lossy link, one server may accept its connection while the others are tried.
        let late = std::iter::once_with(|| order.iter().find(|address| self.pool.has_recent_handshake(**address)));
        let usual = order.iter().chain(late.flatten()).map(|address| (*address, patience.per_server_timeout));
        for (address, limit) in shortcut.into_iter().chain(usual) {
            let result = match self.must_wait_for_import(address, gate).await {
                Ok(true) => return Err(ForwardError::AwaitsImport),
                Ok(false) => self.await_response(address, limit, call(address)).await,
                Err(error) => Err(error),
            };
            match result {
                Ok(answer) => {
                    if leader == Some(address) {
                        self.update_server_list(Input::Responded(address));
                    }
                    return Ok(answer);
                }
                Err(error) => {
                    tracing::debug!(server = %address, %error, "RPC failed to server");
                    self.mark_failed(address);
                    failure = ForwardError::from_call_error(error, patience.repeatable);
                    if matches!(failure, ForwardError::Unknown(_)) {
                        return Err(failure);
                    }
                }
            }
        }
        Err(failure)
    }

    /// Runs `call` as [`Servers::await_response`] does, unless this agent must wait for an import.
    async fn call_server<T>(
        &self,
        address: SocketAddr,
        limit: Option<Duration>,
        call: impl Future<Output = Result<T, CallError>>,
    ) -> Result<T, CallError> {
        if self.must_wait_for_import(address, ImportGate::Wait).await? {
            return Err(CallError::NotSent(CLIENT_WAITS_MESSAGE.to_owned()));
        }
        self.await_response(address, limit, call).await
    }

    /// Waits for one server's response, until the call has been silent for `limit`, or the server is no longer alive.
    async fn await_response<T>(
        &self,
        address: SocketAddr,
        limit: Option<Duration>,
        call: impl Future<Output = Result<T, CallError>>,
    ) -> Result<T, CallError> {
        let call = silence::timeout(limit.unwrap_or(Duration::MAX), call);
        tokio::select! {
            biased;
            answer = call => answer.unwrap_or_else(|_| Err(CallError::Lost("timed out waiting for the server".to_owned()))),
            () = self.wait_until_server_not_alive(address) => Err(CallError::Lost("the server left the cluster or failed".to_owned())),
        }
    }

    /// Resolves when gossip stops listing the server at `address` as alive. If the server is not alive at the time of
    /// the call, the future never resolves.
    async fn wait_until_server_not_alive(&self, address: SocketAddr) {
        let mut seen = self.happened.changed.get();
        if !self.server_list().is_alive(address) {
            std::future::pending::<()>().await;
        }
        while self.server_list().is_alive(address) {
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
        servers.update_server_list(Input::Servers(candidates));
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

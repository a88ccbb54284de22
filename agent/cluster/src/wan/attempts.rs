//! Tries the servers of a datacenter or a peer in turn, and remembers which ones have failed.

use std::collections::BTreeMap;
use std::future::{poll_fn, ready};
use std::pin::pin;
use std::time::Duration;

use agent_compat::sort::CompactSort;
use agent_runtime::silence;
use agent_wan_rules::target::{NoRouteError, RemoteTarget};
use parking_lot::Mutex;
use tokio::time::{Instant, timeout_at};

use super::links::{Links, ServerName, ServerPath};
use super::serving::NO_ONWARD_CONNECTION;
use crate::client::ForwardError;
use crate::rpc::CallError;

/// The number of servers that one request tries.
const TRIED_SERVERS_MAX: usize = 5;

/// The number of attempts of one request, including those that fail because of their path. At the start of an outage,
/// every direct and relayed path fails in turn, and the request must still be there when one recovers.
const ATTEMPTS_MAX: usize = 20;

const REMEMBERED_SERVERS_MAX: usize = 1_024;

/// How long a failover query tries a datacenter last after all its servers have failed.
const RECENT_FAILURE_PERIOD: Duration = Duration::from_secs(15);

/// How long a read that a relay has reset or refused waits for the news that the relay has lost its connection.
const ROUTE_UPDATE_DELAY: Duration = Duration::from_millis(250);

/// How long a request waits while no route works. Radio links stall for seconds, and a closed connection may reopen.
#[derive(Clone, Copy)]
pub(super) struct RouteWait {
    /// The time from the start of the outage.
    in_outage: Duration,
    /// The time for which a request waits even if the outage is older.
    at_least: Duration,
}

impl RouteWait {
    pub const LONG: RouteWait = RouteWait { in_outage: Duration::from_secs(8), at_least: Duration::from_secs(1) };
    /// For a caller that may have other targets.
    pub const SHORT: RouteWait = RouteWait { in_outage: Duration::from_secs(2), at_least: Duration::ZERO };
    /// For a caller that has a cached response.
    pub const WITH_CACHE: RouteWait = RouteWait { in_outage: Duration::from_secs(1), at_least: Duration::ZERO };
    /// For a caller that tries its other targets first.
    pub const NONE: RouteWait = RouteWait { in_outage: Duration::ZERO, at_least: Duration::ZERO };
}

/// The failures of earlier requests.
#[derive(Default)]
pub(super) struct RequestFailures {
    /// When each server last timed out or had no leader, unless it has responded since.
    servers: Mutex<BTreeMap<ServerName, Instant>>,
    /// When a request first found each target without a route. The key says whether the target is a peer, and its name.
    outages: Mutex<BTreeMap<(bool, String), Instant>>,
}

impl RequestFailures {
    fn record(&self, server: &ServerName) {
        let mut servers = self.servers.lock();
        if servers.len() >= REMEMBERED_SERVERS_MAX {
            servers.pop_first();
        }
        servers.insert(server.clone(), Instant::now());
    }

    fn outage_start(&self, to: RemoteTarget<'_>) -> Instant {
        let (RemoteTarget::Datacenter(name) | RemoteTarget::Peer(name)) = to;
        *self.outages.lock().entry((matches!(to, RemoteTarget::Peer(_)), name.to_owned())).or_insert_with(Instant::now)
    }
}

/// Forgets the outages of the targets that have a route again.
pub(super) fn forget_ended_outages(links: &Links) {
    links.request_failures.outages.lock().retain(|(is_peer, name), _| {
        paths(links, if *is_peer { RemoteTarget::Peer(name) } else { RemoteTarget::Datacenter(name) }).is_empty()
    });
}

/// Whether each reachable server of a datacenter has just failed a request.
pub(super) fn has_just_failed(links: &Links, datacenter: &str) -> bool {
    let failed_at = |server: &ServerName| links.request_failures.servers.lock().get(server).copied();
    links
        .paths(datacenter)
        .iter()
        .all(|(server, _)| failed_at(server).is_some_and(|at| at.elapsed() < RECENT_FAILURE_PERIOD))
}

pub(super) fn no_route_error(to: RemoteTarget<'_>) -> ForwardError {
    ForwardError::Unreachable(NoRouteError(to).to_string())
}

/// The working paths to a target: nearest first, and the servers that have failed last.
pub(super) fn paths(links: &Links, to: RemoteTarget<'_>) -> Vec<(ServerName, ServerPath)> {
    let mut paths = match to {
        RemoteTarget::Datacenter(name) => links.paths(name),
        RemoteTarget::Peer(name) => links.peers.paths_to_peer(name),
    };
    let failed = links.request_failures.servers.lock();
    paths.compact_sort_by_key(|(server, _)| failed.get(server));
    paths
}

/// The attempts of one request.
pub(super) struct Attempts<'a> {
    pub links: &'a Links,
    pub to: RemoteTarget<'a>,
    /// Whether the request may be sent again after it may have been applied.
    pub reads: bool,
    /// The total wait for the start of a response. Each server but the last gets half of the remaining time. The waits
    /// for a route and for retransmissions are not included.
    pub limit: Option<Duration>,
    pub route_wait: RouteWait,
}

impl Attempts<'_> {
    /// Tries the servers until one responds.
    pub async fn run<T, F>(self, ask: impl Fn(ServerPath) -> F) -> Result<T, ForwardError>
    where
        F: Future<Output = Result<T, CallError>>,
    {
        self.run_with_body(ask, |response| ready(Ok(response)), |_| false).await
    }

    /// Tries the servers until one responds. `ask` reads the head of a response, and `read_body` the rest, for as long
    /// as the path works. `lacks_leader` recognizes a response that another server may improve on.
    pub async fn run_with_body<H, T, F, B>(
        self,
        ask: impl Fn(ServerPath) -> F,
        read_body: impl Fn(H) -> B,
        lacks_leader: fn(&T) -> bool,
    ) -> Result<T, ForwardError>
    where
        F: Future<Output = Result<H, CallError>>,
        B: Future<Output = Result<T, CallError>>,
    {
        let started = Instant::now();
        let failures = &self.links.request_failures;
        let mut remaining = self.limit;
        let mut result = Err(no_route_error(self.to));
        let mut tried = Vec::new();
        for _ in 0..ATTEMPTS_MAX {
            let paths = self.wait_for_paths(started).await;
            let mut untried = paths.into_iter().filter(|(server, _)| !tried.contains(server));
            let (Some((server, path)), is_last) = (untried.next(), untried.next().is_none()) else { break };
            tracing::debug!(%server, "forwarding to {}", self.to);
            let exchange = async {
                let head = match remaining {
                    Some(limit) => {
                        self.wait_for_head(&path, if is_last { limit } else { limit / 2 }, ask(path.clone())).await?
                    }
                    None => ask(path.clone()).await,
                };
                Some(async { read_body(head?).await }.await)
            };
            let answered = tokio::select! {
                biased;
                answered = exchange => answered,
                () = self.wait_until_abandoned(&path) => Some(Err(CallError::Lost(NoRouteError(self.to).to_string()))),
            };
            let has_server_failed = answered.as_ref().is_none_or(|answer| answer.as_ref().is_ok_and(lacks_leader));
            if answered.is_none() {
                remaining = remaining.map(|limit| limit / 2);
            }
            let is_reset = match &answered {
                Some(Err(CallError::Refused(why))) => why.starts_with(NO_ONWARD_CONNECTION),
                other => matches!(other, Some(Err(CallError::Lost(_)))),
            };
            let answered = answered.unwrap_or_else(|| Err(CallError::Lost("the server did not answer in time".into())));
            result = answered.map_err(|error| ForwardError::from_call_error(error, self.reads));
            if has_server_failed && self.links.is_intact(&path) {
                failures.record(&server);
            }
            match &result {
                Ok(_) if !has_server_failed => {
                    failures.servers.lock().remove(&server);
                    break;
                }
                Ok(_) | Err(ForwardError::Unknown(_)) if !self.reads => break,
                Ok(_) => {}
                Err(error) => tracing::debug!(%server, %error, "request to a remote server failed"),
            }
            // If only the path has failed, another route may lead to the same server.
            let delay = if is_reset { ROUTE_UPDATE_DELAY } else { Duration::ZERO };
            if !self.wait_until(Some(Instant::now() + delay), || !self.links.is_intact(&path)).await {
                tried.push(server);
            }
            if tried.len() == TRIED_SERVERS_MAX {
                break;
            }
        }
        result
    }

    /// Waits for the start of a response, until the server has been silent for `limit` on a working path. An outage of
    /// the path is not the server's fault, and is left to `wait_until_abandoned`.
    async fn wait_for_head<H>(&self, path: &ServerPath, limit: Duration, head: impl Future<Output = H>) -> Option<H> {
        let mut head = pin!(head);
        loop {
            let started = Instant::now();
            let is_intact = self.links.is_intact(path);
            let waiting = poll_fn(|context| {
                // A relay may have found a full queue since the request was sent.
                if started.elapsed() >= limit && !path.behind.is_empty() {
                    silence::report(started + silence::ordinary_pause(self.links.relayed_rtt(path)));
                }
                head.as_mut().poll(context)
            });
            tokio::select! {
                biased;
                head = silence::timeout(if is_intact { limit } else { Duration::MAX }, waiting) => return head.ok(),
                _ = self.wait_until(None, || self.links.is_intact(path) != is_intact) => {}
            }
        }
    }

    /// Checks `condition` after each change of the connections. Returns false if the deadline passes first.
    async fn wait_until(&self, deadline: Option<Instant>, condition: impl Fn() -> bool) -> bool {
        let mut changed = self.links.changed.subscribe();
        let waiting = async { while !condition() && changed.changed().await.is_ok() {} };
        match deadline {
            Some(deadline) => timeout_at(deadline, waiting).await.is_ok(),
            None => {
                waiting.await;
                true
            }
        }
    }

    async fn wait_for_paths(&self, started: Instant) -> Vec<(ServerName, ServerPath)> {
        let found = paths(self.links, self.to);
        if !found.is_empty() {
            return found;
        }
        let RouteWait { in_outage, at_least } = self.route_wait;
        let deadline = (self.links.request_failures.outage_start(self.to) + in_outage).max(started + at_least);
        self.wait_until(Some(deadline), || !paths(self.links, self.to).is_empty()).await;
        paths(self.links, self.to)
    }

    /// Waits until `path` has failed, and the request should not wait for it to recover.
    async fn wait_until_abandoned(&self, path: &ServerPath) {
        let is_intact = || self.links.is_intact(path);
        while is_intact() {
            self.wait_until(None, || !is_intact()).await;
            if self.reads {
                Box::pin(self.wait_for_paths(Instant::now())).await;
            } else {
                // A write cannot move to another path, so only this one can tell its outcome.
                self.wait_until(Some(Instant::now() + self.route_wait.in_outage), is_intact).await;
            }
        }
    }
}

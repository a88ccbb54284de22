//! The pool of outgoing RPC connections, opened on demand.
//!
//! The pool keeps one connection per peer and lane (traffic class), and adds a second connection for client requests
//! under load. It backs off after a failure. An error states whether the request may have been received. The pool has
//! no queue of its own.

use std::collections::BTreeMap;
use std::fmt;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use agent_core::forwarding::timeouts::{
    CONNECT_SILENCE, CONNECT_WAIT_SILENCE, RAFT_PING_INTERVAL, RETRY_BACKOFF, STILL_WORKING_SILENCE,
};
use agent_raft::Rpc;
use agent_runtime::env::{Env, Stream};
use agent_runtime::faults::FaultKind;
use agent_runtime::silence::{Activity, bounded_timeout, timeout};
use agent_runtime::task::spawn;
use agent_runtime::telemetry::{Counter, Metrics};
use agent_tls::{AgentTls, TlsChanges};
use bytes::Bytes;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::PeerIdentity;
use super::calls::{ClientConnection, RpcResponse};
use super::frame::{Hello, PAYLOAD_BYTES_MAX, ReplyHead, RequestHead};

/// The timeout of a certificate request. It is long enough for the server to record that the agent's invitation was
/// used.
const ENROLL_TIMEOUT: Duration = Duration::from_secs(15);

/// The maximum number of tracked peers. It exceeds the number of servers in a datacenter.
const PEERS_MAX: usize = 64;

/// The traffic class of a request, which selects one of a peer's connections.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TrafficLane {
    /// Small, latency-sensitive messages: heartbeats, votes and session renewals.
    Urgent,
    /// Log entries and snapshots.
    Bulk,
    /// All other requests, such as forwarded HTTP requests, forwarded writes and catalog updates.
    Requests,
    /// Shares the connections of `Requests`. The server is asked whether it is still working on a silent request, which
    /// then counts as progressing for as long as the connection lives.
    ProbedRequests,
}

impl TrafficLane {
    /// The lane of a Raft message.
    pub fn for_raft_rpc(rpc: Rpc) -> TrafficLane {
        match rpc {
            Rpc::Append | Rpc::Snapshot => TrafficLane::Bulk,
            Rpc::Forward | Rpc::Change => TrafficLane::Requests,
            Rpc::Heartbeat | Rpc::Vote | Rpc::PreVote | Rpc::TransferLeader | Rpc::ReadIndex => TrafficLane::Urgent,
        }
    }
}

/// Why an RPC failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CallError {
    /// There is no connection, and nothing was sent.
    #[error("could not reach the server: {0}")]
    NotSent(String),
    /// The peer did not process the request. The string gives the reason.
    #[error("the server refused the request: {0}")]
    Refused(String),
    /// The peer may have processed the request.
    #[error("the server did not answer: {0}")]
    Lost(String),
}

/// Requests a certificate, as the first request of a dedicated connection.
///
/// # Errors
/// [`CallError`].
pub async fn enroll(stream: Box<dyn Stream>, request: Bytes) -> Result<Bytes, CallError> {
    let calling = ClientConnection::start(stream);
    match bounded_timeout(ENROLL_TIMEOUT, calling.call(&RequestHead::Enroll, request)).await {
        Ok(answer) => answer?.success_payload(),
        Err(_) => Err(CallError::Lost("timed out".to_owned())),
    }
}

/// Connections to peers. Cheap to clone.
#[derive(Clone)]
pub struct Pool {
    env: Env,
    identity: PeerIdentity,
    peers: Arc<Mutex<BTreeMap<SocketAddr, Arc<Peer>>>>,
    metrics: Option<Arc<Metrics>>,
    /// See [`Pool::limit_patience`], in milliseconds.
    round_trip_max_ms: Arc<AtomicU64>,
}

#[derive(Default)]
struct Peer {
    /// The peer's connections: one for urgent messages, one for bulk data, and two for requests. Requests get two
    /// connections because a connection's task uses only one core.
    lines: [Arc<ConnectionSlot>; 4],
    /// The number of in-flight requests on each of the two request connections.
    in_flight: [AtomicUsize; 2],
    /// Whether a failure was logged. Further failures are not logged until the peer responds.
    is_told: AtomicBool,
}

/// The load difference above which the pool uses the second request connection. The difference is the number of
/// in-flight requests on the first connection minus the number on the second. A light load therefore needs only one
/// connection.
const LOAD_IMBALANCE_THRESHOLD: usize = 16;

/// Counts one request as in flight on its connection, until this guard is dropped.
struct InFlightGuard<'a>(&'a AtomicUsize);

impl Peer {
    /// Selects the connection for a message. For `TrafficLane::Requests`, also returns a guard that counts the request
    /// as in flight.
    fn choose_connection(&self, lane: TrafficLane) -> (&Arc<ConnectionSlot>, Option<InFlightGuard<'_>>) {
        match lane {
            TrafficLane::Urgent => (&self.lines[0], None),
            TrafficLane::Bulk => (&self.lines[1], None),
            TrafficLane::Requests | TrafficLane::ProbedRequests => {
                let [first, second] = self.in_flight.each_ref().map(|waiting| waiting.load(Ordering::Relaxed));
                let place = usize::from(first > second + LOAD_IMBALANCE_THRESHOLD);
                self.in_flight[place].fetch_add(1, Ordering::Relaxed);
                (&self.lines[2 + place], Some(InFlightGuard(&self.in_flight[place])))
            }
        }
    }
}

impl Drop for InFlightGuard<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

/// A slot for one connection, which may not be open.
#[derive(Default)]
struct ConnectionSlot {
    open: Mutex<Option<OpenConnection>>,
    /// Locked for the duration of a connection attempt.
    opening: Arc<tokio::sync::Mutex<ConnectBackoff>>,
    /// The progress of that attempt.
    activity: Activity,
}

/// An open connection, with a watch that signals when its TLS certificates change.
struct OpenConnection {
    calling: Arc<ClientConnection>,
    changes: TlsChanges,
}

/// The backoff state from earlier connection attempts.
#[derive(Default)]
struct ConnectBackoff {
    failures: u32,
    not_before: Option<Instant>,
    why: String,
}

impl ConnectionSlot {
    fn usable_connection(&self) -> Option<Arc<ClientConnection>> {
        let open = self.open.lock();
        let open = open.as_ref().filter(|open| !open.calling.is_closed() && !open.changes.has_changed());
        open.map(|open| Arc::clone(&open.calling))
    }

    fn set(&self, new: Option<OpenConnection>) {
        let old = std::mem::replace(&mut *self.open.lock(), new);
        drop(old);
    }
}

impl Pool {
    /// A pool without connections.
    pub fn new(env: Env, identity: PeerIdentity) -> Self {
        Pool { env, identity, peers: Arc::default(), metrics: None, round_trip_max_ms: Arc::new(u64::MAX.into()) }
    }

    /// Counts this pool's failures in `metrics`.
    pub fn with_metrics(self, metrics: Arc<Metrics>) -> Self {
        Pool { metrics: Some(metrics), ..self }
    }

    /// Sets the longest round trip with which the timeouts of calls grow, so that one slow peer cannot extend its own.
    pub fn limit_patience(&self, round_trip_max: Duration) {
        self.round_trip_max_ms.store(u64::try_from(round_trip_max.as_millis()).unwrap_or(u64::MAX), Ordering::Relaxed);
    }

    /// Sends a request and waits for the response. Dropping the future cancels the request.
    ///
    /// # Errors
    /// [`CallError`].
    pub async fn call(
        &self,
        to: SocketAddr,
        lane: TrafficLane,
        head: &RequestHead<'_>,
        payload: Bytes,
    ) -> Result<RpcResponse, CallError> {
        if payload.len() > PAYLOAD_BYTES_MAX {
            return Err(CallError::NotSent(format!("the request exceeds the limit of {PAYLOAD_BYTES_MAX} bytes")));
        }
        let peer = self.get_or_insert_peer(to);
        let (line, _waiting) = peer.choose_connection(lane);
        let open = self.get_or_connect(&peer, to, line).await.map_err(CallError::NotSent)?;
        let round_trip_max = || Duration::from_millis(self.round_trip_max_ms.load(Ordering::Relaxed));
        let mut call = pin!(open.call_with_patience(head, payload.clone(), round_trip_max));
        let mut answer = match (head, lane) {
            (RequestHead::Raft(_), _) => loop {
                match tokio::time::timeout(RAFT_PING_INTERVAL, &mut call).await {
                    Ok(answer) => break answer,
                    Err(_) => open.probe(),
                }
            },
            (_, TrafficLane::ProbedRequests) => match timeout(STILL_WORKING_SILENCE, &mut call).await {
                Ok(answer) => answer,
                Err(_) => open.wait_while_peer_works(call).await,
            },
            _ => call.await,
        };
        if matches!(answer, Err(CallError::NotSent(_)))
            && open.is_closed()
            && let Ok(next) = self.get_or_connect(&peer, to, line).await
        {
            // Retry on a new connection: the server closed the old connection gracefully, for example after a
            // certificate change.
            answer = next.call(head, payload).await;
        }
        match &answer {
            Ok(_) if peer.is_told.load(Ordering::Relaxed) => {
                peer.is_told.store(false, Ordering::Relaxed);
                self.env.faults.clear(FaultKind::Rpc, &to);
            }
            Ok(_) => {}
            Err(error) => self.record_failed_call(&peer, to, error),
        }
        answer
    }

    /// Sends a request with [`Pool::call`], and returns the payload of a response that is not streamed.
    ///
    /// # Errors
    /// [`CallError`].
    pub async fn call_unary(
        &self,
        to: SocketAddr,
        lane: TrafficLane,
        head: &RequestHead<'_>,
        payload: Bytes,
    ) -> Result<Bytes, CallError> {
        self.call(to, lane, head, payload).await?.success_payload()
    }

    /// The TLS configuration of the pool's connections.
    pub fn tls(&self) -> &Arc<AgentTls> {
        &self.identity.tls
    }

    /// Whether a peer has recently responded to a connection attempt, even one whose callers have stopped waiting.
    pub fn has_recent_handshake(&self, peer: SocketAddr) -> bool {
        self.peers.lock().get(&peer).is_some_and(|peer| peer.lines.iter().any(|line| line.activity.is_recent()))
    }

    /// The shortest round trip of the open connections to a peer.
    pub fn round_trip(&self, peer: SocketAddr) -> Option<Duration> {
        let peer = self.peers.lock().get(&peer).cloned()?;
        peer.lines.iter().filter_map(|line| Some(line.usable_connection()?.round_trip())).min()
    }

    /// How long the connection for bulk data has left a ping unanswered; see [`agent_raft::Transport::transfer_silence`].
    pub(super) fn bulk_silence(&self, peer: SocketAddr) -> Duration {
        let open = self
            .peers
            .lock()
            .get(&peer)
            .and_then(|peer| peer.choose_connection(TrafficLane::Bulk).0.usable_connection());
        open.map(|open| open.silence_after_ping()).unwrap_or_default()
    }

    /// Drops the connections to a peer that has left or whose address was reassigned.
    pub fn remove_peer(&self, peer: SocketAddr) {
        let forgotten = self.peers.lock().remove(&peer);
        drop(forgotten);
    }

    fn get_or_insert_peer(&self, address: SocketAddr) -> Arc<Peer> {
        let mut peers = self.peers.lock();
        if peers.len() >= PEERS_MAX && !peers.contains_key(&address) {
            // Evict idle peers; they can be reconnected later.
            peers.retain(|_, peer| Arc::strong_count(peer) > 1);
        }
        peers.entry(address).or_default().clone()
    }

    /// Counts a failed call to a peer. Of consecutive failures, only the first is logged.
    fn record_failed_call(&self, peer: &Peer, to: SocketAddr, why: &dyn fmt::Display) {
        if let Some(metrics) = &self.metrics {
            metrics.increment(Counter::RpcUnanswered);
        }
        self.env.faults.record(FaultKind::Rpc, &to, why);
        if !peer.is_told.swap(true, Ordering::Relaxed) {
            tracing::warn!(server = %to, "an RPC to a server failed: {why}");
        }
    }

    /// Returns the connection, opening it if necessary. Fails at once during the backoff after a failed connection
    /// attempt. An attempt outlives its callers, so that a retry need not repeat the handshake.
    async fn get_or_connect(
        &self,
        peer: &Arc<Peer>,
        to: SocketAddr,
        line: &Arc<ConnectionSlot>,
    ) -> Result<Arc<ClientConnection>, String> {
        if let Some(open) = line.usable_connection() {
            return Ok(open);
        }
        let connected = async {
            let mut opening = Arc::clone(&line.opening).lock_owned().await;
            if let Some(open) = line.usable_connection() {
                return Ok(open);
            }
            line.set(None);
            if opening.not_before.is_some_and(|at| Instant::now() < at) {
                return Err(opening.why.clone());
            }
            let pool = self.clone();
            let peer = Arc::clone(peer);
            let line = Arc::clone(line);
            let (tx, rx) = tokio::sync::oneshot::channel();
            spawn(async move { drop(tx.send(pool.connect(&peer, to, &line, &mut opening).await)) });
            rx.await.unwrap_or_else(|_| Err("the agent is shutting down".to_owned()))
        };
        timeout(CONNECT_WAIT_SILENCE, line.activity.relay(connected))
            .await
            .unwrap_or_else(|silent| Err(silent.to_string()))
    }

    /// Makes one connection attempt, and stores its result.
    async fn connect(
        &self,
        peer: &Peer,
        to: SocketAddr,
        line: &ConnectionSlot,
        opening: &mut ConnectBackoff,
    ) -> Result<Arc<ClientConnection>, String> {
        let attempt = line.activity.record(bounded_timeout(CONNECT_SILENCE, self.connect_and_handshake(to)));
        match attempt.await.unwrap_or_else(|silent| Err(silent.to_string())) {
            Ok(open) => {
                *opening = ConnectBackoff::default();
                let calling = Arc::clone(&open.calling);
                line.set(Some(open));
                Ok(calling)
            }
            Err(why) => {
                let pause = RETRY_BACKOFF.delay_after_doublings(opening.failures);
                opening.failures += 1;
                opening.not_before = Some(Instant::now() + pause);
                opening.why.clone_from(&why);
                self.record_failed_call(peer, to, &why);
                Err(why)
            }
        }
    }

    /// Opens a connection.
    pub(super) async fn dial(&self, to: SocketAddr) -> Result<Box<dyn Stream>, String> {
        self.identity.tls.connect(&*self.env.network, to).await.map_err(|error| error.to_string())
    }

    /// This agent's handshake message.
    pub(super) fn hello(&self) -> Hello {
        let PeerIdentity { datacenter, node, cluster, .. } = &self.identity;
        Hello { datacenter: datacenter.clone(), node: node.clone(), cluster: cluster() }
    }

    /// Opens a connection and performs the RPC handshake.
    async fn connect_and_handshake(&self, to: SocketAddr) -> Result<OpenConnection, String> {
        let changes = self.identity.tls.subscribe_to_changes();
        let calling = ClientConnection::start(self.dial(to).await?);
        let answer =
            calling.call(&RequestHead::Hello(self.hello()), Bytes::new()).await.map_err(|error| error.to_string())?;
        match answer.head_and_payload().map_err(|error| error.to_string())? {
            (ReplyHead::Done, _) => Ok(OpenConnection { calling, changes }),
            (ReplyHead::Refused(why), _) => Err(why.into_owned()),
            (ReplyHead::Http { .. } | ReplyHead::Dns(_), _) => {
                Err("the peer does not speak lictor's RPC protocol".to_owned())
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_pool_uses_a_second_connection_for_requests_only_under_load() {
        let peer = Peer::default();
        let is_second =
            |choice: &(&Arc<ConnectionSlot>, Option<InFlightGuard<'_>>)| std::ptr::eq(choice.0, &peer.lines[3]);
        let few: Vec<_> =
            (0..=LOAD_IMBALANCE_THRESHOLD).map(|_| peer.choose_connection(TrafficLane::Requests)).collect();
        assert!(!few.iter().any(is_second));
        let many: Vec<_> = (0..100).map(|_| peer.choose_connection(TrafficLane::Requests)).collect();
        assert!(many.iter().filter(|choice| is_second(choice)).count() > 40);
        drop((few, many));
        assert!(!is_second(&peer.choose_connection(TrafficLane::Requests)));
        assert!(peer.choose_connection(TrafficLane::Urgent).1.is_none());
    }
}

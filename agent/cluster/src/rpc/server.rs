//! The RPC listener: reads requests on port 8300 and passes them to [`RpcHandlers`].
//!
//! The listener validates each connection's first request. It also limits connections, streams, message sizes and total
//! buffered bytes.

use std::collections::BTreeSet;
use std::future::Future;
use std::net::{IpAddr, SocketAddr};
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll};
use std::time::Duration;

use agent_core::acl::node_token;
use agent_core::ca::identity::{Principal, RpcOperation, is_rpc_authorized};
use agent_core::forwarding::timeouts::IDLE_CONNECTION_INTERVAL;
use agent_fleet_records::forward::ForwardRequest;
use agent_gossip::admission::{is_public, public_address_refusal};
use agent_http::message::{ApiError, Response};
use agent_mesh_rules::peering::{PeerHandshake, PeerInfo};
use agent_node_rules::pressure::RpcConnectionLimits;
use agent_raft::{Rpc, RpcRejection};
use agent_runtime::accept::{self, ConnectionSlot, ConnectionsPerAddress};
use agent_runtime::env::{BoxFuture, Listener, Stream};
use agent_runtime::silence::ReportingStream;
use agent_runtime::telemetry::Counter;
use agent_tls::VerifiedNames;
use bytes::Bytes;
use parking_lot::Mutex;
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::sync::{Semaphore, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};

use super::PeerIdentity;
use super::forward::stream_large_body;
use super::frame::{
    CatalogRequestHead, DnsAnswer, DnsHead, FrameError, Hello, HttpHead, ProxyAddress, ReplyHead, RequestHead,
};
use super::link::Link;
use super::serving::{READ_TIMEOUT, RunningRequests, ServerConnection};
use crate::load_shedding::{ResponseBudget, TunnelSlot};

/// The memory budget for all requests that are being received or processed, in KiB.
const REQUEST_MEMORY_BUDGET_KIB: usize = 256 << 10;

/// How long requests may continue after shutdown begins. After this time, callers retry their blocking queries on
/// another server.
pub(super) const DRAIN_TIMEOUT: Duration = Duration::from_millis(500);

/// How long writes may continue after shutdown begins. Writes get more time than other requests, because the caller
/// cannot know the outcome of an interrupted write.
const WRITE_DRAIN_TIMEOUT: Duration = Duration::from_secs(5);

/// The first byte of a TLS connection.
const TLS_HANDSHAKE_RECORD: u8 = 0x16;

/// The error for a request sent before the handshake.
pub(super) const HANDSHAKE_REQUIRED_ERROR: &str =
    "the calling agent sent an RPC request before identifying itself in the RPC handshake";

const TOO_MANY_CONNECTIONS_ERROR: &str =
    "too many RPC connections: raise the server's limit on open files (LimitNOFILE or ulimit -Hn)";

/// The maximum number of distinct rejections that are logged. Further rejections are only counted.
const LOGGED_REJECTIONS_MAX: usize = 1024;

/// The maximum length of a logged and stored rejection reason, in bytes. A reason may contain arbitrarily long names
/// from the peer.
const LOGGED_REASON_BYTES_MAX: usize = 256;

/// The handlers of a server's RPCs.
pub trait RpcHandlers: Send + Sync + 'static {
    /// Increments a metrics counter. Called for each dispatched request and each rejection.
    fn counted(&self, _: Counter) {}

    /// Whether a caller without a certificate is accepted from this public address.
    fn trusts_public_address(&self, _address: IpAddr) -> BoxFuture<'_, bool> {
        Box::pin(std::future::ready(false))
    }

    /// Handles a Raft message.
    fn raft(&self, rpc: Rpc, message: Bytes) -> BoxFuture<'static, Result<Vec<u8>, RpcRejection>>;

    /// Called when part of a large message from the server `_node` has arrived.
    fn transfer_from_server(&self, _node: &str) {}

    /// Handles a forwarded HTTP request like a local request. The future is dropped if the caller disconnects.
    fn http(&self, head: HttpHead<'_>, body: Bytes) -> BoxFuture<'static, Response>;

    /// Handles an HTTP request from another datacenter or from a cluster peer. For a peer, `_peer` holds the peer's
    /// name. Another datacenter has restricted access, and a peer sees only exported services.
    fn handle_http_from_remote(
        &self,
        _peer: Option<Arc<str>>,
        head: HttpHead<'_>,
        body: Bytes,
    ) -> BoxFuture<'static, Response> {
        self.http(head, body)
    }

    /// Reads or writes an agent's own catalog records, and rejects anything else. The future is dropped if the caller
    /// disconnects, which leaves the outcome of a write unknown. `who` is the caller's identity, if agents must
    /// authenticate.
    fn catalog(
        &self,
        who: Option<&Principal>,
        token: &str,
        head: CatalogRequestHead,
        payload: Bytes,
    ) -> BoxFuture<'static, Result<Vec<u8>, String>>;

    /// Issues a certificate to an agent that has no certificate, or whose certificate expires soon. `request` contains
    /// the agent's credential.
    fn enroll(&self, _request: Bytes) -> BoxFuture<'static, Result<Vec<u8>, String>> {
        Box::pin(std::future::ready(Err("this server does not issue certificates".to_owned())))
    }

    /// Waits until a client agent's node tokens change, and returns them. `node` is the node name in the caller's
    /// certificate, if that certificate authorizes the caller to receive node tokens.
    fn node_tokens(&self, _node: Option<&str>, _request: Bytes) -> BoxFuture<'static, Result<Vec<u8>, String>> {
        Box::pin(std::future::ready(Err("this server does not issue node tokens".to_owned())))
    }

    /// Responds to a [`crate::gossip::key_transfer::KeyRequest`].
    fn gossip_key(&self, _is_from_server: bool, _request: Bytes) -> BoxFuture<'static, Result<Vec<u8>, String>> {
        Box::pin(std::future::ready(Err("this server does not distribute gossip keys".to_owned())))
    }

    /// Forwards a DNS question about another datacenter to that datacenter. Returns `None` for all other questions.
    fn forward_dns_if_remote(
        &self,
        _token: &str,
        _head: &DnsHead,
        _packet: &Bytes,
    ) -> Option<BoxFuture<'static, Result<DnsAnswer, String>>> {
        None
    }

    /// Immediately answers a DNS question that came from another datacenter. If `_wan_addresses` is true, the answer
    /// uses the addresses tagged `wan`.
    ///
    /// # Errors
    /// The reason for the rejection.
    fn handle_dns_from_remote(
        &self,
        _head: DnsHead,
        _packet: Bytes,
        _wan_addresses: bool,
    ) -> BoxFuture<'_, Result<DnsAnswer, String>> {
        Box::pin(std::future::ready(Err("WAN federation is not enabled on this server".to_owned())))
    }

    /// The budget to which the responses of these handlers are charged.
    fn response_budget(&self) -> ResponseBudget {
        ResponseBudget::default()
    }

    /// Reserves memory for a mesh connection from another datacenter or a peer.
    ///
    /// # Errors
    /// The memory limit allows no further connection.
    fn admit_tunnel(&self) -> Result<TunnelSlot, ApiError> {
        Ok(TunnelSlot::default())
    }

    /// Opens a connection to a mesh proxy, for another datacenter or for the named peer.
    fn open_proxy_connection_for_remote(
        &self,
        _peer: Option<Arc<str>>,
        _to: ProxyAddress<'_>,
    ) -> BoxFuture<'static, Result<Box<dyn Stream>, String>> {
        Box::pin(std::future::ready(Err("the service mesh is not enabled on this server".to_owned())))
    }

    /// Serves a request from a fleet hub to connect to a port at this site. The future resolves when the forwarded
    /// connection ends.
    fn serve_hub_port_forward(
        &self,
        _hub: &str,
        _request: ForwardRequest,
        _stream: Box<dyn Stream>,
    ) -> BoxFuture<'static, ()> {
        Box::pin(std::future::ready(()))
    }

    /// Accepts a cluster peer whose server has been authenticated by its certificate. Returns the peer's name.
    fn peer(&self, _who: PeerHandshake) -> BoxFuture<'static, Result<String, String>> {
        Box::pin(std::future::ready(Err("cluster peering is not enabled on this server".to_owned())))
    }

    /// Records the information that a peer has sent about itself.
    fn record_peer_info(&self, _name: String, _about: PeerInfo) -> BoxFuture<'static, Result<(), String>> {
        Box::pin(std::future::ready(Ok(())))
    }

    /// Opens a connection to a proxy outside this datacenter, for a client agent.
    fn tunnel(
        &self,
        _place: super::tunnel::TunnelTarget,
        _to: ProxyAddress<'_>,
    ) -> BoxFuture<'static, Result<Box<dyn Stream>, String>> {
        Box::pin(std::future::ready(Err("the service mesh is not enabled on this server".to_owned())))
    }

    /// Answers a DNS question immediately.
    ///
    /// # Errors
    /// The reason for the rejection.
    fn dns(&self, token: &str, head: &DnsHead, packet: &[u8]) -> Result<DnsAnswer, String>;
}

/// RPC counters for metrics.
#[derive(Debug, Default)]
pub struct RpcCounters {
    /// The number of dispatched requests.
    pub served: AtomicU64,
    /// The number of rejected requests and connections.
    pub refused: AtomicU64,
}

/// Validates and dispatches requests. Shared by all connections.
pub(super) struct RequestHandler {
    pub(super) identity: PeerIdentity,
    pub(super) serve: Arc<dyn RpcHandlers>,
    counts: Arc<RpcCounters>,
    pub(super) budget: Arc<Semaphore>,
    limits: RpcConnectionLimits,
    /// The number of connections when the latest one was accepted.
    connections: AtomicUsize,
    /// The rejections that were already logged, by address and reason.
    logged: Mutex<BTreeSet<(Option<IpAddr>, String)>>,
}

/// The remote end of a connection.
pub(super) struct Caller {
    pub(super) peer: Option<SocketAddr>,
    /// Whether the caller has completed the handshake.
    has_completed_handshake: AtomicBool,
    /// Whether the caller has requested a certificate. Such a caller gets more time, because issuing a certificate
    /// takes longer than a handshake.
    is_enrolling: AtomicBool,
    /// The caller's node name if it is a Raft member, whose connections stay open.
    pub(super) server_name: OnceLock<String>,
    /// Whether a request has arrived since the last check for an idle connection.
    was_active: AtomicBool,
    /// The verified names in the caller's certificate.
    proof: VerifiedNames,
    /// The caller's address, if that is public and unknown.
    untrusted_address: Option<IpAddr>,
    /// The identity from the caller's certificate, if the TLS settings require an identity.
    who: OnceLock<Principal>,
}

impl Caller {
    pub(super) fn has_completed_handshake(&self) -> bool {
        self.has_completed_handshake.load(Ordering::Acquire)
    }
}

/// A response to a request.
pub(super) enum Reply {
    /// The request was not processed. The string gives the reason.
    Refused(String),
    /// A head and its payload.
    Whole(ReplyHead<'static>, Bytes),
    /// An HTTP response, whose body may be streamed.
    Http(Response),
}

/// The future response to a dispatched request.
pub(super) enum PendingResponse {
    /// The response is already available.
    Ready(Option<Reply>),
    /// A Raft message.
    Raft(BoxFuture<'static, Result<Vec<u8>, RpcRejection>>),
    /// An HTTP request.
    Http {
        /// Whether the method is neither `GET` nor `HEAD`.
        writes: bool,
        /// The size above which the caller wants a streamed body.
        stream_above: Option<usize>,
        /// The pending response.
        response: BoxFuture<'static, Response>,
    },
    /// A catalog request.
    Catalog {
        /// Whether the request is a write. If not, it is a read, which may be a blocking query.
        writes: bool,
        /// The pending response.
        answer: BoxFuture<'static, Result<Vec<u8>, String>>,
    },
    /// A certificate request to the datacenter's CA.
    Enroll(BoxFuture<'static, Result<Vec<u8>, String>>),
    /// A DNS question forwarded to another datacenter.
    Dns(BoxFuture<'static, Result<DnsAnswer, String>>),
}

impl PendingResponse {
    /// Whether the request may change state, in which case the caller needs its outcome.
    pub(super) fn may_change_state(&self) -> bool {
        match self {
            PendingResponse::Ready(_) | PendingResponse::Dns(_) => false,
            PendingResponse::Raft(_) | PendingResponse::Enroll(_) => true,
            PendingResponse::Http { writes, .. } | PendingResponse::Catalog { writes, .. } => *writes,
        }
    }

    /// Whether the request is aborted when the caller cancels it. Raft messages always run to completion.
    pub(super) fn is_cancelable(&self) -> bool {
        !matches!(self, PendingResponse::Raft(_))
    }
}

impl Future for PendingResponse {
    type Output = Reply;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Reply> {
        let done = |answer: Result<Vec<u8>, String>| match answer {
            Ok(answer) => Reply::Whole(ReplyHead::Done, answer.into()),
            Err(why) => Reply::Refused(why),
        };
        match self.get_mut() {
            PendingResponse::Ready(reply) => {
                Poll::Ready(reply.take().expect("the future is not polled after completion"))
            }
            PendingResponse::Raft(work) => {
                work.as_mut().poll(context).map(|answer| done(answer.map_err(|refused| refused.to_string())))
            }
            PendingResponse::Http { response, stream_above, .. } => {
                response.as_mut().poll(context).map(|response| Reply::Http(stream_large_body(response, *stream_above)))
            }
            PendingResponse::Catalog { answer: work, .. } | PendingResponse::Enroll(work) => {
                work.as_mut().poll(context).map(done)
            }
            PendingResponse::Dns(work) => work.as_mut().poll(context).map(|answer| match answer {
                Ok(DnsAnswer { head, packet }) => Reply::Whole(ReplyHead::Dns(head), packet),
                Err(why) => Reply::Refused(why),
            }),
        }
    }
}

/// Serves connections from `listener` until `stop` resolves, then briefly drains in-flight requests.
///
/// The futures are boxed so that the request path is [compiled in this crate](agent_runtime::task).
pub fn serve(
    listener: Box<dyn Listener>,
    identity: PeerIdentity,
    serve: Arc<dyn RpcHandlers>,
    counts: Arc<RpcCounters>,
    limits: RpcConnectionLimits,
    stop: BoxFuture<'static, ()>,
) -> BoxFuture<'static, ()> {
    let budget = Arc::new(Semaphore::new(REQUEST_MEMORY_BUDGET_KIB));
    let (connections, logged) = Default::default();
    let handler = Arc::new(RequestHandler { identity, serve, counts, budget, limits, connections, logged });
    let (closing, told) = watch::channel(false);
    let by_address = ConnectionsPerAddress::default();
    let admit = move |open: &mut JoinSet<()>, stream, peer: Option<SocketAddr>| {
        if open.len() >= limits.total {
            return handler.record_rejection(peer, TOO_MANY_CONNECTIONS_ERROR);
        }
        handler.connections.store(open.len() + 1, Ordering::Relaxed);
        let address = peer.map_or(IpAddr::from([0; 4]), |peer| peer.ip());
        match by_address.try_acquire_slot(address, handler.identity.tls.limits().connections_per_client_max) {
            Some(slot) => _ = open.spawn(serve_connection(handler.clone(), (stream, slot), peer, told.clone())),
            None => handler.record_rejection(
                peer,
                "too many RPC connections from one address: see limits.rpc_max_conns_per_client",
            ),
        }
    };
    let stop = async move {
        stop.await;
        // From now on, new requests get an `Unprocessed` frame, so their callers try another server.
        closing.send_replace(true);
    };
    Box::pin(accept::accept_connections(listener, "an rpc connection", admit, stop, WRITE_DRAIN_TIMEOUT))
}

async fn serve_connection(
    handler: Arc<RequestHandler>,
    (stream, slot): (Box<dyn Stream>, ConnectionSlot),
    peer: Option<SocketAddr>,
    mut closing: watch::Receiver<bool>,
) {
    let tls = &handler.identity.tls;
    let limits = tls.limits();
    let accepted_at = Instant::now();
    let mut stream = BufReader::with_capacity(1, ReportingStream::new(stream, Duration::ZERO));
    let begins_tls = tokio::select! {
        biased;
        first = timeout(limits.handshake_timeout, stream.fill_buf()) => matches!(first, Ok(Ok([TLS_HANDSHAKE_RECORD]))),
        _ = closing.wait_for(|closing| *closing) => false,
    };
    let limit = if begins_tls { limits.tls_timeout() } else { limits.handshake_timeout };
    let mut certificates = tls.subscribe_to_changes();
    let (stream, proof) = tls.accept(Box::new(stream));
    let handshake = tokio::time::sleep(limit.saturating_sub(accepted_at.elapsed()));
    let untrusted_address = handler.untrusted_address(peer).await;
    let Some((stream, slot)) = Box::pin(super::tunnel::serve_if_tunnel(
        &handler,
        (stream, slot),
        &proof,
        untrusted_address,
        peer,
        handshake.deadline(),
        closing.clone(),
    ))
    .await
    else {
        return;
    };
    let caller = Arc::new(Caller {
        peer,
        has_completed_handshake: false.into(),
        is_enrolling: false.into(),
        server_name: OnceLock::new(),
        was_active: true.into(),
        proof,
        untrusted_address,
        who: OnceLock::new(),
    });
    let link = Arc::new(Link::new(RunningRequests::default()));
    let mut serving = ServerConnection::new(handler.clone(), caller.clone(), link.clone());
    let mut served = std::pin::pin!(link.run(stream, &mut serving));
    let mut is_closing = false;
    let is_anonymous = async {
        handshake.await;
        if caller.is_enrolling.load(Ordering::Relaxed) {
            tokio::time::sleep(READ_TIMEOUT).await;
        }
        if caller.has_completed_handshake() {
            std::future::pending::<()>().await;
        }
    };
    let mut is_anonymous = std::pin::pin!(is_anonymous);
    let mut is_stopping = closing.clone();
    let mut writes = link.with_state(|state| state.side.watch_in_flight_write_count());
    let drained = async {
        // Ignore the error: it means that the server has stopped, so this connection must end too.
        let _ = is_stopping.wait_for(|closing| *closing).await;
        tokio::time::sleep(DRAIN_TIMEOUT).await;
        let _ = writes.wait_for(|count| *count == 0).await;
    };
    let mut drained = std::pin::pin!(drained);
    let mut is_drained = false;
    let mut is_surplus = Box::pin(wait_until_surplus(&caller, &link, &slot));
    let mut rejected = Box::pin(async {
        // When this future resolves, the connection is closed. A caller can connect with a certificate that is already
        // rejected, for example a revoked one. Closing at once would leave that caller without an explanation. So first
        // allow time for the RPC handshake, whose response tells the caller the reason.
        if tls.check_peer(caller.proof.chain()).is_err() && !caller.has_completed_handshake() {
            tokio::time::sleep(DRAIN_TIMEOUT).await;
        }
        tls.wait_until_peer_is_rejected(caller.proof.chain()).await
    });
    loop {
        tokio::select! {
            biased;
            ended = &mut served => {
                return match ended {
                    Ok(()) => {}
                    Err(FrameError::Silent) if !caller.has_completed_handshake() => handler.record_rejection(peer, "the remote agent did not identify itself after connecting"),
                    Err(error @ (FrameError::Broken(_) | FrameError::Silent)) => {
                        tracing::debug!(%error, "rpc connection ended");
                    }
                    Err(nonsense) => handler.record_rejection(peer, &nonsense.to_string()),
                };
            }
            rejection = &mut rejected => return handler.record_rejection(peer, &rejection.to_string()),
            () = &mut is_anonymous => return handler.record_rejection(peer, "the remote agent did not identify itself after connecting"),
            // `wait_for` fails only if the server has stopped, which also ends this connection.
            Ok(_) = closing.wait_for(|closing| *closing), if !is_closing => is_closing = true,
            () = &mut drained, if !is_drained => {
                is_drained = true;
                link.with_state(|state| state.close_after_queued_responses());
            }
            // Close gracefully, so that the next connection uses the new certificates.
            () = certificates.changed(), if !is_closing => is_closing = true,
            () = &mut is_surplus, if !is_closing => is_closing = true,
        }
        link.with_state(|state| state.announce_closing());
    }
}

/// Waits until a client agent's connection is idle, and is not the only one from its address.
async fn wait_until_surplus(caller: &Caller, link: &Link<RunningRequests>, slot: &ConnectionSlot) {
    loop {
        tokio::time::sleep(IDLE_CONNECTION_INTERVAL).await;
        let is_idle =
            !caller.was_active.swap(false, Ordering::Relaxed) && link.with_state(|state| state.side.is_empty());
        if is_idle && caller.server_name.get().is_none() && slot.shares_address() {
            return;
        }
    }
}

impl RequestHandler {
    fn dispatch_catalog_request(
        &self,
        caller: &Caller,
        token: &str,
        head: CatalogRequestHead,
        payload: Bytes,
    ) -> PendingResponse {
        let writes = matches!(head, CatalogRequestHead::Write);
        PendingResponse::Catalog { writes, answer: self.serve.catalog(caller.who.get(), token, head, payload) }
    }

    /// Counts and logs a rejection. Each combination of host and reason is logged only once, because rejected callers
    /// retry.
    pub(super) fn record_rejection(&self, peer: Option<SocketAddr>, why: &str) {
        self.counts.refused.fetch_add(1, Ordering::Relaxed);
        self.serve.counted(Counter::RpcRefused);
        let why = &why[..why.floor_char_boundary(LOGGED_REASON_BYTES_MAX)];
        let mut logged = self.logged.lock();
        let is_news =
            logged.len() < LOGGED_REJECTIONS_MAX && logged.insert((peer.map(|peer| peer.ip()), why.to_owned()));
        drop(logged);
        if is_news {
            let peer = peer.map(|peer| peer.to_string()).unwrap_or_default();
            tracing::warn!(peer, "refused an RPC: {why}");
        }
    }

    /// Starts processing a request.
    pub(super) fn dispatch_request(&self, caller: &Caller, head: RequestHead<'_>, payload: Bytes) -> PendingResponse {
        let refused = |why| PendingResponse::Ready(Some(Reply::Refused(why)));
        match (&head, caller.has_completed_handshake()) {
            (RequestHead::Hello(_), true) => {
                return refused("the calling agent sent a second handshake on the same RPC connection".to_owned());
            }
            (RequestHead::Enroll, is_known) if is_known || caller.is_enrolling.swap(true, Ordering::Relaxed) => {
                return refused(
                    "RPC protocol violation: a certificate request must be the first request on its connection"
                        .to_owned(),
                );
            }
            (RequestHead::Hello(_) | RequestHead::Enroll, false) => {}
            (_, false) => return refused(HANDSHAKE_REQUIRED_ERROR.to_owned()),
            (_, true) => {
                caller.was_active.store(true, Ordering::Relaxed);
                self.counts.served.fetch_add(1, Ordering::Relaxed);
                self.serve.counted(Counter::RpcRequest);
            }
        }
        let asks = match &head {
            RequestHead::Hello(_) | RequestHead::Enroll => None,
            RequestHead::Raft(_) => Some(RpcOperation::Raft),
            // All of these requests need only the `RpcOperation::Query` permission here. For a catalog write, the
            // catalog handler later checks whether the caller may write the node's records.
            RequestHead::Http(_)
            | RequestHead::Dns(_)
            | RequestHead::DnsAs(..)
            | RequestHead::Catalog(_)
            | RequestHead::CatalogAs(..)
            | RequestHead::GossipKey
            | RequestHead::NodeTokens => Some(RpcOperation::Query),
        };
        if let (Some(who), Some(asks)) = (caller.who.get(), asks)
            && !is_rpc_authorized(who, asks, &self.identity.datacenter)
        {
            return refused(unauthorized_caller_error(who));
        }
        match head {
            RequestHead::Hello(hello) => match self.check_handshake(&hello, &caller.proof, caller.untrusted_address) {
                Ok(who) => {
                    if self.is_from_server(&hello, who.as_ref()) {
                        caller.server_name.get_or_init(|| hello.node.clone());
                    }
                    if let Some(who) = who {
                        // `set` cannot fail, because a connection has only one handshake.
                        let _ = caller.who.set(who);
                    }
                    caller.has_completed_handshake.store(true, Ordering::Release);
                    PendingResponse::Ready(Some(Reply::Whole(ReplyHead::Done, Bytes::new())))
                }
                Err(why) => refused(why),
            },
            RequestHead::Raft(rpc) => PendingResponse::Raft(self.serve.raft(rpc, payload)),
            RequestHead::Http(head) => {
                let writes = !matches!(head.method, "GET" | "HEAD");
                let stream_above = head.streaming_threshold();
                PendingResponse::Http { writes, stream_above, response: self.serve.http(head, payload) }
            }
            RequestHead::Catalog(head) => self.dispatch_catalog_request(caller, "", head, payload),
            RequestHead::CatalogAs(token, head) => self.dispatch_catalog_request(caller, token, head, payload),
            RequestHead::NodeTokens => {
                let names = caller.proof.names().unwrap_or_default();
                let node = caller.who.get().and_then(|who| node_token::node_name_from_certificate(who, names));
                PendingResponse::Catalog { writes: false, answer: self.serve.node_tokens(node, payload) }
            }
            RequestHead::GossipKey => {
                let answer = self.serve.gossip_key(caller.server_name.get().is_some(), payload);
                PendingResponse::Catalog { writes: false, answer }
            }
            RequestHead::Enroll => PendingResponse::Enroll(self.serve.enroll(payload)),
            RequestHead::Dns(head) => self.dispatch_dns_question("", &head, &payload),
            RequestHead::DnsAs(token, head) => self.dispatch_dns_question(token, &head, &payload),
        }
    }

    fn dispatch_dns_question(&self, token: &str, head: &DnsHead, payload: &Bytes) -> PendingResponse {
        if let Some(asking) = self.serve.forward_dns_if_remote(token, head, payload) {
            return PendingResponse::Dns(asking);
        }
        PendingResponse::Ready(Some(match self.serve.dns(token, head, payload) {
            Ok(DnsAnswer { head, packet }) => Reply::Whole(ReplyHead::Dns(head), packet),
            Err(why) => Reply::Refused(why),
        }))
    }

    fn is_from_server(&self, hello: &Hello, who: Option<&Principal>) -> bool {
        hello.cluster.is_some()
            && who.is_none_or(|who| is_rpc_authorized(who, RpcOperation::Raft, &self.identity.datacenter))
    }

    /// Returns the address of a caller that needs a certificate, because it comes from the internet.
    async fn untrusted_address(&self, peer: Option<SocketAddr>) -> Option<IpAddr> {
        let address = peer.map(|peer| peer.ip()).filter(|address| is_public(*address))?;
        (!self.serve.trusts_public_address(address).await).then_some(address)
    }

    /// Validates a caller's handshake.
    ///
    /// Returns the caller's identity if the TLS settings limit what this caller may do, and `None` if the caller is
    /// unrestricted. A restricted caller is rejected unless it is authorized to send queries.
    pub(super) fn check_handshake(
        &self,
        hello: &Hello,
        proof: &VerifiedNames,
        untrusted_address: Option<IpAddr>,
    ) -> Result<Option<Principal>, String> {
        let Hello { datacenter, node, cluster } = hello;
        let who = self.identity.tls.principal(proof);
        if who.is_some() && proof.names().is_none() {
            return Err(format!(
                "agent {node} presented no certificate, but verify_incoming requires one: configure a TLS \
                 certificate on that agent"
            ));
        }
        if let Some(address) = untrusted_address.filter(|_| proof.names().is_none()) {
            return Err(public_address_refusal(address));
        }
        self.identity
            .tls
            .check_peer(proof.chain())
            .map_err(|rejection| format!("rejected agent {node}: {rejection}"))?;
        let ours = &self.identity.datacenter;
        if !datacenter.eq_ignore_ascii_case(ours) {
            return Err(format!("agent {node} belongs to datacenter {datacenter}, but this server belongs to {ours}"));
        }
        if let Some(who) = who.as_ref().filter(|who| !is_rpc_authorized(who, RpcOperation::Query, ours)) {
            return Err(unauthorized_caller_error(who));
        }
        if !self.is_from_server(hello, who.as_ref())
            && self.connections.load(Ordering::Relaxed) > self.limits.for_clients
        {
            return Err(TOO_MANY_CONNECTIONS_ERROR.to_owned());
        }
        match (cluster, (self.identity.cluster)()) {
            (Some(theirs), Some(ours)) if *theirs != ours => Err(format!(
                "server {node} belongs to another cluster: to add it to this cluster, restart that server \
                     with an empty -data-dir"
            )),
            _ => Ok(who),
        }
    }
}

fn unauthorized_caller_error(who: &Principal) -> String {
    format!("the calling agent's certificate does not permit this request (the certificate identifies {who})")
}

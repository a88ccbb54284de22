//! The RPC listener: reads requests on port 8300 and passes them to [`RpcHandlers`].
//!
//! It validates each connection's first request, and limits connections, streams, message sizes and total buffered
//! bytes.

use std::collections::BTreeSet;
use std::future::Future;
use std::net::{IpAddr, SocketAddr};
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use std::task::{Context, Poll};
use std::time::Duration;

use agent_core::ca::identity::{Principal, RpcOperation, may};
use agent_core::peering::{PeerHandshake, PeerInfo};
use agent_http::message::Response;
use agent_raft::{Rpc, RpcRejection};
use agent_runtime::accept::{self, AddressCounts, Slot};
use agent_runtime::env::{BoxFuture, Listener, Stream};
use agent_runtime::telemetry::Counter;
use agent_tls::VerifiedNames;
use bytes::Bytes;
use tokio::sync::{Semaphore, watch};
use tokio::task::JoinSet;

use super::PeerIdentity;
use super::frame::{CatalogHead, DnsAnswer, DnsHead, FrameError, Head, Hello, HttpHead, ProxyAddress, ReplyHead};
use super::link::Link;
use super::serving::{READ_TIMEOUT, ServerConnection, SharedTasks};

/// Connections at the same time. A client has up to three, a server of five too.
const CONNECTIONS_MAX: usize = 8_192;

/// The bytes of all requests that are being read or worked on, in KiB.
const BUDGET_KIB: usize = 256 << 10;

/// How long requests may go on after the server was told to stop: reads that wait are asked again elsewhere.
pub(super) const DRAIN: Duration = Duration::from_millis(500);

/// How long writes may take longer: whoever asked does not know what became of one that is cut off.
const DRAIN_MAX: Duration = Duration::from_secs(5);

/// Why a request of somebody unknown is refused.
pub(super) const ANONYMOUS: &str =
    "the calling agent sent an RPC request before identifying itself in the RPC handshake";

/// Refusals remembered as logged; after that they are only counted.
const LOGGED_MAX: usize = 1024;

/// The longest reason that is logged, and remembered, in bytes: names in it are as long as whoever sends them likes.
const LOGGED_BYTES_MAX: usize = 256;

/// The handlers of a server's RPCs.
pub trait RpcHandlers: Send + Sync + 'static {
    /// Told of every request that was handed on, and of everything refused, for metrics.
    fn counted(&self, _: Counter) {}

    /// Answers a message of Raft.
    fn raft(&self, rpc: Rpc, message: Bytes) -> BoxFuture<'static, Result<Vec<u8>, RpcRejection>>;

    /// Answers an HTTP request as if it had come in here. Dropped when whoever asked is gone.
    fn http(&self, head: HttpHead<'_>, body: Bytes) -> BoxFuture<'static, Response>;

    /// The same for another data centre, which may not ask for everything, or for the peer of this name, which sees what is exported to it.
    fn http_from_remote(
        &self,
        _peer: Option<Arc<str>>,
        head: HttpHead<'_>,
        body: Bytes,
    ) -> BoxFuture<'static, Response> {
        self.http(head, body)
    }

    /// Reads or writes an agent's own records in the catalog; refuses what is not that. Dropped when whoever asked is
    /// gone, which leaves the outcome of a write open. `who` asks, where agents have to prove who they are.
    fn catalog(
        &self,
        who: Option<&Principal>,
        token: &str,
        head: CatalogHead,
        payload: Bytes,
    ) -> BoxFuture<'static, Result<Vec<u8>, String>>;

    /// Gives a certificate to an agent that has none yet, or one that ends soon. `request` says why it may have one.
    fn enroll(&self, _request: Bytes) -> BoxFuture<'static, Result<Vec<u8>, String>> {
        Box::pin(std::future::ready(Err("this server does not issue certificates".to_owned())))
    }

    /// Has another data centre answer a DNS question that is about it; `None` for all other questions.
    fn dns_remote(
        &self,
        _token: &str,
        _head: &DnsHead,
        _packet: &Bytes,
    ) -> Option<BoxFuture<'static, Result<DnsAnswer, String>>> {
        None
    }

    /// Answers a DNS question of another data centre, at once; with the addresses that are tagged `wan` if it wants those.
    ///
    /// # Errors
    /// Why it is refused.
    fn dns_from_remote(
        &self,
        _head: DnsHead,
        _packet: Bytes,
        _wan_addresses: bool,
    ) -> BoxFuture<'_, Result<DnsAnswer, String>> {
        Box::pin(std::future::ready(Err("WAN federation is not enabled on this server".to_owned())))
    }

    /// Opens a connection to a proxy of the service mesh, for another data centre or for the peer of this name.
    fn proxy_from_remote(
        &self,
        _peer: Option<Arc<str>>,
        _to: ProxyAddress<'_>,
    ) -> BoxFuture<'static, Result<Box<dyn Stream>, String>> {
        Box::pin(std::future::ready(Err("the service mesh is not enabled on this server".to_owned())))
    }

    /// Lets a peer in whose certificate has proven its servers. Returns its name.
    fn peer(&self, _who: PeerHandshake) -> BoxFuture<'static, Result<String, String>> {
        Box::pin(std::future::ready(Err("cluster peering is not enabled on this server".to_owned())))
    }

    /// Takes what a peer has said of itself.
    fn peer_updated(&self, _name: String, _about: PeerInfo) -> BoxFuture<'static, Result<(), String>> {
        Box::pin(std::future::ready(Ok(())))
    }

    /// Opens a connection to a proxy that is not in this data centre, for a client agent.
    fn tunnel(
        &self,
        _place: super::tunnel::TunnelTarget,
        _to: ProxyAddress<'_>,
    ) -> BoxFuture<'static, Result<Box<dyn Stream>, String>> {
        Box::pin(std::future::ready(Err("the service mesh is not enabled on this server".to_owned())))
    }

    /// Answers a DNS question, at once.
    ///
    /// # Errors
    /// Why it is refused.
    fn dns(&self, token: &str, head: &DnsHead, packet: &[u8]) -> Result<DnsAnswer, String>;
}

/// RPC counters for metrics.
#[derive(Debug, Default)]
pub struct Counts {
    /// Requests that were handed on.
    pub served: AtomicU64,
    /// Requests and connections that were refused.
    pub refused: AtomicU64,
}

/// Checks requests and hands them on. Shared by all connections.
pub(super) struct RequestHandler {
    pub(super) identity: PeerIdentity,
    pub(super) serve: Arc<dyn RpcHandlers>,
    counts: Arc<Counts>,
    pub(super) budget: Arc<Semaphore>,
    /// Refusals that were logged already, by address.
    logged: Mutex<BTreeSet<(Option<IpAddr>, String)>>,
}

/// One connection's other end.
pub(super) struct Caller {
    pub(super) peer: Option<SocketAddr>,
    /// It said who it is, and may stay.
    is_known: AtomicBool,
    /// It has requested a certificate, which takes longer than a handshake.
    is_enrolling: AtomicBool,
    /// What its certificate says.
    proof: VerifiedNames,
    /// Who it is by that, where it has to be somebody.
    who: OnceLock<Principal>,
}

impl Caller {
    pub(super) fn is_known(&self) -> bool {
        self.is_known.load(Ordering::Acquire)
    }
}

/// What is answered.
pub(super) enum Reply {
    /// Nothing was done, and why.
    Refused(String),
    /// A head and its payload.
    Whole(ReplyHead<'static>, Bytes),
    /// An HTTP response, whose body may come in pieces.
    Http(Response),
}

/// A request that is being worked on.
pub(super) enum Work {
    /// It is done.
    Ready(Option<Reply>),
    /// By Raft.
    Raft(BoxFuture<'static, Result<Vec<u8>, RpcRejection>>),
    /// By a handler of HTTP.
    Http {
        /// Whether it is no `GET`.
        writes: bool,
        /// What comes of it.
        response: BoxFuture<'static, Response>,
    },
    /// By the catalog.
    Catalog {
        /// Whether it is no read, which may wait for as long as nothing changes.
        writes: bool,
        /// What comes of it.
        answer: BoxFuture<'static, Result<Vec<u8>, String>>,
    },
    /// By the authority of the data centre.
    Enroll(BoxFuture<'static, Result<Vec<u8>, String>>),
    /// By another data centre.
    Dns(BoxFuture<'static, Result<DnsAnswer, String>>),
}

impl Work {
    /// Whether it may change something: then whoever asks has to know how it ended.
    pub(super) fn writes(&self) -> bool {
        match self {
            Work::Ready(_) | Work::Dns(_) => false,
            Work::Raft(_) | Work::Enroll(_) => true,
            Work::Http { writes, .. } | Work::Catalog { writes, .. } => *writes,
        }
    }

    /// Whether it ends when nobody waits for it any more. What Raft has begun is not undone.
    pub(super) fn may_end(&self) -> bool {
        !matches!(self, Work::Raft(_))
    }
}

impl Future for Work {
    type Output = Reply;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Reply> {
        let done = |answer: Result<Vec<u8>, String>| match answer {
            Ok(answer) => Reply::Whole(ReplyHead::Done, answer.into()),
            Err(why) => Reply::Refused(why),
        };
        match self.get_mut() {
            Work::Ready(reply) => Poll::Ready(reply.take().expect("the future is not polled after completion")),
            Work::Raft(work) => {
                work.as_mut().poll(context).map(|answer| done(answer.map_err(|refused| refused.to_string())))
            }
            Work::Http { response, .. } => response.as_mut().poll(context).map(Reply::Http),
            Work::Catalog { answer: work, .. } | Work::Enroll(work) => work.as_mut().poll(context).map(done),
            Work::Dns(work) => work.as_mut().poll(context).map(|answer| match answer {
                Ok(DnsAnswer { head, packet }) => Reply::Whole(ReplyHead::Dns(head), packet),
                Err(why) => Reply::Refused(why),
            }),
        }
    }
}

/// Serves connections of `listener` until `stop` resolves, then lets running requests finish for a moment.
pub async fn serve(
    listener: Box<dyn Listener>,
    identity: PeerIdentity,
    serve: Arc<dyn RpcHandlers>,
    counts: Arc<Counts>,
    stop: impl Future<Output = ()>,
) {
    let budget = Arc::new(Semaphore::new(BUDGET_KIB));
    let handler = Arc::new(RequestHandler { identity, serve, counts, budget, logged: Mutex::default() });
    let (closing, told) = watch::channel(false);
    let by_address = AddressCounts::default();
    let admit = |open: &mut JoinSet<()>, stream, peer: Option<SocketAddr>| {
        if open.len() >= CONNECTIONS_MAX {
            return handler.refuse(peer, "too many RPC connections");
        }
        let address = peer.map_or(IpAddr::from([0; 4]), |peer| peer.ip());
        match by_address.admit(address, handler.identity.tls.limits().connections_per_client_max) {
            Some(slot) => _ = open.spawn(connection(handler.clone(), (stream, slot), peer, told.clone())),
            None => {
                handler.refuse(peer, "too many RPC connections from one address: see limits.rpc_max_conns_per_client")
            }
        }
    };
    let stop = async {
        stop.await;
        // Whoever asks something new from now on learns that it was not received, and asks another server.
        closing.send_replace(true);
    };
    accept::connections(listener, "an rpc connection", admit, stop, DRAIN_MAX).await;
}

async fn connection(
    handler: Arc<RequestHandler>,
    (stream, slot): (Box<dyn Stream>, Slot),
    peer: Option<SocketAddr>,
    mut closing: watch::Receiver<bool>,
) {
    let tls = &handler.identity.tls;
    let mut certificates = tls.changes();
    let (stream, proof) = tls.accept(stream);
    let handshake = tokio::time::sleep(tls.limits().handshake_timeout);
    let Some((stream, slot)) = Box::pin(super::tunnel::or_frames(
        &handler,
        (stream, slot),
        &proof,
        peer,
        handshake.deadline(),
        closing.clone(),
    ))
    .await
    else {
        return;
    };
    let _counted = slot;
    let caller =
        Arc::new(Caller { peer, is_known: false.into(), is_enrolling: false.into(), proof, who: OnceLock::new() });
    let link = Arc::new(Link::new(SharedTasks::default()));
    let mut serving = ServerConnection::new(handler.clone(), caller.clone(), link.clone());
    let mut served = std::pin::pin!(link.run(stream, &mut serving));
    let mut is_closing = false;
    let is_anonymous = async {
        handshake.await;
        if caller.is_enrolling.load(Ordering::Relaxed) {
            tokio::time::sleep(READ_TIMEOUT).await;
        }
        if caller.is_known() {
            std::future::pending::<()>().await;
        }
    };
    let mut is_anonymous = std::pin::pin!(is_anonymous);
    let (mut is_stopping, mut writes) = (closing.clone(), link.with(|state| state.side.writes()));
    let drained = async {
        // An error means that the server is gone, and this with it.
        let _ = is_stopping.wait_for(|closing| *closing).await;
        tokio::time::sleep(DRAIN).await;
        let _ = writes.wait_for(|count| *count == 0).await;
    };
    let mut drained = std::pin::pin!(drained);
    let mut is_drained = false;
    loop {
        tokio::select! {
            biased;
            ended = &mut served => {
                return match ended {
                    Ok(()) => {}
                    Err(FrameError::Silent) if !caller.is_known() => handler.refuse(peer, "the remote agent did not identify itself after connecting"),
                    Err(error @ (FrameError::Broken(_) | FrameError::Silent)) => {
                        tracing::debug!(%error, "rpc connection ended");
                    }
                    Err(nonsense) => handler.refuse(peer, &nonsense.to_string()),
                };
            }
            () = &mut is_anonymous => return handler.refuse(peer, "the remote agent did not identify itself after connecting"),
            // An error means that the server is gone, and this with it.
            Ok(_) = closing.wait_for(|closing| *closing), if !is_closing => is_closing = true,
            () = &mut drained, if !is_drained => {
                is_drained = true;
                link.with(|state| state.end());
            }
            // The next one is opened with those that are in use now.
            () = certificates.next(), if !is_closing => is_closing = true,
        }
        link.with(|state| state.close());
    }
}

impl RequestHandler {
    fn catalog(&self, caller: &Caller, token: &str, head: CatalogHead, payload: Bytes) -> Work {
        let writes = matches!(head, CatalogHead::Write);
        Work::Catalog { writes, answer: self.serve.catalog(caller.who.get(), token, head, payload) }
    }

    /// Counts a refusal, and logs it the first time that this host is refused for this reason: who is refused comes again.
    pub(super) fn refuse(&self, peer: Option<SocketAddr>, why: &str) {
        self.counts.refused.fetch_add(1, Ordering::Relaxed);
        self.serve.counted(Counter::RpcRefused);
        let why = &why[..why.floor_char_boundary(LOGGED_BYTES_MAX)];
        let mut logged = self.logged.lock().unwrap_or_else(PoisonError::into_inner);
        let is_news = logged.len() < LOGGED_MAX && logged.insert((peer.map(|peer| peer.ip()), why.to_owned()));
        drop(logged);
        if is_news {
            let peer = peer.map(|peer| peer.to_string()).unwrap_or_default();
            tracing::warn!(peer, "refused an RPC: {why}");
        }
    }

    /// Begins to answer a request.
    pub(super) fn work(&self, caller: &Caller, head: Head<'_>, payload: Bytes) -> Work {
        let refused = |why| Work::Ready(Some(Reply::Refused(why)));
        match (&head, caller.is_known()) {
            (Head::Hello(_), true) => {
                return refused("the calling agent sent a second handshake on the same RPC connection".to_owned());
            }
            (Head::Enroll, is_known) if is_known || caller.is_enrolling.swap(true, Ordering::Relaxed) => {
                return refused(
                    "RPC protocol violation: a certificate request must be the first request on its connection"
                        .to_owned(),
                );
            }
            (Head::Hello(_) | Head::Enroll, false) => {}
            (_, false) => return refused(ANONYMOUS.to_owned()),
            (_, true) => {
                self.counts.served.fetch_add(1, Ordering::Relaxed);
                self.serve.counted(Counter::RpcRequest);
            }
        }
        let asks = match &head {
            Head::Hello(_) | Head::Enroll => None,
            Head::Raft(_) => Some(RpcOperation::Raft),
            // Whose records are written is looked at with the command.
            Head::Http(_) | Head::Dns(_) | Head::DnsAs(..) | Head::Catalog(_) | Head::CatalogAs(..) => {
                Some(RpcOperation::Query)
            }
        };
        if let (Some(who), Some(asks)) = (caller.who.get(), asks)
            && !may(who, asks, &self.identity.datacenter)
        {
            return refused(not_allowed(who));
        }
        match head {
            Head::Hello(hello) => match self.check(&hello, &caller.proof) {
                Ok(who) => {
                    if let Some(who) = who {
                        // It says who it is once.
                        let _ = caller.who.set(who);
                    }
                    caller.is_known.store(true, Ordering::Release);
                    Work::Ready(Some(Reply::Whole(ReplyHead::Done, Bytes::new())))
                }
                Err(why) => refused(why),
            },
            Head::Raft(rpc) => Work::Raft(self.serve.raft(rpc, payload)),
            Head::Http(head) => {
                let writes = !matches!(head.method, "GET" | "HEAD");
                Work::Http { writes, response: self.serve.http(head, payload) }
            }
            Head::Catalog(head) => self.catalog(caller, "", head, payload),
            Head::CatalogAs(token, head) => self.catalog(caller, token, head, payload),
            Head::Enroll => Work::Enroll(self.serve.enroll(payload)),
            Head::Dns(head) => self.dns("", &head, &payload),
            Head::DnsAs(token, head) => self.dns(token, &head, &payload),
        }
    }

    fn dns(&self, token: &str, head: &DnsHead, payload: &Bytes) -> Work {
        if let Some(asking) = self.serve.dns_remote(token, head, payload) {
            return Work::Dns(asking);
        }
        Work::Ready(Some(match self.serve.dns(token, head, payload) {
            Ok(DnsAnswer { head, packet }) => Reply::Whole(ReplyHead::Dns(head), packet),
            Err(why) => Reply::Refused(why),
        }))
    }

    /// Admits a caller that may at least send queries. Returns its identity, where the settings restrict it.
    pub(super) fn check(&self, hello: &Hello, proof: &VerifiedNames) -> Result<Option<Principal>, String> {
        let Hello { datacenter, node, cluster } = hello;
        let who = self.identity.tls.principal(proof);
        if who.is_some() && proof.names().is_none() {
            return Err(format!(
                "agent {node} presented no certificate, but verify_incoming requires one: configure a TLS \
                 certificate on that agent"
            ));
        }
        let ours = &self.identity.datacenter;
        if !datacenter.eq_ignore_ascii_case(ours) {
            return Err(format!("agent {node} belongs to datacenter {datacenter}, but this server belongs to {ours}"));
        }
        if let Some(who) = who.as_ref().filter(|who| !may(who, RpcOperation::Query, ours)) {
            return Err(not_allowed(who));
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

fn not_allowed(who: &Principal) -> String {
    format!("the calling agent's certificate does not permit this request (the certificate identifies {who})")
}

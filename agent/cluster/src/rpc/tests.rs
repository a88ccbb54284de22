//! RPC tests over real loopback sockets: delivery, ordering and cancellation. For untrusted peers, see [`peers`].

use std::sync::Mutex;
use std::sync::atomic::Ordering;
use std::time::Duration;

use agent_core::ca::identity::Principal;
use agent_http::message::Response;
use agent_http::message::response::Content;
use agent_node_rules::pressure::RpcConnectionLimits;
use agent_raft::{Rpc, RpcRejection, Server, Transport, TransportError};
use agent_runtime::env::{BoxFuture, Env, ListenAddress};
use bytes::Bytes;
use hyper::StatusCode;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::{mpsc, oneshot};

use super::frame::{
    DnsAnswer, DnsQuestion, HEAD_BYTES_MAX, Hello, PAYLOAD_BYTES_MAX, RecursorResponses, ReplyHead, RequestHead,
};
use super::pool::TrafficLane;
use super::serving::CHUNKS_IN_FLIGHT_MAX;
use super::wire::{FrameKind, PREAMBLE, encode_header, parse};
use super::*;

mod certificates;
mod peers;
mod slow_links;

/// A handler that gives recognizable responses to all requests.
#[derive(Default)]
struct EchoHandlers {
    /// Notified when the future of a blocking query is dropped.
    dropped: Mutex<Option<oneshot::Sender<()>>>,
    /// The source of a streamed response's chunks.
    pieces: Mutex<Option<mpsc::Receiver<Bytes>>>,
    /// The channels that stall the handler's thread. The thread signals through the `Sender` that it is stalling, and
    /// then blocks on the `Receiver`.
    stall: Mutex<Option<(oneshot::Sender<()>, std::sync::mpsc::Receiver<()>)>>,
}

struct NotifyOnDrop(Option<oneshot::Sender<()>>);

impl Drop for NotifyOnDrop {
    fn drop(&mut self) {
        self.0.take().map(|sender| sender.send(()));
    }
}

impl RpcHandlers for EchoHandlers {
    fn raft(&self, rpc: Rpc, message: Bytes) -> BoxFuture<'static, Result<Vec<u8>, RpcRejection>> {
        Box::pin(async move {
            match rpc {
                Rpc::Vote => Err(RpcRejection::OtherCluster),
                _ => Ok(message.to_vec()),
            }
        })
    }

    fn http(&self, head: HttpHead<'_>, body: Bytes) -> BoxFuture<'static, Response> {
        let guard = NotifyOnDrop(self.dropped.lock().unwrap().take());
        let pieces = self.pieces.lock().unwrap().take();
        let stall = self.stall.lock().unwrap().take_if(|_| head.uri == "/stalls");
        let blocks = head.uri == "/blocks";
        let saw = format!("{} {} {:?} {:?}", head.method, head.uri, (head.token, head.agent), head.peer);
        Box::pin(async move {
            if let Some((stalled, until)) = stall {
                stalled.send(()).unwrap();
                until.recv().unwrap();
            }
            if blocks {
                std::future::pending::<()>().await;
            }
            drop(guard);
            if let Some(pieces) = pieces {
                return Response::stream(pieces);
            }
            let mut response = Response::text(StatusCode::NOT_FOUND, body);
            response.set_header("X-Saw", &saw);
            response
        })
    }

    fn catalog(
        &self,
        _: Option<&Principal>,
        _: &str,
        head: CatalogRequestHead,
        _: Bytes,
    ) -> BoxFuture<'static, Result<Vec<u8>, String>> {
        match head {
            // The catalog never changes, so the query blocks forever.
            CatalogRequestHead::Read { past: 1.., .. } => Box::pin(std::future::pending()),
            _ => Box::pin(async { Err("there is none".to_owned()) }),
        }
    }

    fn dns(&self, _: &str, head: &DnsHead, packet: &[u8]) -> Result<DnsAnswer, String> {
        if packet.is_empty() {
            return Err("there is no question".to_owned());
        }
        let packet = [packet, if head.tcp { b"tcp" } else { b"udp" }, &head.policy].concat();
        Ok(DnsAnswer { head: DnsReply::Whole, packet: packet.into() })
    }
}

fn peer_identity(datacenter: &str, cluster: Option<u128>) -> PeerIdentity {
    PeerIdentity {
        datacenter: datacenter.into(),
        node: "n".into(),
        cluster: Arc::new(move || cluster),
        tls: Arc::default(),
    }
}

/// Starts a server in datacenter `dc1` and cluster 7.
async fn start_echo_server(echo: EchoHandlers) -> (std::net::SocketAddr, Arc<RpcCounters>) {
    start_server_with_stop_signal(echo, std::future::pending()).await
}

/// Starts a server that presents `identity`. Returns the server's address and counters.
async fn start_with_identity(identity: PeerIdentity) -> (std::net::SocketAddr, Arc<RpcCounters>) {
    let any = ListenAddress::Tcp("127.0.0.1:0".parse().unwrap());
    let listener = Env::real().network.listen(&any).await.unwrap();
    let ListenAddress::Tcp(address) = listener.local_address() else { panic!("it listens on TCP") };
    let counts = Arc::<RpcCounters>::default();
    tokio::spawn(serve(
        listener,
        identity,
        Arc::new(EchoHandlers::default()),
        Arc::clone(&counts),
        RpcConnectionLimits::for_open_files(None),
        Box::pin(std::future::pending()),
    ));
    (address, counts)
}

/// Starts a server that stops when `stop` resolves.
async fn start_server_with_stop_signal(
    echo: EchoHandlers,
    stop: impl Future<Output = ()> + Send + 'static,
) -> (std::net::SocketAddr, Arc<RpcCounters>) {
    let any = ListenAddress::Tcp("127.0.0.1:0".parse().unwrap());
    let listener = Env::real().network.listen(&any).await.unwrap();
    let ListenAddress::Tcp(address) = listener.local_address() else { panic!("it listens on TCP") };
    let counts = Arc::<RpcCounters>::default();
    let served = serve(
        listener,
        peer_identity("dc1", Some(7)),
        Arc::new(echo),
        counts.clone(),
        RpcConnectionLimits::for_open_files(None),
        Box::pin(stop),
    );
    tokio::spawn(served);
    (address, counts)
}

fn client_pool() -> Pool {
    Pool::new(Env::real(), peer_identity("dc1", None))
}

fn head_of_get_request(uri: &str) -> RequestHead<'_> {
    RequestHead::Http(HttpHead { method: "GET", uri: uri.into(), ..HttpHead::default() })
}

#[tokio::test]
async fn raft_messages_round_trip() {
    let (address, counts) = start_echo_server(EchoHandlers::default()).await;
    let transport = RpcTransport::new(client_pool(), Arc::default());
    let target = Server { id: "a".into(), node: "a".into(), address, voter: true };
    let large = vec![7; 5 << 20];

    let heartbeat = transport.call(&target, Rpc::Heartbeat, vec![1, 2]).await;
    let append = transport.call(&target, Rpc::Append, large.clone()).await;
    let vote = transport.call(&target, Rpc::Vote, vec![3]).await;

    assert_eq!(heartbeat.unwrap(), [1, 2]);
    assert!(append.unwrap() == large);
    assert!(matches!(vote, Err(TransportError::Refused(_))), "{vote:?}");
    assert_eq!((counts.served.load(Ordering::Relaxed), counts.refused.load(Ordering::Relaxed)), (3, 1));
}

#[tokio::test]
async fn messages_of_every_size_round_trip() {
    let (address, _) = start_echo_server(EchoHandlers::default()).await;
    let pool = client_pool();
    let frame = wire::BODY_BYTES_MAX;
    let around = |size: usize| [size - 3, size - 2, size - 1, size, size + 1];
    for size in [0, 1].into_iter().chain(around(16 << 10)).chain(around(frame)).chain(around(3 * frame)) {
        let bytes: Bytes = (0..size).map(|place| (place % 251) as u8).collect();
        let answer = pool.call_unary(address, TrafficLane::Bulk, &RequestHead::Raft(Rpc::Append), bytes.clone()).await;
        assert!(answer == Ok(bytes), "{size}");
    }
}

#[tokio::test]
async fn forwarded_http_requests_are_handled_like_local_ones() {
    let (address, _) = start_echo_server(EchoHandlers::default()).await;
    let head = RequestHead::Http(HttpHead {
        method: "PUT",
        uri: "/v1/kv/a%2Fb?cas=3".into(),
        token: "secret",
        agent: "client-1",
        peer: Some("10.0.0.9:5000".parse().unwrap()),
    });

    let response = client_pool().forward_http(address, &head, Bytes::from_static(b"value")).await.unwrap();

    assert_eq!((response.status, response.body_bytes()), (StatusCode::NOT_FOUND, b"value".as_slice()));
    let saw = response.headers["x-saw"].to_str().unwrap();
    assert!(
        saw.starts_with("PUT /v1/kv/a%2Fb?cas=3 (\"secret\", \"client-1\")") && saw.contains("10.0.0.9:5000"),
        "{saw}"
    );
}

#[tokio::test]
async fn a_streamed_response_arrives_in_chunks() {
    let (sender, pieces) = mpsc::channel(1);
    let (address, _) =
        start_echo_server(EchoHandlers { pieces: Mutex::new(Some(pieces)), ..EchoHandlers::default() }).await;

    let response = client_pool().forward_http(address, &head_of_get_request("/"), Bytes::new()).await.unwrap();
    let Content::Stream(mut stream) = response.body else { panic!("it is streamed") };

    for piece in ["one", "two"] {
        sender.send(Bytes::from_static(piece.as_bytes())).await.unwrap();
        assert_eq!(stream.recv().await.unwrap().unwrap(), piece);
    }
    drop(sender);
    assert_eq!(stream.recv().await, Ok(None));
}

#[tokio::test]
async fn a_canceled_query_is_dropped_at_the_server() {
    let (sender, dropped) = oneshot::channel();
    let (address, counts) =
        start_echo_server(EchoHandlers { dropped: Mutex::new(Some(sender)), ..EchoHandlers::default() }).await;
    let pool = client_pool();
    let query =
        tokio::spawn(async move { pool.forward_http(address, &head_of_get_request("/blocks"), Bytes::new()).await });
    while counts.served.load(Ordering::Relaxed) == 0 {
        tokio::task::yield_now().await;
    }

    query.abort();

    dropped.await.unwrap();
}

#[tokio::test]
async fn a_thousand_blocking_queries_share_a_connection_with_other_requests() {
    let (address, counts) = start_echo_server(EchoHandlers::default()).await;
    let pool = client_pool();
    let mut blocked = tokio::task::JoinSet::new();
    for _ in 0..1000 {
        let pool = pool.clone();
        blocked.spawn(async move {
            pool.forward_http(address, &head_of_get_request("/blocks"), Bytes::new()).await.map(drop)
        });
    }
    while counts.served.load(Ordering::Relaxed) < 1000 {
        tokio::task::yield_now().await;
    }

    let head = DnsHead { tcp: true, policy: b"!".as_slice().into(), resolved: None };
    let answer = pool.forward_dns(address, DnsQuestion { head, packet: Bytes::from_static(b"?") }, "").await.unwrap();

    assert_eq!(answer, DnsAnswer { head: DnsReply::Whole, packet: Bytes::from_static(b"?tcp!") });
}

#[tokio::test]
async fn an_invalid_dns_question_is_rejected() {
    let (address, counts) = start_echo_server(EchoHandlers::default()).await;
    let head = DnsHead { tcp: false, policy: [].into(), resolved: None };

    let refused = client_pool().forward_dns(address, DnsQuestion { head, packet: Bytes::new() }, "").await;

    assert_eq!(refused, Err(CallError::Refused("there is no question".to_owned())));
    assert_eq!(counts.refused.load(Ordering::Relaxed), 1);
}

fn encode(head: &impl serde::Serialize) -> Vec<u8> {
    postcard::to_vec(head).unwrap()
}

#[test]
fn the_encoding_of_dns_request_and_reply_headers_is_stable() {
    let resolved = RecursorResponses { seed: 5, replies: vec![("a".to_owned(), vec![7, 8])] };
    let question = RequestHead::Dns(DnsHead { tcp: true, policy: [9].into(), resolved: Some(resolved) });
    let cases = [
        (encode(&question), b"\x03\x01\x01\x09\x01\x05\x01\x01a\x02\x07\x08".as_slice()),
        (encode(&ReplyHead::Dns(DnsReply::Whole)), b"\x03\0"),
        (encode(&ReplyHead::Dns(DnsReply::Recurse)), b"\x03\x01"),
        (encode(&ReplyHead::Dns(DnsReply::Resolve { names: vec!["a".to_owned()], seed: 5 })), b"\x03\x02\x01\x01a\x05"),
    ];

    for (bytes, pinned) in cases {
        assert_eq!(bytes, pinned);
    }
}

/// A connection that exposes every frame to the test.
struct RawConnection {
    stream: tokio::net::TcpStream,
    buffer: Vec<u8>,
}

impl RawConnection {
    /// Opens a connection and exchanges only the preambles.
    async fn open(address: std::net::SocketAddr) -> RawConnection {
        let mut stream = tokio::net::TcpStream::connect(address).await.unwrap();
        stream.write_all(&PREAMBLE).await.unwrap();
        let mut greeting = [0; 8];
        stream.read_exact(&mut greeting).await.unwrap();
        assert_eq!(greeting, PREAMBLE);
        RawConnection { stream, buffer: Vec::new() }
    }

    /// Opens a connection and completes the handshake.
    async fn open_with_handshake(address: std::net::SocketAddr) -> RawConnection {
        let mut raw = RawConnection::open(address).await;
        raw.send(FrameKind::Whole, 1, &encode_hello("x")).await;
        assert_eq!(raw.read_response_id().await, Ok(1));
        raw
    }

    async fn send(&mut self, kind: FrameKind, id: u64, body: &[u8]) {
        let frame = [encode_header(kind, id, body.len()).as_slice(), body].concat();
        // Ignore a write error. If the peer has closed the connection, the next read detects that.
        let _ = self.stream.write_all(&frame).await;
    }

    /// The next frame that is neither a ping nor a receipt; `None` when the connection has ended.
    async fn next(&mut self) -> Option<(FrameKind, u64, Vec<u8>)> {
        loop {
            if let Some((frame, size)) = parse(&self.buffer, usize::MAX).unwrap() {
                let frame = (frame.kind, frame.id, frame.body.to_vec());
                self.buffer.drain(..size);
                if matches!(frame.0, FrameKind::Ping | FrameKind::Pong) {
                    continue;
                }
                return Some(frame);
            }
            if self.stream.read_buf(&mut self.buffer).await.unwrap_or(0) == 0 {
                return None;
            }
        }
    }

    /// Reads the next response. Returns its request ID, or the reason for the rejection.
    async fn read_response_id(&mut self) -> Result<u64, String> {
        let (kind, id, body) = self.next().await.ok_or("it hung up")?;
        assert_eq!(kind, FrameKind::Whole);
        match frame::split_head_and_payload(&body).unwrap() {
            (ReplyHead::Refused(why), _) => Err(why.into_owned()),
            _ => Ok(id),
        }
    }
}

fn encode_hello(node: &str) -> Vec<u8> {
    encode(&RequestHead::Hello(Hello { datacenter: "dc1".to_owned(), node: node.to_owned(), cluster: None }))
}

const MISSING_HANDSHAKE_MESSAGE: &str =
    "the calling agent sent an RPC request before identifying itself in the RPC handshake";

#[tokio::test]
async fn the_server_ignores_the_remaining_frames_of_a_canceled_request() {
    let (address, counts) = start_echo_server(EchoHandlers::default()).await;
    let mut raw = RawConnection::open_with_handshake(address).await;
    raw.send(FrameKind::Begin, 2, &[0, 1, 0, 1, 1]).await;
    raw.send(FrameKind::Cancel, 2, &[]).await;
    raw.send(FrameKind::More, 2, &[0; 100]).await;
    raw.send(FrameKind::Cancel, 7, &[]).await;

    raw.send(FrameKind::Whole, 3, &encode(&RequestHead::Raft(Rpc::Append))).await;

    assert_eq!(raw.read_response_id().await, Ok(3));
    assert_eq!(counts.refused.load(Ordering::Relaxed), 0);
}

#[tokio::test]
async fn a_stopping_server_rejects_new_requests_and_finishes_running_ones() {
    let (sender, pieces) = mpsc::channel(1);
    let (stop, stopped) = oneshot::channel::<()>();
    let echo = EchoHandlers { pieces: Mutex::new(Some(pieces)), ..EchoHandlers::default() };
    let (address, _) = start_server_with_stop_signal(echo, async { drop(stopped.await) }).await;
    let mut raw = RawConnection::open_with_handshake(address).await;
    raw.send(FrameKind::Whole, 2, &encode(&head_of_get_request("/"))).await;
    assert_eq!(raw.next().await.map(|(kind, id, _)| (kind, id)), Some((FrameKind::Stream, 2)));

    stop.send(()).unwrap();
    assert_eq!(raw.next().await, Some((FrameKind::Closing, 0, Vec::new())));
    raw.send(FrameKind::Whole, 3, &encode(&head_of_get_request("/"))).await;

    assert_eq!(raw.next().await, Some((FrameKind::Unprocessed, 3, Vec::new())));
    drop(sender);
    assert_eq!(raw.next().await, Some((FrameKind::End, 2, Vec::new())));
}

#[tokio::test]
async fn a_blocking_query_does_not_delay_server_shutdown() {
    let (stop, stopped) = oneshot::channel::<()>();
    let (address, counts) = start_server_with_stop_signal(EchoHandlers::default(), async { drop(stopped.await) }).await;
    let mut raw = RawConnection::open_with_handshake(address).await;
    let before = counts.served.load(Ordering::Relaxed);
    raw.send(
        FrameKind::Whole,
        2,
        &encode(&RequestHead::Catalog(CatalogRequestHead::Read { node: "n".to_owned(), past: 1 })),
    )
    .await;
    while counts.served.load(Ordering::Relaxed) == before {
        tokio::task::yield_now().await;
    }
    let told = tokio::time::Instant::now();
    stop.send(()).unwrap();
    while raw.next().await.is_some() {}
    assert!(told.elapsed() < Duration::from_secs(4), "writes alone may take five: {:?}", told.elapsed());
}

#[tokio::test]
async fn an_unread_stream_does_not_block_other_requests() {
    let (sender, pieces) = mpsc::channel(1);
    let (address, _) =
        start_echo_server(EchoHandlers { pieces: Mutex::new(Some(pieces)), ..EchoHandlers::default() }).await;
    let mut raw = RawConnection::open_with_handshake(address).await;
    raw.send(FrameKind::Whole, 2, &encode(&head_of_get_request("/"))).await;
    let sent = tokio::spawn(async move {
        for _ in 0..2 * CHUNKS_IN_FLIGHT_MAX {
            sender.send(Bytes::from_static(b"a")).await.unwrap();
        }
    });
    assert_eq!(raw.next().await.map(|(kind, ..)| kind), Some(FrameKind::Stream));
    for _ in 0..CHUNKS_IN_FLIGHT_MAX {
        assert_eq!(raw.next().await, Some((FrameKind::Chunk, 2, b"a".to_vec())));
    }

    raw.send(FrameKind::Whole, 3, &encode(&RequestHead::Raft(Rpc::Append))).await;
    assert_eq!(raw.read_response_id().await, Ok(3));

    for _ in 0..CHUNKS_IN_FLIGHT_MAX {
        raw.send(FrameKind::Credit, 2, &[]).await;
        assert_eq!(raw.next().await, Some((FrameKind::Chunk, 2, b"a".to_vec())));
    }
    assert_eq!(raw.next().await, Some((FrameKind::End, 2, Vec::new())));
    sent.await.unwrap();
}

#[tokio::test]
async fn the_remaining_queries_are_unaffected_when_many_queries_are_canceled() {
    let (address, counts) = start_echo_server(EchoHandlers::default()).await;
    let pool = client_pool();
    let ask = |uri: &'static str| {
        let pool = pool.clone();
        tokio::spawn(async move { pool.forward_http(address, &head_of_get_request(uri), Bytes::new()).await })
    };
    let stays = ask("/blocks");
    let given_up: Vec<_> = (0..1_000).map(|_| ask("/blocks")).collect();
    while counts.served.load(Ordering::Relaxed) < 1_001 {
        tokio::task::yield_now().await;
    }

    given_up.iter().for_each(tokio::task::JoinHandle::abort);
    for query in given_up {
        assert!(query.await.is_err_and(|error| error.is_cancelled()));
    }

    assert!(ask("/v1/kv/a").await.expect("it does not panic").is_ok());
    assert!(!stays.is_finished(), "{:?}", stays.await);
}

/// Starts a server on its own thread, which stalls while it handles a request to `/stalls`.
fn start_stalling_server() -> (std::net::SocketAddr, std::sync::mpsc::Sender<()>, oneshot::Receiver<()>) {
    let (go_on, stall) = std::sync::mpsc::channel();
    let (stalled, stalls) = oneshot::channel();
    let (tell, told) = std::sync::mpsc::channel();
    std::thread::spawn(move || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(async {
            let echo = EchoHandlers { stall: Mutex::new(Some((stalled, stall))), ..EchoHandlers::default() };
            tell.send(start_echo_server(echo).await.0).unwrap();
            std::future::pending::<()>().await;
        });
    });
    (told.recv().unwrap(), go_on, stalls)
}

#[tokio::test]
async fn the_remaining_queries_are_unaffected_when_queries_are_canceled_during_a_server_stall() {
    let (address, go_on, stalls) = start_stalling_server();
    let pool = client_pool();
    let ask = |uri: &'static str| {
        let pool = pool.clone();
        tokio::spawn(async move { pool.forward_http(address, &head_of_get_request(uri), Bytes::new()).await })
    };
    let stays = ask("/blocks");
    let stalling = ask("/stalls");
    stalls.await.unwrap();

    let given_up: Vec<_> = (0..200).map(|_| ask("/blocks")).collect();
    // Yield often enough for all requests to be sent. The stalled server cannot respond meanwhile.
    for _ in 0..1_000 {
        tokio::task::yield_now().await;
    }
    for query in given_up {
        query.abort();
        assert!(query.await.is_err_and(|error| error.is_cancelled()));
    }
    for _ in 0..1_000 {
        tokio::task::yield_now().await;
    }
    go_on.send(()).unwrap();

    assert!(stalling.await.unwrap().is_ok());
    assert!(ask("/v1/kv/a").await.unwrap().is_ok());
    assert!(!stays.is_finished(), "{:?}", stays.await);
}

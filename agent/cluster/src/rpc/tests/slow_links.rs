//! RPC over a link with little bandwidth behind a large buffer, on virtual time.

use std::io;
use std::net::SocketAddr;

use agent_core::forwarding::timeouts::{IDLE_CONNECTION_INTERVAL, RESPONSE_SILENCE};
use agent_core::forwarding::{Policy, Urgency};
use agent_runtime::env::{AcceptedStream, DatagramSocket, Listener, Network, Stream};
use agent_runtime::silence;
use tokio::io::{AsyncRead, AsyncWrite, duplex, split};
use tokio::time::{Instant, sleep, timeout};

use super::*;

const SECOND: Duration = Duration::from_secs(1);
const ECHO: RequestHead<'static> = RequestHead::Raft(Rpc::Append);

#[tokio::test(start_paused = true)]
async fn a_response_with_flow_control_takes_minutes_without_timing_out() {
    let pool = pool_over_link(8_000);
    let payload = Bytes::from(vec![7; 1 << 20]);
    let head = HttpHead { method: "GET", uri: "/".into(), ..HttpHead::default() }.with_streaming_above(1000);
    let response = pool.forward_http(address(), &RequestHead::Http(head), payload.clone()).await.unwrap();
    assert_eq!((response.body.length(), response.body.memory_bytes()), (Some(1 << 20), 256 << 10));

    let body = silence::timeout(2 * SECOND, response.body.collect_limited(usize::MAX)).await;

    assert!(body.unwrap().unwrap() == payload);
}

#[tokio::test(start_paused = true)]
async fn a_large_request_and_response_take_minutes_without_timing_out() {
    let pool = pool_over_link(8_000);
    let payload = Bytes::from(vec![7; 2 << 20]);
    let started = Instant::now();

    let echo = silence::timeout(2 * SECOND, pool.call_unary(address(), TrafficLane::Requests, &ECHO, payload.clone()));

    assert_eq!(echo.await.unwrap().map(|echo| echo == payload), Ok(true));
    assert!(started.elapsed() > 500 * SECOND);
}

#[tokio::test(start_paused = true)]
async fn a_request_that_trickles_in_is_rejected() {
    let answer = pool_over_link(200).call_unary(address(), TrafficLane::Requests, &ECHO, vec![7; 1 << 20].into()).await;

    assert_eq!(answer.map(drop), Err(CallError::Refused("timed out receiving the RPC request".to_owned())));
}

#[tokio::test(start_paused = true)]
async fn a_call_to_a_stuck_handler_times_out_although_the_connection_answers_pings() {
    let pool = pool_over_link(8_000);
    let head = head_of_get_request("/blocks");

    let call = silence::timeout(30 * SECOND, pool.forward_http(address(), &head, Bytes::new()));

    assert!(timeout(60 * SECOND, call).await.unwrap().is_err());
}

#[tokio::test(start_paused = true)]
async fn a_slow_peer_extends_a_timeout_only_up_to_the_limit_of_the_pool() {
    let pool = pool_over_link(20);
    let head = head_of_get_request("/blocks");
    let mut waited = Vec::new();
    while pool.call_unary(address(), TrafficLane::Requests, &ECHO, Bytes::new()).await.is_err() {}
    for limit in [Duration::MAX, SECOND / 8] {
        pool.limit_patience(limit);
        let started = Instant::now();
        assert!(silence::timeout(SECOND, pool.forward_http(address(), &head, Bytes::new())).await.is_err());
        waited.push(started.elapsed().as_secs());
    }
    assert!(waited[0] > 10 && waited[1] == 3, "{waited:?}");
}

#[tokio::test(start_paused = true)]
async fn a_probed_call_does_not_time_out_while_the_server_works_on_it() {
    let pool = pool_over_link(8_000);
    let head = head_of_get_request("/blocks");
    let call = pool.forward_http_on_lane(address(), TrafficLane::ProbedRequests, &head, Bytes::new());

    assert!(timeout(600 * SECOND, silence::timeout(RESPONSE_SILENCE, call)).await.is_err());
}

#[tokio::test(start_paused = true)]
async fn client_agents_cannot_take_the_connections_that_are_reserved_for_servers() {
    let env = start_behind_link(8_000, RpcConnectionLimits { total: 3, for_clients: 2 });
    let mut pools = Vec::new();
    let mut accepted = Vec::new();
    for cluster in [None, None, None, Some(7), Some(7)] {
        let pool = Pool::new(env.clone(), peer_identity("dc1", cluster));
        accepted.push(pool.call_unary(address(), TrafficLane::Urgent, &ECHO, Bytes::new()).await.is_ok());
        pools.push(pool);
    }
    assert_eq!(accepted, [true, true, false, true, false]);
}

#[tokio::test(start_paused = true)]
async fn only_the_idle_extra_connections_of_client_agents_are_closed() {
    for (cluster, has_room) in [(None, true), (Some(7), false)] {
        let env = start_behind_link(8_000, RpcConnectionLimits { total: 2, for_clients: 2 });
        let pool = Pool::new(env, peer_identity("dc1", cluster));
        let blocks = head_of_get_request("/blocks");
        let echo = |lane| pool.call_unary(address(), lane, &ECHO, Bytes::new());
        echo(TrafficLane::Urgent).await.unwrap();

        let blocked = timeout(3 * IDLE_CONNECTION_INTERVAL, pool.forward_http(address(), &blocks, Bytes::new())).await;

        assert!(blocked.is_err(), "{blocked:?}");
        assert_eq!(echo(TrafficLane::Bulk).await.is_ok(), has_room);
    }
}

#[tokio::test(start_paused = true)]
async fn a_handshake_outlives_the_callers_that_give_up() {
    let pool = pool_over_link(8_000);
    let mut succeeded = Vec::new();
    for _ in 0..3 {
        let call = pool.call_unary(address(), TrafficLane::Urgent, &ECHO, Bytes::new());
        succeeded.push(timeout(SECOND * 2 / 3, call).await.is_ok_and(|answer| answer.is_ok()));
    }
    assert_eq!(succeeded, [false, true, true]);
}

#[tokio::test(start_paused = true)]
async fn a_renewal_does_not_wait_behind_an_upload() {
    let pool = pool_over_link(8_000);
    let head = head_of_get_request("/v1/session/renew/a");
    let upload = pool.call_unary(address(), TrafficLane::Requests, &ECHO, vec![7; 512 << 10].into());
    let renewal = async {
        sleep(5 * SECOND).await;
        let lane = TrafficLane::for_http_request(Urgency::Renewal, Policy::ONE_ROUND, &[]);
        timeout(2 * SECOND, pool.forward_http_on_lane(address(), lane, &head, Bytes::new())).await
    };

    assert!(tokio::join!(upload, renewal).1.unwrap().is_ok());
}

#[tokio::test(start_paused = true)]
async fn bulk_data_in_either_direction_leaves_the_queue_of_the_link_short() {
    for size in [60 << 10, 512 << 10] {
        let pool = pool_over_link(8_000);
        let echo = |size| pool.call_unary(address(), TrafficLane::Bulk, &ECHO, vec![7; size].into());
        let small_calls = async {
            loop {
                sleep(2 * SECOND).await;
                timeout(4 * SECOND, echo(1)).await.unwrap().unwrap();
            }
        };
        tokio::select! {
            large = echo(size) => assert_eq!(large.unwrap().len(), size),
            () = small_calls => {}
        }
    }
}

fn address() -> SocketAddr {
    ([192, 0, 2, 1], 8300).into()
}

fn pool_over_link(bytes_per_second: u32) -> Pool {
    Pool::new(
        start_behind_link(bytes_per_second, RpcConnectionLimits::for_open_files(None)),
        peer_identity("dc1", None),
    )
}

/// Starts a server, and returns the environment of its callers.
fn start_behind_link(bytes_per_second: u32, limits: RpcConnectionLimits) -> Env {
    let (tx, rx) = mpsc::channel(4);
    let listener = Box::new(Accepted(rx.into()));
    let handlers = Arc::new(EchoHandlers::default());
    let stop = Box::pin(std::future::pending());
    tokio::spawn(serve(listener, peer_identity("dc1", None), handlers, Arc::default(), limits, stop));
    let mut env = Env::real();
    env.network = Arc::new(NarrowNetwork { tx, bytes_per_second });
    env
}

struct Accepted(tokio::sync::Mutex<mpsc::Receiver<Box<dyn Stream>>>);

impl Listener for Accepted {
    fn accept(&self) -> BoxFuture<'_, io::Result<AcceptedStream>> {
        Box::pin(async { Ok((self.0.lock().await.recv().await.ok_or(io::ErrorKind::BrokenPipe)?, None)) })
    }

    fn local_address(&self) -> ListenAddress {
        ListenAddress::Tcp(address())
    }
}

/// Connects in a second, and gives each connection this bandwidth.
struct NarrowNetwork {
    tx: mpsc::Sender<Box<dyn Stream>>,
    bytes_per_second: u32,
}

impl Network for NarrowNetwork {
    fn connect(&self, _: SocketAddr) -> BoxFuture<'_, io::Result<Box<dyn Stream>>> {
        Box::pin(async {
            sleep(SECOND).await;
            let (client, near) = duplex(256 << 10);
            let (server, far) = duplex(256 << 10);
            let near = split(near);
            let far = split(far);
            tokio::spawn(copy_slowly(near.0, far.1, self.bytes_per_second));
            tokio::spawn(copy_slowly(far.0, near.1, self.bytes_per_second));
            self.tx.send(Box::new(server)).await.unwrap();
            Ok(Box::new(client) as Box<dyn Stream>)
        })
    }

    fn listen<'a>(&'a self, _: &'a ListenAddress) -> BoxFuture<'a, io::Result<Box<dyn Listener>>> {
        unreachable!()
    }

    fn datagrams(&self, _: SocketAddr) -> BoxFuture<'_, io::Result<Box<dyn DatagramSocket>>> {
        unreachable!()
    }

    fn look_up<'a>(&'a self, _: &'a str, _: u16) -> BoxFuture<'a, io::Result<Vec<SocketAddr>>> {
        unreachable!()
    }
}

async fn copy_slowly(mut from: impl AsyncRead + Unpin, mut to: impl AsyncWrite + Unpin, rate: u32) -> io::Result<()> {
    let mut packet = [0; 1_000];
    while let size @ 1.. = from.read(&mut packet).await? {
        sleep(SECOND * size as u32 / rate).await;
        to.write_all(&packet[..size]).await?;
    }
    to.shutdown().await
}

//! Tests a pool against services that limit their streams or connections. The tests run in virtual time.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use agent_mesh_rules::routing::Protocol;
use agent_runtime::env::{BoxFuture, Stream};
use hyper::{Request, Response};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader, DuplexStream, duplex};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use super::{Body, Connect, OutgoingRequest, PerClientPools, Pool, PoolLimits};

const SECOND: Duration = Duration::from_secs(1);

const KEEP_ALIVE_BEHAVIOR: ServiceBehavior = ServiceBehavior::Responds("HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n");

#[derive(Clone, Copy)]
enum ServiceBehavior {
    /// An HTTP/2 service that allows at most 10 streams, and never ends its responses.
    TenStreams,
    /// An HTTP/1.1 service that sends this response to every request.
    Responds(&'static str),
}

struct Service {
    behavior: ServiceBehavior,
    pool: Pool,
    accepted: AtomicUsize,
}

impl Service {
    fn new(behavior: ServiceBehavior) -> Service {
        Service { behavior, pool: Pool::for_application_server(), accepted: AtomicUsize::new(0) }
    }

    /// Sends a request through `pool` with a limit of one connection. Returns `None` if the request fails.
    async fn send_with_connection_limit(&self, pool: &Pool, client: Option<&PerClientPools>) -> Option<Response<Body>> {
        let mut head = Request::new(()).into_parts().0;
        if let Some(client) = client {
            head.extensions.insert(client.clone());
        }
        let outgoing = OutgoingRequest::new(head, Body::default(), self.protocol(), "api", None);
        pool.send(self, PoolLimits { connect_timeout: SECOND, max_connections: Some(1) }, &outgoing).await.ok()
    }

    fn protocol(&self) -> Protocol {
        if matches!(self.behavior, ServiceBehavior::TenStreams) { Protocol::Http2 } else { Protocol::Http }
    }
}

impl Connect for Service {
    fn connect(&self, _: Duration) -> BoxFuture<'_, Result<Box<dyn Stream>, String>> {
        let (client, server) = duplex(1 << 16);
        self.accepted.fetch_add(1, Ordering::Relaxed);
        match self.behavior {
            ServiceBehavior::TenStreams => tokio::spawn(serve_http2_with_stream_limit(server)),
            ServiceBehavior::Responds(response) => tokio::spawn(serve_http1(server, response)),
        };
        Box::pin(async { Ok(Box::new(client) as Box<dyn Stream>) })
    }
}

async fn serve_http2_with_stream_limit(stream: DuplexStream) {
    let handshake = h2::server::Builder::new().max_concurrent_streams(10).handshake::<_, bytes::Bytes>(stream);
    let mut connection = handshake.await.unwrap();
    let mut open = Vec::new();
    while let Some(Ok((_, mut respond))) = connection.accept().await {
        open.push(respond.send_response(Response::new(()), false).unwrap());
    }
}

async fn serve_http1(stream: DuplexStream, response: &str) {
    let mut lines = BufReader::new(stream).lines();
    while let Ok(Some(line)) = lines.next_line().await {
        if line.is_empty() {
            sleep(SECOND / 10).await;
            lines.get_mut().write_all(response.as_bytes()).await.unwrap();
        }
    }
}

/// Sends concurrent requests. Returns how many got a response within a minute, and how many connections were opened.
async fn send_concurrently(behavior: ServiceBehavior, max_connections: Option<usize>, count: usize) -> (usize, usize) {
    let service = Arc::new(Service::new(behavior));
    let protocol = service.protocol();
    let mut requests = JoinSet::new();
    for _ in 0..count {
        let service = Arc::clone(&service);
        requests.spawn(async move {
            let head = Request::new(()).into_parts().0;
            let outgoing = OutgoingRequest::new(head, Body::default(), protocol, "api", None);
            let limits = PoolLimits { connect_timeout: SECOND, max_connections };
            let response = timeout(SECOND * 60, service.pool.send(&*service, limits, &outgoing)).await.ok()?.ok()?;
            // Return HTTP/2 responses instead of dropping them, so that their streams stay open.
            Some((protocol == Protocol::Http2).then_some(response))
        });
    }
    (requests.join_all().await.iter().flatten().count(), service.accepted.load(Ordering::Relaxed))
}

#[tokio::test(start_paused = true)]
async fn another_connection_is_opened_when_requests_exceed_the_stream_limit() {
    assert_eq!(send_concurrently(ServiceBehavior::TenStreams, None, 25).await, (25, 3));
}

#[tokio::test(start_paused = true)]
async fn the_connection_limit_applies_even_when_all_http2_streams_are_in_use() {
    assert_eq!(send_concurrently(ServiceBehavior::TenStreams, Some(2), 25).await, (20, 2));
}

#[tokio::test(start_paused = true)]
async fn queued_requests_share_the_only_allowed_connection() {
    assert_eq!(send_concurrently(KEEP_ALIVE_BEHAVIOR, Some(1), 8).await, (8, 1));
}

#[tokio::test(start_paused = true)]
async fn queued_requests_do_not_reuse_a_connection_after_a_connection_close_header() {
    let behavior = ServiceBehavior::Responds("HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Length: 0\r\n\r\n");
    assert_eq!(send_concurrently(behavior, Some(1), 8).await, (8, 8));
}

#[tokio::test(start_paused = true)]
async fn per_client_pools_count_toward_the_connection_limit() {
    for behavior in [KEEP_ALIVE_BEHAVIOR, ServiceBehavior::TenStreams] {
        let service = Service::new(behavior);
        let alice = PerClientPools::default();
        let bob = PerClientPools::default();
        let unfinished = service.send_with_connection_limit(&service.pool, Some(&alice)).await.unwrap();
        assert!(service.send_with_connection_limit(&service.pool, Some(&bob)).await.is_none());
        assert!(service.send_with_connection_limit(&service.pool, None).await.is_none());
        assert_eq!(service.accepted.load(Ordering::Relaxed), 1);

        drop(unfinished);
        let started = Instant::now();
        for client in [None, Some(&bob)] {
            assert!(service.send_with_connection_limit(&service.pool, client).await.is_some());
        }
        assert!(started.elapsed() < SECOND * 3);
    }
}

#[tokio::test(start_paused = true)]
async fn an_ntlm_client_keeps_its_connection_between_requests() {
    let service = Service::new(KEEP_ALIVE_BEHAVIOR);
    let alice = PerClientPools::default();
    let authenticated = async {
        for _ in 0..3 {
            assert!(service.send_with_connection_limit(&service.pool, Some(&alice)).await.is_some());
            sleep(SECOND).await;
        }
        assert_eq!(service.accepted.load(Ordering::Relaxed), 1);
    };
    let ((), waiting) = tokio::join!(biased; authenticated, service.send_with_connection_limit(&service.pool, None));
    assert!(waiting.is_some());
}

#[tokio::test(start_paused = true)]
async fn the_connections_of_a_replaced_pool_still_count_toward_the_limit() {
    let service = Service::new(KEEP_ALIVE_BEHAVIOR);
    let unfinished = service.send_with_connection_limit(&service.pool, None).await.unwrap();
    let successor = service.pool.create_replacement_pool();
    assert!(service.send_with_connection_limit(&successor, None).await.is_none());
    drop(unfinished);
    assert!(service.send_with_connection_limit(&successor, None).await.is_some());
}

#[tokio::test(start_paused = true)]
async fn the_only_socket_of_a_device_is_released_within_a_second() {
    let service = Service::new(KEEP_ALIVE_BEHAVIOR);
    assert!(service.send_with_connection_limit(&service.pool, None).await.is_some());
    assert_eq!(service.pool.idle_count(), 1);
    sleep(SECOND).await;
    assert_eq!(service.pool.idle_count(), 0);
}

#[tokio::test(start_paused = true)]
async fn the_only_socket_of_a_busy_device_is_released_every_second() {
    assert_eq!(send_concurrently(KEEP_ALIVE_BEHAVIOR, Some(1), 25).await, (25, 3));
}

//! A pool against services that limit their streams or connections, in virtual time.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use agent_core::mesh::routing::Protocol;
use agent_runtime::env::{BoxFuture, Stream};
use hyper::{Request, Response};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader, DuplexStream, duplex};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::{Body, Connect, OutgoingRequest, Pool, PoolLimits};

const SECOND: Duration = Duration::from_secs(1);

#[derive(Clone, Copy)]
enum Behavior {
    /// HTTP/2 with at most 10 streams, whose responses never end.
    TenStreams,
    /// HTTP/1.1 with this response to every request.
    Responds(&'static str),
}

struct Service {
    behavior: Behavior,
    pool: Pool,
    accepted: AtomicUsize,
}

impl Connect for Service {
    fn connect(&self, _: Duration) -> BoxFuture<'_, Result<Box<dyn Stream>, String>> {
        let (client, server) = duplex(1 << 16);
        self.accepted.fetch_add(1, Ordering::Relaxed);
        match self.behavior {
            Behavior::TenStreams => tokio::spawn(serve_ten_streams(server)),
            Behavior::Responds(response) => tokio::spawn(serve_http1(server, response)),
        };
        Box::pin(async { Ok(Box::new(client) as Box<dyn Stream>) })
    }
}

async fn serve_ten_streams(stream: DuplexStream) {
    let handshake = h2::server::Builder::new().max_concurrent_streams(10).handshake::<_, bytes::Bytes>(stream);
    let (mut connection, mut open) = (handshake.await.unwrap(), Vec::new());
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
async fn send_concurrently(behavior: Behavior, max_connections: Option<usize>, count: usize) -> (usize, usize) {
    let service = Arc::new(Service { behavior, pool: Pool::for_application(), accepted: AtomicUsize::new(0) });
    let protocol = if matches!(behavior, Behavior::TenStreams) { Protocol::Http2 } else { Protocol::Http };
    let mut requests = JoinSet::new();
    for _ in 0..count {
        let service = Arc::clone(&service);
        requests.spawn(async move {
            let head = Request::new(()).into_parts().0;
            let outgoing = OutgoingRequest::new(head, Body::default(), protocol, "api", None);
            let limits = PoolLimits { connect_timeout: SECOND, max_connections };
            let response = timeout(SECOND * 60, service.pool.send(&*service, limits, &outgoing)).await.ok()?.ok()?;
            // Keeping a response keeps its stream open.
            Some((protocol == Protocol::Http2).then_some(response))
        });
    }
    (requests.join_all().await.iter().flatten().count(), service.accepted.load(Ordering::Relaxed))
}

#[tokio::test(start_paused = true)]
async fn requests_beyond_the_stream_limit_of_a_service_use_another_connection() {
    assert_eq!(send_concurrently(Behavior::TenStreams, None, 25).await, (25, 3));
}

#[tokio::test(start_paused = true)]
async fn a_low_stream_limit_does_not_override_the_connection_limit() {
    assert_eq!(send_concurrently(Behavior::TenStreams, Some(2), 25).await, (20, 2));
}

#[tokio::test(start_paused = true)]
async fn queued_requests_share_the_only_allowed_connection() {
    let behavior = Behavior::Responds("HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n");
    assert_eq!(send_concurrently(behavior, Some(1), 8).await, (8, 1));
}

#[tokio::test(start_paused = true)]
async fn queued_requests_do_not_reuse_a_connection_after_connection_close() {
    let behavior = Behavior::Responds("HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Length: 0\r\n\r\n");
    assert_eq!(send_concurrently(behavior, Some(1), 8).await, (8, 8));
}

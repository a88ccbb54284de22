//! Serves one connection as HTTP/1.1 or HTTP/2, depending on its first bytes.

use std::convert::Infallible;
use std::future::poll_fn;
use std::pin::pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::task::{Context, Waker};
use std::time::Duration;

use agent_runtime::env::{BoxFuture, Stream};
use agent_runtime::telemetry::RequestId;
use agent_tls::PrefixedStream;
use bytes::Bytes;
use hyper::body::Incoming;
use hyper::header::CONNECTION;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::upgrade::{self, OnUpgrade};
use hyper::{Request, Response, StatusCode};
use hyper_util::rt::{TokioIo, TokioTimer};
use parking_lot::Mutex;
use tokio::io::AsyncReadExt;
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};

use super::client_stream::ClientStream;
use super::message::sanitize_request_head;
use super::per_client_pools::{PerClientPools, uses_connection_based_auth};
use super::read_turns::{CANCELED_PER_TURN_MAX, TurnStream, read_in_turns};
use super::{
    Body, BoxError, CONNECTION_WINDOW_BYTES, HEAD_BYTES_MAX, STREAM_WINDOW_BYTES, http2_exchange, is_upgrade,
    text_response, with_connection_close,
};
use crate::copy_both_ways;
use crate::counter::ConcurrencyCounter;
use crate::listener::{Caller, Shutdown};
use crate::rare_event::rare_event;

/// How long a connection may wait for its next request. This timeout does not affect requests in flight. A calling
/// proxy's pool closes its idle connections much earlier.
const IDLE_TIMEOUT: Duration = Duration::from_secs(300);

/// How long an idle HTTP/1.1 connection stays open after a shutdown. An immediate close could race with the client's
/// next request, which the client could not safely retry.
const SHUTDOWN_LINGER_TIME: Duration = Duration::from_secs(5);

/// The maximum number of concurrent requests on one HTTP/2 connection.
const STREAMS_MAX: u32 = 1024;

/// The maximum length of a method name, in bytes.
const METHOD_BYTES_MAX: usize = 32;

/// Responds to requests.
pub(crate) trait Handler: Send + Sync {
    /// Responds to one request. A response with `Connection: close` ends the connection gracefully, in both HTTP/1.1
    /// and HTTP/2.
    fn handle(self: Arc<Self>, request: Request<Body>, caller: Caller) -> BoxFuture<'static, Response<Body>>;

    /// Returns the service that the requests are addressed to, for the log. A gateway has none, because it selects a
    /// service for each request.
    fn service(&self) -> Option<String> {
        None
    }

    /// Whether the client is an authenticated proxy, whose HTTP/2 connection carries the requests of many callers. Any
    /// other client loses its connection if it cancels or breaks many requests.
    fn serves_proxy(&self) -> bool {
        false
    }
}

/// The state that the requests of one connection share.
struct Connection {
    handler: Arc<dyn Handler>,
    caller: Caller,
    shutdown: Shutdown,
    close: Notify,
    /// The client's stream, if the client speaks HTTP/1.
    http1: OnceLock<ClientStream>,
    /// Held while an HTTP/2 connection is polled. A stream takes it to queue frames that must leave together.
    polling: Mutex<()>,
    requests: AtomicU64,
    /// The upstream connection pools that only this client uses. They are set once the client starts to authenticate
    /// with NTLM or Negotiate.
    private: OnceLock<PerClientPools>,
    /// An accepted upgrade: (client side, upstream side, response body). The body is kept because it owns resources
    /// that the tunnel still needs, such as the lease on the upstream connection.
    tunnel: Mutex<Option<(OnUpgrade, OnUpgrade, Body)>>,
}

/// Serves requests until the client closes the connection, or until it is idle after `shutdown`. A client that does not
/// speak HTTP gets no response. Dropping the future aborts all requests and any upgraded connection.
pub(crate) async fn serve(stream: Box<dyn Stream>, caller: Caller, handler: Arc<dyn Handler>, shutdown: Shutdown) {
    let Ok(Some(stream)) = timeout(IDLE_TIMEOUT, sniff_http_stream(stream)).await else { return };
    let connection = Arc::new(Connection {
        handler,
        caller,
        shutdown,
        close: Notify::new(),
        http1: OnceLock::new(),
        polling: Mutex::default(),
        requests: AtomicU64::new(0),
        private: OnceLock::new(),
        tunnel: Mutex::default(),
    });
    // Box both futures, so that a connection reserves no memory for the HTTP version that it does not use.
    let served = match stream.first.starts_with(b"PRI ") {
        true => Box::pin(read_in_turns(stream, |stream| connection.serve_http2(stream))).await.map_err(BoxError::from),
        false => Box::pin(connection.serve_http1(stream)).await.map_err(BoxError::from),
    };
    if let Err(error) = served {
        tracing::debug!(%error, "HTTP connection of the proxy failed");
    }
}

/// Reads until the first word of the stream is complete. Returns `None` if that word cannot be an HTTP method.
async fn sniff_http_stream(mut stream: Box<dyn Stream>) -> Option<PrefixedStream> {
    let mut first = Vec::with_capacity(1024);
    loop {
        stream.read_buf(&mut first).await.ok().filter(|length| *length > 0)?;
        match first.trim_ascii_start().iter().find(|byte| !byte.is_ascii_graphic()) {
            Some(b' ') => return Some(PrefixedStream { first: first.into(), stream }),
            None if first.len() <= METHOD_BYTES_MAX => {}
            _ => return None,
        }
    }
}

impl Connection {
    async fn serve_http1(self: Arc<Self>, stream: PrefixedStream) -> hyper::Result<()> {
        let stream = self.http1.get_or_init(|| ClientStream::new(Box::new(stream)));
        let served = tokio::select! {
            biased;
            served = self.serve_http1_requests(stream.clone()) => served,
            () = stream.until_client_is_gone() => return Ok(()),
        };
        let tunnel = self.tunnel.lock().take().filter(|_| served.is_ok());
        match tunnel {
            Some((client, upstream, _held)) => {
                copy_both_ways(TokioIo::new(client.await?), TokioIo::new(upstream.await?)).await;
            }
            None => stream.clone().discard_rest_of_request().await,
        }
        served
    }

    /// Serves requests until the connection ends or switches protocols.
    async fn serve_http1_requests(self: &Arc<Self>, stream: ClientStream) -> hyper::Result<()> {
        let respond = |request: Request<Incoming>| {
            let connection = Arc::clone(self);
            async move { Ok::<_, Infallible>(connection.respond(request.map(Body::from)).await) }
        };
        let connection = http1::Builder::new()
            .half_close(true)
            .timer(TokioTimer::new())
            .header_read_timeout(IDLE_TIMEOUT)
            .max_buf_size(HEAD_BYTES_MAX)
            .preserve_header_case(true)
            .auto_date_header(false)
            .serve_connection(TokioIo::new(stream), service_fn(respond));
        let mut connection = pin!(connection.with_upgrades());
        let lingered = async {
            self.shutdown.until_requested().await;
            sleep(SHUTDOWN_LINGER_TIME).await;
        };
        tokio::select! {
            biased;
            served = connection.as_mut() => served,
            () = rare_event(lingered) => {
                connection.as_mut().graceful_shutdown();
                connection.await
            }
        }
    }

    async fn accept_streams(
        self: &Arc<Self>,
        connection: &mut h2::server::Connection<TurnStream, Bytes>,
        in_flight: &Arc<ConcurrencyCounter>,
    ) -> Result<(), h2::Error> {
        let mut poll_accept = |cx: &mut Context<'_>| {
            let _polling = self.polling.lock();
            connection.poll_accept(cx)
        };
        while let Some((request, mut responder)) = poll_fn(&mut poll_accept).await.transpose()? {
            // A burst of canceled requests must not reach the service, which may close its connection too.
            if responder.poll_reset(&mut Context::from_waker(Waker::noop())).is_ready() {
                continue;
            }
            let shared = Arc::clone(self);
            let slot = in_flight.try_acquire_slot(None);
            tokio::spawn(async move {
                let respond = |request| Arc::clone(&shared).respond(request);
                if let Err(error) = http2_exchange::exchange(request, responder, &shared.polling, respond).await {
                    tracing::debug!(%error, "HTTP/2 stream of the proxy failed");
                }
                drop(slot);
            });
        }
        Ok(())
    }

    async fn serve_http2(self: Arc<Self>, stream: TurnStream) -> Result<(), h2::Error> {
        let in_flight = Arc::<ConcurrencyCounter>::default();
        let mut builder = h2::server::Builder::new();
        if self.handler.serves_proxy() {
            builder.max_pending_accept_reset_streams(CANCELED_PER_TURN_MAX).max_local_error_reset_streams(None);
        }
        let handshake = builder
            .initial_window_size(STREAM_WINDOW_BYTES)
            .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
            .max_send_buffer_size(HEAD_BYTES_MAX)
            .max_header_list_size(HEAD_BYTES_MAX as u32)
            .max_concurrent_streams(STREAMS_MAX)
            .handshake(stream);
        let mut connection = timeout(IDLE_TIMEOUT, handshake).await.map_err(|_| h2::Reason::SETTINGS_TIMEOUT)??;
        tokio::select! {
            biased;
            served = self.accept_streams(&mut connection, &in_flight) => return served,
            () = self.shutdown.until_requested() => {}
            () = self.close.notified() => {}
            () = self.until_idle() => {}
        }
        connection.graceful_shutdown();
        // A graceful shutdown waits for the client, which may never respond. Wait until no request is in flight and
        // then for another `IDLE_TIMEOUT`. If there is still no request in flight, give up on the client.
        let abandoned = async {
            loop {
                drop(in_flight.acquire_slot(Some(1)).await);
                sleep(IDLE_TIMEOUT).await;
                if in_flight.count() == 0 {
                    return;
                }
            }
        };
        tokio::select! {
            biased;
            served = self.accept_streams(&mut connection, &in_flight) => served,
            () = abandoned => Ok(()),
        }
    }

    /// Resolves when no request has started for a whole `IDLE_TIMEOUT`.
    async fn until_idle(&self) {
        loop {
            let before = self.requests.load(Ordering::Relaxed);
            sleep(IDLE_TIMEOUT).await;
            if self.requests.load(Ordering::Relaxed) == before {
                return;
            }
        }
    }

    async fn respond(self: Arc<Self>, request: Request<Body>) -> Response<Body> {
        let mut response = match self.validate_request(request) {
            Ok((request, client)) => {
                let response = self.handle_with_request_id(request).await;
                if response.status() == StatusCode::SWITCHING_PROTOCOLS {
                    return self.switch_protocols(client, response);
                }
                response
            }
            Err(why) => with_connection_close(text_response(StatusCode::BAD_REQUEST, why)),
        };
        if self.shutdown.is_requested() || self.is_early_rejection(response.status()) {
            response = with_connection_close(response);
        }
        if response.headers().contains_key(CONNECTION) {
            self.close.notify_one();
        }
        if let Some(stream) = self.http1.get() {
            response.body_mut().set_backpressure(stream.backpressure());
        }
        response
    }

    /// Whether a response with `status` rejects a request that the client is still sending. The client may then omit
    /// the rest of the request, so the connection cannot be reused.
    ///
    /// Always false for a client that uses NTLM or Negotiate. Such a client must keep its connection, so it sends the
    /// rest.
    fn is_early_rejection(&self, status: StatusCode) -> bool {
        !status.is_success()
            && self.private.get().is_none()
            && self.http1.get().is_some_and(ClientStream::has_partial_request)
    }

    /// Passes a request to the handler. If debug logging is enabled, gives the request an ID that appears in each of its
    /// log lines. The path may contain secrets, so only the access log has it, which the operator must enable.
    fn handle_with_request_id(&self, request: Request<Body>) -> BoxFuture<'static, Response<Body>> {
        let handler = Arc::clone(&self.handler);
        let Some(id) = RequestId::generate() else { return handler.handle(request, self.caller) };
        let to = handler.service();
        let method = request.method().clone();
        let response = handler.handle(request, self.caller);
        id.scope(async move {
            let response = response.await;
            tracing::debug!(to, %method, status = response.status().as_u16(), "Proxied request finished");
            response
        })
    }

    /// Validates a request. If the request asks for an upgrade, also returns the client's side of the upgrade.
    fn validate_request(&self, request: Request<Body>) -> Result<(Request<Body>, Option<OnUpgrade>), &'static str> {
        let number = self.requests.fetch_add(1, Ordering::Relaxed);
        if self.http1.get().is_some_and(|stream| stream.has_ambiguous_length(number)) {
            return Err("the request has both Content-Length and Transfer-Encoding");
        }
        let (mut head, body) = request.into_parts();
        sanitize_request_head(&mut head)?;
        if self.private.get().is_some() || uses_connection_based_auth(&head.headers) {
            head.extensions.insert(self.private.get_or_init(PerClientPools::default).clone());
        }
        let client = head.extensions.remove::<OnUpgrade>().filter(|_| is_upgrade(&head));

        Ok((Request::from_parts(head, body), client))
    }

    fn switch_protocols(&self, client: Option<OnUpgrade>, mut response: Response<Body>) -> Response<Body> {
        let Some(client) = client else {
            return text_response(
                StatusCode::BAD_GATEWAY,
                "the service switched protocols although the client did not ask",
            );
        };
        let upstream = upgrade::on(&mut response);
        *self.tunnel.lock() = Some((client, upstream, std::mem::take(response.body_mut())));
        response
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncWriteExt, duplex};
    use tokio::time::Instant;

    use super::*;

    /// A handler that responds after an hour.
    struct SlowHandler;

    impl Handler for SlowHandler {
        fn handle(self: Arc<Self>, _: Request<Body>, _: Caller) -> BoxFuture<'static, Response<Body>> {
            Box::pin(async {
                sleep(Duration::from_secs(3600)).await;
                text_response(StatusCode::OK, "done")
            })
        }
    }

    /// Counts its requests.
    struct CountingHandler(bool, AtomicU64);

    impl Handler for CountingHandler {
        fn handle(self: Arc<Self>, request: Request<Body>, caller: Caller) -> BoxFuture<'static, Response<Body>> {
            self.1.fetch_add(1, Ordering::Relaxed);
            Arc::new(SlowHandler).handle(request, caller)
        }

        fn serves_proxy(&self) -> bool {
            self.0
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_burst_of_canceled_requests_closes_only_the_connection_of_a_visitor() {
        let mut sent = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0".to_vec();
        for id in (1..=40_001_u32).step_by(2) {
            sent.extend([&b"\0\0\x06\x01\x05"[..], &id.to_be_bytes(), b"\x82\x86\x84\x01\x01a"].concat());
            if id < 40_001 {
                sent.extend([&b"\0\0\x04\x03\0"[..], &id.to_be_bytes(), b"\0\0\0\x08"].concat());
            }
        }
        for is_proxy in [true, false] {
            let (mut client, server) = duplex(sent.len());
            let (_guard, shutdown) = Shutdown::channel();
            client.write_all(&sent).await.unwrap();
            let handler = Arc::new(CountingHandler(is_proxy, AtomicU64::new(0)));
            let served = serve(Box::new(server), Caller::default(), handler.clone(), shutdown);
            assert_eq!(timeout(Duration::from_secs(60), served).await.is_err(), is_proxy);
            assert!((u64::from(is_proxy)..20).contains(&handler.1.load(Ordering::Relaxed)));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn an_idle_client_is_disconnected() {
        let preface = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";
        for sent in [&b""[..], b"GET", b"GET / HTTP/1.1\r\nHost", &preface[..6], preface] {
            let (mut client, server) = duplex(4096);
            let (_guard, shutdown) = Shutdown::channel();
            client.write_all(sent).await.unwrap();
            let served = serve(Box::new(server), Caller::default(), Arc::new(SlowHandler), shutdown);
            assert!(timeout(IDLE_TIMEOUT * 3, served).await.is_ok(), "{}", sent.escape_ascii());
        }
    }

    #[tokio::test(start_paused = true)]
    async fn the_response_timeout_is_shorter_if_a_client_half_closes_late() {
        for (closes_after, ends_after) in [(0, 15), (5, 6)] {
            let (mut client, server) = duplex(4096);
            let (_guard, shutdown) = Shutdown::channel();
            let started = Instant::now();
            let served = tokio::spawn(serve(Box::new(server), Caller::default(), Arc::new(SlowHandler), shutdown));
            client.write_all(b"GET / HTTP/1.1\r\n\r\n").await.unwrap();
            sleep(Duration::from_secs(closes_after)).await;
            client.shutdown().await.unwrap();
            served.await.unwrap();
            assert_eq!(started.elapsed().as_secs(), ends_after);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_reset_http2_stream_cancels_its_request() {
        let (client, server) = duplex(4096);
        let (_guard, shutdown) = Shutdown::channel();
        let started = Instant::now();
        let handler = Arc::new(SlowHandler);
        tokio::spawn(serve(Box::new(server), Caller::default(), handler.clone(), shutdown));
        let (mut sender, connection) = h2::client::handshake(client).await.unwrap();
        tokio::spawn(connection);
        let request = sender.send_request(Request::get("http://api/").body(()).unwrap(), true).unwrap();
        sleep(Duration::from_secs(1)).await;
        drop((request, sender));
        while Arc::strong_count(&handler) > 1 {
            sleep(Duration::from_secs(1)).await;
        }
        assert!(started.elapsed() < IDLE_TIMEOUT);
    }

    #[tokio::test(start_paused = true)]
    async fn the_idle_timeout_does_not_interrupt_a_slow_http2_request() {
        let (client, server) = duplex(4096);
        let (_guard, shutdown) = Shutdown::channel();
        let started = Instant::now();
        tokio::spawn(serve(Box::new(server), Caller::default(), Arc::new(SlowHandler), shutdown));
        let (mut sender, connection) = h2::client::handshake(client).await.unwrap();
        tokio::spawn(connection);
        let (response, _) = sender.send_request(Request::get("http://api/").body(()).unwrap(), true).unwrap();
        assert_eq!(response.await.unwrap().status(), StatusCode::OK);
        assert!(started.elapsed() > IDLE_TIMEOUT * 3);
    }
}

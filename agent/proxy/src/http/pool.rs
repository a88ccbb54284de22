//! A pool of HTTP connections to one address.

use std::error::Error as _;
use std::sync::{Arc, Weak};
use std::time::Duration;

use agent_mesh_rules::routing::{AttemptOutcome, Protocol, is_idempotent};
use agent_runtime::env::{BoxFuture, Stream};
use hyper::body::{Body as _, Incoming};
use hyper::client::conn::{TrySendError, http2};
use hyper::header::{CONTENT_LENGTH, HOST, HeaderValue, TRANSFER_ENCODING};
use hyper::http::request::Parts;
use hyper::{Request, Response, StatusCode, Uri, Version};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep};
use tokio_util::io::InspectReader;

use super::connection_limit::ConnectionLimiter;
use super::http1_client::{Http1Sender, open_http1};
use super::message::{is_grpc, sanitize_response_head};
use super::multiplexed::Http2Connection;
use super::per_client_pools::PerClientPools;
use super::replay::RecordedBody;
use super::{Body, Deadline, host, is_upgrade, text_response, with_connection_close};
use crate::counter::ConcurrencySlot;

/// The maximum number of concurrent requests per HTTP/2 connection. A server may set a lower limit.
pub(crate) const STREAMS_PER_CONNECTION: usize = 100;

/// The idle timeout of pooled connections. An unused connection is closed after at least this time, and at most twice
/// this time.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);

/// A service with a connection limit up to this has few sockets, which its users outside the mesh need too. Its
/// HTTP/1.1 connections have the shorter timeout, and a limited lifetime, so that even a busy one makes way.
const FEW_SOCKETS_MAX: usize = 16;
const IDLE_TIMEOUT_WITH_FEW_SOCKETS: Duration = Duration::from_millis(250);
const LIFETIME_WITH_FEW_SOCKETS: Duration = Duration::from_secs(1);

/// The maximum number of times that a request is resent after a pooled connection turned out to be closed.
const RESENDS_MAX: usize = 2;

/// How long an idle connection stays reserved for a client that uses NTLM or Negotiate. During this time, the
/// connection is not closed to make room for other requests. These schemes need several requests on one connection to
/// authenticate.
const CONNECTION_RESERVATION_PERIOD: Duration = Duration::from_secs(2);

const WARNING_INTERVAL: Duration = Duration::from_secs(5);

/// Opens connections to one address.
pub(crate) trait Connect: Send + Sync {
    /// Opens a connection. `timeout` limits the TCP connection attempt.
    fn connect(&self, timeout: Duration) -> BoxFuture<'_, Result<Box<dyn Stream>, String>>;
}

/// The limits on the connections of a pool. They can change at any time, so each request supplies them.
#[derive(Clone, Copy)]
pub(crate) struct PoolLimits {
    pub connect_timeout: Duration,
    /// The maximum number of open connections. At this limit, a request waits for a free connection.
    pub max_connections: Option<usize>,
}

/// A request that may be sent several times.
pub(crate) struct OutgoingRequest {
    head: Parts,
    /// The body, which is recorded as it streams so that it can be sent again. `None` if the body is empty.
    body: Option<RecordedBody>,
    is_http2: bool,
}

impl OutgoingRequest {
    /// Prepares a request in the HTTP version that the service's `protocol` specifies. If the request has no host,
    /// `service` is used as the host.
    ///
    /// The version is chosen here because the service's own proxy may just forward TCP bytes. Such a proxy cannot
    /// convert between HTTP versions.
    pub fn new(
        mut head: Parts,
        body: Body,
        protocol: Protocol,
        service: &str,
        deadline: Option<&Deadline>,
    ) -> OutgoingRequest {
        let is_http2 = !is_upgrade(&head) && (protocol == Protocol::Http2 || is_grpc(&head));
        if host(&head).is_empty() {
            head.headers.insert(HOST, HeaderValue::try_from(service).unwrap_or(HeaderValue::from_static("localhost")));
        }
        let activity = deadline.map(|deadline| deadline.activity().clone());
        OutgoingRequest { head, body: (!body.is_end_stream()).then(|| RecordedBody::new(body, activity)), is_http2 }
    }

    pub(crate) fn is_http2(&self) -> bool {
        self.is_http2
    }

    /// The client's own connection pools, if the client must not share connections with other clients.
    pub(crate) fn per_client_pools(&self) -> Option<&PerClientPools> {
        self.head.extensions.get()
    }

    /// Whether the whole body is still available for another attempt.
    pub(crate) fn can_resend(&self) -> bool {
        self.body.as_ref().is_none_or(RecordedBody::can_replay)
    }

    /// Whether an attempt failed because the client aborted the request body or sent a malformed one.
    pub(crate) fn is_aborted(&self) -> bool {
        self.body.as_ref().is_some_and(RecordedBody::has_failed)
    }

    /// Whether part of the body has yet to be read from the client.
    pub(crate) fn is_uploading(&self) -> bool {
        self.body.as_ref().is_some_and(|body| !body.has_ended())
    }

    fn is_idempotent(&self) -> bool {
        is_idempotent(self.head.method.as_str())
    }

    fn build_request(&self) -> Result<Request<Body>, String> {
        let mut head = self.head.clone();
        let body = match &self.body {
            Some(recording) => recording.replay().ok_or("the request body is too large to send again")?.into(),
            None => Body::default(),
        };
        if self.is_http2 {
            let target = head.uri.path_and_query().cloned().ok_or("the request has no path")?;
            let uri = Uri::builder().scheme("http").authority(host(&head)).path_and_query(target).build();
            head.uri = uri.map_err(|error| format!("the Host header is invalid: {error}"))?;
            head.headers.remove(HOST);
        } else if self.body.is_some() && !head.headers.contains_key(CONTENT_LENGTH) {
            // Without this header, hyper would drop the body of a GET request.
            head.headers.insert(TRANSFER_ENCODING, HeaderValue::from_static("chunked"));
        }
        head.version = if self.is_http2 { Version::HTTP_2 } else { Version::HTTP_11 };
        Ok(Request::from_parts(head, body))
    }
}

/// Rate-limits the warnings about one service, because an outage fails every request.
#[derive(Default)]
pub(crate) struct WarningRateLimiter(Mutex<Option<Instant>>);

impl WarningRateLimiter {
    pub fn try_acquire(&self) -> bool {
        let mut last = self.0.lock();
        let is_due = last.is_none_or(|last| last.elapsed() >= WARNING_INTERVAL);
        if is_due {
            *last = Some(Instant::now());
        }
        is_due
    }
}

/// Why an attempt got no response.
pub(crate) struct AttemptFailure {
    pub outcome: AttemptOutcome,
    pub error: String,
}

impl AttemptFailure {
    pub fn unreachable(error: String) -> AttemptFailure {
        AttemptFailure { outcome: AttemptOutcome::ConnectFailure, error }
    }

    /// The service may have received the request, so only an idempotent one may fail over.
    pub fn silent_link(outgoing: &OutgoingRequest) -> AttemptFailure {
        let outcome = if outgoing.is_idempotent() { AttemptOutcome::ConnectFailure } else { AttemptOutcome::Reset };
        AttemptFailure { outcome, error: "the service's datacenter has stopped responding".to_owned() }
    }

    /// Logs the failure and converts it to a response. The response omits the details, because a gateway's clients must
    /// not learn addresses.
    pub fn into_response(self, service: &str, outgoing: &OutgoingRequest, log: &WarningRateLimiter) -> Response<Body> {
        if outgoing.is_aborted() {
            return with_connection_close(text_response(
                StatusCode::BAD_REQUEST,
                "the request body is incomplete or malformed",
            ));
        }
        if log.try_acquire() {
            tracing::warn!(service, error = self.error, "could not forward a request");
        }
        match self.outcome {
            AttemptOutcome::Reset => text_response(StatusCode::BAD_GATEWAY, "the service sent no valid response"),
            _ => text_response(StatusCode::SERVICE_UNAVAILABLE, "no instance of the service is reachable"),
        }
    }

    fn from_send_error(error: &TrySendError<Request<Body>>) -> AttemptFailure {
        // A request is safe to resend if it failed because of a graceful (`NO_ERROR`) GOAWAY frame. Such a frame ends
        // only the streams that the server has not processed.
        let is_unprocessed = |cause: &h2::Error| match cause.reason() {
            Some(h2::Reason::REFUSED_STREAM) => cause.is_remote(),
            Some(h2::Reason::NO_ERROR) => cause.is_remote() && cause.is_go_away(),
            _ => false,
        };
        let cause = error.error().source();
        let is_refused =
            error.message().is_some() || cause.and_then(|cause| cause.downcast_ref()).is_some_and(is_unprocessed);
        AttemptFailure {
            outcome: if is_refused { AttemptOutcome::Refused } else { AttemptOutcome::Reset },
            error: cause.map_or_else(|| error.error().to_string(), |cause| format!("{}: {cause}", error.error())),
        }
    }
}

/// A pool of reusable connections. Dropping the pool closes each connection after its last response.
pub(crate) struct Pool {
    connections: Arc<Mutex<Connections>>,
    /// Locked while a new HTTP/2 connection is being opened, so that concurrent requests wait and share that
    /// connection.
    ///
    /// The value inside is the last failed attempt to open one: its time and its error.
    opening: tokio::sync::Mutex<Option<(Instant, String)>>,
    limiter: Arc<ConnectionLimiter>,
    /// A non-idempotent request does not reuse an HTTP/1.1 connection that has been idle for longer than this. The
    /// service may be about to close such a connection.
    reuse_limit: Option<Duration>,
    /// Whether the pool belongs to one client, which needs the same connection for its next request.
    is_private: bool,
}

/// Identifies a pool without keeping its connections open.
pub(super) struct PoolId(Weak<Mutex<Connections>>);

impl PoolId {
    pub fn refers_to(&self, pool: &Pool) -> bool {
        self.0.as_ptr() == Arc::as_ptr(&pool.connections)
    }
}

#[derive(Default)]
pub(super) struct Connections {
    /// The idle HTTP/1.1 connections, the most recently used one last.
    idle: Vec<(Instant, Http1Sender)>,
    /// The HTTP/2 connections. Each request in flight holds a reference.
    shared: Vec<(Instant, Arc<Http2Connection>, Option<ConcurrencySlot>)>,
    /// Signals that a connection was added to `idle`.
    returned: Arc<Notify>,
    /// How long an idle connection stays reserved for this pool.
    ///
    /// Several pools share one connection limit. At the limit, a waiting request frees a slot by closing an idle
    /// connection in any of those pools. It does not close a connection that is still reserved.
    reservation: Duration,
    has_reaper: bool,
    has_few_sockets: bool,
}

/// A connection that one request uses.
enum ConnectionLease {
    /// An HTTP/1.1 connection, which returns to the pool when the lease is dropped.
    Http1(Option<Http1Sender>, Weak<Mutex<Connections>>),
    Http2(Arc<Http2Connection>),
}

/// A resource that is available to an HTTP/1.1 request: an existing connection, or a slot for a new one.
enum ConnectionOrSlot {
    Connection(ConnectionLease),
    /// A slot under the connection limit. The request may open a new connection.
    Slot(Option<ConcurrencySlot>),
}

impl Drop for ConnectionLease {
    fn drop(&mut self) {
        if let ConnectionLease::Http1(sender, pool) = self
            && let (Some(sender), Some(pool)) = (sender.take().filter(|sender| !sender.is_closed()), pool.upgrade())
        {
            let mut connections = pool.lock();
            if connections.has_few_sockets && sender.opened.elapsed() >= LIFETIME_WITH_FEW_SOCKETS {
                return;
            }
            connections.idle.push((Instant::now(), sender));
            connections.returned.notify_waiters();
            connections.start_idle_connection_reaper(&pool);
        }
    }
}

impl Default for Pool {
    fn default() -> Pool {
        Pool::new(Arc::default(), None, false)
    }
}

impl Pool {
    fn new(limiter: Arc<ConnectionLimiter>, reuse_limit: Option<Duration>, is_private: bool) -> Pool {
        let reservation = if is_private { CONNECTION_RESERVATION_PERIOD } else { Duration::ZERO };
        let connections = Arc::new(Mutex::new(Connections { reservation, ..Connections::default() }));
        limiter.add_pool(&connections);
        Pool { connections, opening: Default::default(), limiter, reuse_limit, is_private }
    }

    /// Creates a pool for connections to an application. Non-idempotent requests reuse only recently used connections,
    /// because many applications close a connection after 2 to 5 idle seconds, and that close could race with such a
    /// request.
    pub(crate) fn for_application_server() -> Pool {
        Pool::new(Arc::default(), Some(Duration::from_secs(1)), false)
    }

    /// Creates an empty pool that replaces this one. The connections of both pools count toward one limit.
    pub(crate) fn create_replacement_pool(&self) -> Pool {
        Pool::new(Arc::clone(&self.limiter), self.reuse_limit, self.is_private)
    }

    /// Creates a per-client pool, which only one client uses. The new pool shares its connection limit with `self`.
    pub(super) fn new_per_client_pool(&self) -> Pool {
        Pool::new(Arc::clone(&self.limiter), None, true)
    }

    pub(super) fn id(&self) -> PoolId {
        PoolId(Arc::downgrade(&self.connections))
    }

    /// Whether any request waits because of the connection limit.
    pub(crate) fn has_waiting_requests(&self) -> bool {
        self.limiter.queued.count() > 0
    }

    /// The number of idle HTTP/1.1 connections.
    pub(crate) fn idle_count(&self) -> usize {
        self.connections.lock().idle.len()
    }

    /// Closes idle HTTP/1.1 connections, oldest first, until at most `keep` remain. Returns the number that remain.
    pub fn trim(&self, keep: usize) -> usize {
        let idle = &mut self.connections.lock().idle;
        idle.drain(..idle.len().saturating_sub(keep));
        idle.len()
    }

    /// Sends a request. If a pooled connection turns out to be closed, the request is sent again only if it is
    /// idempotent or is known not to have been processed.
    pub async fn send(
        &self,
        to: &dyn Connect,
        limits: PoolLimits,
        outgoing: &OutgoingRequest,
    ) -> Result<Response<Body>, AttemptFailure> {
        let private = outgoing.per_client_pools().map(|pools| pools.get_or_create_own_pool_for(self));
        let pool = private.as_deref().unwrap_or(self);
        let mut resends = 0;
        loop {
            let (lease, is_reused) =
                pool.lease_connection(to, limits, outgoing, resends > 0).await.map_err(AttemptFailure::unreachable)?;
            let failure = match send_on_leased_connection(lease, outgoing).await {
                Ok(response) => return Ok(response),
                Err(failure) => failure,
            };
            let is_safe =
                failure.outcome == AttemptOutcome::Refused || is_reused && resends == 0 && outgoing.is_idempotent();
            if !is_safe || resends == RESENDS_MAX || !outgoing.can_resend() {
                return Err(failure);
            }
            resends += 1;
        }
    }

    /// Returns a connection for a request, and whether the connection has been used before.
    async fn lease_connection(
        &self,
        to: &dyn Connect,
        limits: PoolLimits,
        outgoing: &OutgoingRequest,
        is_resend: bool,
    ) -> Result<(ConnectionLease, bool), String> {
        if outgoing.is_http2 {
            return match self.lease_http2(limits) {
                Some(lease) => Ok((lease, true)),
                None => Ok((Box::pin(self.open_http2(to, limits)).await?, false)),
            };
        }
        self.connections.lock().has_few_sockets =
            self.reuse_limit.is_some() && limits.max_connections.is_some_and(|limit| limit <= FEW_SOCKETS_MAX);
        // With a connection limit, requests normally wait their turn in the limiter's queue. A request to a
        // per-client pool may take one of that pool's connections without waiting, because no other client could use it
        // anyway.
        let may_skip_queue = !is_resend && (self.is_private || limits.max_connections.is_none());
        let idle = may_skip_queue.then(|| self.lease_pooled_http1_connection(outgoing, self.is_private)).flatten();
        let available = match (idle, limits.max_connections) {
            (Some(lease), _) => ConnectionOrSlot::Connection(lease),
            (None, Some(limit)) => Box::pin(self.wait_in_queue(limit, outgoing)).await?,
            (None, None) => ConnectionOrSlot::Slot(self.limiter.open.try_acquire_slot(None)),
        };
        match available {
            ConnectionOrSlot::Connection(lease) => Ok((lease, true)),
            ConnectionOrSlot::Slot(slot) => {
                let stream = hold_slot_until_closed(to.connect(limits.connect_timeout).await?, slot);
                let sender = Box::pin(open_http1(stream)).await.map_err(|error| error.to_string())?;
                Ok((ConnectionLease::Http1(Some(sender), Arc::downgrade(&self.connections)), false))
            }
        }
    }

    /// Takes the most recently used idle HTTP/1.1 connection. If `accepts_busy` is set, the connection may still be
    /// finishing its last exchange.
    fn lease_pooled_http1_connection(&self, outgoing: &OutgoingRequest, accepts_busy: bool) -> Option<ConnectionLease> {
        let mut connections = self.connections.lock();
        connections.idle.retain(|(_, sender)| !sender.is_closed());
        let newest_ready = connections.idle.iter().rposition(|(_, sender)| sender.is_ready());
        let newest = newest_ready.or(connections.idle.len().checked_sub(1).filter(|_| accepts_busy))?;
        let (used, sender) = connections.idle.remove(newest);
        let is_stale = !outgoing.is_idempotent() && self.reuse_limit.is_some_and(|limit| used.elapsed() > limit);
        (!is_stale).then(|| ConnectionLease::Http1(Some(sender), Arc::downgrade(&self.connections)))
    }

    /// Waits until an HTTP/1.1 connection is free, or fewer than `limit` connections are open.
    async fn wait_in_queue(&self, limit: usize, outgoing: &OutgoingRequest) -> Result<ConnectionOrSlot, &'static str> {
        let available = async {
            tokio::select! {
                biased;
                lease = self.next_free_connection(outgoing) => ConnectionOrSlot::Connection(lease),
                slot = self.limiter.acquire_slot_with_eviction(limit) => ConnectionOrSlot::Slot(Some(slot)),
            }
        };
        self.limiter.wait_in_queue(available).await
    }

    async fn next_free_connection(&self, outgoing: &OutgoingRequest) -> ConnectionLease {
        let returned = Arc::clone(&self.connections.lock().returned);
        loop {
            let notified = returned.notified();
            let Some(mut lease) = self.lease_pooled_http1_connection(outgoing, true) else {
                notified.await;
                continue;
            };
            // Discard the connection if it fails to become ready, as happens after a response with `Connection: close`.
            if let ConnectionLease::Http1(sender, _) = &mut lease
                && let Some(open) = sender
                && open.ready().await.is_err()
            {
                *sender = None;
                continue;
            }
            return lease;
        }
    }

    /// Returns an HTTP/2 connection with capacity for another request. If all connections are full and no new one may
    /// be opened, returns the least used connection, which queues the request.
    fn lease_http2(&self, limits: PoolLimits) -> Option<ConnectionLease> {
        let shared = &mut self.connections.lock().shared;
        shared.retain(|(_, connection, _)| !connection.sender.is_closed());
        let requests = |index: &usize| Arc::strong_count(&shared[*index].1) - 1;
        let is_at_limit = limits.max_connections.is_some_and(|limit| self.limiter.open.count() >= limit);
        let with_room = (0..shared.len()).find(|index| requests(index) < shared[*index].1.capacity());
        let index = with_room.or_else(|| (0..shared.len()).min_by_key(requests).filter(|_| is_at_limit))?;
        let (used, connection, _) = &mut shared[index];
        *used = Instant::now();
        Some(ConnectionLease::Http2(Arc::clone(connection)))
    }

    async fn open_http2(&self, to: &dyn Connect, limits: PoolLimits) -> Result<ConnectionLease, String> {
        let queued = Instant::now();
        let mut last_failure = self.opening.lock().await;
        if let Some(lease) = self.lease_http2(limits) {
            return Ok(lease);
        }
        // If another request's connection attempt failed while this request was queued, return the same error.
        // Otherwise, each queued request would make its own attempt, and they would time out one after another.
        if let Some((_, error)) = last_failure.as_ref().filter(|(at, _)| *at > queued) {
            return Err(error.clone());
        }
        let opened = async {
            let slot = match limits.max_connections {
                Some(limit) => Some(self.limiter.wait_in_queue(self.limiter.acquire_slot_with_eviction(limit)).await?),
                None => self.limiter.open.try_acquire_slot(None),
            };
            let started = Instant::now();
            let stream = to.connect(limits.connect_timeout).await?;
            Ok::<_, String>((Arc::new(Http2Connection::open(stream, started.elapsed()).await?), slot))
        };
        let (opened, slot) = opened.await.inspect_err(|error| *last_failure = Some((Instant::now(), error.clone())))?;
        let mut connections = self.connections.lock();
        connections.shared.push((Instant::now(), Arc::clone(&opened), slot));
        connections.start_idle_connection_reaper(&self.connections);
        Ok(ConnectionLease::Http2(opened))
    }
}

impl Connections {
    fn http1_idle_timeout(&self) -> Duration {
        if self.has_few_sockets { IDLE_TIMEOUT_WITH_FEW_SOCKETS } else { IDLE_TIMEOUT }
    }

    /// Closes the oldest connection that is neither in use nor reserved. Returns whether there was one.
    pub(super) fn close_one_unused(&mut self) -> bool {
        let is_free = |used: &Instant| used.elapsed() >= self.reservation;
        if let Some(index) = self.idle.iter().position(|(used, sender)| is_free(used) && sender.is_ready()) {
            self.idle.remove(index);
            return true;
        }
        let unused = self.shared.iter().position(|(used, connection, _)| {
            connection.sender.is_closed() || is_free(used) && Arc::strong_count(connection) == 1
        });
        unused.map(|index| self.shared.remove(index)).is_some()
    }

    /// Starts the task that closes unused connections. The task ends with the last connection, so an idle proxy has no
    /// timer.
    fn start_idle_connection_reaper(&mut self, pool: &Arc<Mutex<Connections>>) {
        // Check that a runtime is available, because a lease may be dropped while the runtime shuts down.
        if self.has_reaper || tokio::runtime::Handle::try_current().is_err() {
            return;
        }
        self.has_reaper = true;
        let pool = Arc::downgrade(pool);
        let interval = self.http1_idle_timeout();
        tokio::spawn(async move {
            loop {
                sleep(interval).await;
                if !pool.upgrade().is_some_and(|pool| pool.lock().close_expired_connections()) {
                    return;
                }
            }
        });
    }

    /// Closes the connections that have been unused for too long. Returns whether any connection remains.
    fn close_expired_connections(&mut self) -> bool {
        let timeout = self.http1_idle_timeout();
        self.idle.retain(|(used, _)| used.elapsed() < timeout);
        self.shared.retain(|(used, sender, _)| used.elapsed() < IDLE_TIMEOUT || Arc::strong_count(sender) > 1);
        self.has_reaper = !self.idle.is_empty() || !self.shared.is_empty();
        self.has_reaper
    }
}

/// Makes a connection count toward its pool's limit until the connection is closed.
fn hold_slot_until_closed(stream: Box<dyn Stream>, slot: Option<ConcurrencySlot>) -> Box<dyn Stream> {
    Box::new(InspectReader::new(stream, move |_: &[u8]| {
        let _held = &slot;
    }))
}

async fn send_on_leased_connection(
    mut lease: ConnectionLease,
    outgoing: &OutgoingRequest,
) -> Result<Response<Body>, AttemptFailure> {
    let invalid = |error: String| AttemptFailure { outcome: AttemptOutcome::Reset, error };
    let request = outgoing.build_request().map_err(invalid)?;
    let sent: Result<Response<Incoming>, _> = match &mut lease {
        ConnectionLease::Http1(Some(sender), _) => {
            // Wait, because a per-client pool may lease a connection that is still finishing its last response. Ignore
            // an error: if the connection has closed, the send below fails too.
            let _ = sender.ready().await;
            sender.try_send_request(request).await
        }
        ConnectionLease::Http1(None, _) => return Err(invalid("the connection is closed".to_owned())),
        ConnectionLease::Http2(connection) => {
            http2::SendRequest::clone(&connection.sender).try_send_request(request).await
        }
    };
    let mut response = sent.map_err(|error| AttemptFailure::from_send_error(&error))?.map(Body::from);
    sanitize_response_head(&mut response).map_err(|why| invalid(why.to_owned()))?;
    response.body_mut().retain_until_end(lease);
    Ok(response)
}

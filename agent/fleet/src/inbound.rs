//! Serves the requests that arrive on a site connection.
//!
//! A request carries its caller's permissions. The server restricts those permissions further, depending on the
//! connection: a hub applies the site policies, and a site applies `wan.hub_policy`. The ordinary handlers then run
//! with a temporary token that has only the permissions allowed by both the caller and the connection.

mod tunnels;

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use agent_cluster::rpc::frame::{HEAD_BYTES_MAX, PAYLOAD_BYTES_MAX, ProxyAddress};
use agent_cluster::rpc::{HttpHead, RpcHandlers};
use agent_cluster::wan::exchange::{read_exactly, split_message, write_message};
use agent_cluster::wan::site_connections::{Links, until_closed};
use agent_core::sites::caller::AclRuleSet;
use agent_core::token_bucket::TokenBucket;
use agent_core::trailer::{decode, encode};
use agent_fleet_records::delivery::{BundleVersion, ChunkFetchReply, ChunkId};
use agent_fleet_records::release::FILE_BYTES_MAX;
use agent_fleet_records::release::transfer::{self, ReleaseRequest};
use agent_fleet_records::wire::{Operation, RemoteCall, SiteRequest};
use agent_fleet_rules::values::wire::ValueStreamRequest;
use agent_http::message::{ApiError, Response};
use agent_runtime::env::Stream;
use agent_uplink::{INITIAL_STREAM_LIMIT, TrafficClass, Uplink};
use bytes::Bytes;
use hyper::StatusCode;
use parking_lot::Mutex;
use tokio::io::AsyncReadExt;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, SemaphorePermit, TryAcquireError};
use tokio::task::JoinSet;
use tracing::Instrument;

use self::tunnels::TunnelLimits;
use crate::Fleet;
use crate::connections::Route;
use crate::quota::{self, BufferQuota, with_transfer_timeout};
use crate::reply::{BODY_BYTES_MAX, Reply, UNKNOWN_DATACENTER_STATUS, write_response};
use crate::reports::StreamEndReason;
use crate::tunnel_quota::{TUNNELS_FROM_HUB_MAX, TUNNELS_FROM_SITE_MAX};

/// The maximum number of concurrent requests from a hub to one site, not counting mesh tunnels.
const HUB_STREAMS_MAX: u32 = 4_096;

/// The number of streams that a connection may open beyond its request limit. A request on one of these extra streams
/// receives an error at once instead of waiting for a timeout.
const STREAMS_RESERVED_FOR_REJECTIONS: u32 = 64;

/// A subscription to the desired state counts against the site's rate limit like a transfer of this many bytes. The
/// number is high because the hub may have to decode an old revision for the subscription.
const SUBSCRIPTION_COST_BYTES: usize = 512 << 10;

/// Converts the work of hashing a release file into a cost for the site's rate limit. The server hashes the whole file
/// when a site requests the first chunk. Hashing 16 MiB costs the site as much as transferring 1 MiB.
const HASHING_COST_DIVISOR: u64 = 16;

/// The maximum size of the trailer that follows a tunnel request, in bytes.
const TUNNEL_TRAILER_BYTES_MAX: usize = 4 << 10;

/// The other end of a connection.
pub(super) enum RemoteEnd {
    /// A site of this hub.
    Site(String),
    /// A hub of this site.
    Hub(String),
}

#[derive(Debug, thiserror::Error)]
enum ServeError {
    /// The request was malformed, which ends the connection.
    #[error("received a malformed request: {0}")]
    Malformed(String),
    /// An I/O error, which ends only the request.
    #[error(transparent)]
    Io(#[from] io::Error),
}

/// The two permits that a call holds while it is forwarded to another site. One counts against the limit of the call's
/// source, and the other against the limit of the call's destination.
type ForwardingPermits<'a> = (SemaphorePermit<'a>, OwnedSemaphorePermit);

/// The requests that every site keeps open for as long as it is connected.
enum LongLivedRequest {
    Reports,
    Follow(BundleVersion),
}

/// A long-lived request, its stream, and the semaphore permit that counts it as an open request.
type LongLivedStream<'a> = (LongLivedRequest, Box<dyn Stream>, SemaphorePermit<'a>);

struct Connection {
    fleet: Arc<Fleet>,
    handlers: Arc<dyn RpcHandlers>,
    uplink: Uplink,
    remote: RemoteEnd,
    buffers: BufferQuota,
    /// The bytes that were transferred but have not been counted against the rate limit yet. The limit is in requests,
    /// so every `BYTES_COUNTED_AS_ONE_REQUEST` bytes count as one more request.
    transferred: AtomicUsize,
    /// The semaphore that limits open requests to `requests_max`. Tunnels are not counted.
    requests: Semaphore,
    requests_max: u32,
    forwarding: Semaphore,
    tunnels: TunnelLimits,
    /// The token bucket that limits the rate of a site's reports.
    reports: Mutex<TokenBucket>,
    /// A semaphore with one permit, which limits a site to one subscription to its desired state.
    subscription_limit: Semaphore,
    /// The permit that limits a site to one chunk of a release file at a time.
    downloading: Semaphore,
    /// The token bucket that limits how fast a site may send values. The mutex also limits the site to one stream of
    /// values.
    values: tokio::sync::Mutex<TokenBucket>,
}

/// Serves requests until the connection closes or a site sends a malformed request. Returns the reason.
pub(super) async fn serve(fleet: &Arc<Fleet>, links: &Links, uplink: &Uplink, remote: RemoteEnd) -> String {
    let is_site = matches!(remote, RemoteEnd::Site(_));
    let (mut allowed, requests_max) =
        if is_site { (INITIAL_STREAM_LIMIT, quota::STREAMS_MAX) } else { (64, HUB_STREAMS_MAX) };
    let tunnels_max = if is_site { TUNNELS_FROM_SITE_MAX } else { TUNNELS_FROM_HUB_MAX };
    let streams_max = requests_max + tunnels_max + STREAMS_RESERVED_FOR_REJECTIONS;
    uplink.set_stream_limit(allowed);
    uplink.raise_receive_window();
    let connection = Arc::new(Connection {
        fleet: Arc::clone(fleet),
        handlers: Arc::clone(&links.deps.serve),
        uplink: uplink.clone(),
        remote,
        buffers: BufferQuota::for_one_site(),
        transferred: AtomicUsize::new(0),
        requests: Semaphore::new(requests_max as usize),
        requests_max,
        forwarding: Semaphore::new(quota::FORWARDED_REQUESTS_PER_SOURCE_MAX),
        tunnels: TunnelLimits::new(tunnels_max),
        reports: Mutex::default(),
        subscription_limit: Semaphore::new(1),
        downloading: Semaphore::new(1),
        values: tokio::sync::Mutex::default(),
    });
    let mut requests = JoinSet::new();
    let mut bucket = TokenBucket::default();
    loop {
        let (stream, class) = tokio::select! {
            biased;
            Some(finished) = requests.join_next() => match finished {
                Ok(Err(error @ ServeError::Malformed(_))) if is_site => return error.to_string(),
                _ => continue,
            },
            stream = uplink.accept_stream_with_class() => match stream {
                Ok(stream) => stream,
                Err(error) => return error.to_string(),
            },
        };
        // Limit the number of tasks, because the stream limit is not enough: a site can reset the stream of a write
        // request, and the task for that request keeps running.
        if requests.len() < streams_max as usize {
            requests.spawn(Arc::clone(&connection).serve_stream(stream, class).in_current_span());
        }
        if requests.len() * 2 >= allowed as usize && allowed < streams_max {
            allowed = (allowed * 4).min(streams_max);
            uplink.set_stream_limit(allowed);
        }
        if is_site {
            let unpaid_requests = usize::from(!connection.tunnels.try_take_rate_limit_refund());
            let bytes = connection.transferred.swap(0, Ordering::Relaxed);
            quota::throttle(&mut bucket, unpaid_requests, bytes, &fleet.context.env).await;
        }
    }
}

async fn reject_request_over_limit(mut stream: Box<dyn Stream>, limit: u32) -> Result<(), ServeError> {
    let message = format!("the site connection has reached its limit of {limit} open requests");
    Ok(write_response(&mut stream, ApiError::new(StatusCode::TOO_MANY_REQUESTS, message).response()).await?)
}

fn error_reply(status: StatusCode, message: impl Into<String>) -> Reply {
    Reply::Http(ApiError::new(status, message.into()).response())
}

fn overloaded_response() -> Response {
    ApiError::new(
        StatusCode::TOO_MANY_REQUESTS,
        "the connections between the hub and its sites are overloaded: retry later",
    )
    .response()
}

impl Connection {
    fn reserve_buffer_bytes(&self, bytes: usize) -> Option<[OwnedSemaphorePermit; 2]> {
        let bytes = if matches!(self.remote, RemoteEnd::Site(_)) { bytes } else { 0 };
        self.transferred.fetch_add(bytes, Ordering::Relaxed);
        Some([self.buffers.reserve(bytes)?, self.fleet.context.buffers.reserve(bytes)?])
    }

    /// Serves one stream. Each awaited future is boxed to keep this future small, because even an idle site has
    /// long-lived streams.
    async fn serve_stream(self: Arc<Self>, stream: Box<dyn Stream>, class: TrafficClass) -> Result<(), ServeError> {
        let Some((kind, stream, _open)) = Box::pin(self.serve_request(stream, class)).await? else { return Ok(()) };
        match kind {
            LongLivedRequest::Reports => Box::pin(self.serve_reports(stream)).await,
            LongLivedRequest::Follow(from) => {
                self.transferred.fetch_add(SUBSCRIPTION_COST_BYTES, Ordering::Relaxed);
                let (RemoteEnd::Site(name), Ok(_only)) = (&self.remote, self.subscription_limit.try_acquire()) else {
                    return Ok(());
                };
                Ok(Box::pin(self.fleet.sender.send_updates(name, from, stream)).await?)
            }
        }
    }

    /// Reads a request and serves it. If the request is a [`LongLivedRequest`], returns it to the caller instead of
    /// serving it.
    async fn serve_request(
        &self,
        mut stream: Box<dyn Stream>,
        class: TrafficClass,
    ) -> Result<Option<LongLivedStream<'_>>, ServeError> {
        let bytes_max =
            if matches!(self.remote, RemoteEnd::Site(_)) { quota::REQUEST_BYTES_MAX } else { PAYLOAD_BYTES_MAX };
        let length = with_transfer_timeout(0, stream.read_u32()).await? as usize;
        if length > HEAD_BYTES_MAX + bytes_max {
            return Err(ServeError::Malformed(format!("the request is too large ({length} bytes)")));
        }
        let Some(reserved) = self.reserve_buffer_bytes(length) else {
            Box::pin(self.respond(stream, overloaded_response())).await?;
            return Ok(None);
        };
        let message = with_transfer_timeout(length, read_exactly(&mut stream, length)).await?;
        let request = match split_message(&message).map_err(|error| ServeError::Malformed(error.to_string()))? {
            (SiteRequest::Call(call @ RemoteCall { operation: Operation::Tunnel { .. }, .. }), trailer)
                if trailer.len() <= TUNNEL_TRAILER_BYTES_MAX =>
            {
                drop((message, trailer));
                Box::pin(self.serve_tunnel(call, reserved, stream, class)).await?;
                return Ok(None);
            }
            request => request,
        };
        match request.0 {
            SiteRequest::Forward(_) => class.mark_as_tunnel(),
            SiteRequest::Call(RemoteCall { operation: Operation::Http { .. }, .. }) => class.fail_unless_shut_down(),
            _ => drop(class),
        }
        let Ok(open) = self.requests.try_acquire() else {
            Box::pin(reject_request_over_limit(stream, self.requests_max)).await?;
            return Ok(None);
        };
        match request {
            (SiteRequest::Ping, trailer) => Box::pin(self.serve_ping(&trailer, stream)).await?,
            (SiteRequest::Call(call), body) => Box::pin(self.serve_call(&call, &body, stream)).await?,
            (SiteRequest::Reports, body) if body.is_empty() => {
                return Ok(Some((LongLivedRequest::Reports, stream, open)));
            }
            (SiteRequest::Reports, _) => return Err(ServeError::Malformed("a report stream has no payload".into())),
            (SiteRequest::Follow(from), _) => return Ok(Some((LongLivedRequest::Follow(from), stream, open))),
            (SiteRequest::Fetch(chunks), _) => Box::pin(self.serve_chunks(&chunks, stream)).await?,
            (SiteRequest::Forward(request), _) => match &self.remote {
                RemoteEnd::Hub(hub) => self.handlers.serve_hub_port_forward(hub, request, stream).await,
                RemoteEnd::Site(_) => return Err(ServeError::Malformed("only a hub can forward a port".into())),
            },
        }
        Ok(None)
    }

    /// Handles a message about a site's client agents. A hub receives join applications, and a site receives
    /// revocations.
    ///
    /// The message is the JSON in `trailer`, which was appended to a ping. Returns the JSON for the response, or `None`
    /// if `trailer` is not such a message.
    async fn handle_client_agent_message(&self, trailer: &[u8]) -> Option<Vec<u8>> {
        Some(match &self.remote {
            RemoteEnd::Hub(_) => encode(&self.fleet.store_client_revocations(decode(trailer).ok()??).await),
            RemoteEnd::Site(name) => encode(&self.fleet.answer_join_application(name, &decode(trailer).ok()??).await),
        })
    }

    async fn serve_ping(&self, trailer: &[u8], mut stream: Box<dyn Stream>) -> io::Result<()> {
        if let (RemoteEnd::Site(name), Ok(Some(request))) = (&self.remote, decode::<ReleaseRequest>(trailer)) {
            return Box::pin(self.serve_release_request(name, request, stream)).await;
        }
        if let Some(response) = Box::pin(self.handle_client_agent_message(trailer)).await {
            return write_message(&mut stream, &(), &response).await;
        }
        match &self.remote {
            RemoteEnd::Hub(name) => {
                write_message(&mut stream, &(), &self.fleet.dialer.store_update_from_hub(name, trailer).await?).await
            }
            RemoteEnd::Site(name) => match decode(trailer) {
                Ok(Some(request @ ValueStreamRequest { .. })) => {
                    let Ok(mut bucket) = self.values.try_lock() else { return Ok(()) };
                    Box::pin(self.fleet.values.receive_values(name, request, &mut bucket, stream)).await
                }
                _ => crate::dialer::keep_alive::answer_ping(&self.uplink, trailer, stream).await,
            },
        }
    }

    async fn serve_release_request(
        &self,
        site: &str,
        request: ReleaseRequest,
        stream: Box<dyn Stream>,
    ) -> io::Result<()> {
        match request {
            ReleaseRequest::ReleaseRevision(_) | ReleaseRequest::StableRevision(_) => {
                self.fleet.releases.answer_revision_query(site, request, stream).await
            }
            ReleaseRequest::ReleaseChunk(chunk) => {
                let size = chunk.blob.size.min(FILE_BYTES_MAX);
                let hashing = if chunk.offset == 0 { size / HASHING_COST_DIVISOR } else { 0 };
                let sending = size.min(transfer::CHUNK_BYTES as u64);
                self.transferred.fetch_add((hashing + sending) as usize, Ordering::Relaxed);
                let _only = self.downloading.acquire().await;
                self.fleet.releases.send_release_chunk_to_site(site, chunk, stream).await
            }
        }
    }

    async fn serve_reports(&self, stream: Box<dyn Stream>) -> Result<(), ServeError> {
        let RemoteEnd::Site(name) = &self.remote else { return Ok(()) };
        Err(match self.fleet.reports.receive_reports(name, &self.reports, stream).await {
            StreamEndReason::Malformed(cause) => ServeError::Malformed(cause),
            StreamEndReason::Lost(error) => error.into(),
        })
    }

    async fn serve_chunks(&self, chunks: &[ChunkId], mut stream: Box<dyn Stream>) -> io::Result<()> {
        let RemoteEnd::Site(name) = &self.remote else { return Ok(()) };
        let data = self.fleet.sender.read_chunks_for_site(name, chunks).await;
        let (reply, data, _reserved) = match data.map(|data| (self.reserve_buffer_bytes(data.len()), data)) {
            Some((Some(reserved), data)) => (ChunkFetchReply::Chunks, data, Some(reserved)),
            Some((None, _)) => (ChunkFetchReply::Busy, Vec::new(), None),
            None => (ChunkFetchReply::Denied, Vec::new(), None),
        };
        with_transfer_timeout(data.len(), write_message(&mut stream, &reply, &data)).await
    }

    /// Serves an HTTP request. Restarts a blocking read if the site's permissions change.
    async fn serve_call(&self, call: &RemoteCall, body: &Bytes, mut stream: Box<dyn Stream>) -> Result<(), ServeError> {
        let Operation::Http { method, .. } = &call.operation else {
            return Err(ServeError::Malformed("the trailer of a tunnel request is too large".into()));
        };
        let is_read = method == "GET";
        let Ok(_slots) = self.acquire_forwarding_permits(&call.to, &self.forwarding, |route| route.forwarding) else {
            return Ok(Box::pin(self.respond(stream, overloaded_response())).await?);
        };
        let reply = loop {
            let Some(limited) = Box::pin(self.restrict_permissions(call.clone())).await else {
                break error_reply(UNKNOWN_DATACENTER_STATUS, "");
            };
            let grant = limited.caller.limits.last().cloned();
            tokio::select! {
                biased;
                () = until_closed(&mut stream), if is_read => return Ok(()),
                () = self.wait_for_permission_change(&call.to, grant.as_ref()), if is_read => {}
                reply = Box::pin(self.execute(limited, body)) => break reply,
            }
        };
        let Reply::Http(response) = reply else {
            return Err(io::Error::other("a tunnel was opened for an HTTP request").into());
        };
        Ok(Box::pin(self.respond(stream, response)).await?)
    }

    /// If the call will be forwarded to the site `to`, acquires two permits: one from the calling site's forwarding
    /// limit, and one from the destination's.
    fn acquire_forwarding_permits<'a>(
        &self,
        to: &str,
        source: &'a Semaphore,
        destination: fn(Route) -> Arc<Semaphore>,
    ) -> Result<Option<ForwardingPermits<'a>>, TryAcquireError> {
        let (fleet, RemoteEnd::Site(from)) = (&self.fleet, &self.remote) else { return Ok(None) };
        let route = fleet
            .connections
            .routes(to)
            .into_iter()
            .next()
            .filter(|_| fleet.registry.site_permissions_in_datacenter(from, to).is_some());
        route.map(|route| Ok((source.try_acquire()?, destination(route).try_acquire_owned()?))).transpose()
    }

    /// Restricts a call to the permissions that this connection allows. Returns `None` if the call's datacenter cannot
    /// be reached through this connection.
    async fn restrict_permissions(&self, mut call: RemoteCall) -> Option<RemoteCall> {
        let fleet = &self.fleet;
        let limit = match (&self.remote, &fleet.context.settings.hub_policy) {
            (RemoteEnd::Site(name), _) => {
                call.caller.site = Some(name.clone());
                // A well-behaved site sends exactly one ACL rule set. Drop any further sets, because evaluating them
                // would cost the hub time. This is safe: each set can only narrow the permissions of the site's own
                // request, and the hub adds its own limit afterward.
                call.caller.limits.truncate(1);
                Some(fleet.registry.site_permissions_in_datacenter(name, &call.to)?)
            }
            (RemoteEnd::Hub(_), _) if call.to != fleet.context.identity.datacenter => return None,
            (RemoteEnd::Hub(_), Some(rules)) => Some(AclRuleSet::deny_by_default(rules.clone())),
            // A hub without ACLs has not authenticated its client, so this site's ACLs treat the client as anonymous.
            (RemoteEnd::Hub(_), None) if call.caller.limits.is_empty() => {
                match fleet.context.access.resolve(&fleet.context.store, "").await {
                    Ok(anonymous) => anonymous.map(|token| AclRuleSet::from(&token.rights)),
                    Err(_) => Some(AclRuleSet::deny_by_default(Vec::new())),
                }
            }
            (RemoteEnd::Hub(_), None) => None,
        };
        call.caller.limits.extend(limit);
        Some(call)
    }

    async fn wait_for_permission_change(&self, to: &str, before: Option<&AclRuleSet>) {
        match (&self.remote, before) {
            (RemoteEnd::Site(name), Some(before)) => {
                self.fleet.registry.wait_for_site_permissions_change(name, to, before).await
            }
            _ => std::future::pending().await,
        }
    }

    /// Runs a call, or forwards it to another site. The call must already have passed through `restrict_permissions`.
    async fn execute(&self, call: RemoteCall, body: &Bytes) -> Reply {
        let fleet = &self.fleet;
        let handlers = &self.handlers;
        if call.to != fleet.context.identity.datacenter {
            let forwarded = Box::pin(fleet.send(&call.to, &call, body, None)).await;
            return forwarded.unwrap_or_else(|error| error_reply(StatusCode::BAD_GATEWAY, error.to_string()));
        }
        let index =
            if let RemoteEnd::Site(name) = &self.remote { fleet.registry.site_permissions_index(name) } else { 0 };
        let delegation = fleet.context.access.create_delegated_token(call.caller, index);
        let token = delegation.secret();
        match call.operation {
            Operation::Http { method, uri } => {
                let head = HttpHead { method: &method, uri: uri.into(), token, ..HttpHead::default() };
                Reply::Http(handlers.handle_http_from_remote(None, head, body.clone()).await)
            }
            Operation::Tunnel { service, host, port } => {
                let proxy = ProxyAddress { service: service.into(), host: host.into(), port, token: token.into() };
                let opened = handlers.open_proxy_connection_for_remote(None, proxy).await;
                opened.map_or_else(|error| error_reply(StatusCode::FORBIDDEN, error), Reply::Tunnel)
            }
        }
    }

    async fn respond(&self, mut stream: Box<dyn Stream>, mut response: Response) -> io::Result<()> {
        let mut reserved = self.reserve_buffer_bytes(response.body_bytes().len());
        if response.body_bytes().len() > BODY_BYTES_MAX {
            response =
                ApiError::internal("the response exceeds 16 MiB: request a narrower prefix or add a filter").response();
            reserved.take();
        } else if reserved.is_none() {
            response = overloaded_response();
        }
        write_response(&mut stream, response).await
    }
}

//! The HTTP listener: reads requests and writes responses, within limits.
//!
//! Each connection has one task. A disconnect drops the task and cancels its handler.

mod connection_limit;
pub(crate) mod health_check_requests;
mod host;
mod linger;
mod origin;
mod outgoing;
mod upload;

use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use agent_cluster::load_shedding::{BODY_TIMEOUT, CLIENT_PATIENCE, Charge, EvictableStream};
use agent_compat::go::unescape_path;
use agent_http::ResponseFuture;
use agent_http::message::request::{Delivery, UpgradeHandler};
use agent_http::message::response::Content;
use agent_http::message::{ApiError, Request, Response, Sender};
use agent_runtime::accept;
use agent_runtime::env::{BoxFuture, Listener, Stream};
use agent_runtime::faults::FaultKind;
use agent_runtime::task::SpawnBoxed;
use bytes::Bytes;
use http_body_util::Limited;
use hyper::body::{Body, Incoming};
use hyper::header::{CONNECTION, HeaderValue, UPGRADE};
use parking_lot::Mutex;
use tokio::sync::{SemaphorePermit, mpsc};
use tokio::task::JoinSet;
use tokio::time::timeout;

use self::connection_limit::{ConnectionCounts, ConnectionSlot, DIAGNOSIS_TIMEOUT, Overflow};
use self::outgoing::{Compressor, ContentCoding};
use super::audit::AuditedRequest;
use super::response_memory::{ResponseAdmission, buffer_query_result};
use super::routes::failures::record_oversized_request;
use super::routes::{BodyLimit, DEFAULT_BODY_BYTES_MAX, Route, SNAPSHOT_BYTES_MAX, route_of};
use super::snapshot::BUFFERED_ARCHIVE_BYTES_MAX;
use super::ui::open_requests::OpenRequest;
use super::ui::scope::restrict_ui_session_invitations;
use super::{Api, respond, stream};

/// How long connections may drain at shutdown.
const DRAIN_TIMEOUT: Duration = Duration::from_millis(500);

/// The unsent data that the kernel buffers for a client, under a memory limit. By default it takes megabytes, and hides
/// for minutes that a slow client is still reading.
const UNSENT_BYTES_MAX: u32 = 32 << 10;

/// Serves connections from `listener` until `stop` resolves, then briefly lets in-flight requests finish.
///
/// The futures are boxed so that the request path is [compiled in this crate](agent_runtime::task).
pub fn serve(listener: Box<dyn Listener>, api: Arc<Api>, stop: BoxFuture<'static, ()>) -> BoxFuture<'static, ()> {
    Box::pin(accept_until_stopped(listener, api, stop))
}

async fn accept_until_stopped(listener: Box<dyn Listener>, api: Arc<Api>, stop: BoxFuture<'static, ()>) {
    if api.shedding.responses.capacity().is_some()
        && let Err(error) = listener.limit_unsent_bytes(UNSENT_BYTES_MAX)
    {
        tracing::warn!(%error, "could not limit the send buffers of HTTP connections");
    }
    let is_tls = listener.is_tls();
    let peers = ConnectionCounts::default();
    let compressor = Arc::new(Compressor::new());
    let overflow = Arc::new(Overflow::new());
    let admit = |open: &mut JoinSet<()>, stream, peer: Option<SocketAddr>| {
        let max = api.adjustable.load().connections_per_client_max;
        let api = Arc::clone(&api);
        let compressor = Arc::clone(&compressor);
        if let Some(place) = peers.reserve_slot(peer, max) {
            return drop(open.spawn(serve_connection(
                stream,
                peer,
                is_tls,
                api,
                compressor,
                Admission::WithinLimit(place),
            )));
        }
        peer.iter().for_each(|peer| _ = api.env.faults.record(FaultKind::ConnectionLimit, &peer.ip(), &max));
        let overflow = Arc::clone(&overflow);
        open.spawn_boxed(async move {
            if let Some((stream, _permit)) = overflow.admit_diagnosis(stream).await {
                let serving = Box::pin(serve_connection(stream, peer, is_tls, api, compressor, Admission::OneRequest));
                let _ = timeout(DIAGNOSIS_TIMEOUT, serving).await;
            }
        });
    };
    accept::accept_connections(listener, "a connection", admit, stop, DRAIN_TIMEOUT).await;
}

/// On what terms a connection is served.
enum Admission {
    /// A connection to a Unix socket has no slot.
    WithinLimit(#[expect(dead_code, reason = "dropping it frees the slot")] Option<ConnectionSlot>),
    OneRequest,
}

async fn serve_connection(
    mut stream: Box<dyn Stream>,
    peer: Option<SocketAddr>,
    is_tls: bool,
    api: Arc<Api>,
    compressor: Arc<Compressor>,
    admission: Admission,
) {
    let mut exemption = None;
    if api.shedding.responses.capacity().is_some() {
        let evictable = EvictableStream::new(stream, api.shedding.responses.clone(), CLIENT_PATIENCE);
        exemption = Some(evictable.exemption());
        stream = Box::new(evictable);
    }
    let upgrades: Mutex<Option<mpsc::Receiver<UpgradeHandler>>> = Mutex::new(None);
    let service = |message: hyper::Request<Incoming>| -> ResponseFuture<'_> {
        let api = &api;
        let (head, body) = message.into_parts();
        let coding = ContentCoding::for_request(&head, peer);
        let audited = AuditedRequest::from_client(api, &head, peer);
        let request = origin::reject_cross_origin_write(&head.method, &head.headers, &api.limits).and_then(|()| {
            let mut request = Request::new(head.method, &head.uri, &head.headers, Bytes::new(), peer)?;
            request.sender = Sender::Client { client: peer, session: None };
            request.delivery = Delivery::Streamed;
            request.follows = stream::requested_stream_position(&request, &head.headers).map(Box::new);
            api.sessions.attach_session_token(&mut request, &head.headers)?;
            health_check_requests::restrict_health_check_request(&mut request, &head.headers)?;
            // A browser accepts this agent's certificate for no stranger's name.
            if !is_tls {
                host::reject_rebound_request(api, &request, &head.headers)?;
            }
            if head.headers.contains_key(UPGRADE) {
                let (tx, rx) = mpsc::channel(1);
                request.upgrade = Some(tx);
                *upgrades.lock() = Some(rx);
            }
            Ok(request)
        });
        let mut answer: ResponseFuture<'_> = Box::pin(answer_request(api, request, body, &compressor, coding));
        if let Admission::OneRequest = admission {
            answer = Box::pin(async {
                let mut response = answer.await;
                response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
                response
            });
        }
        match audited {
            Some(audited) => audited.run_and_record_client_request(api, answer),
            None => answer,
        }
    };
    let (stream, ended) = agent_http::serve(stream, api.limits.buffer_bytes_max, &service).await;
    if let Err(error) = ended {
        tracing::debug!(error = %error, "HTTP connection ended with an error");
    }
    if let Some(exemption) = exemption {
        exemption.store(true, Ordering::Relaxed);
    }
    let upgraded = upgrades.lock().take().and_then(|mut rx| rx.try_recv().ok());
    match upgraded {
        Some(handler) => handler(stream).await,
        // Use a lingering close, because the last response must reach the client regardless of why the connection
        // ended. Boxed to keep the connection's future small.
        None => Box::pin(linger::close(stream)).await,
    }
    drop(admission);
}

async fn answer_request(
    api: &Arc<Api>,
    request: Result<Request, ApiError>,
    body: Incoming,
    compressor: &Compressor,
    coding: ContentCoding,
) -> hyper::Response<Content> {
    let mut charge = Charge::default();
    let mut response = match request {
        Ok(mut request) => match api.shedding.admit(&request) {
            Ok(()) => match read_body(api, &mut request, body)
                .await
                .and_then(|room| restrict_ui_session_invitations(&request).map(|()| room))
            {
                Ok(_room) if request.sender.session().is_some() => {
                    Box::pin(respond_within_session(api, &mut request, &mut charge)).await
                }
                Ok(_room) => respond_or_stream(api, &mut request, &mut charge).await,
                Err(error) => {
                    record_oversized_request(api, &request, &error);
                    error.response_with_connection_close()
                }
            },
            Err(error) => error.response_with_connection_close(),
        },
        Err(error) if body.is_end_stream() => error.response(),
        Err(error) => error.response_with_connection_close(),
    };
    // A request that is rejected before routing has not got these headers yet.
    if !response.status.is_success() {
        api.limits.response_headers.iter().for_each(|(name, value)| response.set_header(name, value));
    }
    if compressor.compress_response(&mut response, coding).await {
        charge = api.shedding.responses.charge(&mut response.body);
    }
    charge.attach_to(&mut response.body);
    outgoing::slice_large_body(&mut response);
    let Response { status, headers, body } = response;
    let mut message = hyper::Response::new(body);
    *message.status_mut() = status;
    *message.headers_mut() = headers;
    message
}

async fn respond_or_stream(api: &Arc<Api>, request: &mut Request, charge: &mut Charge) -> Response {
    match request.follows.take() {
        Some(last) => Box::pin(stream::serve_stream(Arc::clone(api), request, &last)).await,
        None => respond_with_load_shedding(api, request, charge).await,
    }
}

/// Serves a request of a web UI session for as long as the session lasts.
async fn respond_within_session(api: &Arc<Api>, request: &mut Request, charge: &mut Charge) -> Response {
    match OpenRequest::of(&api.sessions, request) {
        Ok(Some(open)) => open.run(Box::pin(respond_or_stream(api, request, charge))).await,
        Ok(None) => respond_or_stream(api, request, charge).await,
        Err(error) => error.response(),
    }
}

/// Serves a request, and sets `charge` to the memory of its response. A blocking query is shed if memory runs low.
pub(super) async fn respond_with_load_shedding(api: &Api, request: &mut Request, charge: &mut Charge) -> Response {
    let budget = &api.shedding.responses;
    let mut admission = ResponseAdmission::default();
    loop {
        let mut response = match api.shedding.is_sheddable(request) {
            // Boxed, so that the futures of the many non-blocking requests stay small.
            true => Box::pin(async { api.shedding.run_sheddable(pin!(respond(api, request))).await }).await,
            false => respond(api, request).await,
        };
        if request.delivery == Delivery::Whole {
            response = Box::pin(buffer_query_result(budget, response)).await;
        }
        if let Some((response, admitted)) = admission.admit(budget, request, response) {
            *charge = admitted;
            return response;
        }
        if let Err(error) = admission.wait_for_memory(budget, request).await {
            return error.response();
        }
    }
}

/// Returns the size limit of a body, and the setting that an error names.
fn body_bytes_max(api: &Api, limit: BodyLimit) -> (usize, &'static str) {
    match limit {
        BodyLimit::KvValue => (api.limits.kv_value_bytes_max, "kv_max_value_size"),
        BodyLimit::Txn => (api.limits.txn_bytes_max, "txn_max_req_len"),
        BodyLimit::Snapshot => (SNAPSHOT_BYTES_MAX, "snapshot"),
        BodyLimit::Other => (DEFAULT_BODY_BYTES_MAX, "http_config"),
    }
}

/// Applies the HTTP server's size limit to a request that has not passed through it.
pub(crate) fn check_body_size(api: &Api, request: &Request) -> Result<(), ApiError> {
    let route = route_of(&request.method, &request.path);
    let (max, setting) = body_bytes_max(api, route.map_or(BodyLimit::Other, |route| route.body));
    if request.body.len() > max { Err(ApiError::too_large(request.body.len() as u64, max, setting)) } else { Ok(()) }
}

/// Reads the request body. Returns the permits that reserve memory for the body, if memory limits apply to it.
async fn read_body<'a>(
    api: &'a Api,
    request: &mut Request,
    body: Incoming,
) -> Result<[Option<SemaphorePermit<'a>>; 2], ApiError> {
    if body.is_end_stream() {
        return Ok([None, None]);
    }
    let route = route_of(&request.method, &request.path);
    let limit = route.map_or(BodyLimit::Other, |route| route.body);
    if matches!(limit, BodyLimit::Snapshot)
        && body.size_hint().exact().is_none_or(|bytes| bytes > BUFFERED_ARCHIVE_BYTES_MAX)
    {
        return Box::pin(authorize_streamed_body(api, request, route, body)).await;
    }
    let (max, setting) = body_bytes_max(api, limit);
    let announced = body.size_hint().lower();
    if announced > max as u64 {
        return Err(ApiError::too_large(announced, max, setting));
    }
    let bytes = body.size_hint().exact().unwrap_or(max as u64);
    let unverified = match bytes > upload::UNAUTHENTICATED_BODY_BYTES_MAX {
        true => Box::pin(upload::authorize_upload(api, request, route, bytes)).await?,
        false => None,
    };
    let room = [api.shedding.reserve_body_memory(bytes)?, unverified];
    // Boxed, so that the futures of the many requests without a body stay small.
    let read = Box::pin(async {
        let body = upload::collect_until_silent(Limited::new(body, max));
        match room {
            [None, None] => body.await,
            _ => timeout(BODY_TIMEOUT, body).await.unwrap_or_else(|_| Err("timed out".into())),
        }
    });
    match read.await {
        Ok(body) => {
            request.body = body;
            Ok(room)
        }
        Err(error) if error.is::<http_body_util::LengthLimitError>() => {
            Err(ApiError::too_large(max as u64 + 1, max, setting))
        }
        Err(error) => Err(ApiError::bad_request(format!("could not read the request body: {error}"))),
    }
}

/// Checks the token, and leaves the body for the handler to stream.
async fn authorize_streamed_body<'a>(
    api: &'a Api,
    request: &mut Request,
    route: Option<&Route>,
    body: Incoming,
) -> Result<[Option<SemaphorePermit<'a>>; 2], ApiError> {
    let unverified = upload::authorize_upload(api, request, route, BUFFERED_ARCHIVE_BYTES_MAX).await?;
    request.upload = Some(Box::new(body));
    Ok([api.shedding.reserve_body_memory(BUFFERED_ARCHIVE_BYTES_MAX)?, unverified])
}

/// Decodes the key from a KV path as the router does. For the fuzzer.
pub fn kv_key(raw_path: &str) -> Option<String> {
    unescape_path(raw_path)?.strip_prefix("/v1/kv/").map(str::to_owned)
}

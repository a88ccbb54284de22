//! Sends requests over site connections.
//!
//! No token leaves the datacenter over a site connection. The token is resolved here, and only its permissions are
//! sent.

use std::time::Duration;

use agent_cluster::acl::UnknownToken;
use agent_cluster::client::ForwardError;
use agent_cluster::rpc::frame::{HEAD_BYTES_MAX, ProxyAddress};
use agent_cluster::rpc::{CallError, HttpHead};
use agent_cluster::wan::RemoteError;
use agent_cluster::wan::exchange::{read_message_up_to, split_message, write_message};
use agent_compat::go::{encode_query, escape_path};
use agent_compat::text;
use agent_core::acl::record::ANONYMOUS_SECRET;
use agent_core::sites::caller::Caller;
use agent_core::state::tables::Collection;
use agent_fleet_records::wire::{Operation, RemoteCall, SiteRequest};
use agent_http::message::response::names;
use agent_http::message::{ApiError, Request, Response};
use agent_runtime::env::Stream;
use agent_runtime::silence;
use agent_wan_rules::target::DatacenterOfflineError;
use bytes::Bytes;
use hyper::{Method, StatusCode};
use tokio::time::timeout;

use crate::connections::Route;
use crate::reply::{REPLY_HEADER_BYTES_MAX, Reply, ReplyHeader, UNKNOWN_DATACENTER_STATUS};
use crate::tunnel_quota::{ReceiveWindow, TUNNELS_FROM_HUB_MAX, TUNNELS_FROM_SITE_MAX, TooManyTunnels};
use crate::{Fleet, quota, tunnel};

/// How long a request waits for a connection that is being reopened. The request checks for the connection every
/// `RECONNECT_POLL_INTERVAL`.
const RECONNECT_GRACE: Duration = Duration::from_secs(1);

/// The timeout for a response. The timeout is longer than any blocking query.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(12 * 60);

const TUNNEL_OPEN_TIMEOUT: Duration = Duration::from_secs(10);

/// A request fails once its connection has acknowledged nothing for this long.
pub(super) const SILENCE_MAX: Duration = Duration::from_secs(5);

fn unreachable_error(cause: impl ToString) -> RemoteError {
    RemoteError::NoResponse(ForwardError::Unreachable(cause.to_string()))
}

/// The start of an error response, made safe to log.
fn error_body_excerpt(response: &Response) -> String {
    response.body_bytes()[..response.body_bytes().len().min(200)].escape_ascii().to_string()
}

pub(crate) fn is_read(call: &RemoteCall) -> bool {
    !matches!(&call.operation, Operation::Http { method, .. } if method != "GET")
}

/// The destination of a request: a datacenter, and the possible next hops (sites or hubs) toward it.
pub(super) struct Destination<'a> {
    pub fleet: &'a Fleet,
    pub datacenter: &'a str,
    pub next_hops: Vec<String>,
}

impl Destination<'_> {
    /// Sends an HTTP request. `limit` bounds the silence before the start of the response.
    pub async fn send_http_request(&self, request: &Request, limit: Option<Duration>) -> Result<Response, RemoteError> {
        if self.fleet.registry.site(self.datacenter).is_none() && request.body.len() > quota::REQUEST_BYTES_MAX {
            let message = "the request is too large: a site can send at most 1 MiB per request to another datacenter";
            return Ok(ApiError::new(StatusCode::PAYLOAD_TOO_LARGE, message).response());
        }
        if self.discloses_token(request) {
            let message = format!(
                "the request was not sent to {} because its path or body contains the secret of a local ACL token",
                self.datacenter
            );
            return Ok(ApiError::bad_request(message).response());
        }
        let mut query = request.query.clone();
        query.retain(|(name, _)| name != "token");
        // The other datacenter trusts the permissions that it gets, so they must be as new as the request requires.
        let may_be_stale = request.method == hyper::Method::GET && request.has_parameter("stale");
        if self.fleet.context.access.settings.enabled
            && !may_be_stale
            && let Err(error) = self.fleet.context.server().barrier().await
        {
            return Ok(ApiError::from(error).response());
        }
        let mut caller = self.resolve_caller(request.authorizer.token()).await;
        loop {
            let Ok((sent, expires_ms)) = caller.clone() else {
                return Ok(ApiError::new(StatusCode::FORBIDDEN, UnknownToken.to_string()).response());
            };
            let uri = format!("{}?{}", escape_path(&request.path), encode_query(&query));
            let uri = HttpHead { uri: uri.into(), ..HttpHead::default() }.with_request_id().uri.into_owned();
            let operation = Operation::Http { method: request.method.to_string(), uri };
            let Reply::Http(mut response) = self.call(sent, operation, &request.body, limit).await? else {
                return Err(unreachable_error(
                    "the remote datacenter sent an unexpected type of response to a forwarded HTTP request",
                ));
            };
            // Resolve the token again, because a blocking query must be reauthorized before it returns.
            let before = std::mem::replace(&mut caller, self.resolve_caller(request.authorizer.token()).await);
            if request.method != Method::GET || before == caller {
                if expires_ms > 0 {
                    response.set_static_header(&names::TOKEN_EXPIRES, expires_ms.into());
                }
                return Ok(response);
            }
            query.retain(|(name, _)| name != "index");
        }
    }

    /// Whether sending `request` would disclose the secret of one of this datacenter's ACL tokens to the other
    /// datacenter. Prepared queries and the ACL API take tokens in their bodies and paths.
    fn discloses_token(&self, request: &Request) -> bool {
        let state = self.fleet.context.store.snapshot();
        let is_secret =
            |text: &str| text != ANONYMOUS_SECRET && state.document_by_name(Collection::AclToken, text).value.is_some();
        // Decode the body as the receiver's handlers do, which also accept UTF-16. Those of 0.11 accept it without a
        // byte order mark, so ignore NUL bytes too.
        let body =
            || text::decode(&request.body).unwrap_or_else(|_| String::from_utf8_lossy(&request.body)).replace('\0', "");
        ["/v1/acl/", "/v1/query"].iter().any(|prefix| request.path.starts_with(prefix))
            && (is_secret(request.path_after_route()) || body().split('"').any(is_secret))
    }

    /// Opens a tunnel to a mesh proxy.
    pub async fn open_tunnel_to_proxy(&self, to: &ProxyAddress<'_>) -> Result<Box<dyn Stream>, RemoteError> {
        let (caller, _) = self.resolve_caller(&to.token).await.map_err(unreachable_error)?;
        let operation = Operation::Tunnel { service: to.service.to_string(), host: to.host.to_string(), port: to.port };
        match self.call(caller, operation, &Bytes::new(), Some(TUNNEL_OPEN_TIMEOUT)).await? {
            Reply::Tunnel(stream) => Ok(stream),
            Reply::Http(response) => Err(unreachable_error(error_body_excerpt(&response))),
        }
    }

    async fn resolve_caller(&self, token: &str) -> Result<(Caller, u64), UnknownToken> {
        let deps = &self.fleet.context;
        let resolve = || deps.access.caller_permissions_in_datacenter(&deps.store, token, self.datacenter);
        match resolve() {
            // Retry after a read barrier, because the token may be newer than this server's state.
            Err(UnknownToken) if self.fleet.context.server().barrier().await.is_ok() => resolve(),
            resolved => resolved,
        }
    }

    async fn call(
        &self,
        caller: Caller,
        operation: Operation,
        body: &Bytes,
        limit: Option<Duration>,
    ) -> Result<Reply, RemoteError> {
        let call = RemoteCall { to: self.datacenter.to_owned(), caller, operation };
        let mut failure = RemoteError::NoPath;
        for hop in &self.next_hops {
            let is_relayed = hop != self.datacenter;
            // The hub ends a relayed request if the other site is silent. A caller with a shorter limit than the hub's
            // has a cached response.
            let limit = limit
                .map(|limit| if is_relayed && limit > SILENCE_MAX { limit + silence::UNMEASURED_PAUSE } else { limit });
            match self.fleet.send(hop, &call, body, limit).await {
                Ok(Reply::Http(response)) if response.status == UNKNOWN_DATACENTER_STATUS => {}
                // A 502 response means that the hub could not reach the destination site. Report that site as
                // unreachable, so that a cached response can be used.
                Ok(Reply::Http(response))
                    if response.status == StatusCode::BAD_GATEWAY && is_relayed && is_read(&call) =>
                {
                    failure = unreachable_error(format!(
                        "{hop} could not forward the request: {}",
                        error_body_excerpt(&response)
                    ));
                }
                Err(error @ RemoteError::NoResponse(ForwardError::Unreachable(_))) => failure = error,
                result => return result,
            }
        }
        Err(failure)
    }
}

impl Fleet {
    /// Returns the routes to the site or hub named `hop`. If there is none, waits up to `RECONNECT_GRACE` for a
    /// reconnection.
    ///
    /// A call that opens a mesh tunnel waits less, because the calling proxy may have other instances to try. For such
    /// a call, `RECONNECT_GRACE` counts from the moment when `hop` went offline.
    async fn routes_for_call(&self, hop: &str, call: &RemoteCall) -> Vec<Route> {
        let mut wait = RECONNECT_GRACE;
        if matches!(call.operation, Operation::Tunnel { .. }) {
            let offline_ms = self.context.env.clock.wall_ms().saturating_sub(self.connections.offline_since(hop, None));
            wait = wait.saturating_sub(Duration::from_millis(offline_ms));
        }
        self.connections.wait_for_routes(hop, wait).await
    }

    /// Admits a new tunnel on `route`, and returns its flow control window. Fails if the route is at its tunnel limit.
    ///
    /// The receiver enforces the same limit. Checking it here avoids sending a request that would be refused anyway,
    /// and that would delay other requests.
    fn admit_outbound_tunnel(&self, hop: &str, route: &Route) -> Result<ReceiveWindow, TooManyTunnels> {
        let tunnels_max = if self.registry.site(hop).is_some() { TUNNELS_FROM_HUB_MAX } else { TUNNELS_FROM_SITE_MAX };
        route.tunnels.admit(tunnels_max, &self.context.tunnel_windows)
    }

    /// Sends an HTTP or tunnel request over the connection to the site or hub named `hop`. Never retries a write that
    /// may have been received.
    pub(super) async fn send(
        &self,
        hop: &str,
        call: &RemoteCall,
        body: &Bytes,
        limit: Option<Duration>,
    ) -> Result<Reply, RemoteError> {
        let request = SiteRequest::Call(call.clone());
        // Fail here, because the other end would treat a head larger than `HEAD_BYTES_MAX` as malformed.
        if postcard::to_vec(&request).is_ok_and(|head| head.len() > HEAD_BYTES_MAX) {
            return Err(unreachable_error(
                "the request is too large to forward (the URL and the ACL token's rules together exceed 64 \
                 KiB): use a token with fewer rules",
            ));
        }
        let is_tunnel = matches!(call.operation, Operation::Tunnel { .. });
        let body = if is_tunnel { tunnel::flow_control_trailer(hop).into() } else { body.clone() };
        let offline = || DatacenterOfflineError(hop).to_string();
        let mut failure = ForwardError::Unreachable(offline());
        for route in self.routes_for_call(hop, call).await {
            tracing::debug!(server = route.presence.server.node, "forwarding to datacenter {hop}");
            let lost = |error: std::io::Error| CallError::Lost(format!("request to datacenter {hop} failed: {error}"));
            let window = is_tunnel.then(|| self.admit_outbound_tunnel(hop, &route));
            let window = window.transpose().map_err(unreachable_error)?;
            let start = async {
                if route.uplink.silent_since().is_some() && !route.uplink.responds_within(SILENCE_MAX).await {
                    return Err(CallError::NotSent(offline()));
                }
                let (mut stream, class) =
                    route.open_stream(hop).await.map_err(|error| CallError::NotSent(error.to_string()))?;
                if is_tunnel {
                    class.mark_as_tunnel();
                }
                // Read the reply even if the write fails, because the other end may reject a request without reading
                // all of it.
                let exchange = async {
                    let written = write_message(&mut stream, &request, &body).await;
                    let head = read_message_up_to(&mut stream, REPLY_HEADER_BYTES_MAX).await;
                    head.map_err(|error| lost(written.err().unwrap_or(error)))
                };
                let head = tokio::select! {
                    biased;
                    false = route.uplink.responds_within(SILENCE_MAX) => Err(CallError::Lost(offline())),
                    head = exchange => head,
                };
                Ok((head?, stream))
            };
            let start = timeout(RESPONSE_TIMEOUT, silence::timeout(limit.unwrap_or(RESPONSE_TIMEOUT), start));
            let result = match start.await.unwrap_or(Err(silence::SilenceError)) {
                Ok(Ok((head, stream))) => match (split_message(&head), window) {
                    (Ok((ReplyHeader::Tunnel, _)), Some(window)) => Ok(Reply::Tunnel(tunnel::open(stream, window))),
                    _ => {
                        let is_from_site = self.registry.site(hop).is_some();
                        Reply::read(&head, stream, call, is_from_site, &self.context.responses).await.map_err(lost)
                    }
                },
                Ok(Err(error)) => Err(error),
                Err(elapsed) => Err(lost(elapsed.into())),
            };
            match result.map_err(|error| ForwardError::from_call_error(error, is_read(call))) {
                Ok(reply) => return Ok(reply),
                Err(error @ ForwardError::Unknown(_)) => return Err(RemoteError::NoResponse(error)),
                Err(error) => failure = error,
            }
        }
        Err(RemoteError::NoResponse(failure))
    }
}

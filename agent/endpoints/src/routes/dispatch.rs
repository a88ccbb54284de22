//! Dispatches a request: finds its route, checks access, and runs the handler or forwards the request.

use std::time::Duration;

use agent_cluster::acl::{TokenPurpose, is_delegated_token};
use agent_http::message::authorize::{Resource, permission_denied_error};
use agent_http::message::response::names;
use agent_http::message::{ApiError, Request, Response, path};
use agent_raft::Consensus;
use hyper::header::HeaderValue;
use hyper::{Method, StatusCode};
use tokio::time::Instant;

use super::{
    AnyAgentHandler, BLOCKED_REQUEST_METRIC_INDEX, Endpoint, Handler, NOT_FOUND_METRIC_INDEX, REDIRECT_METRIC_INDEX,
    Route, RouteKind, RoutePermission, ServerHandler, ServingLocation, TABLE, UI_METRIC_INDEX, criteria, failures,
    find_endpoint, staleness,
};
use crate::agent::top;
use crate::migration;
use crate::read::{ReadOptions, check_namespace};
use crate::subscription::{self, ForwardTarget};
use crate::token_resolution::{self, resolve_token_for_local_request, resolve_token_on_server};
use crate::{AgentApi, Api, ServerApi, acl, snapshot, ui, wan_addresses};

/// Routes and serves a request. Also returns the index of the route's name in [`super::route_metric_names`].
pub async fn dispatch(api: &Api, request: &mut Request) -> (Response, usize) {
    if api.limits.blocked.iter().any(|prefix| request.path.starts_with(prefix.as_str())) {
        return (
            ApiError::new(StatusCode::FORBIDDEN, "Endpoint is blocked by agent configuration").response(),
            BLOCKED_REQUEST_METRIC_INDEX,
        );
    }
    if let Some(clean) = path::normalized_path(&request.path) {
        return (path::permanent_redirect(request, &clean), REDIRECT_METRIC_INDEX);
    }
    let Some((pattern, endpoint)) = find_endpoint(&request.path) else {
        if let Some(prefix) = TABLE.prefixes.iter().find(|(prefix, _)| prefix.strip_suffix('/') == Some(&request.path))
        {
            return (path::permanent_redirect(request, prefix.0), REDIRECT_METRIC_INDEX);
        }
        return match Box::pin(ui::serve_ui_request(api, request)).await {
            Some(response) => (response, UI_METRIC_INDEX),
            None => (Response::empty(StatusCode::NOT_FOUND), NOT_FOUND_METRIC_INDEX),
        };
    };
    request.rest_at = pattern.len();
    let response = match endpoint.routes.iter().find(|route| route.method == request.method) {
        Some(_) if !is_source_allowed(api, request) => {
            ApiError::new(StatusCode::FORBIDDEN, "Access is restricted").response()
        }
        Some(route) => {
            let age_limit = match admit(api, request, route) {
                Ok(age_limit) => age_limit,
                Err(error) => return (finalize_response(api, request, route, Err(error)), endpoint.place),
            };
            if let Api::Client(client) = api {
                crate::attach_default_intention_policy(client, request);
            }
            let answered = match age_limit {
                None => serve_or_forward(api, request, route).await,
                Some(limit) => Box::pin(serve_within_age_limit(api, request, route, limit)).await,
            };
            finalize_response(api, request, route, answered)
        }
        None => respond_with_allowed_methods(&request.method, endpoint),
    };
    (response, endpoint.place)
}

/// Checks the rate limits and the parameters of a client's request. Returns the age limit of a stale read.
fn admit(api: &Api, request: &Request, route: &Route) -> Result<Option<Duration>, ApiError> {
    crate::admission::admit_direct_request(api, request, route)?;
    criteria::reject_ignored_parameters(request, route)?;
    criteria::reject_datacenter_alias(request, route, &api.identity.datacenter)?;
    if route.method == Method::GET { staleness::age_limit(request) } else { Ok(None) }
}

/// Serves a stale read, and repeats it as a current read if the answer is older than `limit`.
async fn serve_within_age_limit(
    api: &Api,
    request: &mut Request,
    route: &Route,
    limit: Duration,
) -> Result<Response, ApiError> {
    if !limit.is_zero() {
        let started = Instant::now();
        let response = serve_or_forward(api, request, route).await?;
        if !staleness::is_too_old(&response, limit) {
            return Ok(response);
        }
        shorten_wait(request, started);
    }
    staleness::require_current_state(request);
    serve_or_forward(api, request, route).await
}

/// Whether `allow_write_http_from` permits the request. Reads are always permitted.
fn is_source_allowed(api: &Api, request: &Request) -> bool {
    let writers = &api.limits.writers;
    let from = request.peer.map(|peer| peer.ip());
    writers.is_empty()
        || matches!(request.method, Method::GET | Method::HEAD)
        || from.is_some_and(|from| writers.iter().any(|network| network.contains(from)))
}

/// Serves a forwarded request. The forwarding agent has already enforced its `allow_write_http_from` and
/// `block_endpoints` settings.
pub(crate) async fn dispatch_forwarded_request(api: &ServerApi, request: &mut Request) -> Response {
    let Some((pattern, endpoint)) = find_endpoint(&request.path) else { return Response::empty(StatusCode::NOT_FOUND) };
    request.rest_at = pattern.len();
    let Some(route) = endpoint.routes.iter().find(|route| route.method == request.method) else {
        return respond_with_allowed_methods(&request.method, endpoint);
    };
    if let Err(error) = crate::fleet::site::scope::require_route_open_to_site(api, request, route) {
        return error.response();
    }
    if let Err(error) = crate::admission::admit_forwarded_request(api, request, route) {
        return finalize_response(api, request, route, Err(error));
    }
    if let Err(error) = criteria::reject_ignored_parameters(request, route) {
        return finalize_response(api, request, route, Err(error));
    }
    if let Some(peer) = request.of_peer.clone() {
        let answered = Box::pin(answer_peer(api, request, route, &peer)).await;
        return finalize_response(api, request, route, answered);
    }
    if request.is_remote_origin && route.reach == ServingLocation::Ours {
        return permission_denied_error("this route is not available to other datacenters").response();
    }
    match route.handler {
        Handler::Server(handler) => {
            let answered = dispatch_server_route(api, request, route, handler).await;
            finalize_response(api, request, route, answered)
        }
        Handler::Member(handler) => {
            let answered = dispatch_member_route(api, request, route, handler).await;
            finalize_response(api, request, route, answered)
        }
        Handler::Here(_) => ApiError::bad_request(
            "this endpoint does not accept requests forwarded by another agent: send the \
                request directly to the target agent",
        )
        .response(),
    }
}

/// Serves a peer's request for exported services.
async fn answer_peer(api: &ServerApi, request: &mut Request, route: &Route, peer: &str) -> Result<Response, ApiError> {
    match (route.reach, route.handler) {
        (ServingLocation::Peers, Handler::Server(handler)) => {
            crate::mesh::exported_services::answer_query_from_peer(api, request, handler, peer).await
        }
        _ => Err(permission_denied_error("this route is not available to peers")),
    }
}

/// Serves a request locally, or forwards it to a server or the leader.
async fn serve_or_forward(api: &Api, request: &mut Request, route: &Route) -> Result<Response, ApiError> {
    request.authorizer.set_token_if_missing(|| api.access.token(TokenPurpose::Default));
    if let Some(body) = request.upload.take() {
        return Box::pin(snapshot::restore_upload(api, request, *body)).await;
    }
    match (route.handler, api) {
        (Handler::Here(handler), api) => {
            resolve_token_for_local_request(api, request, route).await?;
            let _watch = top::track_watch(api, request, route);
            match check_route_access(api, request, route)? {
                None if api.access.settings.enabled && token_resolution::needs_reauthorization(request) => {
                    Box::pin(token_resolution::run_local_blocking_query(api, request, route, handler)).await
                }
                None => handler(api, request).await,
                Some(_) => Err(no_path_to_datacenter()),
            }
        }
        (Handler::Member(handler), Api::Server(server)) => dispatch_member_route(server, request, route, handler).await,
        (Handler::Member(handler), Api::Client(client)) => {
            resolve_token_for_local_request(api, request, route).await?;
            match check_route_access(api, request, route)? {
                None => handler(api, request).await,
                Some(_) => Box::pin(client.forward_to_server(request)).await,
            }
        }
        (Handler::Server(handler), Api::Server(server)) => {
            let answered = serve_unless_disk_is_faulty(server, request, route, handler).await;
            postprocess_response(api, request, route, answered).await
        }
        (Handler::Server(_), Api::Client(client)) => {
            let _watch = top::track_watch(api, request, route);
            let answered = match subscription::is_cacheable_or_shareable(request) {
                true => Box::pin(subscription::read(ForwardTarget::Servers(client), request)).await,
                false => Box::pin(client.forward_to_server(request)).await,
            };
            postprocess_response(api, request, route, answered).await
        }
    }
}

/// Whether the request is a `stale` read, and this server has everything that the leader is known to have committed.
/// A leader that has restarted and lacks a quorum could not answer such a read.
fn is_answerable_without_leader(api: &ServerApi, request: &Request) -> bool {
    is_stale_read(request) && api.store.is_ready_for_stale_reads()
}

fn is_stale_read(request: &Request) -> bool {
    request.method == Method::GET && request.has_parameter("stale")
}

/// Serves a request, or forwards it to the leader while this server cannot write to its disk. The disk can also fail
/// during a read, such as a blocking query, which then continues at the leader.
async fn serve_unless_disk_is_faulty(
    api: &ServerApi,
    request: &mut Request,
    route: &Route,
    handler: ServerHandler,
) -> Result<Response, ApiError> {
    let started = Instant::now();
    let is_faulty = || api.consensus.leader_if_local_disk_is_faulty().is_some();
    if !is_faulty() || is_answerable_without_leader(api, request) {
        let answered = dispatch_server_route(api, request, route, handler).await;
        if answered.is_ok() || request.method != Method::GET || !is_faulty() {
            return answered;
        }
        shorten_wait(request, started);
    }
    let forwarded = Instant::now();
    // A `stale` query returns once this server has recovered. It would miss changes if that leader lost power later.
    let at_leader = Box::pin(async {
        tokio::select! {
            biased;
            answered = api.forward_to_leader(request) => answered,
            () = api.store.wait_until_ready_for_stale_reads(), if is_stale_read(request) => None,
        }
    });
    match at_leader.await {
        // The old data may have become usable, because the leader is gone.
        Some(Err(_)) if is_answerable_without_leader(api, request) => {}
        Some(answered) => return answered,
        None => {}
    }
    shorten_wait(request, forwarded);
    Box::pin(dispatch_server_route(api, request, route, handler)).await
}

fn shorten_wait(request: &mut Request, started: Instant) {
    if let Some(wait) = request.remaining_wait(started.elapsed()) {
        request.override_wait(wait);
    }
}

/// Post-processes a response that may have come from another agent: verifies a snapshot, or translates WAN addresses.
async fn postprocess_response(
    api: &AgentApi,
    request: &Request,
    route: &Route,
    answered: Result<Response, ApiError>,
) -> Result<Response, ApiError> {
    match answered {
        Ok(response) if route.kind == RouteKind::Archive => {
            Box::pin(snapshot::verify_relayed_archive(api, request, response)).await
        }
        Ok(response)
            if api.limits.wan_addresses
                && (remote_datacenter(api, request).is_some() || named_peer(request).is_some()) =>
        {
            Box::pin(wan_addresses::translate_response(request, api.limits.pretty, response, &api.shedding.responses))
                .await
        }
        other => other,
    }
}

async fn dispatch_member_route(
    api: &ServerApi,
    request: &mut Request,
    route: &Route,
    handler: AnyAgentHandler,
) -> Result<Response, ApiError> {
    token_resolution::resolve_token_with_leader_fallback(api, request, route).await?;
    match check_route_access(api, request, route)? {
        None => handler(api, request).await,
        Some(datacenter) => Box::pin(api.forward_to_datacenter(datacenter, request)).await,
    }
}

async fn dispatch_server_route(
    api: &ServerApi,
    request: &mut Request,
    route: &Route,
    handler: ServerHandler,
) -> Result<Response, ApiError> {
    if migration::needs_import(api, request, route) {
        Box::pin(migration::require_finished_import(api)).await?;
    }
    if let Some(answered) = forward_if_lagging(api, request, route).await {
        return answered;
    }
    let term = (!route.is_read).then(|| api.consensus.current_term());
    if token_resolution::must_catch_up_first(api, request, route)
        && let Some(answered) = catch_up_or_forward(api, request, route).await
    {
        return answered;
    }
    let index = api.store.read(|state| state.index);
    resolve_token_on_server(api, request, route).await?;
    if let Some(term) = term
        && let Some(is_permitted) = token_resolution::permissions_check(api, request)
    {
        let write = Box::pin(serve_with_resolved_token(api, request, route, handler));
        return Consensus::with_write_condition(term, is_permitted, write).await;
    }
    loop {
        let result = serve_with_resolved_token(api, request, route, handler).await;
        // A new server learns of a pending import only when the read makes it catch up.
        if migration::needs_import(api, request, route) && route.is_read {
            drop(result);
            Box::pin(migration::require_finished_import(api)).await?;
            continue;
        }
        if result.is_err()
            && route.is_read
            && let Some(answered) = forward_if_lagging(api, request, route).await
        {
            return answered;
        }
        let was_denied = result.as_ref().is_err_and(|error| error.status() == StatusCode::FORBIDDEN);
        if request.authorizer.resolved_token().is_none()
            || !route.is_read
            || !token_resolution::must_repeat_read(api, request, route, index, was_denied).await?
        {
            return result;
        }
    }
}

/// Waits until this server has the current state. Returns the response if the leader is quicker to serve the request.
async fn catch_up_or_forward(
    api: &ServerApi,
    request: &mut Request,
    route: &Route,
) -> Option<Result<Response, ApiError>> {
    let may_forward = can_leader_serve(api, request, route);
    if route.kind == RouteKind::KvWrite
        && may_forward
        && api.consensus.remote_leader().is_some()
        && let Some(answered) = Box::pin(api.forward_kv_write(request)).await
    {
        return Some(answered);
    }
    let server = api.server();
    let caught_up = tokio::select! {
        biased;
        caught_up = server.barrier() => caught_up,
        () = api.consensus.wait_until_lagging(), if may_forward => match Box::pin(api.forward_to_leader(request)).await {
            None => Box::pin(server.barrier()).await,
            answered => return answered,
        }
    };
    let error = caught_up.err()?;
    let cannot_catch_up = api.consensus.has_left_cluster()
        || api.consensus.is_lagging()
        || api.consensus.leader_if_local_disk_is_faulty().is_some();
    // The leader must not mistake a request from another datacenter for a local one.
    let forwarded = if cannot_catch_up && !request.is_remote_origin {
        Box::pin(api.forward_to_leader(request)).await
    } else {
        None
    };
    forwarded.or(Some(Err(error.into())))
}

/// Lets the leader serve a request that needs the current state, while a slow link keeps this server behind.
async fn forward_if_lagging(api: &ServerApi, request: &Request, route: &Route) -> Option<Result<Response, ApiError>> {
    let needs_leader = api.consensus.is_lagging() && can_leader_serve(api, request, route);
    if needs_leader { Box::pin(api.forward_to_leader(request)).await } else { None }
}

fn can_leader_serve(api: &ServerApi, request: &Request, route: &Route) -> bool {
    !request.is_remote_origin
        && !is_delegated_token(request.authorizer.token())
        && !request.has_parameter("stale")
        && route.kind != RouteKind::Status
        && remote_datacenter(api, request).is_none()
}

async fn serve_with_resolved_token(
    api: &ServerApi,
    request: &mut Request,
    route: &Route,
    handler: ServerHandler,
) -> Result<Response, ApiError> {
    let _watch = top::track_watch(api, request, route);
    if let Some(datacenter) = check_route_access(api, request, route)? {
        if subscription::is_cacheable_or_shareable(request) {
            return Box::pin(subscription::read(ForwardTarget::Datacenter(api, datacenter), request)).await;
        }
        return Box::pin(api.forward_to_datacenter(datacenter, request)).await;
    }
    if let Some(peer) = named_peer(request).map(str::to_owned) {
        return Box::pin(crate::mesh::exported_services::forward_to_peer(api, request, route, &peer)).await;
    }
    if let Some(primary) = acl::forwarding_target(api, request, route)? {
        return Box::pin(api.forward_to_primary(primary, request)).await;
    }
    if route.reach == ServingLocation::Primary
        && let Some(primary) = datacenter_to_forward_write_to(api, request, route)
    {
        return Box::pin(api.forward_to_primary(&primary, request)).await;
    }
    if route.reach == ServingLocation::Leader
        && let Some(answer) = Box::pin(api.forward_to_leader(request)).await
    {
        return answer;
    }
    match api.access.settings.enabled && token_resolution::needs_reauthorization(request) {
        true => Box::pin(token_resolution::run_server_blocking_query(api, request, route, handler)).await,
        false => handler(api, request).await,
    }
}

/// Returns the remote datacenter that owns the record being written, if any.
fn datacenter_to_forward_write_to(api: &ServerApi, request: &Request, route: &Route) -> Option<String> {
    // A remote request without `?dc=` has already been forwarded to a primary. Forwarding it again could create a loop.
    if request.is_remote_origin && (!request.has_parameter("dc") || is_delegated_token(request.authorizer.token())) {
        return None;
    }
    match route.kind {
        RouteKind::AclRecord(collection) => acl::owning_datacenter(api, request, collection?),
        _ => crate::mesh::replication::datacenter_to_forward_to(api, request),
    }
}

/// Checks the route's permission, and returns the remote datacenter that the request is for, if any.
pub(crate) fn check_route_access<'a>(
    api: &AgentApi,
    request: &'a Request,
    route: &Route,
) -> Result<Option<&'a str>, ApiError> {
    if named_peer(request).is_some() && route.reach != ServingLocation::Peers {
        let why = format!("{} does not support cluster peering: remove the ?peer= parameter", route.pattern);
        return Err(ApiError::bad_request(why));
    }
    let elsewhere = remote_datacenter(api, request).filter(|_| route.reach != ServingLocation::Here);
    match route.right {
        // Skip the permission check, because the remote datacenter authorizes the request with its own tokens.
        _ if elsewhere.is_some() => {}
        RoutePermission::Nothing | RoutePermission::CheckedByHandler => {}
        RoutePermission::Fixed(access, resource) => request.require(access, resource)?,
        RoutePermission::OwnAgent(access) => request.require(access, Resource::Agent(&api.identity.node_name))?,
    }
    if route.reach == ServingLocation::Here {
        return Ok(None);
    }
    check_namespace(request)?;
    // Do not forward a request that came from another datacenter, because that could create a loop.
    if elsewhere.is_some() && (route.reach == ServingLocation::Ours || request.is_remote_origin) {
        return Err(no_path_to_datacenter());
    }
    if elsewhere.is_some() && request.method == Method::GET {
        // Reject invalid parameters before forwarding, since the remote datacenter would reject them too.
        ReadOptions::parse(api, request)?;
    }
    Ok(elsewhere)
}

/// Returns the remote datacenter that the request names, if any.
pub(crate) fn remote_datacenter<'a>(api: &AgentApi, request: &'a Request) -> Option<&'a str> {
    request.parameter("dc").filter(|dc| !dc.is_empty() && *dc != api.identity.datacenter)
}

/// Returns the peer that the request names, if any.
pub(crate) fn named_peer(request: &Request) -> Option<&str> {
    request.parameter("peer").filter(|peer| !peer.is_empty())
}

/// Returns the error for an unreachable datacenter.
pub(crate) fn no_path_to_datacenter() -> ApiError {
    ApiError::internal("No path to datacenter")
}

/// Adds the cache and ACL headers to a response, or converts an error to Consul's format. Counts the request.
fn finalize_response(
    api: &AgentApi,
    request: &Request,
    route: &Route,
    answered: Result<Response, ApiError>,
) -> Response {
    let response = match answered {
        Ok(response) => {
            let mut response = subscription::add_cache_status_header(request, response);
            if request.method == Method::GET && request.authorizer.was_access_denied() && response.status.is_success() {
                response.set_static_header(&names::RESULTS_FILTERED_BY_ACLS, HeaderValue::from_static("true"));
            }
            if let Some(token) = request.authorizer.resolved_token().filter(|token| token.expires_ms > 0) {
                response.set_static_header(&names::TOKEN_EXPIRES, token.expires_ms.into());
            }
            response
        }
        Err(error) => {
            failures::record_failed_request(api, request, route, &error);
            error.response()
        }
    };
    top::record_request(api, request, route, &response);
    response
}

fn respond_with_allowed_methods(method: &Method, endpoint: &Endpoint) -> Response {
    let allowed: Vec<&str> =
        std::iter::once("OPTIONS").chain(endpoint.routes.iter().map(|route| route.method.as_str())).collect();
    let mut response = match *method == Method::OPTIONS {
        true => Response::empty(StatusCode::OK),
        false => Response::text(StatusCode::METHOD_NOT_ALLOWED, format!("method {method} not allowed")),
    };
    response.set_header("allow", &allowed.join(","));
    response
}

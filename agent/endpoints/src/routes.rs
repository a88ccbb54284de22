//! The route table and request dispatch.
//!
//! As in Go's router, a pattern that ends in `/` matches every path below it, and the remainder is
//! [`Request::path_after_route`]. The pattern `/` matches only itself. The longest pattern wins. An unsupported
//! method returns 405 with `Allow`, and `OPTIONS` lists the methods.

use std::collections::BTreeMap;
use std::sync::LazyLock;

use agent_cluster::acl::{TokenPurpose, is_delegated_token};
use agent_http::message::authorize::{Access, Resource};
use agent_http::message::response::names;
use agent_http::message::{ApiError, Request, Response, path};
use agent_runtime::env::BoxFuture;
use hyper::header::HeaderValue;
use hyper::{Method, StatusCode};

use super::read::{ReadOptions, check_namespace};
use super::subscription::{self, ForwardTarget};
use super::token_resolution::{self, resolve_token_for_local_request, resolve_token_on_server};
use super::{
    AgentApi, Api, ServerApi, acl, agent, autopilot, catalog, coordinate, event, health, invitation, keyring, kv,
    notify, operator, plugin, query, session, snapshot, status, txn, ui, wan, wan_addresses,
};
use crate::migration;

/// The future that a handler returns.
pub type HandlerFuture<'a> = BoxFuture<'a, Result<Response, ApiError>>;

/// A route's handler function. The variant determines the context that the function receives.
#[derive(Clone, Copy)]
pub enum Handler {
    /// Runs on the agent that receives the request.
    Here(LocalHandler),
    /// Runs on any member of the datacenter's gossip pool.
    Member(AnyAgentHandler),
    /// Runs on a server, because it needs the replicated state. Client agents forward the request.
    Server(ServerHandler),
}

/// Handles a request about the agent itself.
pub type LocalHandler = for<'a> fn(&'a Api, &'a Request) -> HandlerFuture<'a>;

/// Handles a request that any member of the gossip pool can answer, whether it is a server or a client agent.
pub type AnyAgentHandler = for<'a> fn(&'a AgentApi, &'a Request) -> HandlerFuture<'a>;

/// Handles a request that needs the replicated state.
pub type ServerHandler = for<'a> fn(&'a ServerApi, &'a Request) -> HandlerFuture<'a>;

/// The body size limit of a route.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BodyLimit {
    /// The limit is `limits.kv_max_value_size`.
    KvValue,
    /// The limit is `limits.txn_max_req_len`.
    Txn,
    /// The limit for a snapshot archive. A large archive is streamed.
    Snapshot,
    /// The limit is [`DEFAULT_BODY_BYTES_MAX`].
    Other,
}

/// The size limit for a snapshot archive that one agent forwards to another in a single request, in bytes.
pub const SNAPSHOT_BYTES_MAX: usize = 63 << 20;

/// The body size limit for routes without a limit of their own, in bytes.
pub const DEFAULT_BODY_BYTES_MAX: usize = 1024 * 1024;

/// The ACL permission that is checked before the handler runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RoutePermission {
    /// No permission. Even an unknown token is accepted.
    Nothing,
    /// The handler checks permissions, which depend on names in the request or the response.
    CheckedByHandler,
    /// A permission that is the same for every request.
    Fixed(Access, Resource<'static>),
    /// The ACL `agent` permission, for the node name of the agent that handles the request.
    OwnAgent(Access),
}

/// Where a request is served.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ServingLocation {
    /// On the receiving agent. `?dc=` is ignored.
    Here,
    /// Only in the local datacenter. Requests from other datacenters are rejected.
    Ours,
    /// In the datacenter that `?dc=` names.
    Datacenter,
    /// On the leader of the datacenter that `?dc=` names.
    Leader,
    /// In the primary datacenter, if the affected record is replicated from there. Otherwise in the datacenter that
    /// `?dc=` names.
    Primary,
    /// At the cluster peer that `?peer=` names. Without `?peer=`, the request is served in the datacenter that `?dc=`
    /// names. Peers may also call the route to query the services that are exported to them.
    Peers,
}

/// One method of one endpoint.
pub struct Route {
    /// The method.
    pub method: Method,
    /// The path. A pattern that ends in `/`, other than `/` itself, is a prefix.
    pub pattern: &'static str,
    /// The body size limit.
    pub body: BodyLimit,
    /// The required ACL permission.
    pub right: RoutePermission,
    /// Where the request is served.
    pub reach: ServingLocation,
    /// The handler.
    pub handler: Handler,
}

impl Route {
    /// Makes the route require `access` to `resource`.
    pub const fn with_permission(mut self, access: Access, resource: Resource<'static>) -> Route {
        self.right = RoutePermission::Fixed(access, resource);
        self
    }

    /// Requires the `agent` permission for the responding agent.
    pub(crate) const fn with_agent_permission(mut self, access: Access) -> Route {
        self.right = RoutePermission::OwnAgent(access);
        self
    }

    /// Makes the route accept requests without a valid token.
    pub const fn allow_without_token(mut self) -> Route {
        self.right = RoutePermission::Nothing;
        self
    }

    /// Sets where the request is served.
    pub(crate) const fn with_serving_location(mut self, reach: ServingLocation) -> Route {
        self.reach = reach;
        self
    }
}

/// Builds a [`Route`] from a method, a pattern and an async handler function.
///
/// There are three forms:
///
/// ```text
/// route!(GET "/path" => handler)         runs on a server; the handler takes &ServerApi
/// route!(here GET "/path" => handler)    runs on the receiving agent; the handler takes &Api
/// route!(member GET "/path" => handler)  runs on any gossip member; the handler takes &AgentApi
/// ```
///
/// The first form accepts a `BodyLimit` variant after the handler. Every handler also takes `&Request`, and returns
/// `Result<Response, ApiError>`.
macro_rules! route {
    (here $method:ident $pattern:literal => $handler:path) => {
        route!(@ Here Here $method $pattern => $handler, Other)
    };
    (member $method:ident $pattern:literal => $handler:path) => {
        route!(@ Member Datacenter $method $pattern => $handler, Other)
    };
    ($method:ident $pattern:literal => $handler:path) => {
        route!(@ Server Datacenter $method $pattern => $handler, Other)
    };
    ($method:ident $pattern:literal => $handler:path, $body:ident) => {
        route!(@ Server Datacenter $method $pattern => $handler, $body)
    };
    (@ $by:ident $reach:ident $method:ident $pattern:literal => $handler:path, $body:ident) => {
        $crate::routes::Route {
            method: hyper::Method::$method,
            pattern: $pattern,
            body: $crate::routes::BodyLimit::$body,
            right: $crate::routes::RoutePermission::CheckedByHandler,
            reach: $crate::routes::ServingLocation::$reach,
            handler: $crate::routes::Handler::$by(|api, request| Box::pin($handler(api, request))),
        }
    };
}
pub(crate) use route;

/// The route tables of all endpoint families.
const ROUTE_TABLES: &[&[Route]] = &[
    acl::ROUTES,
    acl::MANAGEMENT_ROUTES,
    agent::check::ROUTES,
    agent::discovery::ROUTES,
    agent::doctor::ROUTES,
    agent::health::ROUTES,
    agent::measurements::ROUTES,
    agent::gossip_pool::ROUTES,
    agent::plugin::ROUTES,
    agent::template::ROUTES,
    agent::process::ROUTES,
    agent::host::ROUTES,
    agent::identity::ROUTES,
    agent::service::ROUTES,
    crate::agent_ca::ROUTES,
    autopilot::ROUTES,
    catalog::ROUTES,
    catalog::summary::ROUTES,
    catalog::write::ROUTES,
    coordinate::ROUTES,
    event::ROUTES,
    super::fleet::blob::ROUTES,
    super::fleet::hold::ROUTES,
    super::fleet::history::ROUTES,
    super::fleet::release::ROUTES,
    super::fleet::revision::ROUTES,
    super::fleet::rollout::ROUTES,
    health::ROUTES,
    crate::fleet::definitions::ROUTES,
    invitation::ROUTES,
    wan::ROUTES,
    keyring::ROUTES,
    kv::ROUTES,
    migration::ROUTES,
    notify::ROUTES,
    operator::ROUTES,
    plugin::ROUTES,
    query::ROUTES,
    session::ROUTES,
    crate::fleet::site::ROUTES,
    crate::fleet::site::forward::ROUTES,
    crate::fleet::window::ROUTES,
    snapshot::ROUTES,
    status::ROUTES,
    subscription::ROUTES,
    txn::ROUTES,
    ui::ROUTES,
    super::usage::ROUTES,
];

/// The route tables of the service mesh.
const MESH_ROUTE_TABLES: &[&[Route]] = super::mesh::ROUTES;

/// The routes that share one path pattern, one per method.
#[derive(Default)]
struct Endpoint {
    /// The index of the endpoint's metric name in [`route_metric_names`].
    place: usize,
    routes: Vec<&'static Route>,
}

/// The metric names for requests that match no endpoint. The list that `route_metric_names` returns starts with these
/// names, followed by the route patterns.
const UNROUTED_REQUEST_METRIC_NAMES: [&str; 4] = ["blocked", "redirect", "unknown", "ui"];
const BLOCKED_REQUEST_METRIC_INDEX: usize = 0;
const REDIRECT_METRIC_INDEX: usize = 1;
const NOT_FOUND_METRIC_INDEX: usize = 2;
const UI_METRIC_INDEX: usize = 3;

struct RouteTable {
    names: Vec<&'static str>,
    exact: BTreeMap<&'static str, Endpoint>,
    /// The endpoints whose pattern is a path prefix, in the order in which they are tried. The list starts with
    /// [`PREFIXES_MATCHED_FIRST`]. The rest is sorted from longest to shortest.
    prefixes: Vec<(&'static str, Endpoint)>,
    /// The number of entries at the start of `prefixes` that come from [`PREFIXES_MATCHED_FIRST`].
    busy: usize,
}

/// The prefixes with the most traffic, which are matched first. No other pattern starts with one of them.
const PREFIXES_MATCHED_FIRST: [&str; 3] = ["/v1/kv/", "/v1/health/service/", "/v1/catalog/service/"];

static TABLE: LazyLock<RouteTable> = LazyLock::new(|| {
    let mut by_pattern: BTreeMap<&'static str, Endpoint> = BTreeMap::new();
    for route in ROUTE_TABLES.iter().chain(MESH_ROUTE_TABLES).copied().flatten() {
        by_pattern.entry(route.pattern).or_default().routes.push(route);
    }
    let mut names = UNROUTED_REQUEST_METRIC_NAMES.to_vec();
    for (pattern, endpoint) in &mut by_pattern {
        endpoint.place = names.len();
        names.push(pattern);
    }
    let is_prefix = |pattern: &str| pattern.len() > 1 && pattern.ends_with('/');
    let (prefixes, exact): (Vec<_>, Vec<_>) = by_pattern.into_iter().partition(|(pattern, _)| is_prefix(pattern));
    let mut prefixes = prefixes;
    prefixes.sort_by_key(|(pattern, _)| {
        (
            PREFIXES_MATCHED_FIRST.iter().position(|busy| busy == pattern).unwrap_or(PREFIXES_MATCHED_FIRST.len()),
            std::cmp::Reverse(pattern.len()),
        )
    });
    RouteTable { names, exact: exact.into_iter().collect(), prefixes, busy: PREFIXES_MATCHED_FIRST.len() }
});

/// Returns the metric names of the routes. [`dispatch`] returns an index into this list.
pub fn route_metric_names() -> &'static [&'static str] {
    &TABLE.names
}

/// Returns all routes.
pub fn all_routes() -> impl Iterator<Item = &'static Route> {
    ROUTE_TABLES.iter().chain(MESH_ROUTE_TABLES).copied().flatten()
}

fn find_endpoint(path: &str) -> Option<(&'static str, &'static Endpoint)> {
    let table = &*TABLE;
    let (busy, others) = table.prefixes.split_at(table.busy);
    let below = |prefixes: &'static [(&'static str, Endpoint)]| {
        let found = prefixes.iter().find(|(prefix, _)| path.starts_with(prefix));
        found.map(|(pattern, endpoint)| (*pattern, endpoint))
    };
    let exact = || table.exact.get_key_value(path).map(|(pattern, endpoint)| (*pattern, endpoint));
    below(busy).or_else(exact).or_else(|| below(others))
}

/// Returns the route for a method and decoded path.
pub(crate) fn route_of(method: &Method, path: &str) -> Option<&'static Route> {
    find_endpoint(path)?.1.routes.iter().copied().find(|route| route.method == *method)
}

/// Routes and serves a request. Also returns the index of the route's name in [`route_metric_names()`].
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
            if let Err(error) = super::admission::admit_direct_request(api, request, route) {
                return (error.response(), endpoint.place);
            }
            if let Api::Client(client) = api {
                super::attach_default_intention_policy(client, request);
            }
            let answered = serve_or_forward(api, request, route).await;
            finalize_response(request, answered)
        }
        None => respond_with_allowed_methods(&request.method, endpoint),
    };
    (response, endpoint.place)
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
    if let Err(error) = super::admission::admit_forwarded_request(api, request, route) {
        return error.response();
    }
    if let Some(peer) = request.of_peer.clone() {
        let answered = Box::pin(answer_peer(api, request, route, &peer)).await;
        return finalize_response(request, answered);
    }
    if request.is_remote_origin && route.reach == ServingLocation::Ours {
        return ApiError::denied().response();
    }
    match route.handler {
        Handler::Server(handler) => {
            let answered = dispatch_server_route(api, request, route, handler).await;
            finalize_response(request, answered)
        }
        Handler::Member(handler) => {
            let answered = dispatch_member_route(api, request, route, handler).await;
            finalize_response(request, answered)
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
            super::mesh::exported_services::answer_query_from_peer(api, request, handler, peer).await
        }
        _ => Err(ApiError::denied()),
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
            let answered = match server.consensus.leader_if_local_disk_is_faulty() {
                Some(_) => None,
                None => Some(dispatch_server_route(server, request, route, handler).await),
            };
            let answered = match answered {
                Some(Ok(response)) => Ok(response),
                Some(Err(error)) if request.method != Method::GET => Err(error),
                failed => Box::pin(forward_while_disk_unwritable(server, request, route, handler, failed)).await,
            };
            postprocess_response(api, request, answered).await
        }
        (Handler::Server(_), Api::Client(client)) => {
            let answered = match subscription::is_cacheable_or_shareable(request) {
                true => Box::pin(subscription::read(ForwardTarget::Servers(client), request)).await,
                false => Box::pin(client.forward_to_server(request)).await,
            };
            postprocess_response(api, request, answered).await
        }
    }
}

/// Forwards a request to the leader while this server cannot write to its disk.
///
/// `failed` is set if a local read was tried first and returned an error. For example, the disk can fail during a
/// blocking query. If the request cannot be forwarded, that error is returned.
async fn forward_while_disk_unwritable(
    api: &ServerApi,
    request: &mut Request,
    route: &Route,
    handler: ServerHandler,
    failed: Option<Result<Response, ApiError>>,
) -> Result<Response, ApiError> {
    match api.forward_to_leader_if_disk_faulty(request).await.or(failed) {
        Some(answered) => answered,
        None => dispatch_server_route(api, request, route, handler).await,
    }
}

/// Post-processes a response that may have come from another agent: verifies a snapshot, or translates WAN addresses.
async fn postprocess_response(
    api: &AgentApi,
    request: &Request,
    answered: Result<Response, ApiError>,
) -> Result<Response, ApiError> {
    match answered {
        Ok(response) if request.path == snapshot::PATH => {
            Box::pin(snapshot::verify_relayed_archive(api, request, response)).await
        }
        Ok(response)
            if api.limits.wan_addresses
                && (remote_datacenter(api, request).is_some() || named_peer(request).is_some()) =>
        {
            Box::pin(wan_addresses::translate_response(request, api.limits.pretty, response)).await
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
    if token_resolution::must_catch_up_first(api, request, route)
        && let Err(error) = api.server().barrier().await
    {
        let cannot_catch_up =
            api.consensus.has_left_cluster() || api.consensus.leader_if_local_disk_is_faulty().is_some();
        // The leader must not mistake a request from another datacenter for a local one.
        let forwarded = if cannot_catch_up && !request.is_remote_origin {
            Box::pin(api.forward_to_leader(request)).await
        } else {
            None
        };
        return forwarded.unwrap_or(Err(error.into()));
    }
    let index = api.store.read(|state| state.index);
    resolve_token_on_server(api, request, route).await?;
    loop {
        let result = serve_with_resolved_token(api, request, route, handler).await;
        // A new server learns of a pending import only when the read makes it catch up.
        if migration::needs_import(api, request, route) && token_resolution::is_read(route) {
            drop(result);
            Box::pin(migration::require_finished_import(api)).await?;
            continue;
        }
        let was_denied = result.as_ref().is_err_and(|error| error.status() == StatusCode::FORBIDDEN);
        if request.authorizer.resolved_token().is_none()
            || !token_resolution::is_read(route)
            || !token_resolution::must_repeat_read(api, request, route, index, was_denied).await?
        {
            return result;
        }
    }
}

async fn serve_with_resolved_token(
    api: &ServerApi,
    request: &mut Request,
    route: &Route,
    handler: ServerHandler,
) -> Result<Response, ApiError> {
    if let Some(datacenter) = check_route_access(api, request, route)? {
        if subscription::is_cacheable_or_shareable(request) {
            return Box::pin(subscription::read(ForwardTarget::Datacenter(api, datacenter), request)).await;
        }
        return Box::pin(api.forward_to_datacenter(datacenter, request)).await;
    }
    if let Some(peer) = named_peer(request).map(str::to_owned) {
        return Box::pin(super::mesh::exported_services::forward_to_peer(api, request, route, &peer)).await;
    }
    if let Some(primary) = acl::forwarding_target(api, request)? {
        return Box::pin(api.forward_to_primary(primary, request)).await;
    }
    if route.reach == ServingLocation::Primary
        && let Some(primary) = datacenter_to_forward_write_to(api, request)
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
fn datacenter_to_forward_write_to(api: &ServerApi, request: &Request) -> Option<String> {
    // A remote request without `?dc=` has already been forwarded to a primary. Forwarding it again could create a loop.
    if request.is_remote_origin && (!request.has_parameter("dc") || is_delegated_token(request.authorizer.token())) {
        return None;
    }
    if !request.path.starts_with("/v1/acl/") {
        return super::mesh::replication::datacenter_to_forward_to(api, request);
    }
    acl::owning_datacenter(api, request)
}

/// Checks the route's permission, and returns the remote datacenter that the request is for, if any.
pub(super) fn check_route_access<'a>(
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

/// Adds the cache and ACL headers to a response, or logs an error and converts it to Consul's format.
fn finalize_response(request: &Request, answered: Result<Response, ApiError>) -> Response {
    match answered {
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
            let (url, from) = (request.redacted_url(), request.client_address_label());
            let message = request.without_secrets(error.to_string());
            if error.status().is_server_error() {
                tracing::warn!(method = %request.method, url = %url, from = %from, error = %message, "Request error");
            } else {
                tracing::debug!(method = %request.method, url = %url, from = %from, error = %message, "Request refused");
            }
            error.response()
        }
    }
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

#[cfg(test)]
mod tests;

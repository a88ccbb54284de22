//! The stages that a request passes, in this order:
//!
//! | Stage | Function | Result |
//! |---|---|---|
//! | Route | [`dispatch`], [`dispatch_forwarded_request`] | The route, or a redirect, 404 or 405 |
//! | Admit | [`admit`], [`admit_forwarded`] | A refusal by limits, parameters or sender |
//! | Place | [`place_of`] | Where it runs. A request for a server or another datacenter is forwarded here |
//! | Catch up | [`outdated_server::prepare_state`] | A state that is as new as the request needs |
//! | Authenticate | [`resolve_token`] | The token's permissions |
//! | Authorize | [`check_route_permission`] | A denial |
//! | Run | [`run`] | The response of the handler, or of the leader, primary or peer |
//! | Review | [`review_read`] | A read repeats the last four stages if its permissions have changed meanwhile |
//! | Finish | [`finalize_response`] | The headers, and the records of the request |

use std::time::Duration;

use agent_cluster::acl::{TokenPurpose, is_delegated_token};
use agent_core::state::tables::Index;
use agent_http::message::authorize::{Resource, permission_denied_error};
use agent_http::message::response::names;
use agent_http::message::{ApiError, Request, Response, Sender, path};
use agent_raft::Consensus;
use hyper::header::HeaderValue;
use hyper::{Method, StatusCode};
use tokio::time::Instant;

use super::place::{Place, named_peer, place_of, remote_datacenter};
use super::{
    BLOCKED_REQUEST_METRIC_INDEX, Endpoint, Handler, NOT_FOUND_METRIC_INDEX, REDIRECT_METRIC_INDEX, Route, RouteKind,
    RoutePermission, ServingLocation, TABLE, UI_METRIC_INDEX, criteria, failures, find_endpoint, outdated_server,
    staleness,
};
use crate::agent::top;
use crate::mesh::exported_services::{answer_query_from_peer, forward_to_peer};
use crate::read::{ReadOptions, check_namespace};
use crate::subscription::{self, ForwardTarget};
use crate::token_resolution::{self, resolve_token};
use crate::{AgentApi, Api, ClientApi, ServerApi, acl, migration, snapshot, ui, wan_addresses};

type Answer = Result<Response, ApiError>;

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
                None => serve_own_client(api, request, route).await,
                Some(limit) => Box::pin(serve_within_age_limit(api, request, route, limit)).await,
            };
            finalize_response(api, request, route, answered)
        }
        None => respond_with_allowed_methods(&request.method, endpoint),
    };
    (response, endpoint.place)
}

/// Routes and serves a forwarded request. The forwarding agent has already enforced its `allow_write_http_from` and
/// `block_endpoints` settings.
pub(crate) async fn dispatch_forwarded_request(api: &Api, request: &mut Request) -> Response {
    let Some((pattern, endpoint)) = find_endpoint(&request.path) else { return Response::empty(StatusCode::NOT_FOUND) };
    request.rest_at = pattern.len();
    let Some(route) = endpoint.routes.iter().find(|route| route.method == request.method) else {
        return respond_with_allowed_methods(&request.method, endpoint);
    };
    let answered = match admit_forwarded(api, request, route) {
        Ok(()) => serve(api, request, route).await,
        Err(error) => Err(error),
    };
    finalize_response(api, request, route, answered)
}

/// Checks the rate limits and the parameters of a client's request. Returns the age limit of a stale read.
fn admit(api: &Api, request: &Request, route: &Route) -> Result<Option<Duration>, ApiError> {
    crate::admission::admit_direct_request(api, request, route)?;
    criteria::reject_ignored_parameters(request, route)?;
    criteria::reject_datacenter_alias(request, route, &api.identity.datacenter)?;
    if route.method == Method::GET { staleness::age_limit(request) } else { Ok(None) }
}

/// Checks the rate limits and the parameters of a forwarded request, and that its sender may use the route.
fn admit_forwarded(api: &Api, request: &Request, route: &Route) -> Result<(), ApiError> {
    if let Api::Server(server) = api {
        crate::fleet::site::scope::require_route_open_to_site(server, request, route)?;
    }
    crate::admission::admit_forwarded_request(api, request, route)?;
    criteria::reject_ignored_parameters(request, route)?;
    match (&request.sender, route.reach, route.handler) {
        (Sender::Peer { .. }, ServingLocation::Peers, Handler::Server(_)) => Ok(()),
        (Sender::Peer { .. }, ..) => Err(permission_denied_error("this route is not available to peers")),
        (Sender::Datacenter { .. }, ServingLocation::Ours, _) => {
            Err(permission_denied_error("this route is not available to other datacenters"))
        }
        (.., Handler::Here(_)) => Err(ApiError::bad_request(
            "this endpoint does not accept requests forwarded by another agent: send the request directly to the \
             target agent",
        )),
        _ => Ok(()),
    }
}

/// Whether `allow_write_http_from` permits the request. Reads are always permitted.
fn is_source_allowed(api: &Api, request: &Request) -> bool {
    let writers = &api.limits.writers;
    let from = request.sender.client_address().map(|peer| peer.ip());
    writers.is_empty()
        || matches!(request.method, Method::GET | Method::HEAD)
        || from.is_some_and(|from| writers.iter().any(|network| network.contains(from)))
}

/// Serves a stale read, and repeats it as a current read if the answer is older than `limit`.
async fn serve_within_age_limit(api: &Api, request: &mut Request, route: &Route, limit: Duration) -> Answer {
    if !limit.is_zero() {
        let started = Instant::now();
        let response = serve_own_client(api, request, route).await?;
        if !staleness::is_too_old(&response, limit) {
            return Ok(response);
        }
        shorten_wait(request, started);
    }
    staleness::require_current_state(request);
    serve_own_client(api, request, route).await
}

pub(super) fn shorten_wait(request: &mut Request, started: Instant) {
    if let Some(wait) = request.remaining_wait(started.elapsed()) {
        request.override_wait(wait);
    }
}

/// Does what only the agent that first receives a request does, around [`serve`].
async fn serve_own_client(api: &Api, request: &mut Request, route: &Route) -> Answer {
    request.authorizer.set_token_if_missing(|| api.access.token(TokenPurpose::Default));
    if let Some(body) = request.upload.take() {
        return Box::pin(snapshot::restore_upload(api, request, *body)).await;
    }
    let answered = match (route.handler, api) {
        (Handler::Server(_), Api::Server(server)) => {
            outdated_server::serve_unless_disk_is_faulty(api, server, request, route).await
        }
        (Handler::Server(_), Api::Client(_)) => serve(api, request, route).await,
        _ => return serve(api, request, route).await,
    };
    postprocess_response(api, request, route, answered).await
}

/// Takes an admitted request through the stages from Place to Review.
pub(super) async fn serve(api: &Api, request: &mut Request, route: &Route) -> Answer {
    let place = place_of(request, route, &api.identity.datacenter)?;
    // The server whose replicated state the request uses.
    let server = match (&place, api, route.handler) {
        (Place::ThisAgent, ..) => None,
        (_, Api::Client(client), _) => return forward_to_servers(client, request, route).await,
        (Place::Datacenter(datacenter), Api::Server(server), _) => {
            return forward_to_datacenter(server, request, route, datacenter).await;
        }
        (Place::ExportsTo(peer), Api::Server(server), Handler::Server(handler)) => {
            return Box::pin(answer_query_from_peer(server, request, handler, peer)).await;
        }
        (_, Api::Server(server), _) => Some(&**server),
    };
    let write_term = server.filter(|_| !route.is_read).map(|server| server.consensus.current_term());
    if let Some(server) = server
        && let Some(answered) = outdated_server::prepare_state(server, request, route).await
    {
        return answered;
    }
    loop {
        let index = server.map_or(0, |server| server.store.read(|state| state.index));
        resolve_token(api, request, route).await?;
        if let Some((server, term)) = server.zip(write_term)
            && let Some(is_permitted) = token_resolution::permissions_check(server, request)
        {
            let write = Box::pin(run(api, request, route, &place));
            return Consensus::with_write_condition(term, is_permitted, write).await;
        }
        let is_blocking = api.access.settings.enabled && token_resolution::is_blocking_query(request);
        let answered = match server.filter(|_| is_blocking) {
            Some(server) => Box::pin(run_until_permissions_change(api, server, request, route, &place)).await,
            None => Some(run(api, request, route, &place).await),
        };
        match answered {
            Some(answered) if !route.is_read => return answered,
            Some(answered) => {
                if let Some(answered) = review_read(api, server, request, route, index, answered).await {
                    return answered;
                }
            }
            None => token_resolution::remove_blocking_parameters(request),
        }
    }
}

async fn forward_to_servers(api: &ClientApi, request: &Request, route: &Route) -> Answer {
    let _watch = top::track_watch(api, request, route);
    match subscription::is_cacheable_or_shareable(request) {
        true => Box::pin(subscription::read(ForwardTarget::Servers(api), request)).await,
        false => Box::pin(api.forward_to_server(request)).await,
    }
}

async fn forward_to_datacenter(api: &ServerApi, request: &Request, route: &Route, datacenter: &str) -> Answer {
    // Reject invalid parameters here, since the other datacenter would reject them too.
    check_namespace(request)?;
    if request.method == Method::GET {
        ReadOptions::parse(api, request)?;
    }
    let _watch = top::track_watch(api, request, route);
    match subscription::is_cacheable_or_shareable(request) {
        true => Box::pin(subscription::read(ForwardTarget::Datacenter(api, datacenter), request)).await,
        false => Box::pin(api.forward_to_datacenter(datacenter, request)).await,
    }
}

/// Checks the permission that the route declares. The request's token must be resolved.
pub(crate) fn check_route_permission(api: &AgentApi, request: &Request, route: &Route) -> Result<(), ApiError> {
    match route.right {
        RoutePermission::Nothing | RoutePermission::CheckedByHandler => {}
        RoutePermission::Fixed(access, resource) => request.require(access, resource)?,
        RoutePermission::OwnAgent(access) => request.require(access, Resource::Agent(&api.identity.node_name))?,
    }
    if route.reach == ServingLocation::Here { Ok(()) } else { check_namespace(request) }
}

/// Authorizes a request, and runs it at its place.
async fn run(api: &Api, request: &mut Request, route: &Route, place: &Place) -> Answer {
    let _watch = top::track_watch(api, request, route);
    check_route_permission(api, request, route)?;
    let (handler, server) = match (route.handler, api) {
        (Handler::Here(handler), _) => return handler(api, request).await,
        (Handler::Member(handler), _) => return handler(api, request).await,
        (Handler::Server(handler), Api::Server(server)) => (handler, server),
        (Handler::Server(_), Api::Client(_)) => unreachable!("`serve` has forwarded the request"),
    };
    match place {
        Place::Peer(peer) => return Box::pin(forward_to_peer(server, request, route, peer)).await,
        Place::RecordOwner => {
            if let Some(primary) = primary_that_owns_record(server, request, route)? {
                return Box::pin(server.forward_to_primary(&primary, request)).await;
            }
        }
        Place::Hub => {
            if let Some(answered) = Box::pin(crate::fleet::forward_to_hub(server, request)).await {
                return answered;
            }
        }
        Place::Leader => {
            if let Some(answered) = Box::pin(server.forward_to_leader(request)).await {
                return answered;
            }
        }
        _ => {}
    }
    handler(server, request).await
}

/// Runs a blocking query of the replicated state. Returns `None` as soon as its token's permissions change.
async fn run_until_permissions_change(
    api: &Api,
    server: &ServerApi,
    request: &mut Request,
    route: &Route,
    place: &Place,
) -> Option<Answer> {
    let changed = token_resolution::wait_for_permission_change(server, &request.authorizer);
    tokio::select! {
        biased;
        answered = run(api, request, route, place) => Some(answered),
        () = changed => None,
    }
}

/// Returns the primary datacenter if it owns the record that the request is about.
fn primary_that_owns_record(api: &ServerApi, request: &Request, route: &Route) -> Result<Option<String>, ApiError> {
    if let Some(primary) = acl::forwarding_target(api, request, route)? {
        return Ok(Some(primary.to_owned()));
    }
    // A remote request without `?dc=` has already been forwarded to a primary. Forwarding it again could create a loop.
    let is_at_primary =
        request.sender.is_remote() && (!request.has_parameter("dc") || is_delegated_token(request.authorizer.token()));
    if route.reach != ServingLocation::Primary || is_at_primary {
        return Ok(None);
    }
    Ok(match route.kind {
        RouteKind::AclRecord(collection) => {
            collection.and_then(|collection| acl::owning_datacenter(api, request, collection))
        }
        _ => crate::mesh::replication::datacenter_to_forward_to(api, request),
    })
}

/// Returns the final result of a read that began at the Raft index `index`, or `None` if the read must be repeated.
async fn review_read(
    api: &Api,
    server: Option<&ServerApi>,
    request: &mut Request,
    route: &Route,
    index: Index,
    answered: Answer,
) -> Option<Answer> {
    let mut is_in_doubt = api.access.settings.enabled && token_resolution::needs_reauthorization(request);
    if let Some(server) = server {
        // A new server learns of a pending import only when the read makes it catch up.
        if migration::needs_import(server, request, route) {
            drop(answered);
            return Box::pin(migration::require_finished_import(server)).await.err().map(Err);
        }
        if answered.is_err()
            && let Some(answered) = outdated_server::forward_if_lagging(server, request, route).await
        {
            return Some(answered);
        }
        let was_denied = answered.as_ref().is_err_and(|error| error.status() == StatusCode::FORBIDDEN);
        is_in_doubt |= token_resolution::has_token_changed_since(server, request, index, was_denied).await;
    }
    if !is_in_doubt {
        return Some(answered);
    }
    let before = token_resolution::permissions_fingerprint(&request.authorizer);
    if let Err(error) = Box::pin(resolve_token(api, request, route)).await {
        return Some(Err(error));
    }
    token_resolution::remove_blocking_parameters(request);
    (token_resolution::permissions_fingerprint(&request.authorizer) == before).then_some(answered)
}

/// Post-processes a response that may have come from another agent: verifies a snapshot, or translates WAN addresses.
async fn postprocess_response(api: &AgentApi, request: &Request, route: &Route, answered: Answer) -> Answer {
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

/// Adds the cache and ACL headers to a response, or converts an error to Consul's format. Counts the request.
fn finalize_response(api: &AgentApi, request: &Request, route: &Route, answered: Answer) -> Response {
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

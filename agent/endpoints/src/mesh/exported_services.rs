//! Queries for exported services: the services that this cluster exports to a peer, and those that it imports.

use std::sync::Arc;

use agent_cluster::wan::FORWARDED_QUERY_PARAMETERS;
use agent_core::state::tables::{Collection, Index};
use agent_core::state::{QueryResult, State};
use agent_core::watch::Topic;
use agent_http::message::authorize::{Access, Resource};
use agent_http::message::response::{Content, names};
use agent_http::message::{ApiError, Request, Response};
use agent_mesh_rules::peering::PeeringRecords;
use agent_mesh_rules::{Entry, Kind};
use agent_wan_rules::target::RemoteTarget;
use serde_json::{Map, Value, json};

use crate::ServerApi;
use crate::read::{ReadOptions, read};
use crate::routes::{Route, ServerHandler, route};
use crate::token_resolution::resolve_token_on_server;

pub(super) const ROUTES: &[Route] =
    &[route!(GET "/v1/exported-services" => list).with_permission(Access::Read, Resource::Mesh)];

/// The index of the empty result that is returned for an unknown peer. Any real result from a peer has a higher index,
/// so a blocking query sees it as a change.
const EMPTY_RESULT_INDEX: Index = 1;

fn exports_topic() -> Topic {
    Topic::document(Collection::ConfigEntry, &Entry::id(Kind::ExportedServices, "default"))
}

/// Lists the exported services with their consumers.
async fn list(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    let options = ReadOptions::parse(api, request)?;
    let query = |state: &State| QueryResult {
        index: state.last_export_change_index().max(state.indexes.service_names),
        value: state.consumers_by_exported_service(),
    };
    let found = read(api, &options, || vec![exports_topic(), Topic::Services], query).await?;
    let views = found.value.iter().map(|(service, peers)| json!({"Service": service, "Consumers": {"Peers": peers}}));
    Ok(found.json(api, request, &Vec::from_iter(views)))
}

/// Whether a peering exists and its token has been redeemed.
fn is_peering_established(state: &State, peer: &str) -> bool {
    state.peer(peer).is_some_and(|peering| !peering.content.known.authority.is_empty())
}

/// Returns the empty result of a query for an unknown peer. Returns `None` if the peering becomes established while the
/// query blocks.
async fn response_for_unknown_peer(
    api: &ServerApi,
    request: &Request,
    route: &Route,
    peer: &str,
) -> Result<Option<Response>, ApiError> {
    let empty = match route.pattern {
        "/v1/connect/ca/roots" => {
            let why =
                format!("there is no established peering with {peer:?}: list the peers with `lictor peering list`");
            return Err(ApiError::internal(why));
        }
        "/v1/catalog/services" => json!({}),
        _ => json!([]),
    };
    let options = ReadOptions::parse(api, request)?;
    // If the client sent `EMPTY_RESULT_INDEX`, it already has the empty result, so let the query block. If it sent
    // another index, it still has a result from before the peering was deleted. Use index 0 in that case, so that the
    // client gets the empty result at once.
    let index = if options.index == EMPTY_RESULT_INDEX { options.index } else { 0 };
    let query = |state: &State| {
        let exists = is_peering_established(state, peer);
        QueryResult { index: EMPTY_RESULT_INDEX + Index::from(exists), value: exists }
    };
    let options = ReadOptions { index, index_min: 0, ..options };
    let found = read(api, &options, || vec![Topic::documents(Collection::Authority)], query).await?;
    Ok((!found.value).then(|| crate::catalog::catalog_response(api, request, &found, &empty)))
}

/// The size limit for the list of a peer's services, in bytes.
const PEER_SERVICES_BYTES_MAX: usize = 1 << 20;

/// Forwards a query to a peer. The token needs read access to the local service of the same name.
///
/// # Errors
/// None of the peer's servers answers.
pub async fn forward_to_peer(
    api: &ServerApi,
    request: &mut Request,
    route: &Route,
    peer: &str,
) -> Result<Response, ApiError> {
    let authorize = |request: &Request| match route.pattern {
        "/v1/connect/ca/roots" => Ok(()),
        "/v1/catalog/services" => request.require(Access::Read, Resource::Peering),
        _ => request.require(Access::Read, Resource::Service(request.path_after_route())),
    };
    authorize(request)?;
    if !api.store.read(|state| is_peering_established(state, peer)) {
        let empty = Box::pin(response_for_unknown_peer(api, request, route, peer)).await?;
        if let Some(response) = empty {
            return Ok(response);
        }
    }
    let mut response = api.forward_to_datacenter_or_peer(RemoteTarget::Peer(peer), request).await?;
    // Authorize again, because the token may have lost permissions while the query was blocked at the peer.
    resolve_token_on_server(api, request, route).await?;
    authorize(request)?;
    if route.pattern == "/v1/catalog/services" && response.status.is_success() {
        let body = api.shedding.responses.collect(response.body, PEER_SERVICES_BYTES_MAX).await?;
        let mut services: Map<String, Value> = serde_json::from_slice(&body)
            .map_err(|error| ApiError::internal(format!("could not decode the services of peer {peer:?}: {error}")))?;
        services.retain(|name, _| request.authorizer.allows(Access::Read, Resource::Service(name)));
        response.body = Content::Whole(Response::json_body(request, api.limits.pretty, &services).into());
    }
    Ok(response)
}

pub(super) fn response_index(response: &Response) -> Index {
    response.headers.get(&names::INDEX).and_then(|index| index.to_str().ok()?.parse().ok()).unwrap_or(0)
}

/// Serves a peer's query from the services exported to that peer. A change to the exports wakes the query and raises
/// the query's index.
///
/// # Errors
/// Returns any error from `handler`.
pub async fn answer_query_from_peer(
    api: &ServerApi,
    request: &mut Request,
    handler: ServerHandler,
    peer: &str,
) -> Result<Response, ApiError> {
    request.query.retain(|(name, _)| FORWARDED_QUERY_PARAMETERS.contains(&name.as_str()));
    let seen: Index = request.parameter("index").and_then(|index| index.parse().ok()).unwrap_or(0);
    let topics = [exports_topic()];
    loop {
        let changed = api.store.watch(&topics);
        let (exports, rights) =
            api.store.read(|state| (state.last_export_change_index(), state.peer_permissions(peer)));
        let mark = rights.mark;
        request.authorizer.restrict_to_permissions(Ok(Some(Arc::new(rights))));
        if exports > seen {
            request.query.retain(|(name, _)| name != "index");
        }
        let answered = tokio::select! {
            biased;
            answered = handler(api, request) => Some(answered?),
            () = changed => None,
        };
        let is_same = api.store.read(|state| state.peer_permissions(peer)).mark == mark;
        match answered {
            Some(mut response) if is_same => {
                let index = response_index(&response).max(exports);
                response.headers.remove(&names::INDEX);
                response.set_static_header(&names::INDEX, index.into());
                return Ok(response);
            }
            // The set of services that the peer may read changed while the query ran, so repeat the query without
            // blocking. The set changes when the exports change, or when a proxy is registered for an exported service.
            Some(_) => request.query.retain(|(name, _)| name != "index"),
            None => {}
        }
    }
}

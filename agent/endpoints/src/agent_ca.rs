//! Endpoints that list and rotate the built-in agent CA, and revoke nodes.

use agent_api::ca::{CaList, CaView, RevocationView};
use agent_api::site::timestamp;
use agent_cluster::ca::rotation::CaOperations;
use agent_core::ca::rotation::{CaDependents, FormerCa};
use agent_http::message::authorize::{Access, Resource};
use agent_http::message::{ApiError, Request, Response};

use super::ServerApi;
use super::routes::{Route, ServingLocation, route};

pub(super) const ROUTES: &[Route] = &[
    route!(GET "/v1/operator/ca" => list)
        .with_permission(Access::Read, Resource::Operator)
        .with_serving_location(ServingLocation::Ours),
    route!(POST "/v1/operator/ca/rotate" => rotate)
        .with_permission(Access::Write, Resource::Operator)
        .with_serving_location(ServingLocation::Ours),
    route!(DELETE "/v1/operator/ca/former/" => remove_former_ca)
        .with_permission(Access::Write, Resource::Operator)
        .with_serving_location(ServingLocation::Ours),
    route!(PUT "/v1/operator/revocation/" => revoke_node)
        .with_permission(Access::Write, Resource::Operator)
        .with_serving_location(ServingLocation::Ours),
];

/// Waits until the local state is up to date, and then returns a [`CaOperations`]. The wait is needed because all CA
/// operations base their decisions on the local state.
async fn prepare_ca_operations(api: &ServerApi) -> Result<CaOperations<'_>, ApiError> {
    api.server().barrier().await?;
    Ok(CaOperations {
        server: api.server(),
        tls: &api.agent_tls,
        gossip: &api.gossip,
        node_name: &api.identity.node_name,
    })
}

async fn list(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    api.server().barrier().await?;
    Ok(Response::json(request, api.limits.pretty, &ca_list(api)))
}

async fn rotate(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    request.require(Access::Write, Resource::Acl)?;
    // Use one certificate lifetime as the grace period, because every certificate of the former CA expires within that
    // time.
    let grace = (!request.has_parameter("compromised")).then_some(api.limits.certificate_lifetime);
    prepare_ca_operations(api).await?.rotate(grace).await?;
    Ok(Response::json(request, api.limits.pretty, &ca_list(api)))
}

async fn remove_former_ca(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    request.require(Access::Write, Resource::Acl)?;
    let is_connected = |site: &str| api.fleet.connections.is_connected(site);
    prepare_ca_operations(api).await?.remove_former_ca(request.path_after_route(), &is_connected).await?;
    Ok(Response::json(request, api.limits.pretty, &true))
}

async fn revoke_node(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    let node = request.path_after_route();
    if node.is_empty() {
        return Err(ApiError::bad_request("Bad request: missing node name"));
    }
    let withdrawals = prepare_ca_operations(api).await?;
    let is_server = withdrawals.has_ca_key(node);
    if is_server {
        request.require(Access::Write, Resource::Acl)?;
        withdrawals.revoke_server(node).await?;
    } else {
        withdrawals.revoke_client(node).await?;
    }
    tracing::info!(node, server = is_server, "revoked a node");
    Ok(match request.has_parameter("details") {
        true => {
            Response::json(request, api.limits.pretty, &RevocationView { rotation: is_server.then(|| ca_list(api)) })
        }
        false => Response::json(request, api.limits.pretty, &true),
    })
}

fn ca_list(api: &ServerApi) -> CaList {
    let (state, now_ms) = (api.store.snapshot(), api.env.clock.wall_ms());
    let Some(ca) = state.agent_ca() else { return CaList::default() };
    let (fingerprint, nodes) = (ca.fingerprint(), state.nodes_with_certificate_from(&ca));
    let current = CaView { fingerprint, status: "current".to_owned(), nodes, ..CaView::default() };
    let view = |former: FormerCa| {
        let CaDependents { nodes, sites, invitations } =
            state.dependents_of_former_ca(&former, now_ms, &|site| api.fleet.connections.is_connected(site));
        let is_trusted = former.is_trusted(now_ms);
        CaView {
            fingerprint: former.ca().fingerprint(),
            status: if is_trusted { "trusted" } else { "withdrawn" }.to_owned(),
            trusted_until: former.trusted_until_ms.filter(|_| is_trusted).map(timestamp).unwrap_or_default(),
            nodes,
            sites,
            invitations,
        }
    };
    let cas = [current].into_iter().chain(state.former_ca_records().into_iter().map(view)).collect();
    CaList { cas, unrecorded_nodes: state.agents_without_recorded_key() }
}

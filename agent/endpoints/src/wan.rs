//! WAN federation endpoints: its members and status, and DNS queries that other datacenters forward.

use std::sync::Arc;

use agent_cluster::wan::{DialFailureView, LinkView};
use agent_core::acl::secondary_tokens;
use agent_core::sites::WanPoolExclusionReason;
use agent_core::state::State;
use agent_core::{datacenters as records, encoding};
use agent_dns::DnsResponder;
use agent_fleet_records::registry;
use agent_http::message::authorize::{Access, Resource, permission_denied_error};
use agent_http::message::{ApiError, Request, Response};
use hyper::StatusCode;
use serde::Serialize;

use super::ServerApi;
use super::routes::{Route, ServingLocation, route};
use crate::write::update_documents_with_retry;

pub(super) const ROUTES: &[Route] = &[
    route!(GET "/v1/operator/links" => list_wan_connections)
        .with_permission(Access::Read, Resource::Operator)
        .with_serving_location(ServingLocation::Here),
    route!(GET "/v1/operator/datacenters" => list_datacenters).with_permission(Access::Read, Resource::Operator),
    route!(DELETE "/v1/operator/datacenter/" => remove_datacenter)
        .with_permission(Access::Write, Resource::Operator)
        .with_serving_location(ServingLocation::Ours),
    route!(GET "/v1/operator/replication" => replication_status)
        .with_permission(Access::Read, Resource::Operator)
        .with_serving_location(ServingLocation::Leader),
    route!(GET "/v1/internal/dns" => answer_forwarded_dns_query)
        .allow_without_token()
        .with_serving_location(ServingLocation::Here),
];

/// An open or failed WAN connection to another server.
#[derive(Serialize)]
#[serde(untagged)]
enum WanConnectionView {
    Open(LinkView),
    Failed(DialFailureView),
}

async fn list_datacenters(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    Ok(Response::json(request, api.limits.pretty, &api.wan.datacenter_views()))
}

/// Whether a datacenter is a current member of the WAN federation.
pub(crate) fn is_federated(api: &ServerApi, name: &str) -> bool {
    api.store.read(|state| state.is_federated_with(name))
        || api.wan.datacenters().iter().any(|(known, _)| known == name)
}

pub(crate) async fn remove_datacenter(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    let name = request.path_after_route();
    update_documents_with_retry(api, |state| {
        let is_removed = state.datacenter_record(name).is_some()
            && state.wan_pool_exclusion_reason(name) == Some(WanPoolExclusionReason::Removed);
        if !is_removed && !is_federated(api, name) {
            return Err(ApiError::not_found(format!(
                "there is no federated datacenter named {name:?}: run `lictor operator datacenter list`"
            )));
        }
        let mut ops = records::remove_ops(state, name, api.env.clock.wall_ms());
        ops.extend(registry::remove_datacenter_ops(state, name, true).map_err(ApiError::internal)?);
        if api.access.settings.primary.is_empty() {
            ops.extend(secondary_tokens::delete_ops(state, name));
        }
        Ok(ops)
    })
    .await?;
    tracing::info!(datacenter = name, "removed a datacenter from the WAN federation");
    Ok(Response::json(request, api.limits.pretty, &true))
}

/// Stops listing and dialing a datacenter whose last server was pruned. Returns whether that is a change.
pub(crate) async fn prune_datacenter(api: &ServerApi, name: &str) -> Result<bool, ApiError> {
    let prune = |state: &State| records::update_ops(state, name, |record| record.pruned = true);
    if api.wan.members().iter().any(|(server, _)| *server.datacenter == *name) || api.store.read(prune).is_empty() {
        return Ok(false);
    }
    update_documents_with_retry(api, |state| Ok(prune(state))).await.map(|()| true)
}

/// Returns the leader's progress in replicating from other datacenters.
async fn replication_status(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    require_replicating_leader(api)?;
    api.replication.probe_sources(&api.wan).await;
    Ok(Response::json(request, api.limits.pretty, &api.replication.progress(&api.wan)))
}

/// Fails if replication is configured, but this server does not run it and therefore has no current status.
pub(crate) fn require_replicating_leader(api: &ServerApi) -> Result<(), ApiError> {
    if api.replication.is_empty() || api.consensus.leader_term().is_some() {
        return Ok(());
    }
    Err(ApiError::internal(agent_raft::ReadError::NoLeader))
}

/// Lists this server's WAN connections, followed by the addresses that it could not connect to.
async fn list_wan_connections(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    let open = api
        .wan
        .links()
        .into_iter()
        .chain(api.fleet.describe_connections(!request.has_parameter("no-sites")))
        .map(WanConnectionView::Open);
    let views: Vec<WanConnectionView> =
        open.chain(api.wan.failures().into_iter().map(WanConnectionView::Failed)).collect();
    Ok(Response::json(request, api.limits.pretty, &views))
}

/// Answers a DNS query that another datacenter has forwarded. The request carries the DNS token of that datacenter.
async fn answer_forwarded_dns_query(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    if !request.sender.is_remote() {
        return Err(permission_denied_error("this route is only for other datacenters"));
    }
    let query = encoding::from_bytes(&request.body);
    let (head, wan_addresses, packet) =
        query.map_err(|error| ApiError::bad_request(format!("invalid DNS query: {error}")))?;
    let token = request.authorizer.token();
    api.access.resolve_dns_tokens(&api.store, token).await;
    let responder =
        DnsResponder::new(Arc::clone(&api.store), &api.identity.datacenter, api.env.clone(), Arc::clone(&api.access));
    let answer = responder.answer(token, &head, packet, wan_addresses).map_err(ApiError::bad_request)?;
    let body = postcard::to_vec(&(answer.head, &answer.packet[..]));
    Ok(Response::text(StatusCode::OK, body.map_err(ApiError::internal)?))
}

//! `/v1/operator/import`, and the rejection of requests before an import. The rules are in [`agent_core::migration`].

use std::sync::Arc;
use std::time::Duration;

use agent_cluster::client::ImportGate;
use agent_compat::go::escape_path;
use agent_core::leader::reconcile::command_to_remove_failed_agent;
use agent_core::migration::{
    CLIENT_WAITS_MESSAGE, IMPORT_PARAMETER, IMPORT_PENDING_MESSAGE, ServersInUse, command_to_announce_import,
    command_to_await_import, command_to_finish_import, command_to_remove_unmigrated_node, import_status,
    must_client_wait, progress,
};
use agent_http::message::authorize::{Access, Resource};
use agent_http::message::{ApiError, Request, Response, Sender};
use bytes::Bytes;
use hyper::{Method, StatusCode};
use serde_json::json;

use crate::in_process_api::build_request;
use crate::routes::{Route, ServingLocation, remote_datacenter, route, route_of};
use crate::{AgentApi, Api, ServerApi};

pub(super) const ROUTES: &[Route] = &[
    route!(GET "/v1/operator/import" => show_status).with_permission(Access::Read, Resource::Acl),
    route!(PUT "/v1/operator/import" => finish).with_permission(Access::Write, Resource::Acl),
    route!(PUT "/v1/operator/import/progress" => record_step).with_permission(Access::Write, Resource::Acl),
    route!(PUT "/v1/operator/import/announce" => announce).with_permission(Access::Write, Resource::Acl),
    route!(PUT "/v1/operator/import/expect" => expect_import)
        .allow_without_token()
        .with_serving_location(ServingLocation::Ours),
    route!(DELETE "/v1/operator/import/node/" => remove_node).with_permission(Access::Write, Resource::Operator),
];

/// The routes that an operator needs to form the cluster and to get a token for the import.
const ROUTES_SERVED_BEFORE_IMPORT: [&str; 4] =
    ["/v1/status/", "/v1/operator/", "/v1/acl/bootstrap", "/v1/acl/replication"];

const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Whether a request must not be served, because the import seems to be pending.
pub(super) fn needs_import(api: &ServerApi, request: &Request, route: &Route) -> bool {
    api.store.is_import_pending() && depends_on_imported_data(api, request, route)
}

/// Returns whether a former Consul client may forward a request while it waits for the import.
pub(super) fn import_gate(api: &AgentApi, request: &Request) -> ImportGate {
    match route_of(&request.method, &request.path) {
        Some(route) if !depends_on_imported_data(api, request, route) => ImportGate::Skip,
        Some(_) | None => ImportGate::Wait,
    }
}

fn depends_on_imported_data(api: &AgentApi, request: &Request, route: &Route) -> bool {
    !request.has_parameter(IMPORT_PARAMETER)
        && (route.reach == ServingLocation::Here || remote_datacenter(api, request).is_none())
        // A server that has lost its Raft data expects an import again, and may get a backup instead.
        && (route.method == Method::GET || !route.pattern.starts_with(crate::snapshot::PATH))
        && !ROUTES_SERVED_BEFORE_IMPORT.iter().any(|prefix| route.pattern.starts_with(prefix))
}

/// Fails if the import is still pending once this server has caught up.
pub(super) async fn require_finished_import(api: &ServerApi) -> Result<(), ApiError> {
    api.server().barrier().await?;
    match api.store.is_import_pending() {
        true => Err(ApiError::new(StatusCode::SERVICE_UNAVAILABLE, IMPORT_PENDING_MESSAGE)),
        false => Ok(()),
    }
}

/// If this server expects an import, tells the other servers and the operator.
pub async fn announce_pending_import(api: Arc<ServerApi>) {
    while api.store.is_import_pending()
        && let Err(error) = record_status(&api).await
    {
        tracing::debug!(%error, "could not record that an import is pending; retrying");
        tokio::time::sleep(RETRY_DELAY).await;
    }
    if api.store.is_import_pending() {
        warn_of_pending_import();
        api.store.wait_for_import().await;
        tracing::info!("the import from Consul is complete");
    }
}

fn warn_of_pending_import() {
    tracing::warn!("{IMPORT_PENDING_MESSAGE}. To go on without that data, run `lictor import-consul -finish`");
}

async fn record_status(api: &ServerApi) -> Result<(), ApiError> {
    api.server().barrier().await?;
    if api.store.is_import_pending()
        && let Some(command) = api.store.read(command_to_await_import)
    {
        api.write(command).await?;
        api.server().barrier().await?;
    }
    Ok(())
}

async fn show_status(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    // An import starts with this request. Its first records must not be mistaken for a cluster that is in use.
    record_status(api).await?;
    let member_ids = Vec::from_iter(api.gossip.roster().members.iter().map(|member| member.profile.id.to_string()));
    let status = json!({
        "Pending": api.store.is_import_pending(), "Secondary": !api.access.settings.primary.is_empty(),
        "MemberIDs": member_ids, "Earlier": api.store.read(progress::earlier_import),
    });
    Ok(Response::json(request, api.limits.pretty, &status))
}

async fn finish(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    api.server().barrier().await?;
    if let Some(command) = api.store.read(command_to_finish_import) {
        api.write(command).await?;
    }
    Ok(Response::json(request, api.limits.pretty, &true))
}

async fn record_step(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    let step = serde_json::from_slice(&request.body)
        .map_err(|error| ApiError::bad_request(format!("invalid import step: {error}")))?;
    api.server().barrier().await?;
    let recorded = api.store.read(|state| progress::record_step(state, step));
    let (command, plan) = recorded.map_err(|error| ApiError::new(StatusCode::CONFLICT, error.to_string()))?;
    api.write(command).await?;
    Ok(Response::json(request, api.limits.pretty, &plan))
}

async fn announce(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    if !api.fleet.hubs().is_empty() {
        return Err(ApiError::new(
            StatusCode::CONFLICT,
            "a site gets its data from its hub, and cannot wait for an import",
        ));
    }
    let conflict = |error: ServersInUse| ApiError::new(StatusCode::CONFLICT, error.to_string());
    api.server().barrier().await?;
    if let Some(command) = api.store.read(command_to_announce_import).map_err(conflict)? {
        api.write(command).await?;
        api.server().barrier().await?;
    }
    // The write has no effect if another one has set the status first.
    if !api.store.is_import_pending() {
        return Err(conflict(ServersInUse));
    }
    warn_of_pending_import();
    Ok(Response::json(request, api.limits.pretty, &true))
}

/// Responds whether the import is pending. A former Consul client has no valid token before the import.
///
/// If that client must wait on its own, it gets 409.
async fn expect_import(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    // A site gets its data from its hub.
    if request.sender == Sender::Agent && api.fleet.hubs().is_empty() && api.store.read(import_status).is_none() {
        api.server().barrier().await?;
        if !api.store.is_import_pending() && api.store.read(must_client_wait) {
            return Ok(Response::text(StatusCode::CONFLICT, CLIENT_WAITS_MESSAGE));
        }
    }
    Ok(Response::json(request, api.limits.pretty, &api.store.is_import_pending()))
}

async fn remove_node(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    api.server().barrier().await?;
    let node = request.path_after_route();
    let command = api.store.read(|state| {
        command_to_remove_unmigrated_node(state, node).or_else(|| command_to_remove_failed_agent(state, node))
    });
    let Some(command) = command else { return Ok(Response::empty(StatusCode::NOT_FOUND)) };
    api.write(command).await?;
    Ok(Response::empty(StatusCode::OK))
}

/// Serves a `force-leave` request for a host that gossip does not know. Returns true if that was a host that still ran
/// Consul, or a failed agent that gossip has reaped, and it has been removed.
pub(crate) async fn force_unmigrated_node_to_leave(api: &Api, request: &Request) -> bool {
    let response = match api {
        Api::Server(server) => remove_node(server, request).await,
        Api::Client(client) => {
            let path = format!("/v1/operator/import/node/{}", escape_path(request.path_after_route()));
            let Ok(request) = build_request(Method::DELETE, &path, request.authorizer.token(), Bytes::new()) else {
                return false;
            };
            client.forward_to_server(&request).await
        }
    };
    response.is_ok_and(|response| response.status == StatusCode::OK)
}

//! `/v1/operator/import`, and the rejection of requests before an import. The rules are in [`agent_core::migration`].

use std::sync::Arc;
use std::time::Duration;

use agent_core::migration::{
    IMPORT_PARAMETER, IMPORT_PENDING_MESSAGE, command_to_await_import, command_to_finish_import,
};
use agent_http::message::authorize::{Access, Resource};
use agent_http::message::{ApiError, Request, Response};
use hyper::{Method, StatusCode};
use serde_json::json;

use crate::ServerApi;
use crate::routes::{Route, ServingLocation, remote_datacenter, route};

pub(super) const ROUTES: &[Route] = &[
    route!(GET "/v1/operator/import" => show_status).with_permission(Access::Read, Resource::Acl),
    route!(PUT "/v1/operator/import" => finish).with_permission(Access::Write, Resource::Acl),
];

/// The routes that an operator needs to form the cluster and to get a token for the import.
const ROUTES_SERVED_BEFORE_IMPORT: [&str; 4] =
    ["/v1/status/", "/v1/operator/", "/v1/acl/bootstrap", "/v1/acl/replication"];

const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Whether a request must not be served, because the import seems to be pending.
pub(super) fn needs_import(api: &ServerApi, request: &Request, route: &Route) -> bool {
    api.store.is_import_pending()
        && !request.has_parameter(IMPORT_PARAMETER)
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
        tracing::warn!("{IMPORT_PENDING_MESSAGE}. To go on without that data, run `lictor import-consul -finish`");
        api.store.wait_for_import().await;
        tracing::info!("the import from Consul is complete");
    }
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
    let status =
        json!({"Pending": api.store.is_import_pending(), "Secondary": !api.access.settings.primary.is_empty()});
    Ok(Response::json(request, api.limits.pretty, &status))
}

async fn finish(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    api.write(command_to_finish_import()).await?;
    Ok(Response::json(request, api.limits.pretty, &true))
}

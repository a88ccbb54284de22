//! Handles client agents that join a site through the hub. At the hub, this module serves the operator's routes. At the
//! site, it answers a client agent's application to join.

use agent_api::site::{SiteClientView, timestamp};
use agent_cluster::ca::EnrollRequest;
use agent_cluster::ca::site_client::{SiteAdmissionRequest, SiteAdmissionResponse};
use agent_compat::sort::CompactSort;
use agent_core::ca::node_keys::RequestCredential;
use agent_core::state::State;
use agent_fleet_records::clients::application::ApplicationOutcome;
use agent_fleet_records::clients::registry::{
    self, ClientChangeError, ClientStatus, DeviceSelector, SiteClient, SiteClientRecords,
};
use agent_fleet_records::registry::SiteChangeError;
use agent_fleet_rules::rejected_devices::DeviceRole;
use agent_http::message::{ApiError, Request, Response};
use hyper::StatusCode;

use super::{api_error, require_acl_write};
use crate::ServerApi;
use crate::enrollment::{EnrollError, issue_certificate};
use crate::fleet::history::update_documents_and_record_history;
use crate::read::{ReadOptions, barrier};

/// Forwards a device's application to the hub. If the hub admits the device to this site, issues a certificate.
pub(crate) async fn handle_join_application(api: &ServerApi, request: SiteAdmissionRequest) -> SiteAdmissionResponse {
    let without_certificate = |outcome| SiteAdmissionResponse { outcome, enrollment: None };
    if api.agent_tls.uses_certificate_files() {
        let reason = "the site uses certificate files instead of the built-in CA: create the agent's certificate with \
                      `lictor tls cert create`";
        return without_certificate(ApplicationOutcome::NotRelayed(reason.to_owned()));
    }
    if request.is_server && *api.site_node.diagnostics.allows_repair.borrow() != Some(true) {
        let reason = "the site's servers need fleet.allow_repair before the hub may admit a server";
        return without_certificate(ApplicationOutcome::NotRelayed(reason.to_owned()));
    }
    let outcome = api.fleet.relay_join_application(&request.client_application, request.is_server).await;
    if !matches!(outcome, ApplicationOutcome::Admitted(_)) {
        return without_certificate(outcome);
    }
    // Catch up first, because a lagging server may not know about a revocation.
    if let Err(error) = api.server().barrier().await {
        return without_certificate(ApplicationOutcome::Unknown(error.to_string()));
    }
    let client =
        EnrollRequest { node: request.client_application.node, server: request.is_server, ..EnrollRequest::default() };
    match issue_certificate(api, &client, &request.certificate_key.0, RequestCredential::Approval).await {
        Ok(response) => SiteAdmissionResponse { outcome, enrollment: Some(response) },
        Err(error @ EnrollError::Rejected(_)) => without_certificate(ApplicationOutcome::Rejected(error.to_string())),
        Err(error) => without_certificate(ApplicationOutcome::Unknown(error.to_string())),
    }
}

fn check_site_exists(state: &State, site: &str) -> Result<(), ApiError> {
    state.site_document(site).map(drop).ok_or_else(|| api_error(SiteChangeError::Unknown(site.to_owned())))
}

fn parse_device_selector<'a>(state: &State, request: &'a Request) -> Result<DeviceSelector<'a>, ApiError> {
    let site = request.path_after_route();
    check_site_exists(state, site)?;
    match (request.parameter("node"), request.parameter("fingerprint")) {
        (None | Some(""), _) => Err(ApiError::bad_request("the node name is missing: set the ?node= parameter")),
        (_, Some("")) => Err(ApiError::bad_request("the fingerprint is empty: use one that `lictor site read` lists")),
        (Some(node), fingerprint) => Ok(DeviceSelector { site, node, fingerprint: fingerprint.unwrap_or_default() }),
    }
}

fn client_change_to_api_error(error: ClientChangeError) -> ApiError {
    let status = match error {
        ClientChangeError::Unknown { .. } => StatusCode::NOT_FOUND,
        ClientChangeError::NotPending { .. } | ClientChangeError::Ambiguous { .. } => StatusCode::CONFLICT,
    };
    ApiError::new(status, error.to_string())
}

/// Responds with the admitted and pending devices of the request's site.
fn clients_response(api: &ServerApi, request: &Request) -> Response {
    let mut devices = api.store.read(|state| state.site_clients(request.path_after_route())).devices;
    devices.retain(|device| device.status != ClientStatus::Removed);
    devices.compact_sort_by(|a, b| a.node.cmp(&b.node));
    let view = |SiteClient { node, id, status, invitation, since_ms, .. }| SiteClientView {
        node,
        status: status.name().to_owned(),
        fingerprint: id.fingerprint().to_owned(),
        invitation: format!("{invitation:016x}"),
        since: timestamp(since_ms),
    };
    Response::json(request, api.limits.pretty, &devices.into_iter().map(view).collect::<Vec<_>>())
}

pub(super) async fn list_clients(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    barrier(api, ReadOptions::parse(api, request)?.consistency).await?;
    api.store.read(|state| check_site_exists(state, request.path_after_route()))?;
    Ok(clients_response(api, request))
}

pub(super) async fn approve_client(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    require_acl_write(request)?;
    let now_ms = api.env.clock.wall_ms();
    let rejected = super::rejected::find_requested_device(api, request).await;
    update_documents_and_record_history(api, request, |state| {
        let selector = parse_device_selector(state, request)?;
        let op = match rejected.clone() {
            Some(DeviceRole::Client(client)) => registry::admit_rejected_client_op(state, selector, client, now_ms),
            _ => registry::approve_client_op(state, selector, now_ms),
        };
        Ok([op.map_err(client_change_to_api_error)?])
    })
    .await?;
    tracing::info!(site = request.path_after_route(), node = request.parameter("node"), "approved a client agent");
    Ok(clients_response(api, request))
}

pub(super) async fn remove_client(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    let now_ms = api.env.clock.wall_ms();
    update_documents_and_record_history(api, request, |state| {
        Ok([registry::remove_client_op(state, parse_device_selector(state, request)?, now_ms)
            .map_err(client_change_to_api_error)?])
    })
    .await?;
    tracing::info!(site = request.path_after_route(), node = request.parameter("node"), "removed a client agent");
    Ok(clients_response(api, request))
}

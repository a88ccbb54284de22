//! The site registry and the site policies of a hub.

pub(crate) mod clients;
mod convert;
pub(crate) mod diagnostics;
pub(crate) mod forward;
pub(crate) mod node_status;
pub(crate) mod node_values;
pub(crate) mod pass_through;
mod query;
pub(crate) mod scope;
mod values;

use agent_api::site::Labels;
use agent_core::acl::rules::unknown_resource_warning;
use agent_core::fleet::clients::registry::remove_all as remove_all_clients;
use agent_core::fleet::registry::{self, ChangeError};
use agent_core::fleet::{hub, policy};
use agent_core::state::State;
use agent_core::state::tables::DocumentOp;
use agent_http::message::authorize::{Access, Resource};
use agent_http::message::{ApiError, Request, Response};
use hyper::StatusCode;
use serde::de::DeserializeOwned;

use crate::ServerApi;
use crate::fleet::history::update_with_history;
use crate::read::{ReadOptions, barrier};
use crate::routes::{Route, ServingLocation, route};

const fn operator_read_route(route: Route) -> Route {
    route.needs(Access::Read, Resource::Operator)
}

const fn operator_write_route(route: Route) -> Route {
    route.needs(Access::Write, Resource::Operator).with_serving_location(ServingLocation::Ours)
}

pub(crate) const ROUTES: &[Route] = &[
    operator_read_route(route!(GET "/v1/sites" => query::list)),
    operator_read_route(route!(GET "/v1/sites/summary" => query::show_fleet_summary)),
    operator_read_route(route!(GET "/v1/sites/limits" => query::list_limits)),
    operator_read_route(route!(GET "/v1/sites/values" => values::scrape)),
    operator_read_route(route!(GET "/v1/sites/values/" => values::show_recent)),
    route!(GET "/v1/site/" => show),
    operator_write_route(route!(DELETE "/v1/site/" => remove)),
    operator_write_route(route!(PUT "/v1/sites/approve/" => approve)),
    operator_write_route(route!(PUT "/v1/sites/replace/" => replace)),
    operator_read_route(route!(GET "/v1/sites/clients/" => clients::list)),
    operator_write_route(route!(PUT "/v1/sites/clients/" => clients::approve)),
    operator_write_route(route!(DELETE "/v1/sites/clients/" => clients::remove)),
    operator_write_route(route!(PUT "/v1/sites/labels/" => relabel)),
    operator_write_route(route!(PUT "/v1/sites/convert/" => convert::handle_conversion_at_hub)),
    route!(PUT "/v1/internal/site/convert" => convert::handle_conversion_at_site)
        .needs(Access::Write, Resource::Operator),
    operator_read_route(route!(GET "/v1/sites/policies" => list_policies)),
    operator_write_route(route!(PUT "/v1/sites/policy/" => write_policy)),
    operator_write_route(route!(DELETE "/v1/sites/policy/" => delete_policy)),
];

fn api_error(error: ChangeError) -> ApiError {
    let status = match error {
        ChangeError::Unknown(_) => StatusCode::NOT_FOUND,
        ChangeError::Invalid(_) | ChangeError::InvalidLabels(_) => StatusCode::BAD_REQUEST,
        _ => StatusCode::CONFLICT,
    };
    ApiError::new(status, error.to_string())
}

fn decode<T: DeserializeOwned>(request: &Request) -> Result<T, ApiError> {
    serde_json::from_slice(&request.body)
        .map_err(|error| ApiError::bad_request(format!("Request decode failed: {error}")))
}

/// Computes a change from the current state and writes it. After a concurrent write, computes the change again.
pub(crate) async fn update<Ops: IntoIterator<Item = DocumentOp>>(
    api: &ServerApi,
    change: impl Fn(&State) -> Result<Ops, ApiError>,
) -> Result<(), ApiError> {
    api.server().barrier().await?;
    loop {
        let ops: Vec<DocumentOp> = api.store.read(&change)?.into_iter().collect();
        if ops.is_empty() || api.server().write_documents(ops).await? {
            return Ok(());
        }
    }
}

/// Fails unless the token has `acl:write`. That permission is needed to admit a device, label a site or write a policy,
/// because each of these actions grants access to data, just as writing a token does.
fn require_acl_write(request: &Request) -> Result<(), ApiError> {
    request.require(Access::Write, Resource::Acl)
}

async fn show(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    match request.path_after_pattern().split_once("/agent/") {
        Some((site, endpoint)) => pass_through::forward_to_site(api, request, site, endpoint).await,
        None => query::show(api, request).await,
    }
}

fn site_response(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    let site = api
        .fleet
        .site_view(request.path_after_pattern())
        .ok_or_else(|| api_error(ChangeError::Unknown(request.path_after_pattern().into())))?;
    Ok(Response::json(request, api.limits.pretty, &site))
}

/// Removes a site, one pending device, a WAN-federated datacenter, or this site's hub.
async fn remove(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    let name = request.path_after_pattern();
    let is_in_pool = api.wan.datacenters().iter().any(|(known, _)| known == name);
    update_with_history(api, request, |state| match request.parameter("fingerprint") {
        Some("") => Err(ApiError::bad_request(
            "the fingerprint is empty: use a device fingerprint listed by `lictor site read`",
        )),
        Some(fingerprint) => Ok(vec![registry::reject(state, name, fingerprint).map_err(api_error)?]),
        None if state.hubs().any(|(hub, _)| hub == name) => Ok(hub::leave(state, name)),
        None => {
            let mut ops = registry::remove(state, name, is_in_pool).map_err(api_error)?;
            ops.push(remove_all_clients(state, name, api.env.clock.wall_ms()));
            Ok(ops)
        }
    })
    .await?;
    tracing::info!(
        name,
        fingerprint = request.parameter("fingerprint"),
        "removed the named site, hub or federated datacenter (or only its pending device, if a fingerprint is shown)"
    );
    Ok(Response::json(request, api.limits.pretty, &true))
}

async fn approve(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    approve_or_replace_site(api, request, false).await
}

async fn replace(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    approve_or_replace_site(api, request, true).await
}

async fn approve_or_replace_site(api: &ServerApi, request: &Request, replace: bool) -> Result<Response, ApiError> {
    require_acl_write(request)?;
    let (name, fingerprint) = (request.path_after_pattern(), request.parameter("fingerprint").unwrap_or_default());
    let now_ms = api.env.clock.wall_ms();
    update_with_history(api, request, |state| {
        Ok([registry::approve(state, name, fingerprint, replace, now_ms).map_err(api_error)?])
    })
    .await?;
    tracing::info!(site = name, replace, "approved a pending device for a site");
    site_response(api, request)
}

async fn relabel(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    require_acl_write(request)?;
    let changes: Labels = decode(request)?;
    let is_emergency = request.is_enabled("emergency");
    update_with_history(api, request, |state| {
        Ok([registry::relabel(state, request.path_after_pattern(), &changes, is_emergency).map_err(api_error)?])
    })
    .await?;
    site_response(api, request)
}

async fn list_policies(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    barrier(api, ReadOptions::parse(api, request)?.consistency).await?;
    Ok(Response::json(request, api.limits.pretty, &api.store.read(policy::list)))
}

async fn write_policy(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    require_acl_write(request)?;
    let name = request.path_after_pattern();
    update_with_history(api, request, |state| {
        Ok([policy::write(state, name, decode(request)?).map_err(ApiError::bad_request)?])
    })
    .await?;
    if let Some(warning) = unknown_resource_warning(&decode::<policy::SitePolicy>(request)?.rules) {
        tracing::warn!("Site policy {name:?}: {warning}");
    }
    Ok(Response::json(request, api.limits.pretty, &true))
}

async fn delete_policy(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    require_acl_write(request)?;
    let name = request.path_after_pattern();
    let unknown =
        || ApiError::not_found(format!("there is no site policy named {name:?}: run `lictor site policy list`"));
    update_with_history(api, request, |state| Ok([policy::delete(state, name).ok_or_else(unknown)?])).await?;
    Ok(Response::json(request, api.limits.pretty, &true))
}

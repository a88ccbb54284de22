//! The site registry and the site policies of a hub.

pub(crate) mod clients;
mod convert;
pub(crate) mod diagnostics;
pub(crate) mod forward;
pub(crate) mod node_status;
pub(crate) mod node_values;
pub(crate) mod pass_through;
mod query;
mod rejected;
mod repair;
pub(crate) mod scope;
mod values;

use agent_api::site::Labels;
use agent_core::acl::rules::unknown_resource_warning;
use agent_core::sites::policy;
use agent_fleet_records::clients::registry::remove_all_clients_op;
use agent_fleet_records::hub::{self, HubRecords};
use agent_fleet_records::registry::{self, SiteChangeError};
use agent_fleet_rules::rejected_devices::DeviceRole;
use agent_http::message::authorize::{Access, Resource};
use agent_http::message::decode::decode_typed_body;
use agent_http::message::{ApiError, Request, Response};
use hyper::StatusCode;

use crate::ServerApi;
use crate::fleet::history::update_documents_and_record_history;
use crate::read::{ReadOptions, barrier};
use crate::routes::{Route, ServingLocation, route};

const fn route_requiring_operator_read(route: Route) -> Route {
    route.with_permission(Access::Read, Resource::Operator)
}

const fn route_requiring_operator_write(route: Route) -> Route {
    route.with_permission(Access::Write, Resource::Operator).with_serving_location(ServingLocation::Ours)
}

pub(crate) const ROUTES: &[Route] = &[
    route_requiring_operator_read(route!(GET "/v1/sites" => query::list)).with_serving_location(ServingLocation::Hub),
    route_requiring_operator_read(route!(GET "/v1/sites/summary" => query::show_fleet_summary))
        .with_serving_location(ServingLocation::Hub),
    route_requiring_operator_read(route!(GET "/v1/sites/limits" => query::list_site_limits))
        .with_serving_location(ServingLocation::Hub),
    route_requiring_operator_read(route!(GET "/v1/sites/values" => values::serve_prometheus_values))
        .with_serving_location(ServingLocation::Hub),
    route_requiring_operator_read(route!(GET "/v1/sites/values/" => values::show_recent))
        .with_serving_location(ServingLocation::Hub),
    route_requiring_operator_read(route!(GET "/v1/sites/rejected" => rejected::list)),
    route!(GET "/v1/site/" => show),
    route_requiring_operator_write(route!(GET "/v1/sites/repair/" => repair::show)),
    route_requiring_operator_write(route!(PUT "/v1/sites/repair/" => repair::order)),
    route_requiring_operator_write(route!(DELETE "/v1/site/" => remove_site)),
    route_requiring_operator_write(route!(PUT "/v1/sites/approve/" => approve_site)),
    route_requiring_operator_write(route!(PUT "/v1/sites/replace/" => replace_site)),
    route_requiring_operator_read(route!(GET "/v1/sites/clients/" => clients::list_clients)),
    route_requiring_operator_write(route!(PUT "/v1/sites/clients/" => clients::approve_client)),
    route_requiring_operator_write(route!(DELETE "/v1/sites/clients/" => clients::remove_client)),
    route_requiring_operator_write(route!(PUT "/v1/sites/labels/" => relabel_site)),
    route_requiring_operator_write(route!(PUT "/v1/sites/convert/" => convert::convert_datacenter_to_site)),
    route!(PUT "/v1/internal/site/convert" => convert::handle_site_conversion_request)
        .with_permission(Access::Write, Resource::Operator),
    route_requiring_operator_read(route!(GET "/v1/sites/policies" => list_site_policies)),
    route_requiring_operator_write(route!(PUT "/v1/sites/policy/" => write_site_policy)),
    route_requiring_operator_write(route!(DELETE "/v1/sites/policy/" => delete_site_policy)),
];

fn api_error(error: SiteChangeError) -> ApiError {
    let status = match error {
        SiteChangeError::Unknown(_) => StatusCode::NOT_FOUND,
        SiteChangeError::Invalid(_) | SiteChangeError::InvalidLabels(_) => StatusCode::BAD_REQUEST,
        _ => StatusCode::CONFLICT,
    };
    ApiError::new(status, error.to_string())
}

/// Fails unless the token has `acl:write`. That permission is needed to admit a device, label a site or write a policy,
/// because each of these actions grants access to data, just as writing a token does.
fn require_acl_write(request: &Request) -> Result<(), ApiError> {
    request.require(Access::Write, Resource::Acl)
}

async fn show(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    match request.path_after_route().split_once("/agent/") {
        Some((site, endpoint)) => pass_through::forward_to_site(api, request, site, endpoint).await,
        None => match Box::pin(super::forward_to_hub(api, request)).await {
            Some(answered) => answered,
            None => query::show(api, request).await,
        },
    }
}

fn site_response(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    let site = api
        .fleet
        .site_details(request.path_after_route())
        .ok_or_else(|| api_error(SiteChangeError::Unknown(request.path_after_route().into())))?;
    Ok(Response::json(request, api.limits.pretty, &site))
}

/// Removes a site, one pending device, or this site's hub.
async fn remove_site(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    let name = request.path_after_route();
    api.server().barrier().await?;
    let is_own_hub = api.store.read(|state| state.hubs().any(|(hub, _)| hub == name));
    // A datacenter that has just become a site may still be in the WAN pool.
    if !is_own_hub && api.fleet.registry.site(name).is_none() && crate::wan::is_federated(api, name) {
        return Err(ApiError::new(
            StatusCode::CONFLICT,
            format!("{name} is a federated datacenter, not a site: run `lictor operator datacenter remove {name}`"),
        ));
    }
    update_documents_and_record_history(api, request, |state| match request.parameter("fingerprint") {
        Some("") => Err(ApiError::bad_request(
            "the fingerprint is empty: use a device fingerprint listed by `lictor site read`",
        )),
        Some(fingerprint) => Ok(vec![registry::reject_device_op(state, name, fingerprint).map_err(api_error)?]),
        None if state.hubs().any(|(hub, _)| hub == name) => Ok(hub::leave_hub_ops(state, name)),
        None => {
            let mut ops = registry::remove_datacenter_ops(state, name, false).map_err(api_error)?;
            ops.push(remove_all_clients_op(state, name, api.env.clock.wall_ms()));
            Ok(ops)
        }
    })
    .await?;
    tracing::info!(
        site = name,
        fingerprint = request.parameter("fingerprint"),
        "removed the named site or hub (or only its pending device, if a fingerprint is shown)"
    );
    Ok(Response::json(request, api.limits.pretty, &true))
}

async fn approve_site(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    approve_or_replace_site(api, request, false).await
}

async fn replace_site(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    approve_or_replace_site(api, request, true).await
}

async fn approve_or_replace_site(api: &ServerApi, request: &Request, replace: bool) -> Result<Response, ApiError> {
    require_acl_write(request)?;
    let name = request.path_after_route();
    let fingerprint = request.parameter("fingerprint").unwrap_or_default();
    let now_ms = api.env.clock.wall_ms();
    let labels = Some(query::parse_label_selector(request)?).filter(|labels| !labels.is_empty());
    let rejected = rejected::find_requested_device(api, request).await;
    rejected::prevent_second_leader(api, name, rejected.as_ref()).await?;
    update_documents_and_record_history(api, request, |state| match rejected.clone() {
        Some(DeviceRole::Server(device)) => {
            registry::admit_rejected_device_ops(state, name, device, labels.clone(), replace, now_ms).map_err(api_error)
        }
        _ if labels.is_some() => {
            Err(ApiError::bad_request("-label needs the fingerprint of a rejected device: use `lictor site label`"))
        }
        _ => Ok(vec![registry::approve_device_op(state, name, fingerprint, replace, now_ms).map_err(api_error)?]),
    })
    .await?;
    tracing::info!(site = name, replace, "approved a pending device for a site");
    site_response(api, request)
}

async fn relabel_site(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    require_acl_write(request)?;
    let changes: Labels = decode_typed_body(&request.body)?;
    let is_emergency = request.is_parameter_enabled("emergency");
    update_documents_and_record_history(api, request, |state| {
        Ok([registry::relabel(state, request.path_after_route(), &changes, is_emergency).map_err(api_error)?])
    })
    .await?;
    site_response(api, request)
}

async fn list_site_policies(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    barrier(api, ReadOptions::parse(api, request)?.consistency).await?;
    Ok(Response::json(request, api.limits.pretty, &api.store.read(policy::list)))
}

async fn write_site_policy(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    require_acl_write(request)?;
    let name = request.path_after_route();
    update_documents_and_record_history(api, request, |state| {
        Ok([policy::write_policy_op(state, name, decode_typed_body(&request.body)?).map_err(ApiError::bad_request)?])
    })
    .await?;
    if let Some(warning) = unknown_resource_warning(&decode_typed_body::<policy::SitePolicy>(&request.body)?.rules) {
        tracing::warn!("Site policy {name:?}: {warning}");
    }
    Ok(Response::json(request, api.limits.pretty, &true))
}

async fn delete_site_policy(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    require_acl_write(request)?;
    let name = request.path_after_route();
    let unknown =
        || ApiError::not_found(format!("there is no site policy named {name:?}: run `lictor site policy list`"));
    update_documents_and_record_history(api, request, |state| {
        Ok([policy::delete_policy_op(state, name).ok_or_else(unknown)?])
    })
    .await?;
    Ok(Response::json(request, api.limits.pretty, &true))
}

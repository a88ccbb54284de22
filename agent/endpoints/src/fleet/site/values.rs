//! `/v1/sites/values`: the values that sites have sent. The handlers read the hub's memory and contact no site.

use agent_fleet_records::registry::SiteChangeError;
use agent_http::message::{ApiError, Request, Response};
use hyper::StatusCode;

use crate::ServerApi;

/// Returns the current values of all sites in the Prometheus text format. Needs no leader.
pub(super) async fn serve_prometheus_values(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    let selector = super::query::parse_label_selector(request)?;
    let mut response = Response::text(StatusCode::OK, api.fleet.values.values_for_prometheus(&selector).await);
    response.set_header("content-type", "text/plain; version=0.0.4; charset=utf-8");
    Ok(response)
}

pub(super) async fn show_recent(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    let site = request.path_after_route();
    let values =
        api.fleet.values.recent_values(site).ok_or_else(|| super::api_error(SiteChangeError::Unknown(site.into())))?;
    Ok(Response::json(request, api.limits.pretty, &values))
}

//! `/v1/health`: health checks and the health of service instances.

use agent_core::filter::RecordKind;
use agent_core::state::tables::fold_case;
use agent_core::watch::Topic;
use agent_http::message::{ApiError, Request, Response};

use super::ServerApi;
use super::catalog::list::ListKind;
use super::catalog::{add_cache_miss_headers, catalog_response, listing, required_name_from_path, serve_list_query};
use super::read::{ReadOptions, read};
use super::routes::{Route, RouteSubject, ServingLocation, route};
use super::view::CheckView;

pub(super) const ROUTES: &[Route] = &[
    route!(GET "/v1/health/node/" => list_node_checks),
    route!(GET "/v1/health/checks/" => list_service_checks).about(RouteSubject::Service),
    route!(GET "/v1/health/state/" => list_checks_in_state),
    route!(GET "/v1/health/service/" => list_instance_health)
        .about(RouteSubject::Service)
        .with_serving_location(ServingLocation::Peers),
    route!(GET "/v1/health/connect/" => list_mesh_instance_health)
        .about(RouteSubject::Service)
        .with_serving_location(ServingLocation::Peers),
];

/// Lists the checks of a node and its services.
async fn list_node_checks(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    let options = ReadOptions::parse(api, request)?;
    let name = required_name_from_path(request, "node name")?;
    let listing = listing::parse(api, request, &options, RecordKind::Checks).await?;
    let found =
        read(api, &options, || vec![Topic::Node(fold_case(name))], |state| listing.node_checks(state, name)).await?;
    let views: Vec<_> = found.value.iter().map(|check| CheckView::new(check)).collect();
    Ok(catalog_response(api, request, &found, &views))
}

/// Lists the checks of a service's instances.
async fn list_service_checks(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    let options = ReadOptions::parse(api, request)?;
    let subject = ListKind::ServiceChecks(fold_case(required_name_from_path(request, "service name")?));
    serve_list_query(api, request, &options, RecordKind::Checks, subject).await
}

/// Lists the checks that have the health status named in the path. The status `any` matches all checks.
async fn list_checks_in_state(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    let options = ReadOptions::parse(api, request)?;
    let subject = ListKind::ChecksInState(required_name_from_path(request, "check state")?.to_owned());
    serve_list_query(api, request, &options, RecordKind::Checks, subject).await
}

/// Lists a service's instances with the checks that determine their health.
async fn list_instance_health(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    let options = ReadOptions::parse(api, request)?;
    let subject = ListKind::Health(fold_case(required_name_from_path(request, "service name")?));
    Ok(add_cache_miss_headers(request, serve_list_query(api, request, &options, RecordKind::Health, subject).await?))
}

/// Lists a service's mesh-capable instances.
async fn list_mesh_instance_health(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    let options = ReadOptions::parse(api, request)?;
    let subject = ListKind::MeshHealth(required_name_from_path(request, "service name")?.to_owned());
    Ok(add_cache_miss_headers(request, serve_list_query(api, request, &options, RecordKind::Health, subject).await?))
}

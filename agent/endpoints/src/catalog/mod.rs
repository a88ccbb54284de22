//! The read endpoints of `/v1/catalog`. Writes are in [`write`].

pub mod body;
pub mod list;
pub mod listing;
pub(super) mod summary;
pub(super) mod write;

use agent_core::filter::RecordKind;
use agent_core::state::tables::fold_case;
use agent_core::watch::Topic;
use agent_http::message::response::names;
use agent_http::message::{ApiError, Request, Response};
use serde::Serialize;

use self::list::{CatalogList, ListKind};
use super::ServerApi;
use super::read::{ReadOptions, ReadResult, check_namespace, encode_list, read, read_list};
use super::routes::{Route, RouteSubject, ServingLocation, route};
use super::view::{NodeView, ServiceView, ViewsById};
use crate::shared_index::wait_for_mesh_instances;

pub(super) const ROUTES: &[Route] = &[
    route!(GET "/v1/catalog/datacenters" => list_datacenters)
        .with_serving_location(ServingLocation::Here)
        .allow_without_token(),
    route!(GET "/v1/catalog/nodes" => list_nodes),
    route!(GET "/v1/catalog/services" => list_service_names).with_serving_location(ServingLocation::Peers),
    route!(GET "/v1/catalog/service/" => list_service_instances)
        .about(RouteSubject::Service)
        .with_serving_location(ServingLocation::Peers),
    route!(GET "/v1/catalog/connect/" => list_mesh_instances)
        .about(RouteSubject::Service)
        .with_serving_location(ServingLocation::Peers),
    route!(GET "/v1/catalog/node/" => show_node),
    route!(GET "/v1/catalog/node-services/" => list_node_services),
];

/// Returns the name at the end of the path.
///
/// # Errors
/// 400 if the name is empty.
pub(super) fn required_name_from_path<'a>(request: &'a Request, what: &str) -> Result<&'a str, ApiError> {
    match request.path_after_route() {
        "" => Err(ApiError::bad_request(format!("Missing {what}"))),
        name => Ok(name),
    }
}

/// Builds the response to a catalog or health read, including the effective consistency header.
pub(super) fn catalog_response<T, V: Serialize>(
    api: &ServerApi,
    request: &Request,
    found: &ReadResult<T>,
    view: &V,
) -> Response {
    let mut response = found.json(api, request, view);
    response.set_static_header(&names::CONSISTENCY, found.effective_consistency());
    response
}

/// Answers a list query. `family` is the kind of record that the query's `filter` applies to.
///
/// # Errors
/// A parameter is invalid, or there is no leader.
pub(super) async fn serve_list_query(
    api: &ServerApi,
    request: &Request,
    options: &ReadOptions,
    family: RecordKind,
    subject: ListKind,
) -> Result<Response, ApiError> {
    let list = CatalogList { subject, listing: listing::parse(api, request, options, family).await? };
    answer_list(api, request, options, &list).await
}

async fn answer_list(
    api: &ServerApi,
    request: &Request,
    options: &ReadOptions,
    list: &CatalogList<'_>,
) -> Result<Response, ApiError> {
    if let ListKind::MeshInstances(service) | ListKind::MeshHealth(service) = &list.subject {
        let found = Box::pin(wait_for_mesh_instances(api, options, service)).await?;
        return Ok(encode_list(api, request, list, found).await?.into_response_with_consistency());
    }
    let topics = || api.store.read(|state| list.topics(state));
    Ok(read_list(api, request, options, topics, list).await?.into_response_with_consistency())
}

/// Adds the cache headers to `response` if the request has `?cached`. The response does not come from an agent cache,
/// so the headers always report a miss.
pub(super) fn add_cache_miss_headers(request: &Request, mut response: Response) -> Response {
    if request.has_parameter("cached") {
        response.set_header("x-cache", "MISS");
        response.set_header("age", "0");
    }
    response
}

/// Lists this datacenter, the other datacenters by distance, and then the sites by name.
async fn list_datacenters(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    check_namespace(request)?;
    let sites = if request.has_parameter("no-sites") { Vec::new() } else { api.fleet.registry.sites() };
    let names = [vec![api.identity.datacenter.clone()], api.wan.trusted_datacenters(), sites].concat();
    Ok(add_cache_miss_headers(request, Response::json(request, api.limits.pretty, &names)))
}

async fn list_nodes(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    serve_list_query(api, request, &ReadOptions::parse(api, request)?, RecordKind::Nodes, ListKind::Nodes).await
}

/// Lists the service names with their tags. `filter` and `tag` select the instances whose names and tags are listed.
async fn list_service_names(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    let options = ReadOptions::parse(api, request)?;
    let listing = listing::parse_unsorted_listing(api, request, &options, RecordKind::Instances)?;
    let list = CatalogList { subject: ListKind::Services, listing };
    Ok(add_cache_miss_headers(request, answer_list(api, request, &options, &list).await?))
}

async fn list_service_instances(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    let options = ReadOptions::parse(api, request)?;
    let subject = ListKind::Instances(fold_case(required_name_from_path(request, "service name")?));
    Ok(add_cache_miss_headers(request, serve_list_query(api, request, &options, RecordKind::Instances, subject).await?))
}

async fn list_mesh_instances(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    let options = ReadOptions::parse(api, request)?;
    let subject = ListKind::MeshInstances(required_name_from_path(request, "service name")?.to_owned());
    Ok(add_cache_miss_headers(request, serve_list_query(api, request, &options, RecordKind::Instances, subject).await?))
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct NodeWithServices<'a, S> {
    node: Option<NodeView<'a>>,
    services: Option<S>,
}

/// Returns a node and a map of its instances, keyed by ID. Returns `null` for an unregistered node.
async fn show_node(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    let options = ReadOptions::parse(api, request)?;
    let name = required_name_from_path(request, "node name")?;
    let listing = listing::parse(api, request, &options, RecordKind::Services).await?;
    let topics = || vec![Topic::node_services(name)];
    let found = read(api, &options, topics, |state| listing.node_services(state, name)).await?;
    let view = found.value.as_ref().map(|(node, services)| NodeWithServices {
        node: Some(NodeView::new(node, &listing.datacenter)),
        services: Some(ViewsById(
            services.iter().flatten().map(|service| (service.id.as_str(), ServiceView::new(service))).collect(),
        )),
    });
    Ok(catalog_response(api, request, &found, &view))
}

/// Returns a node with a list of its instances; an empty list is `null`. For an unregistered node, both the node and
/// the list are `null`.
async fn list_node_services(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    let options = ReadOptions::parse(api, request)?;
    let name = required_name_from_path(request, "node name")?;
    let listing = listing::parse(api, request, &options, RecordKind::Services).await?;
    let topics = || vec![Topic::node_services(name)];
    let found = read(api, &options, topics, |state| listing.node_services(state, name)).await?;
    let view = match &found.value {
        None => NodeWithServices { node: None, services: None },
        Some((node, services)) => NodeWithServices {
            node: Some(NodeView::new(node, &listing.datacenter)),
            services: services
                .as_ref()
                .map(|services| services.iter().map(|service| ServiceView::new(service)).collect::<Vec<_>>()),
        },
    };
    Ok(catalog_response(api, request, &found, &view))
}

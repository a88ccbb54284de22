//! The endpoints that list the services of a gateway, the gateways of a service, and a gateway's configuration.

use agent_core::filter::RecordKind;
use agent_core::state::{QueryResult, State};
use agent_http::message::authorize::{Access, Resource};
use agent_http::message::{ApiError, Request, Response};
use agent_mesh_rules::Kind;
use agent_mesh_rules::gateway::{GatewayLink, GatewayLinks, GatewaySnapshots};
use serde_json::{Value, json};

use crate::ServerApi;
use crate::catalog::{add_cache_miss_headers, catalog_response, listing, required_name_from_path};
use crate::read::ReadOptions;
use crate::routes::{Route, ServingLocation, route};
use crate::shared_index::{service_versions, wait_for_new_inputs};
use crate::view::HealthView;

pub(super) const ROUTES: &[Route] = &[
    route!(GET "/v1/catalog/gateway-services/" => list_gateway_services),
    route!(GET "/v1/health/ingress/" => list_ingress_gateways),
    route!(GET "/v1/internal/connect/gateway/" => show_gateway_config).with_serving_location(ServingLocation::Ours),
];

/// Lists the services of the named gateway.
async fn list_gateway_services(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    let options = ReadOptions::parse(api, request)?;
    let name = required_name_from_path(request, "gateway name")?;
    request.require(Access::Read, Resource::Service(name))?;
    let query = |state: &State| {
        let of_kind = |kind: Kind| state.gateway_links(kind, name).into_iter().map(move |link| (kind, link));
        let value: Vec<(Kind, GatewayLink)> = Kind::GATEWAYS.into_iter().flat_map(of_kind).collect();
        QueryResult { index: state.gateway_links_index(), value }
    };
    let topics = |_: &State| agent_mesh_rules::gateway::gateway_link_topics();
    let inputs = |state: &State| query(state).value;
    let found = wait_for_new_inputs(api, &options, topics, State::gateway_links_index, inputs).await?;
    let found = found.with_result(api.store.read(query));
    let visible = found.value.iter().filter(|(_, link)| may_read(request, link));
    let views: Vec<Value> = visible.map(|(kind, link)| gateway_service_view(name, *kind, link)).collect();
    // Consul responds with null instead of an empty list.
    Ok(catalog_response(api, request, &found, &Some(views).filter(|views| !views.is_empty())))
}

fn may_read(request: &Request, link: &GatewayLink) -> bool {
    request.authorizer.allows(Access::Read, Resource::Service(&link.service))
}

fn gateway_service_view(gateway: &str, kind: Kind, link: &GatewayLink) -> Value {
    let mut view = json!({
        "Gateway": {"Name": gateway}, "Service": {"Name": link.service}, "GatewayKind": kind,
        "CreateIndex": link.indexes[0], "ModifyIndex": link.indexes[1],
    });
    for (field, value, unset) in [
        ("Port", json!(link.port), json!(0)),
        ("Protocol", json!(link.protocol), json!("")),
        ("Hosts", json!(link.hosts), json!([])),
        ("CAFile", json!(link.ca_file), json!("")),
        ("CertFile", json!(link.cert_file), json!("")),
        ("KeyFile", json!(link.key_file), json!("")),
        ("SNI", json!(link.sni), json!("")),
        ("FromWildcard", json!(link.from_wildcard), json!(false)),
    ] {
        if value != unset {
            view[field] = value;
        }
    }
    view
}

/// Lists the instances of a service's ingress gateways.
async fn list_ingress_gateways(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    let options = ReadOptions::parse(api, request)?;
    let service = required_name_from_path(request, "service name")?;
    let listing = listing::parse(api, request, &options, RecordKind::Health).await?;
    let topics = |state: &State| state.ingress_topics_and_index(service).0;
    let index = |state: &State| state.ingress_topics_and_index(service).1;
    let inputs = |state: &State| service_versions(state, state.gateways_of(Kind::IngressGateway, service));
    let query = |state: &State| QueryResult {
        index: index(state),
        value: listing.ingress_gateways_with_health(state, service),
    };
    let found = wait_for_new_inputs(api, &options, topics, index, inputs).await?.with_result(api.store.read(query));
    let views: Vec<_> = found.value.iter().map(|one| HealthView::new(one, &listing.datacenter)).collect();
    Ok(add_cache_miss_headers(request, catalog_response(api, request, &found, &views)))
}

/// Returns the configuration that an agent needs to run a gateway, including the private keys of its listeners.
async fn show_gateway_config(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    let options = ReadOptions::parse(api, request)?;
    let (kind, name) = request.path_after_route().split_once('/').unwrap_or_default();
    let Some(kind) = kind.parse().ok().filter(|kind| Kind::GATEWAYS.contains(kind) && !name.is_empty()) else {
        return Err(ApiError::bad_request("the path must end with the kind and the name of a gateway"));
    };
    request.require(Access::Write, Resource::Service(name))?;
    let topics = |state: &State| state.gateway_topics(kind, name);
    let index = |state: &State| state.gateway_index(kind, name);
    let found =
        wait_for_new_inputs(api, &options, topics, index, |state| state.gateway_snapshot(kind, name).value).await?;
    let mut found = found.with_result(api.store.read(|state| state.gateway_snapshot(kind, name)));
    // A terminating gateway requires write access to each service, because the gateway needs the service's leaf
    // certificate. A wildcard in the gateway's configuration covers only the services to which the token has the
    // required access.
    let access = if kind == Kind::TerminatingGateway { Access::Write } else { Access::Read };
    let can_serve = |link: &GatewayLink| request.authorizer.allows(access, Resource::Service(&link.service));
    found.value.links.retain(|link| !link.from_wildcard || can_serve(link));
    Ok(found.json(api, request, &found.value))
}

//! `/v1/operator/usage`: how many nodes, services and instances the catalog has.

use std::collections::{BTreeMap, BTreeSet};

use agent_core::state::catalog::SERVER_SERVICE;
use agent_core::state::{QueryResult, State};
use agent_core::watch::Topic;
use agent_http::message::authorize::{Access, Authorizer, Resource};
use agent_http::message::{ApiError, Request, Response};
use bytes::Bytes;
use hyper::{HeaderMap, Method, Uri};
use serde::Serialize;
use serde_json::{Value, json};

use super::ServerApi;
use super::read::{ReadOptions, read};
use super::routes::{Route, route};

pub(super) const ROUTES: &[Route] =
    &[route!(GET "/v1/operator/usage" => show_usage).with_permission(Access::Read, Resource::Operator)];

/// The maximum size of a response from another datacenter.
const REMOTE_RESPONSE_BYTES_MAX: usize = 64 << 10;

/// The service kinds that belong to the mesh.
const MESH_SERVICE_KINDS: [&str; 4] = ["connect-proxy", "ingress-gateway", "mesh-gateway", "terminating-gateway"];

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct UsageView {
    usage: BTreeMap<String, Value>,
    index: u64,
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct CatalogUsage {
    services: usize,
    service_instances: usize,
    connect_service_instances: BTreeMap<&'static str, usize>,
    billable_service_instances: usize,
    nodes: usize,
}

/// Returns this datacenter's usage and, with `?global`, also the usage of the federated datacenters.
async fn show_usage(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    let options = ReadOptions::parse(api, request)?;
    let ask = |state: &State| {
        let index = state.node_list_index().max(state.service_list_index(&BTreeMap::new()));
        QueryResult { index, value: count_usage(state) }
    };
    let found = read(api, &options, || vec![Topic::Nodes, Topic::Services], ask).await?;
    let mut usage = BTreeMap::from([(api.identity.datacenter.clone(), json!(found.value))]);
    if request.is_parameter_enabled("global") && !request.sender.is_remote() {
        for (datacenter, _) in api.wan.datacenters() {
            let remote = Box::pin(remote_usage(api, request, &datacenter)).await.map_err(|why| {
                ApiError::internal(format!("could not read the usage of datacenter {datacenter:?}: {why}"))
            })?;
            usage.insert(datacenter, remote);
        }
    }
    Ok(found.json(api, request, &UsageView { usage, index: found.index }))
}

/// Reads the usage of another datacenter. That datacenter authorizes the request's token.
async fn remote_usage(api: &ServerApi, request: &Request, datacenter: &str) -> Result<Value, ApiError> {
    let uri = Uri::from_static(if request.has_parameter("stale") {
        "/v1/operator/usage?stale"
    } else {
        "/v1/operator/usage"
    });
    let mut query = Request::new(Method::GET, &uri, &HeaderMap::new(), Bytes::new(), request.sender.client_address())?;
    query.authorizer = Authorizer::new(request.authorizer.token().to_owned());
    let Response { status, body, .. } = api.forward_to_datacenter(datacenter, &query).await?;
    let body = body.collect_limited(REMOTE_RESPONSE_BYTES_MAX).await.map_err(ApiError::internal)?;
    let view = serde_json::from_slice::<Value>(&body).ok().filter(|_| status.is_success());
    let usage = view.and_then(|view| view["Usage"].as_object()?.values().next().cloned());
    usage.ok_or_else(|| ApiError::internal(String::from_utf8_lossy(&body).into_owned()))
}

fn count_usage(state: &State) -> CatalogUsage {
    let services = || state.services.values();
    let names: BTreeSet<&str> = services().map(|service| service.name.as_str()).collect();
    let of_kind = |kind: &str| services().filter(|service| service.kind == kind).count();
    let native = services().filter(|service| service.connect_native).count();
    let mesh = MESH_SERVICE_KINDS.into_iter().map(|kind| (kind, of_kind(kind))).chain([("connect-native", native)]);
    CatalogUsage {
        services: names.len(),
        service_instances: state.services.len(),
        connect_service_instances: mesh.collect(),
        billable_service_instances: services().filter(|one| one.kind.is_empty() && one.name != SERVER_SERVICE).count(),
        nodes: state.nodes.len(),
    }
}

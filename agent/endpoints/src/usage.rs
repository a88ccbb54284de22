//! `/v1/operator/usage`: how many nodes, services and instances the catalog has.

use std::collections::{BTreeMap, BTreeSet};

use agent_core::state::{QueryResult, State};
use agent_core::watch::Topic;
use agent_http::message::authorize::{Access, Resource};
use agent_http::message::{ApiError, Request, Response};
use serde::Serialize;

use super::ServerApi;
use super::read::{ReadOptions, read};
use super::routes::{Route, route};

pub(super) const ROUTES: &[Route] =
    &[route!(GET "/v1/operator/usage" => usage).needs(Access::Read, Resource::Operator)];

/// What the servers call themselves, which nobody counts as a service of theirs.
const SERVERS: &str = "consul";

/// Kinds of services that belong to a mesh.
const MESH: [&str; 4] = ["connect-proxy", "ingress-gateway", "mesh-gateway", "terminating-gateway"];

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct UsageView<'a> {
    usage: BTreeMap<&'a str, Usage>,
    index: u64,
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct Usage {
    services: usize,
    service_instances: usize,
    connect_service_instances: BTreeMap<&'static str, usize>,
    billable_service_instances: usize,
    nodes: usize,
}

/// Of this data centre; another is asked by `dc`.
async fn usage(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    let options = ReadOptions::parse(api, request)?;
    let ask = |state: &State| {
        let index = state.node_list_index().max(state.service_list_index(&BTreeMap::new()));
        QueryResult { index, value: count(state) }
    };
    let found = read(api, &options, || vec![Topic::Nodes, Topic::Services], ask).await?;
    let index = found.index;
    let found = found.map(|usage| UsageView { usage: [(api.identity.datacenter.as_str(), usage)].into(), index });
    Ok(found.json(api, request, &found.value))
}

fn count(state: &State) -> Usage {
    let services = || state.services.values();
    let names: BTreeSet<&str> = services().map(|service| service.name.as_str()).collect();
    let of_kind = |kind: &str| services().filter(|service| service.kind == kind).count();
    let native = services().filter(|service| service.connect_native).count();
    let mesh = MESH.into_iter().map(|kind| (kind, of_kind(kind))).chain([("connect-native", native)]);
    Usage {
        services: names.len(),
        service_instances: state.services.len(),
        connect_service_instances: mesh.collect(),
        billable_service_instances: services().filter(|one| one.kind.is_empty() && one.name != SERVERS).count(),
        nodes: state.nodes.len(),
    }
}

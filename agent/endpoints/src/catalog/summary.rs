//! `/v1/internal/ui/nodes`, `node` and `services`: the catalog summaries of Consul's web UI.
//!
//! lictor's UI does not use them, but dashboards and other third-party tools do.

use std::collections::BTreeSet;
use std::sync::Arc;

use agent_core::filter::RecordKind;
use agent_core::state::catalog::HealthInstance;
use agent_core::state::tables::{Check, Index, Node, Status, fold_case};
use agent_core::state::{QueryResult, State};
use agent_core::watch::Topic;
use agent_http::message::authorize::{Access, Resource};
use agent_http::message::{ApiError, Request, Response, json};
use agent_query_rules::listing::CatalogListing;
use serde::Serialize;

use super::{listing, required_name_from_path};
use crate::ServerApi;
use crate::lists::{Batches, ListQuery};
use crate::read::{ReadOptions, read, read_list};
use crate::routes::{Route, route};
use crate::view::{CheckView, NodeView, ServiceView};

pub(crate) const ROUTES: &[Route] = &[
    route!(GET "/v1/internal/ui/nodes" => list_node_summaries),
    route!(GET "/v1/internal/ui/node/" => show_node_summary),
    route!(GET "/v1/internal/ui/services" => list_service_summaries),
];

/// The service metadata key that names the tool that registered an instance.
const EXTERNAL_SOURCE_META_KEY: &str = "external-source";

fn catalog_topics() -> Vec<Topic> {
    vec![Topic::Nodes, Topic::INSTANCES, Topic::Checks]
}

fn catalog_index(state: &State) -> Index {
    state.node_list_index().max(state.indexes.services).max(state.indexes.checks)
}

async fn list_node_summaries(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    let options = ReadOptions::parse(api, request)?;
    let list = NodeList(listing::parse_unsorted_listing(api, request, &options, RecordKind::Nodes)?);
    Ok(read_list(api, request, &options, catalog_topics, &list).await?.into_response())
}

async fn show_node_summary(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    let options = ReadOptions::parse(api, request)?;
    let name = required_name_from_path(request, "node name")?;
    let listing = listing::listing_filtered_by_node_meta(api, request, &options);
    let query = |state: &State| {
        let QueryResult { index, value } = state.node(name);
        let node = value.filter(|node| listing.includes_node(node));
        let encode = |node: Arc<Node>| {
            Response::json_body(
                request,
                api.limits.pretty,
                &NodeSummary::new(state, &node, &fold_case(&node.name), &listing),
            )
        };
        QueryResult { index, value: node.map(encode) }
    };
    let mut found = read(api, &options, || vec![Topic::node(name)], query).await?;
    Ok(match found.value.take() {
        Some(body) => found.add_read_headers(Response::from_encoded_json(body)),
        None => found.not_found(),
    })
}

async fn list_service_summaries(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    let options = ReadOptions::parse(api, request)?;
    let list = ServiceList(listing::parse_unsorted_listing(api, request, &options, RecordKind::Health)?);
    Ok(read_list(api, request, &options, catalog_topics, &list).await?.into_response())
}

struct NodeList<'a>(CatalogListing<'a>);

impl ListQuery for NodeList<'_> {
    fn index(&self, state: &State) -> Index {
        catalog_index(state)
    }

    fn batches<'a>(&'a self, state: &'a State, pretty: bool) -> Batches<'a> {
        Batches::of_records(state.nodes.iter(), move |batch| {
            let listed = batch.iter().filter(|(_, node)| self.0.includes_node(node));
            let summaries = listed.map(|(folded, node)| NodeSummary::new(state, node, folded, &self.0));
            json::encode(&Vec::from_iter(summaries), pretty)
        })
    }
}

/// A node with the instances and checks that the token may read.
#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct NodeSummary<'a> {
    #[serde(flatten)]
    node: NodeView<'a>,
    services: Vec<ServiceView<'a>>,
    checks: Vec<CheckView<'a>>,
}

impl<'a> NodeSummary<'a> {
    fn new(state: &'a State, node: &'a Node, folded_name: &'a str, listing: &'a CatalogListing<'_>) -> Self {
        let can_read = |service: &str| listing.authorizer.allows(Access::Read, Resource::Service(service));
        let services = state.services.records_on_node(folded_name).filter(|service| can_read(&service.name));
        let checks = state.checks.records_on_node(folded_name);
        let checks = checks.filter(|check| check.service_id.is_empty() || can_read(&check.service_name));
        NodeSummary {
            node: NodeView::new(node, &listing.datacenter),
            services: services.map(|service| ServiceView::new(service)).collect(),
            checks: checks.map(|check| CheckView::new(check)).collect(),
        }
    }
}

struct ServiceList<'a>(CatalogListing<'a>);

impl ListQuery for ServiceList<'_> {
    fn index(&self, state: &State) -> Index {
        catalog_index(state)
    }

    fn batches<'a>(&'a self, state: &'a State, pretty: bool) -> Batches<'a> {
        Batches::of_records(state.instances.values(), move |batch| {
            let summaries = batch.iter().filter_map(|instances| {
                let listed =
                    instances.iter().map(Arc::as_ref).filter(|instance| self.0.includes_health_instance(instance));
                ServiceSummary::new(&listed.collect::<Vec<_>>(), &self.0.datacenter)
            });
            json::encode(&Vec::from_iter(summaries), pretty)
        })
    }
}

/// A summary of all instances of a service.
#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct ServiceSummary<'a> {
    #[serde(skip_serializing_if = "str::is_empty")]
    kind: &'a str,
    name: &'a str,
    datacenter: &'a str,
    tags: BTreeSet<&'a String>,
    nodes: BTreeSet<&'a String>,
    external_sources: BTreeSet<&'a String>,
    instance_count: usize,
    checks_passing: usize,
    checks_warning: usize,
    checks_critical: usize,
    connect_native: bool,
}

impl<'a> ServiceSummary<'a> {
    fn new(instances: &[&'a HealthInstance], datacenter: &'a str) -> Option<Self> {
        let first: &'a HealthInstance = instances.first().copied()?;
        let all = || instances.iter().copied();
        // Count each node-level check only once, even if the node has several instances.
        let count = |status: Status| {
            let checks = all().flat_map(|one| &one.checks).map(Arc::as_ref).filter(|check| check.status == status);
            checks.map(|Check { node, id, .. }| (node, id)).collect::<BTreeSet<_>>().len()
        };
        Some(ServiceSummary {
            kind: &first.service.kind,
            name: &first.service.name,
            datacenter,
            tags: all().flat_map(|one| one.service.tags.iter()).collect(),
            nodes: all().map(|one| &one.node.name).collect(),
            external_sources: all().filter_map(|one| one.service.meta.get(EXTERNAL_SOURCE_META_KEY)).collect(),
            instance_count: instances.len(),
            checks_passing: count(Status::Passing),
            checks_warning: count(Status::Warning),
            checks_critical: count(Status::Critical),
            connect_native: all().any(|one| one.service.connect_native),
        })
    }
}

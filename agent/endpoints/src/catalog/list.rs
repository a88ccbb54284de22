//! The list queries of the catalog and health endpoints: their topics, indexes and batches.

use std::borrow::Borrow;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use agent_core::acl::{Access, Resource};
use agent_core::state::State;
use agent_core::state::catalog::{CheckState, HealthInstance, Instance, Listing, NodeRecord, NodeTable};
use agent_core::state::tables::{Check, Index, Node, ServiceName};
use agent_core::watch::Topic;
use agent_http::message::json;

use crate::lists::{Batches, ListQuery};
use crate::view::{CatalogServiceView, CheckView, HealthView, NodeView, ViewsById};

/// The records that a query lists. Service names are lowercased. Mesh queries are the exception: they keep the name's
/// case, because they check ACLs against the name.
#[derive(Clone, Debug)]
pub enum ListSubject {
    /// All nodes.
    Nodes,
    /// All service names with their tags.
    Services,
    /// The instances of a service.
    Instances(ServiceName),
    /// The instances of a service with their checks.
    Health(ServiceName),
    /// The mesh-capable instances of a service.
    MeshInstances(ServiceName),
    /// The mesh-capable instances of a service with their checks.
    MeshHealth(ServiceName),
    /// The checks of a service's instances.
    ServiceChecks(ServiceName),
    /// The checks with the given health status. An unknown status matches no checks.
    ChecksInState(String),
}

/// One request's query for a list of catalog records.
pub struct CatalogList<'a> {
    /// The records to list.
    pub subject: ListSubject,
    /// The selection criteria and permissions.
    pub listing: Listing<'a>,
}

impl CatalogList<'_> {
    /// The topics that wake a blocking query.
    pub fn topics(&self, state: &State) -> Vec<Topic> {
        let nodes = (!self.listing.node_meta.is_empty()).then_some(Topic::Nodes);
        match &self.subject {
            ListSubject::Nodes => vec![Topic::Nodes],
            ListSubject::Services if !self.listing.filter.is_empty() => vec![Topic::INSTANCES, Topic::Nodes],
            ListSubject::Services => [Topic::Services].into_iter().chain(nodes).collect(),
            ListSubject::Instances(name) => vec![Topic::ServiceInstances(name.clone())],
            ListSubject::Health(name) | ListSubject::ServiceChecks(name) => vec![Topic::Service(name.clone())],
            ListSubject::MeshInstances(name) | ListSubject::MeshHealth(name) => state.mesh_topics(name),
            ListSubject::ChecksInState(_) => [Topic::Checks].into_iter().chain(nodes).collect(),
        }
    }

    /// Selects the whole list before encoding it in batches, because sorting needs all records.
    fn select_all_then_batch<'a>(&'a self, state: &'a State, pretty: bool) -> Batches<'a> {
        let listing = &self.listing;
        let format = RecordEncoder { datacenter: &listing.datacenter, pretty };
        let instances = |found| Batches::of_records(found, move |batch: &[Instance]| format.encode_instances(batch));
        let health =
            |found| Batches::of_records(found, move |batch: &[HealthInstance]| format.encode_health_instances(batch));
        let checks = |found| Batches::of_records(found, move |batch: &[Arc<Check>]| format.encode_checks(batch));
        match &self.subject {
            ListSubject::Nodes => {
                Batches::of_records(listing.nodes(state).value, move |batch| format.encode_nodes(batch))
            }
            ListSubject::Services => self.service_list_batches(state, pretty).into_object(),
            ListSubject::Instances(name) => instances(listing.instances(state, name).value),
            ListSubject::MeshInstances(name) => instances(listing.mesh_instances(state, name).value),
            ListSubject::Health(name) => health(listing.health(state, name).value),
            ListSubject::MeshHealth(name) => health(listing.mesh_health(state, name).value),
            ListSubject::ServiceChecks(name) => checks(listing.service_checks(state, name).value),
            ListSubject::ChecksInState(word) => checks(listing.checks_in_state(state, word).value),
        }
    }

    fn service_list_batches<'a>(&'a self, state: &'a State, pretty: bool) -> Batches<'a> {
        if !self.listing.node_meta.is_empty() || !self.listing.filter.is_empty() {
            return Batches::of_records(state.service_tags.values(), move |batch| {
                let selected = batch.iter().filter_map(|service| self.selected_tags(state, &service.name));
                json::encode(&BTreeMap::from_iter(selected), pretty)
            });
        }
        Batches::reusable(state.service_tags.values(), move |batch| {
            let visible = batch.iter().filter(|service| self.can_read(Resource::Service(&service.name)));
            let tags = visible.map(|service| (service.name.as_str(), service.tags().collect::<Vec<_>>()));
            json::encode(&ViewsById(tags.collect()), pretty)
        })
    }

    /// Returns a service name with the tags of the instances that match `node-meta` and `filter`; `None` if no instance
    /// matches.
    fn selected_tags<'a>(&self, state: &'a State, name: &'a str) -> Option<(&'a str, BTreeSet<&'a String>)> {
        let instances = state.instances(&name.to_ascii_lowercase())?;
        let mut tags: Option<BTreeSet<&String>> = None;
        for HealthInstance { node, service, .. } in instances.iter().map(Arc::as_ref) {
            // Consider only instances on nodes that the token may read. Otherwise the caller could learn the fields of
            // a hidden node or instance by testing whether `filter` matches.
            if service.name == name && self.listing.includes_instance(node, service) {
                tags.get_or_insert_default().extend(service.tags.iter());
            }
        }
        Some((name, tags?))
    }

    fn can_read(&self, resource: Resource<'_>) -> bool {
        self.listing.authorizer.allows(Access::Read, resource)
    }
}

impl ListQuery for CatalogList<'_> {
    fn index(&self, state: &State) -> Index {
        match &self.subject {
            ListSubject::Nodes => state.node_list_index(),
            ListSubject::Services if !self.listing.filter.is_empty() => {
                state.indexes.services.max(state.node_list_index())
            }
            ListSubject::Services => state.service_list_index(&self.listing.node_meta),
            ListSubject::Instances(name) => state.service_instances_index(name),
            ListSubject::Health(name) | ListSubject::ServiceChecks(name) => state.service_index(name),
            ListSubject::MeshInstances(name) | ListSubject::MeshHealth(name) => state.mesh_index(name),
            ListSubject::ChecksInState(_) => self.listing.checks_in_state_index(state),
        }
    }

    fn batches<'a>(&'a self, state: &'a State, pretty: bool) -> Batches<'a> {
        let listing = &self.listing;
        let format = RecordEncoder { datacenter: &listing.datacenter, pretty };
        let is_listed = move |check: &&Arc<Check>| listing.includes_check(state, check);
        match &self.subject {
            _ if listing.near.is_enabled() => self.select_all_then_batch(state, pretty),
            ListSubject::MeshInstances(_) | ListSubject::MeshHealth(_) => self.select_all_then_batch(state, pretty),
            ListSubject::Services => self.service_list_batches(state, pretty).into_object(),
            ListSubject::Nodes => Batches::of_records(state.nodes.values(), move |batch| {
                format.encode_nodes(batch.iter().copied().filter(|node| listing.includes_node(node)))
            }),
            ListSubject::Instances(name) => Batches::reusable(table_records(state.instances(name)), move |batch| {
                let listed = batch.iter().filter(|one| listing.includes_instance(&one.node, &one.service));
                let instances = listed.map(|one| Instance { node: one.node.clone(), service: one.service.clone() });
                format.encode_instances(&instances.collect::<Vec<_>>())
            }),
            ListSubject::Health(name) => Batches::reusable(table_records(state.instances(name)), move |batch| {
                format.encode_health_instances(
                    batch.iter().copied().filter(|instance| listing.includes_health_instance(instance)),
                )
            }),
            // These batches are reusable, because an instance record includes its node: a change to the node's metadata
            // replaces the record.
            ListSubject::ServiceChecks(name) => Batches::reusable(table_records(state.instances(name)), move |batch| {
                format
                    .encode_checks(batch.iter().flat_map(|instance| instance.service_level_checks()).filter(is_listed))
            }),
            ListSubject::ChecksInState(word) => {
                let checks = table_records(CheckState::parse(word).map(|wanted| state.check_table(wanted)));
                let encode =
                    move |batch: &[&'a Arc<Check>]| format.encode_checks(batch.iter().copied().filter(is_listed));
                match listing.node_meta.is_empty() {
                    true => Batches::reusable(checks, encode),
                    // These batches are not reusable, because node metadata can change while the checks stay the same.
                    false => Batches::of_records(checks, encode),
                }
            }
        }
    }
}

fn table_records<T: NodeRecord>(table: Option<&NodeTable<T>>) -> impl Iterator<Item = &Arc<T>> {
    table.into_iter().flat_map(NodeTable::iter)
}

/// Encodes records as JSON arrays.
#[derive(Clone, Copy)]
struct RecordEncoder<'a> {
    datacenter: &'a str,
    pretty: bool,
}

impl RecordEncoder<'_> {
    fn encode_nodes<'a>(self, nodes: impl IntoIterator<Item = &'a Arc<Node>>) -> Vec<u8> {
        json::encode(&Vec::from_iter(nodes.into_iter().map(|node| NodeView::new(node, self.datacenter))), self.pretty)
    }

    fn encode_instances(self, instances: &[Instance]) -> Vec<u8> {
        let views = instances.iter().map(|instance| CatalogServiceView::new(instance, self.datacenter));
        json::encode(&Vec::from_iter(views), self.pretty)
    }

    fn encode_health_instances<'a, T: Borrow<HealthInstance> + 'a>(
        self,
        instances: impl IntoIterator<Item = &'a T>,
    ) -> Vec<u8> {
        let views = instances.into_iter().map(|instance| HealthView::new(instance.borrow(), self.datacenter));
        json::encode(&Vec::from_iter(views), self.pretty)
    }

    fn encode_checks<'a>(self, checks: impl IntoIterator<Item = &'a Arc<Check>>) -> Vec<u8> {
        json::encode(&Vec::from_iter(checks.into_iter().map(|check| CheckView::new(check))), self.pretty)
    }
}

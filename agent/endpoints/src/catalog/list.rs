//! The list queries of the catalog and health endpoints. Defines which changes wake each query, which index it reports,
//! and how its records are encoded in batches.

use std::borrow::Borrow;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use agent_core::acl::{Access, Resource};
use agent_core::state::State;
use agent_core::state::catalog::{CheckState, HealthInstance, Instance, NodeScopedRecord, NodeTable};
use agent_core::state::tables::{Check, Index, Node, ServiceName};
use agent_core::watch::Topic;
use agent_http::message::json;
use agent_mesh_rules::instances::MeshInstances;
use agent_query_rules::listing::CatalogListing;

use crate::lists::{Batches, ListQuery};
use crate::view::{CatalogServiceView, CheckView, HealthView, NodeView, ViewsById};

/// The records that a query lists.
///
/// Most variants hold the service name in lowercase. `MeshInstances` and `MeshHealth` keep the original case, because
/// they need it for ACL checks.
#[derive(Clone, Debug)]
pub enum ListKind {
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
    pub subject: ListKind,
    /// The selection criteria and permissions.
    pub listing: CatalogListing<'a>,
}

impl CatalogList<'_> {
    /// The topics that wake a blocking query.
    pub fn topics(&self, state: &State) -> Vec<Topic> {
        let nodes = (!self.listing.node_meta.is_empty()).then_some(Topic::Nodes);
        match &self.subject {
            ListKind::Nodes => vec![Topic::Nodes],
            ListKind::Services if self.selects_by_instance() => vec![Topic::INSTANCES, Topic::Nodes],
            ListKind::Services => [Topic::Services].into_iter().chain(nodes).collect(),
            ListKind::Instances(name) if self.listing.passing => vec![Topic::Service(name.clone())],
            ListKind::Instances(name) => vec![Topic::ServiceInstances(name.clone())],
            ListKind::Health(name) | ListKind::ServiceChecks(name) => vec![Topic::Service(name.clone())],
            ListKind::MeshInstances(name) | ListKind::MeshHealth(name) => state.mesh_topics(name),
            ListKind::ChecksInState(_) => [Topic::Checks].into_iter().chain(nodes).collect(),
        }
    }

    /// Whether any change of an instance can change the list of service names.
    fn selects_by_instance(&self) -> bool {
        !self.listing.filter.is_empty() || !self.listing.tags.is_empty()
    }

    /// Selects the whole list before encoding it in batches, because sorting needs all records.
    fn batches_from_whole_list<'a>(&'a self, state: &'a State, pretty: bool) -> Batches<'a> {
        let listing = &self.listing;
        let format = RecordEncoder { datacenter: &listing.datacenter, pretty };
        let instances = |found| Batches::of_records(found, move |batch: &[Instance]| format.encode_instances(batch));
        let health =
            |found| Batches::of_records(found, move |batch: &[HealthInstance]| format.encode_health_instances(batch));
        let checks = |found| Batches::of_records(found, move |batch: &[Arc<Check>]| format.encode_checks(batch));
        match &self.subject {
            ListKind::Nodes => Batches::of_records(listing.nodes(state).value, move |batch| format.encode_nodes(batch)),
            ListKind::Services => self.batches_of_service_names(state, pretty).into_json_object(),
            ListKind::Instances(name) => instances(listing.instances(state, name).value),
            ListKind::MeshInstances(name) => instances(listing.mesh_instances(state, name).value),
            ListKind::Health(name) => health(listing.health_instances(state, name).value),
            ListKind::MeshHealth(name) => health(listing.mesh_health_instances(state, name).value),
            ListKind::ServiceChecks(name) => checks(listing.service_checks(state, name).value),
            ListKind::ChecksInState(word) => checks(listing.checks_in_state(state, word).value),
        }
    }

    fn batches_of_service_names<'a>(&'a self, state: &'a State, pretty: bool) -> Batches<'a> {
        if !self.listing.node_meta.is_empty() || self.selects_by_instance() {
            return Batches::of_records(state.service_tags.values(), move |batch| {
                let selected = batch.iter().filter_map(|service| self.tags_of_matching_instances(state, &service.name));
                json::encode(&BTreeMap::from_iter(selected), pretty)
            });
        }
        Batches::of_cacheable_records(state.service_tags.values(), move |batch| {
            let visible = batch.iter().filter(|service| self.can_read(Resource::Service(&service.name)));
            let tags = visible.map(|service| (service.name.as_str(), service.tags().collect::<Vec<_>>()));
            json::encode(&ViewsById(tags.collect()), pretty)
        })
    }

    /// Returns a service name with the tags of the instances that match `node-meta`, `tag` and `filter`; `None` if no
    /// instance matches.
    fn tags_of_matching_instances<'a>(
        &self,
        state: &'a State,
        name: &'a str,
    ) -> Option<(&'a str, BTreeSet<&'a String>)> {
        let instances = state.instances(&name.to_ascii_lowercase())?;
        let mut tags: Option<BTreeSet<&String>> = None;
        for instance in instances.iter() {
            // Consider only instances on nodes that the token may read. Otherwise the caller could learn the fields of
            // a hidden node or instance by testing whether `filter` matches.
            if instance.service.name == name && self.listing.includes_instance(instance) {
                tags.get_or_insert_default().extend(instance.service.tags.iter());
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
            ListKind::Nodes => state.node_list_index(),
            ListKind::Services if self.selects_by_instance() => state.indexes.services.max(state.node_list_index()),
            ListKind::Services => state.service_list_index(&self.listing.node_meta),
            ListKind::Instances(name) => self.listing.index_for_instances(state, name),
            ListKind::Health(name) | ListKind::ServiceChecks(name) => state.service_index(name),
            ListKind::MeshInstances(name) | ListKind::MeshHealth(name) => state.mesh_index(name),
            ListKind::ChecksInState(_) => self.listing.index_for_checks_in_state(state),
        }
    }

    fn batches<'a>(&'a self, state: &'a State, pretty: bool) -> Batches<'a> {
        let listing = &self.listing;
        let format = RecordEncoder { datacenter: &listing.datacenter, pretty };
        let is_listed = move |check: &&Arc<Check>| listing.includes_check(state, check);
        match &self.subject {
            _ if listing.near.is_enabled() => self.batches_from_whole_list(state, pretty),
            ListKind::MeshInstances(_) | ListKind::MeshHealth(_) => self.batches_from_whole_list(state, pretty),
            ListKind::Services => self.batches_of_service_names(state, pretty).into_json_object(),
            ListKind::Nodes => Batches::of_records(state.nodes.values(), move |batch| {
                format.encode_nodes(batch.iter().copied().filter(|node| listing.includes_node(node)))
            }),
            ListKind::Instances(name) => {
                Batches::of_cacheable_records(table_records(state.instances(name)), move |batch| {
                    let listed = batch.iter().filter(|one| listing.includes_instance(one));
                    let instances = listed.map(|one| Instance { node: one.node.clone(), service: one.service.clone() });
                    format.encode_instances(&instances.collect::<Vec<_>>())
                })
            }
            ListKind::Health(name) => {
                Batches::of_cacheable_records(table_records(state.instances(name)), move |batch| {
                    format.encode_health_instances(
                        batch.iter().copied().filter(|instance| listing.includes_health_instance(instance)),
                    )
                })
            }
            // Reusing encoded batches is safe even with `?node-meta`. Each instance record contains its node, so a
            // metadata change replaces the record and invalidates its batch.
            ListKind::ServiceChecks(name) => {
                Batches::of_cacheable_records(table_records(state.instances(name)), move |batch| {
                    format.encode_checks(
                        batch.iter().flat_map(|instance| instance.service_level_checks()).filter(is_listed),
                    )
                })
            }
            ListKind::ChecksInState(word) => {
                let checks =
                    table_records(CheckState::parse(word).map(|wanted| state.table_for_checks_in_state(wanted)));
                let encode =
                    move |batch: &[&'a Arc<Check>]| format.encode_checks(batch.iter().copied().filter(is_listed));
                match listing.node_meta.is_empty() {
                    true => Batches::of_cacheable_records(checks, encode),
                    // With `?node-meta`, do not reuse the JSON that was encoded for the previous response. A node's
                    // metadata can change the result even if the check records stay the same.
                    false => Batches::of_records(checks, encode),
                }
            }
        }
    }
}

fn table_records<T: NodeScopedRecord>(table: Option<&NodeTable<T>>) -> impl Iterator<Item = &Arc<T>> {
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

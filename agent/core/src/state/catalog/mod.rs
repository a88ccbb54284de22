//! Nodes, services and checks: their rules and queries.
//!
//! Node and service names are case-insensitive. A query's index is never zero and advances exactly when its result may
//! have changed. The indexes of [`State::node_services`] and [`State::service_instances`] can also advance when a check
//! changes. `queries` reads; `register` and `deregister` write through `indexes`. This file has their shared
//! iteration and change tracking.

mod coordinates;
mod deregister;
mod indexes;
pub(super) mod invariants;
mod listeners;
mod listing;
mod mesh;
mod node_table;
mod queries;
mod records;
mod register;
mod shared;
mod wan_address;

use std::sync::Arc;

pub use indexes::ServiceTags;
pub use listeners::{Listeners, NamedPort};
pub use listing::{Listing, Near};
pub use node_table::{NodeTable, OnNode};
pub use queries::{CheckState, HealthInstance, Instance, tagged};
pub use records::{
    Check, CheckDefinition, CheckId, Node, NodeName, Register, Service, ServiceAddress, ServiceId, ServiceName, Status,
    Weights,
};
pub use shared::{Shareable, Shared};
pub use wan_address::WAN_TAGS;

use super::tables::State;
use super::write::Write;
use crate::history::Transition;
use crate::watch::Topic;

/// The check that tells whether a node's agent is alive.
pub const SERF_HEALTH: &str = "serfHealth";

impl Topic {
    /// Any field of any service instance. Its index is [`super::tables::TableIndexes::services`].
    pub const INSTANCES: Topic = Topic::Table("instances");
}

impl State {
    /// The instances on a node, given its folded name, by id.
    pub(crate) fn services_of<'a>(&'a self, node: &'a NodeName) -> impl Iterator<Item = &'a Arc<Service>> {
        self.services.on(node)
    }

    /// The checks on a node, given its folded name, by id.
    pub(crate) fn checks_of<'a>(&'a self, node: &'a NodeName) -> impl Iterator<Item = &'a Arc<Check>> {
        self.checks.on(node)
    }

    /// The instances of a service with their health, given its folded name; `None` if there are none.
    pub fn instances(&self, service: &str) -> Option<&NodeTable<HealthInstance>> {
        self.instances.get(service)
    }

    /// As [`State::instances`], by node and ID.
    fn instances_of<'a>(&'a self, service: &str) -> impl Iterator<Item = &'a HealthInstance> + use<'a> {
        self.instances(service).into_iter().flat_map(|instances| instances.iter()).map(|instance| &**instance)
    }

    /// The folded name of a node that is named by its name or its id.
    pub(super) fn resolve_node(&self, name_or_id: &str) -> Option<NodeName> {
        let folded = fold_name(name_or_id);
        if self.nodes.contains_key(&folded) { Some(folded) } else { self.node_ids.get(&folded).cloned() }
    }
}

fn fold_name(name: &str) -> String {
    super::tables::fold(name)
}

impl Write<'_> {
    /// Something of a node changed. `node` is folded and registered.
    fn mark_node(&mut self, node: &NodeName) {
        self.state.node_indexes.insert(node.clone(), self.index);
        self.touch_node(node, Topic::Node);
    }

    /// A node's own record or an instance on it changed. `node` is folded and registered.
    fn mark_node_services(&mut self, node: &NodeName) {
        self.mark_node(node);
        self.touch_node(node, Topic::NodeServices);
    }

    fn touch_node(&mut self, node: &NodeName, topic: fn(String) -> Topic) {
        self.touched.insert(topic(node.clone()));
        if let Some(id) = self.state.nodes.get(node).map(|record| fold_name(&record.id)).filter(|id| !id.is_empty()) {
            self.touched.insert(topic(id));
        }
    }

    /// A node's own record changed: all that show it did.
    fn mark_node_record(&mut self, node: &NodeName) {
        self.state.indexes.nodes = self.index;
        self.touched.insert(Topic::Nodes);
        self.mark_node_services(node);
        self.mark_services_of(node, Self::mark_service);
    }

    /// A node record, or the name or id it was known by, is gone.
    fn mark_node_gone(&mut self, record: &Node) {
        self.state.indexes.nodes = self.index;
        self.state.indexes.node_extinction = self.index;
        self.touched.insert(Topic::Nodes);
        let topics: [fn(String) -> Topic; 2] = [Topic::Node, Topic::NodeServices];
        for topic in topics {
            self.touched.insert(topic(fold_name(&record.name)));
            if !record.id.is_empty() {
                self.touched.insert(topic(fold_name(&record.id)));
            }
        }
    }

    /// Something that every service on a node shows changed.
    fn mark_services_of(&mut self, node: &NodeName, mark: fn(&mut Self, &ServiceName)) {
        let names: Vec<ServiceName> = self.state.services_of(node).map(|service| fold_name(&service.name)).collect();
        for name in names {
            mark(self, &name);
        }
    }

    /// An instance of a service, or the node of one, changed; perhaps it was the last. `name` is folded.
    fn mark_service(&mut self, name: &ServiceName) {
        self.mark_service_health(name);
        self.touched.insert(Topic::ServiceInstances(name.clone()));
    }

    /// Something of a service changed, if only a check. `name` is folded.
    fn mark_service_health(&mut self, name: &ServiceName) {
        if self.state.instances.contains_key(name) {
            self.state.service_indexes.insert(name.clone(), self.index);
        } else {
            self.state.service_indexes.remove(name);
            self.state.indexes.service_extinction = self.index;
        }
        self.touched.insert(Topic::Service(name.clone()));
    }

    /// An instance came, went, or changed in any field.
    fn mark_instances(&mut self) {
        self.state.indexes.services = self.index;
        self.touched.insert(Topic::INSTANCES);
    }

    /// An instance came, went, or changed its name or tags.
    fn mark_service_names(&mut self) {
        self.state.indexes.service_names = self.index;
        self.touched.insert(Topic::Services);
    }

    /// Notes what became of a check, for those who want to know since when.
    fn note_turn(&mut self, node: &NodeName, check: &str, before: Option<Status>, after: Option<Status>) {
        if before != after {
            self.turns.push(Transition { node: node.clone(), check: check.to_owned(), before, after });
        }
    }

    /// A check changed, came or went.
    fn mark_check(&mut self, node: &NodeName, check: &Check) {
        self.state.indexes.checks = self.index;
        self.touched.insert(Topic::Checks);
        self.mark_node(node);
        if check.service_id.is_empty() {
            self.mark_services_of(node, Self::mark_service_health);
        } else {
            self.mark_service_health(&fold_name(&check.service_name));
        }
    }
}

#[cfg(test)]
mod tests;

//! Nodes, services and checks: their rules and queries.
//!
//! Node and service names are case-insensitive. A query's index is never zero and advances exactly when its result may
//! have changed. The indexes of [`State::node_services`] and [`State::service_instances`] can also advance when a check
//! changes. [`queries`] reads; [`register`] and [`deregister`] write. This file has their shared iteration and change
//! tracking.

mod deregister;
pub(super) mod invariants;
mod listing;
mod mesh;
mod queries;
mod records;
mod register;
mod wan_address;

use std::ops::Bound;
use std::sync::Arc;

pub use listing::{Listing, Near};
pub use queries::{CheckState, HealthInstance, Instance, tagged};
pub use records::{
    Check, CheckDefinition, CheckId, Node, NodeName, Register, Service, ServiceAddress, ServiceId, ServiceName, Status,
    Weights,
};
pub use wan_address::WAN_TAGS;

use super::tables::State;
use super::write::Write;
use crate::history::Transition;
use crate::watch::Topic;

/// The check that tells whether a node's agent is alive.
pub const SERF_HEALTH: &str = "serfHealth";

impl State {
    /// The instances on a node, given its folded name, by id.
    pub(crate) fn services_of<'a>(&'a self, node: &'a NodeName) -> impl Iterator<Item = &'a Arc<Service>> {
        let from = (Bound::Included((node.clone(), String::new())), Bound::Unbounded);
        self.services.range(from).take_while(move |((owner, _), _)| owner == node).map(|(_, service)| service)
    }

    /// The checks on a node, given its folded name, by id.
    pub(crate) fn checks_of<'a>(&'a self, node: &'a NodeName) -> impl Iterator<Item = &'a Arc<Check>> {
        let from = (Bound::Included((node.clone(), String::new())), Bound::Unbounded);
        self.checks.range(from).take_while(move |((owner, _), _)| owner == node).map(|(_, check)| check)
    }

    /// The folded names of the nodes with their instances of a service, given its folded name.
    pub(super) fn instances_of<'a>(
        &'a self,
        service: &'a ServiceName,
    ) -> impl Iterator<Item = (&'a NodeName, &'a Arc<Service>)> {
        let from = (Bound::Included((service.clone(), NodeName::new(), String::new())), Bound::Unbounded);
        self.services_by_name
            .range(from)
            .take_while(move |((name, _, _), _)| name == service)
            .map(|((_, node, _), instance)| (node, instance))
    }

    /// The folded name of a node that is named by its name or its id.
    pub(super) fn resolve_node(&self, name_or_id: &str) -> Option<NodeName> {
        let folded = fold_name(name_or_id);
        if self.nodes.contains_key(&folded) { Some(folded) } else { self.node_ids.get(&folded).cloned() }
    }
}

impl State {
    /// Puts a node of a snapshot back.
    pub(super) fn restore_node(&mut self, node: Arc<Node>) {
        let name = fold_name(&node.name);
        if !node.id.is_empty() {
            self.node_ids.insert(fold_name(&node.id), name.clone());
        }
        self.nodes.insert(name, node);
    }

    /// Puts an instance of a snapshot back.
    pub(super) fn restore_service(&mut self, service: Arc<Service>) {
        let (name, node) = (fold_name(&service.name), fold_name(&service.node));
        if let Some(mesh_service_name) = service.mesh_service_name() {
            self.speakers.insert((mesh_service_name, node.clone(), service.id.clone()), ());
        }
        self.services.insert((node.clone(), service.id.clone()), service.clone());
        self.services_by_name.insert((name, node, service.id.clone()), service);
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
        if self.state.instances_of(name).next().is_some() {
            self.state.service_indexes.insert(name.clone(), self.index);
        } else {
            self.state.service_indexes.remove(name);
            self.state.indexes.service_extinction = self.index;
        }
        self.touched.insert(Topic::Service(name.clone()));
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

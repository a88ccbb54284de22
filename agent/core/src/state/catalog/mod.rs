//! Nodes, services and checks: their rules and queries.
//!
//! Node and service names are case-insensitive. A query's index is never zero. It advances whenever the query's result
//! may have changed, and normally only then. However, the indexes of [`State::node_services`] and
//! [`State::service_instances`] can also advance when only a check changes.
//!
//! The `queries` module reads the tables. The `register` and `deregister` modules write the tables through the
//! `indexes` module. This file contains the iteration and change tracking that all those modules share.

mod conditional;
mod coordinates;
mod deregister;
mod indexes;
pub(super) mod invariants;
mod listeners;
mod mesh;
mod node_table;
mod queries;
mod records;
mod register;
mod shared_value;
mod wan_address;

use std::sync::Arc;

pub use conditional::ConditionalWrite;
pub use indexes::ServiceTags;
pub use listeners::{NamedPort, ServiceListeners};
pub use mesh::TERMINATING_SERVICE_KIND;
pub use node_table::{NodeScopedRecord, NodeTable};
pub use queries::{CheckState, HealthInstance, Instance, has_all_tags};
pub use records::{
    Check, CheckDefinition, CheckId, Node, NodeName, Register, Service, ServiceAddress, ServiceId, ServiceName, Status,
    Weights,
};
pub use shared_value::{Shareable, Shared};
pub use wan_address::WAN_TAGS;

use super::tables::State;
use super::write::WriteContext;
use crate::history::CheckTransition;
use crate::watch::Topic;

/// The ID of the check that reports whether a node's agent is alive.
pub const SERF_HEALTH: &str = "serfHealth";

/// The service ID and service name under which every server is registered.
pub const SERVER_SERVICE: &str = "consul";

/// The type of a check whose status is derived from a session.
pub const SESSION_CHECK_TYPE: &str = "session";

/// The known check types. Depending on the type, a check's status is updated by an agent, by the servers, by the client
/// that registered the check, or by one of Consul's controllers for Kubernetes and ECS.
pub const KNOWN_CHECK_TYPES: [&str; 16] = [
    "",
    "alias",
    "consul-ecs-health-check",
    "docker",
    "grpc",
    "h2ping",
    "http",
    "kubernetes-readiness",
    "maintenance",
    "os_service",
    "plugin",
    "script",
    SESSION_CHECK_TYPE,
    "tcp",
    "ttl",
    "udp",
];

/// The ID of the node maintenance check.
pub const NODE_MAINTENANCE_ID: &str = "_node_maintenance";

/// The ID prefix of a service maintenance check. The service ID follows it.
pub const SERVICE_MAINTENANCE_PREFIX: &str = "_service_maintenance:";

impl Topic {
    /// The topic for changes to any field of any service instance. Its index is
    /// [`super::tables::TableIndexes::services`].
    pub const INSTANCES: Topic = Topic::Table("instances");
}

impl State {
    /// Returns the instances on a node, sorted by ID. `node` must be case-folded.
    pub fn services_of<'a>(&'a self, node: &'a NodeName) -> impl Iterator<Item = &'a Arc<Service>> {
        self.services.records_on_node(node)
    }

    /// Returns the checks on a node, sorted by ID. `node` must be case-folded.
    pub fn checks_of<'a>(&'a self, node: &'a NodeName) -> impl Iterator<Item = &'a Arc<Check>> {
        self.checks.records_on_node(node)
    }

    /// Returns a service's instances with their health, or `None` if the service has no instances. `service` must be
    /// case-folded.
    pub fn instances(&self, service: &str) -> Option<&NodeTable<HealthInstance>> {
        self.instances.get(service)
    }

    /// Iterates over the instances of `service` (see [`State::instances`]), in order of node and instance ID.
    fn instances_of<'a>(&'a self, service: &str) -> impl Iterator<Item = &'a HealthInstance> + use<'a> {
        self.instances(service).into_iter().flat_map(|instances| instances.iter()).map(|instance| &**instance)
    }

    /// Resolves a node name or ID to the case-folded node name.
    pub(super) fn resolve_node(&self, name_or_id: &str) -> Option<NodeName> {
        let folded = fold_name_case(name_or_id);
        if self.nodes.contains_key(&folded) { Some(folded) } else { self.node_ids.get(&folded).cloned() }
    }
}

/// Returns the form of a name under which the catalog indexes it.
pub fn fold_name_case(name: &str) -> String {
    super::tables::fold_case(name)
}

impl WriteContext<'_> {
    /// Marks a node, or any record on it, as changed. `node` must be case-folded and registered.
    fn mark_node_changed(&mut self, node: &NodeName) {
        self.state.node_indexes.insert(node.clone(), self.index);
        self.mark_node_topic_changed(node, Topic::Node);
    }

    /// Marks the result of `State::node_services` for `node` as changed. Call this when the node's record or one of its
    /// instances changes. `node` must be case-folded and registered.
    fn mark_node_services_changed(&mut self, node: &NodeName) {
        self.mark_node_changed(node);
        self.mark_node_topic_changed(node, Topic::NodeServices);
    }

    fn mark_node_topic_changed(&mut self, node: &NodeName, topic: fn(String) -> Topic) {
        self.touched.insert(topic(node.clone()));
        if let Some(id) =
            self.state.nodes.get(node).map(|record| fold_name_case(&record.id)).filter(|id| !id.is_empty())
        {
            self.touched.insert(topic(id));
        }
    }

    /// Marks a node's record as changed, along with every query result that includes the record.
    fn mark_node_record_changed(&mut self, node: &NodeName) {
        self.state.indexes.nodes = self.index;
        self.touched.insert(Topic::Nodes);
        self.mark_node_services_changed(node);
        self.mark_services_on_node_changed(node, Self::mark_service_changed);
    }

    /// Records that the name and ID in `record` no longer identify the same node as before, and wakes the blocking
    /// queries that use either of them. This happens when a node is removed, and also when it gets a new name or ID.
    /// `record` is the node's old record.
    ///
    /// Only updates indexes and topics. The caller deletes the record.
    fn mark_node_removed(&mut self, record: &Node) {
        self.state.indexes.nodes = self.index;
        self.state.indexes.node_extinction = self.index;
        self.touched.insert(Topic::Nodes);
        let topics: [fn(String) -> Topic; 2] = [Topic::Node, Topic::NodeServices];
        for topic in topics {
            self.touched.insert(topic(fold_name_case(&record.name)));
            if !record.id.is_empty() {
                self.touched.insert(topic(fold_name_case(&record.id)));
            }
        }
    }

    /// Marks every service on a node as changed, by calling `mark` with each service name.
    fn mark_services_on_node_changed(&mut self, node: &NodeName, mark: fn(&mut Self, &ServiceName)) {
        let names: Vec<ServiceName> =
            self.state.services_of(node).map(|service| fold_name_case(&service.name)).collect();
        for name in names {
            mark(self, &name);
        }
    }

    /// Marks a service as changed after one of its instances, or an instance's node, was changed or removed. `name`
    /// must be case-folded.
    fn mark_service_changed(&mut self, name: &ServiceName) {
        self.mark_service_health_changed(name);
        self.touched.insert(Topic::ServiceInstances(name.clone()));
    }

    /// Marks a service's health query results as changed. These results depend on the checks as well as on the
    /// instances. `name` must be case-folded.
    fn mark_service_health_changed(&mut self, name: &ServiceName) {
        if self.state.instances.contains_key(name) {
            self.state.service_indexes.insert(name.clone(), self.index);
        } else {
            self.state.service_indexes.remove(name);
            self.state.indexes.service_extinction = self.index;
        }
        self.touched.insert(Topic::Service(name.clone()));
    }

    /// Advances the `services` index and marks `Topic::INSTANCES` as changed. Call this when a service instance is
    /// added, removed or changed in any field.
    fn mark_instances_changed(&mut self) {
        self.state.indexes.services = self.index;
        self.touched.insert(Topic::INSTANCES);
    }

    /// Records that an instance was added, removed, renamed or retagged.
    fn mark_service_names_changed(&mut self) {
        self.state.indexes.service_names = self.index;
        self.touched.insert(Topic::Services);
    }

    /// Records a check's status transition for the history.
    fn record_transition(&mut self, node: &NodeName, check: &str, before: Option<Status>, after: Option<Status>) {
        if before != after {
            self.transitions.push(CheckTransition { node: node.clone(), check: check.to_owned(), before, after });
        }
    }

    /// Records that a check was added, removed or changed.
    fn mark_check_changed(&mut self, node: &NodeName, check: &Check) {
        self.state.indexes.checks = self.index;
        self.touched.insert(Topic::Checks);
        self.mark_node_changed(node);
        if check.service_id.is_empty() {
            self.mark_services_on_node_changed(node, Self::mark_service_health_changed);
        } else {
            self.mark_service_health_changed(&fold_name_case(&check.service_name));
        }
    }
}

#[cfg(test)]
mod tests;

//! Queries for nodes, services and checks.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use super::{NodeTable, fold_name_case};
use crate::state::QueryResult;
use crate::state::tables::{Check, Index, Node, Service, ServiceName, State, Status};

/// An instance with its node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Instance {
    /// The instance's node.
    pub node: Arc<Node>,
    /// The instance.
    pub service: Arc<Service>,
}

/// An instance with its node and the checks that determine its health: the instance's checks and the node's checks.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HealthInstance {
    /// The instance's node.
    pub node: Arc<Node>,
    /// The instance.
    pub service: Arc<Service>,
    /// The node checks, then the instance's checks, each sorted by ID.
    pub checks: Vec<Arc<Check>>,
}

impl HealthInstance {
    /// Returns the service address, falling back to the node's address.
    #[must_use]
    pub fn address(&self) -> &str {
        if self.service.address.is_empty() { &self.node.address } else { &self.service.address }
    }

    /// Returns the checks of the instance, without the checks of its node.
    pub fn service_level_checks(&self) -> impl Iterator<Item = &Arc<Check>> {
        self.checks.iter().filter(|check| !check.service_id.is_empty())
    }
}

/// Which checks to list.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CheckState {
    /// All checks.
    Any,
    /// Only checks with this status.
    Only(Status),
}

impl CheckState {
    /// Parses `any` or a status.
    pub fn parse(word: &str) -> Option<CheckState> {
        if word == "any" { Some(CheckState::Any) } else { Status::parse(word).map(CheckState::Only) }
    }
}

impl State {
    /// Looks up a node by name or ID, ignoring case. Blocking queries watch `Topic::Node`.
    pub fn node(&self, name_or_id: &str) -> QueryResult<Option<Arc<Node>>> {
        let value = self.resolve_node(name_or_id).and_then(|name| self.nodes.get(&name).cloned());
        QueryResult { index: self.node_query_index(name_or_id), value }
    }

    /// Lists the nodes whose metadata includes `meta`, sorted by name. Blocking queries watch `Topic::Nodes`.
    pub fn node_list(&self, meta: &BTreeMap<String, String>) -> QueryResult<Vec<Arc<Node>>> {
        let value = self.nodes.values().filter(|node| has_node_meta(node, meta)).cloned().collect();
        QueryResult { index: self.node_list_index(), value }
    }

    /// Returns the blocking query index that [`State::node_list`] would return.
    pub fn node_list_index(&self) -> Index {
        self.indexes.nodes.max(1)
    }

    /// Lists each service name with the tags of its instances. Considers only instances on nodes whose metadata
    /// includes `meta`. Blocking queries watch `Topic::Services`.
    pub fn service_list(&self, meta: &BTreeMap<String, String>) -> QueryResult<BTreeMap<String, BTreeSet<String>>> {
        let mut value: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
        if meta.is_empty() {
            value.extend(
                self.service_tags.values().map(|one| (one.name.clone(), one.tags().map(str::to_owned).collect())),
            );
        } else {
            let nodes = self.nodes.values().filter(|node| has_node_meta(node, meta));
            for service in nodes.flat_map(|node| self.services.records_on_node(&node.name)) {
                value.entry(service.name.clone()).or_default().extend(service.tags.iter().cloned());
            }
        }
        QueryResult { index: self.service_list_index(meta), value }
    }

    /// Returns the blocking query index that [`State::service_list`] would return.
    pub fn service_list_index(&self, meta: &BTreeMap<String, String>) -> Index {
        let nodes = if meta.is_empty() { 0 } else { self.indexes.nodes };
        self.indexes.service_names.max(nodes).max(1)
    }

    /// Lists a service's instances that have all `tags` (ignoring case), sorted by node and ID. Blocking queries watch
    /// `Topic::ServiceInstances`.
    pub fn service_instances(&self, service: &str, tags: &[String]) -> QueryResult<Vec<Instance>> {
        let name = fold_name_case(service);
        let value = self
            .instances_of(&name)
            .filter(|instance| has_all_tags(&instance.service, tags))
            .map(|instance| Instance { node: instance.node.clone(), service: instance.service.clone() })
            .collect();
        QueryResult { index: self.service_instances_index(&name), value }
    }

    /// Lists a service's instances that have all `tags`, each with its health checks. Blocking queries watch
    /// `Topic::Service`.
    pub fn health_instances(&self, service: &str, tags: &[String]) -> QueryResult<Vec<HealthInstance>> {
        let name = fold_name_case(service);
        let value =
            self.instances_of(&name).filter(|instance| has_all_tags(&instance.service, tags)).cloned().collect();
        QueryResult { index: self.service_index(&name), value }
    }

    /// Returns a node with its instances, sorted by ID. Blocking queries watch `Topic::NodeServices`.
    ///
    /// The query's index should advance only when this result changes, but the state stores no such index. It stores
    /// two that come close. Both advance with every change to this result, and each also advances for other reasons:
    ///
    /// - The node's index, when one of the node's checks changes.
    /// - `State::last_instance_or_node_change_index`, when another node changes.
    ///
    /// The query returns the minimum of the two. The minimum still advances with every real change, but less often with
    /// unrelated ones.
    pub fn node_services(&self, name_or_id: &str) -> QueryResult<Option<(Arc<Node>, Vec<Arc<Service>>)>> {
        let QueryResult { index, value } = self.node(name_or_id);
        let value = value.map(|node| {
            let services = self.services_on(&node.name);
            (node, services)
        });
        QueryResult { index: index.min(self.last_instance_or_node_change_index()), value }
    }

    /// Lists all checks on a node, sorted by ID. Topic: `Node`.
    pub fn node_checks(&self, name: &str) -> QueryResult<Vec<Arc<Check>>> {
        let value = match self.resolve_node(name) {
            Some(node) => self.checks_of(&node).cloned().collect(),
            None => Vec::new(),
        };
        QueryResult { index: self.node_query_index(name), value }
    }

    /// Lists the checks of a service's instances, excluding node checks, sorted by node and ID. Blocking queries watch
    /// `Topic::Service`.
    pub fn service_checks(&self, service: &str) -> QueryResult<Vec<Arc<Check>>> {
        let name = fold_name_case(service);
        let value = self.instances_of(&name).flat_map(HealthInstance::service_level_checks).cloned().collect();
        QueryResult { index: self.service_index(&name), value }
    }

    /// Lists all checks whose status matches `wanted`, sorted by node and ID. Blocking queries watch `Topic::Checks`.
    pub fn checks_in_state(&self, wanted: CheckState) -> QueryResult<Vec<Arc<Check>>> {
        let value = self.table_for_checks_in_state(wanted).iter().cloned().collect();
        QueryResult { index: self.indexes.checks.max(1), value }
    }

    /// Returns the same checks as [`State::checks_in_state`], but as a borrowed table instead of a list.
    pub fn table_for_checks_in_state(&self, wanted: CheckState) -> &NodeTable<Check> {
        match wanted {
            CheckState::Any => &self.checks,
            CheckState::Only(status) => &self.checks_by_status[status as usize],
        }
    }

    /// Lists the instances on a node, sorted by ID. Empty if the node is not registered.
    pub fn services_on(&self, node: &str) -> Vec<Arc<Service>> {
        self.services_of(&fold_name_case(node)).cloned().collect()
    }

    /// Lists the nodes that have this address or tagged address, sorted by name. Scans every node.
    pub fn nodes_by_address(&self, address: IpAddr) -> Vec<Arc<Node>> {
        let has = |node: &&Arc<Node>| {
            parses_to_address(&node.address, address)
                || node.tagged_addresses.values().any(|text| parses_to_address(text, address))
        };
        self.nodes.values().filter(has).cloned().collect()
    }

    /// Lists the instances with this service address, sorted by node and ID. Scans every instance.
    pub fn services_by_address(&self, address: IpAddr) -> Vec<Instance> {
        let with_node = |service: &Arc<Service>| {
            let node = self.nodes.get(&fold_name_case(&service.node))?.clone();
            Some(Instance { node, service: service.clone() })
        };
        self.services
            .values()
            .filter(|service| parses_to_address(&service.address, address))
            .filter_map(with_node)
            .collect()
    }

    /// Returns the blocking query index for one node.
    ///
    /// A node ID can disappear, or move to a node with a lower index, but a query's index must never decrease. So for a
    /// lookup by ID, the result is at least the index of the last removal of any node name or ID.
    fn node_query_index(&self, name_or_id: &str) -> Index {
        let folded = fold_name_case(name_or_id);
        let index = match self.node_indexes.get(&folded) {
            Some(index) => *index,
            None => {
                let by_id = self.node_ids.get(&folded).and_then(|name| self.node_indexes.get(name)).copied();
                by_id.unwrap_or(0).max(self.indexes.node_extinction)
            }
        };
        index.max(1)
    }

    /// Returns the blocking query index that [`State::service_instances`] would return. `name` must be case-folded.
    ///
    /// Two stored indexes advance whenever the service's instances change. Each also advances needlessly: the service's
    /// index for changes to checks, and `last_instance_or_node_change_index` for changes to other services. Taking the
    /// minimum filters out many of those needless advances. [`State::node_services`] does the same.
    pub fn service_instances_index(&self, name: &ServiceName) -> Index {
        self.service_index(name).min(self.last_instance_or_node_change_index())
    }

    /// The index of the last change to any instance or node.
    fn last_instance_or_node_change_index(&self) -> Index {
        self.indexes.nodes.max(self.indexes.services).max(1)
    }

    /// Returns the index for queries about one service. `name` must be case-folded.
    pub fn service_index(&self, name: &ServiceName) -> Index {
        self.service_indexes.get(name).copied().unwrap_or(self.indexes.service_extinction).max(1)
    }
}

fn has_node_meta(node: &Node, meta: &BTreeMap<String, String>) -> bool {
    meta.iter().all(|(key, value)| node.meta.get(key) == Some(value))
}

/// Whether an instance has all of `tags`, ignoring case.
pub fn has_all_tags(service: &Service, tags: &[String]) -> bool {
    tags.iter().all(|wanted| service.tags.iter().any(|tag| tag.eq_ignore_ascii_case(wanted)))
}

fn parses_to_address(text: &str, address: IpAddr) -> bool {
    text.parse::<IpAddr>().is_ok_and(|parsed| parsed == address)
}

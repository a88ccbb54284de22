//! Selects and orders the results of catalog and health queries: `tag`, `node-meta`, `passing`, `filter` and `near`.
//!
//! The index that a query returns advances with every change that could affect the query's result.
//!
//! ACLs are applied before the selection criteria. A response header reports whether ACLs removed any results. If the
//! criteria were applied first, that header would reveal whether a hidden record matches them.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use agent_core::acl::{Access, Authorize, Resource};
use agent_core::filter::{Filter, HealthRow, InstanceRow, NodeRow};
use agent_core::state::QueryResult;
use agent_core::state::catalog::{CheckState, HealthInstance, Instance, has_all_tags};
use agent_core::state::tables::{Check, Index, Node, Service, State, Status, fold_case};
use agent_gossip::coordinate::Coordinate;
use agent_mesh_rules::gateway::GatewayLinks;
use agent_mesh_rules::instances::MeshInstances;

/// The selection criteria and permissions of one request.
pub struct CatalogListing<'a> {
    /// The local datacenter, for filters that select by datacenter.
    pub datacenter: String,
    /// The filter, compiled for the type of the listed records.
    pub filter: Filter,
    /// The sort order from the `near` parameter: by estimated round-trip time from a node.
    pub near: DistanceOrder,
    /// The metadata that a record's node must have.
    pub node_meta: BTreeMap<String, String>,
    /// The tags that an instance must have.
    pub tags: Vec<String>,
    /// Whether a listed check, or all checks of a listed instance, must pass.
    pub passing: bool,
    /// The caller's permissions.
    pub authorizer: &'a (dyn Authorize + Sync),
}

impl CatalogListing<'_> {
    fn can_read_node(&self, node: &str) -> bool {
        self.authorizer.allows(Access::Read, Resource::Node(node))
    }

    fn can_read_service(&self, service: &str) -> bool {
        self.authorizer.allows(Access::Read, Resource::Service(service))
    }

    fn can_read_check(&self, check: &Check) -> bool {
        self.can_read_node(&check.node) && (check.service_id.is_empty() || self.can_read_service(&check.service_name))
    }

    /// Whether [`CatalogListing::nodes`] includes a node.
    pub fn includes_node(&self, node: &Node) -> bool {
        self.is_node_readable_and_matching(node) && self.filter.matches(&NodeRow { node, datacenter: &self.datacenter })
    }

    /// Whether [`CatalogListing::instances`] includes an instance of the service.
    pub fn includes_instance(&self, instance: &HealthInstance) -> bool {
        let HealthInstance { node, service, .. } = instance;
        self.selects_instance(instance)
            && self.filter.matches(&InstanceRow { node, service, datacenter: &self.datacenter })
    }

    /// Whether [`CatalogListing::health_instances`] includes an instance of the service.
    pub fn includes_health_instance(&self, instance: &HealthInstance) -> bool {
        let HealthInstance { node, service, checks } = instance;
        self.selects_instance(instance)
            && self.filter.matches(&HealthRow { node, service, checks, datacenter: &self.datacenter })
    }

    /// Whether `check` passes this listing's ACLs, node metadata criteria and filter expression.
    ///
    /// [`CatalogListing::service_checks`] and [`CatalogListing::checks_in_state`] also select checks by service or by
    /// status. This method does not, so the caller must do that.
    pub fn includes_check(&self, state: &State, check: &Check) -> bool {
        let has_meta = || state.node(&check.node).value.is_some_and(|node| self.is_node_readable_and_matching(&node));
        self.can_read_check(check) && (self.node_meta.is_empty() || has_meta()) && self.selects_check(check)
    }

    fn selects_check(&self, check: &Check) -> bool {
        (!self.passing || check.status == Status::Passing) && self.filter.matches(check)
    }

    /// Applies the ACLs and all criteria except the filter, whose selectors depend on the query.
    fn selects_instance(&self, HealthInstance { node, service, checks }: &HealthInstance) -> bool {
        self.can_read_service(&service.name)
            && self.is_node_readable_and_matching(node)
            && has_all_tags(service, &self.tags)
            && (!self.passing || checks.iter().all(|check| check.status == Status::Passing))
    }

    /// All nodes. Blocking queries watch `Topic::Nodes`.
    pub fn nodes(&self, state: &State) -> QueryResult<Vec<Arc<Node>>> {
        let QueryResult { index, mut value } = state.node_list(&BTreeMap::new());
        value.retain(|node| self.includes_node(node));
        self.near.sort_nearest_first(&mut value, |node| &node.name);
        QueryResult { index, value }
    }

    /// The instances of a service. Blocking queries watch `Topic::ServiceInstances`, or `Topic::Service` if they use
    /// `passing`.
    pub fn instances(&self, state: &State, service: &str) -> QueryResult<Vec<Instance>> {
        let value = self.select_instances(state.health_instances(service, &[]).value);
        QueryResult { index: self.index_for_instances(state, service), value }
    }

    /// Returns the blocking query index that [`CatalogListing::instances`] reports, without running the query.
    pub fn index_for_instances(&self, state: &State, service: &str) -> Index {
        let name = fold_case(service);
        if self.passing { state.service_index(&name) } else { state.service_instances_index(&name) }
    }

    /// The mesh-capable instances of a service: native instances and proxies. Blocking queries watch the topics from
    /// [`State::mesh_topics`].
    pub fn mesh_instances(&self, state: &State, service: &str) -> QueryResult<Vec<Instance>> {
        let value = self.select_instances(self.readable_mesh_instances(state, service));
        QueryResult { index: state.mesh_index(service), value }
    }

    fn select_instances(&self, found: Vec<HealthInstance>) -> Vec<Instance> {
        let selected = found.into_iter().filter(|instance| self.includes_instance(instance));
        let mut instances: Vec<Instance> =
            selected.map(|HealthInstance { node, service, .. }| Instance { node, service }).collect();
        self.near.sort_nearest_first(&mut instances, |instance| &instance.node.name);
        instances
    }

    /// The instances of a service with their health. Blocking queries watch `Topic::Service`.
    pub fn health_instances(&self, state: &State, service: &str) -> QueryResult<Vec<HealthInstance>> {
        let QueryResult { index, value } = state.health_instances(service, &[]);
        QueryResult { index, value: self.select_health_instances(value) }
    }

    /// The mesh-capable instances of a service, with their health. Blocking queries watch the topics from
    /// [`State::mesh_topics`].
    pub fn mesh_health_instances(&self, state: &State, service: &str) -> QueryResult<Vec<HealthInstance>> {
        let value = self.select_health_instances(self.readable_mesh_instances(state, service));
        QueryResult { index: state.mesh_index(service), value }
    }

    /// The ingress gateways of a service, with their health. [`State::ingress_topics_and_index`] returns the topics and
    /// the index for this query.
    pub fn ingress_gateways_with_health(&self, state: &State, service: &str) -> Vec<HealthInstance> {
        let found = if self.can_read_service(service) { state.ingress_instances(service) } else { Vec::new() };
        self.select_health_instances(found)
    }

    /// Returns the mesh-capable instances of `service`, or none if the token may not read `service`.
    ///
    /// This also applies to proxies: to list a proxy of `web`, a token needs read access to `web`.
    fn readable_mesh_instances(&self, state: &State, service: &str) -> Vec<HealthInstance> {
        if self.can_read_service(service) { state.mesh_instances(service) } else { Vec::new() }
    }

    fn select_health_instances(&self, mut found: Vec<HealthInstance>) -> Vec<HealthInstance> {
        found.retain(|instance| self.includes_health_instance(instance));
        self.near.sort_nearest_first(&mut found, |instance| &instance.node.name);
        found
    }

    /// The checks on a node. The node metadata filter is ignored. Blocking queries watch `Topic::Node`.
    pub fn node_checks(&self, state: &State, node: &str) -> QueryResult<Vec<Arc<Check>>> {
        let QueryResult { index, value } = state.node_checks(node);
        // Match only by node name, because Consul does not accept a node ID for this query.
        let value = value.into_iter().filter(|check| check.node.eq_ignore_ascii_case(node)).collect();
        QueryResult { index, value: self.visible_checks(value) }
    }

    /// The checks of a service's instances. Blocking queries watch `Topic::Service`.
    pub fn service_checks(&self, state: &State, service: &str) -> QueryResult<Vec<Arc<Check>>> {
        let QueryResult { index, value } = state.service_checks(service);
        QueryResult { index, value: self.select_checks(state, value) }
    }

    /// The checks whose status is `word`, such as `critical`; empty if `word` is not recognized. Blocking queries watch
    /// `Topic::Checks`, and also `Topic::Nodes` if they use `node-meta`.
    pub fn checks_in_state(&self, state: &State, word: &str) -> QueryResult<Vec<Arc<Check>>> {
        let found = CheckState::parse(word).map(|wanted| state.checks_in_state(wanted).value).unwrap_or_default();
        QueryResult { index: self.index_for_checks_in_state(state), value: self.select_checks(state, found) }
    }

    /// Returns the blocking query index that [`CatalogListing::checks_in_state`] reports, without running the query.
    pub fn index_for_checks_in_state(&self, state: &State) -> Index {
        let nodes = if self.node_meta.is_empty() { 0 } else { state.indexes.nodes };
        state.indexes.checks.max(nodes).max(1)
    }

    fn select_checks(&self, state: &State, mut found: Vec<Arc<Check>>) -> Vec<Arc<Check>> {
        found.retain(|check| self.includes_check(state, check));
        self.near.sort_nearest_first(&mut found, |check| &check.node);
        found
    }

    fn visible_checks(&self, mut found: Vec<Arc<Check>>) -> Vec<Arc<Check>> {
        found.retain(|check| self.can_read_check(check) && self.selects_check(check));
        self.near.sort_nearest_first(&mut found, |check| &check.node);
        found
    }

    /// A node with its instances. The instances are `None` if the token can read none of them. Blocking queries watch
    /// `Topic::NodeServices`.
    pub fn node_services(
        &self,
        state: &State,
        node: &str,
    ) -> QueryResult<Option<(Arc<Node>, Option<Vec<Arc<Service>>>)>> {
        let QueryResult { index, value } = state.node_services(node);
        let value = value.filter(|(node, _)| self.can_read_node(&node.name)).map(|(node, mut services)| {
            services.retain(|service| self.can_read_service(&service.name));
            let has_any = !services.is_empty();
            services.retain(|service| self.filter.matches(&**service));
            (node, has_any.then_some(services))
        });
        QueryResult { index, value }
    }

    fn is_node_readable_and_matching(&self, node: &Node) -> bool {
        self.can_read_node(&node.name) && self.node_meta.iter().all(|(key, value)| node.meta.get(key) == Some(value))
    }
}

/// The sort order of the `near` query parameter: by estimated round-trip time from a node. `DistanceOrder::default()`
/// does not sort.
#[derive(Clone, Debug, Default)]
pub struct DistanceOrder {
    node: String,
    /// The coordinates of the nodes, by lowercase node name.
    coordinates: BTreeMap<String, Coordinate>,
}

impl DistanceOrder {
    /// Creates an order by distance from `node`, given the coordinates of all nodes.
    pub fn new(node: &str, coordinates: impl IntoIterator<Item = (impl AsRef<str>, Coordinate)>) -> DistanceOrder {
        let coordinates = coordinates.into_iter().map(|(name, at)| (name.as_ref().to_ascii_lowercase(), at)).collect();
        DistanceOrder { node: node.to_owned(), coordinates }
    }

    /// Whether sorting is enabled.
    pub fn is_enabled(&self) -> bool {
        !self.node.is_empty()
    }

    /// Sorts records by distance. Records on the reference node come first, and records on nodes without a coordinate
    /// come last.
    pub fn sort_nearest_first<T>(&self, records: &mut [T], node: impl Fn(&T) -> &str) {
        if self.is_enabled() {
            records.sort_by_cached_key(|record| self.distance_sort_key(node(record)));
        }
    }

    fn distance_sort_key(&self, node: &str) -> (bool, Duration) {
        let coordinate = |name: &str| self.coordinates.get(&name.to_ascii_lowercase());
        let distance = coordinate(&self.node).zip(coordinate(node)).map(|(from, to)| from.distance(to));
        (!node.eq_ignore_ascii_case(&self.node), distance.unwrap_or(Duration::MAX))
    }
}

#[cfg(test)]
mod tests;

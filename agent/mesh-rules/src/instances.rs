//! Finds the mesh-capable instances of a service: proxies, native instances and terminating gateways.

use std::collections::BTreeSet;

use agent_compat::sort::CompactSort;
use agent_core::state::catalog::{HealthInstance, fold_name_case};
use agent_core::state::tables::{Collection, Index, ServiceName, State};
use agent_core::watch::Topic;

use crate::Kind;
use crate::gateway::GatewayLinks;

/// Reads the mesh-capable instances of a service from the [`State`].
pub trait MeshInstances {
    /// Returns the topics to watch for changes to a service's mesh-capable instances.
    #[must_use]
    fn mesh_topics(&self, service: &str) -> Vec<Topic>;

    /// Returns the blocking query index for a service's mesh-capable instances.
    ///
    /// The index advances whenever those instances change. Any instance in the catalog could become a proxy of the
    /// service, or stop being one. So the index also advances when an instance of any other service changes.
    #[must_use]
    fn mesh_index(&self, service: &str) -> Index;

    /// Returns the case-folded service names of the mesh-capable instances of `service`. For `web`, these might be
    /// `web-sidecar-proxy` and the name of a terminating gateway.
    #[must_use]
    fn service_names_of_mesh_instances(&self, service: &str) -> BTreeSet<ServiceName>;

    /// Returns a service's mesh-capable instances with their health, sorted by node and ID.
    #[must_use]
    fn mesh_instances(&self, service: &str) -> Vec<HealthInstance>;
}

impl MeshInstances for State {
    fn mesh_topics(&self, service: &str) -> Vec<Topic> {
        // Also watch the service's own instances, because a terminating gateway's wildcard entry (`*`) matches a
        // service only while that service is registered.
        let links = [Topic::documents(Collection::ConfigEntry), Topic::ServiceInstances(fold_name_case(service))];
        self.service_names_of_mesh_instances(service)
            .into_iter()
            .map(Topic::Service)
            .chain([Topic::MESH_INSTANCES])
            .chain(links)
            .collect()
    }

    fn mesh_index(&self, service: &str) -> Index {
        let names = self.service_names_of_mesh_instances(service);
        let links = self.indexes.services.max(self.last_entry_change_index(Kind::TerminatingGateway)).max(1);
        names.iter().map(|name| self.service_index(name)).fold(links, Index::max)
    }

    fn service_names_of_mesh_instances(&self, service: &str) -> BTreeSet<ServiceName> {
        let service = fold_name_case(service);
        let from = (service.clone(), String::new(), String::new());
        let speakers = self.mesh_instance_keys.range(from..).map(|(key, ())| key).take_while(|(of, ..)| *of == service);
        let instances = speakers.filter_map(|(_, node, id)| self.services.find(node, id));
        instances
            .map(|instance| fold_name_case(&instance.name))
            .chain(self.gateways_of(Kind::TerminatingGateway, &service))
            .collect()
    }

    fn mesh_instances(&self, service: &str) -> Vec<HealthInstance> {
        let names = self.service_names_of_mesh_instances(service);
        let service = fold_name_case(service);
        let found = names.iter().flat_map(|name| self.health_instances(name, &[]).value);
        let mut found: Vec<HealthInstance> =
            found.filter(|one| one.service.accepts_mesh_traffic_for(&service)).collect();
        found.compact_sort_by(|a, b| (&a.node.name, &a.service.id).cmp(&(&b.node.name, &b.service.id)));
        found
    }
}

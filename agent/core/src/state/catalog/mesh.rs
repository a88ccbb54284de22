//! Finds the mesh-capable instances of a service: proxies, native instances and terminating gateways.

use std::collections::BTreeSet;

use agent_compat::sort::CompactSort;
use serde::Deserialize;

use super::{HealthInstance, fold_name_case};
use crate::mesh::Kind;
use crate::mesh::gateway::TERMINATING_SERVICE_KIND;
use crate::state::tables::{Collection, Index, Service, ServiceName, State};
use crate::state::write::WriteContext;
use crate::watch::Topic;

/// The part of a proxy's definition that is decoded here: only the name of the destination service.
#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct Proxy {
    destination_service_name: String,
}

impl Service {
    /// Returns the case-folded name of the mesh service that this instance serves, natively or as a proxy.
    #[must_use]
    pub fn mesh_service_name(&self) -> Option<ServiceName> {
        let destination = self.proxy_destination().map(|name| fold_name_case(&name));
        destination.or_else(|| self.connect_native.then(|| fold_name_case(&self.name)))
    }

    /// Whether this instance accepts mesh connections for `service`.
    ///
    /// An instance's record does not say which services a terminating gateway serves, so the result is `true` for every
    /// terminating gateway. To exclude unrelated gateways, call this only for instances whose service name is in
    /// [`State::service_names_of_mesh_instances`].
    #[must_use]
    pub fn accepts_mesh_traffic_for(&self, service: &str) -> bool {
        self.kind == TERMINATING_SERVICE_KIND
            || self.mesh_service_name().is_some_and(|own| own.eq_ignore_ascii_case(service))
    }

    /// The destination service of a proxy, as registered.
    #[must_use]
    pub fn proxy_destination(&self) -> Option<ServiceName> {
        let proxy = || serde_json::from_str::<Proxy>(&self.proxy_json).unwrap_or_default();
        (self.kind == "connect-proxy").then(|| proxy().destination_service_name)
    }
}

impl Topic {
    /// The topic that changes when an instance starts or stops accepting mesh connections for a service.
    pub const MESH_INSTANCES: Topic = Topic::Table("speakers");
}

impl WriteContext<'_> {
    /// Marks `Topic::MESH_INSTANCES` as changed if an instance's mesh service has changed. `before` and `now` are the
    /// old and the new result of `Service::mesh_service_name`.
    pub(super) fn mark_mesh_service_changed(&mut self, before: Option<ServiceName>, now: Option<ServiceName>) {
        if before != now {
            self.touched.insert(Topic::MESH_INSTANCES);
        }
    }
}

impl State {
    /// Returns the topics to watch for changes to a service's mesh-capable instances.
    #[must_use]
    pub fn mesh_topics(&self, service: &str) -> Vec<Topic> {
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

    /// Returns the blocking query index for a service's mesh-capable instances.
    ///
    /// The index advances whenever those instances change. Any instance in the catalog could become a proxy of the
    /// service, or stop being one. So the index also advances when an instance of any other service changes.
    #[must_use]
    pub fn mesh_index(&self, service: &str) -> Index {
        let names = self.service_names_of_mesh_instances(service);
        let links = self.indexes.services.max(self.last_entry_change_index(Kind::TerminatingGateway)).max(1);
        names.iter().map(|name| self.service_index(name)).fold(links, Index::max)
    }

    /// Returns the case-folded service names of the mesh-capable instances of `service`. For `web`, these might be
    /// `web-sidecar-proxy` and the name of a terminating gateway.
    #[must_use]
    pub fn service_names_of_mesh_instances(&self, service: &str) -> BTreeSet<ServiceName> {
        let service = fold_name_case(service);
        let from = (service.clone(), String::new(), String::new());
        let speakers = self.mesh_instance_keys.range(from..).map(|(key, ())| key).take_while(|(of, ..)| *of == service);
        let instances = speakers.filter_map(|(_, node, id)| self.services.find(node, id));
        instances
            .map(|instance| fold_name_case(&instance.name))
            .chain(self.gateways_of(Kind::TerminatingGateway, &service))
            .collect()
    }

    /// Returns a service's mesh-capable instances with their health, sorted by node and ID.
    #[must_use]
    pub fn mesh_instances(&self, service: &str) -> Vec<HealthInstance> {
        let (names, service) = (self.service_names_of_mesh_instances(service), fold_name_case(service));
        let found = names.iter().flat_map(|name| self.health_instances(name, &[]).value);
        let mut found: Vec<HealthInstance> =
            found.filter(|one| one.service.accepts_mesh_traffic_for(&service)).collect();
        found.compact_sort_by(|a, b| (&a.node.name, &a.service.id).cmp(&(&b.node.name, &b.service.id)));
        found
    }
}

//! Finds the mesh-capable instances of a service: proxies, native instances and terminating gateways.

use std::collections::BTreeSet;

use serde::Deserialize;

use super::{HealthInstance, fold_name};
use crate::mesh::Kind;
use crate::mesh::gateway::TERMINATING_SERVICE_KIND;
use crate::state::tables::{Collection, Index, Service, ServiceName, State};
use crate::state::write::Write;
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
        let destination = self.proxy_destination().map(|name| fold_name(&name));
        destination.or_else(|| self.connect_native.then(|| fold_name(&self.name)))
    }

    /// Whether this instance accepts mesh connections for `service`. Assumes that the instance is registered under one
    /// of the names from [`State::mesh_instance_service_names`].
    #[must_use]
    pub fn serves_in_mesh(&self, service: &str) -> bool {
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
    /// The topic that changes when an instance starts or stops serving a mesh service.
    pub const MESH_INSTANCES: Topic = Topic::Table("speakers");
}

impl Write<'_> {
    /// Records that an instance's mesh service changed from `before` to `now`.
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
        let links = [Topic::documents(Collection::ConfigEntry), Topic::ServiceInstances(fold_name(service))];
        self.mesh_instance_service_names(service)
            .into_iter()
            .map(Topic::Service)
            .chain([Topic::MESH_INSTANCES])
            .chain(links)
            .collect()
    }

    /// Returns an upper bound for the index of the last change to a service's mesh-capable instances. The index is not
    /// exact, because any instance may start or stop serving the service.
    #[must_use]
    pub fn mesh_index(&self, service: &str) -> Index {
        let names = self.mesh_instance_service_names(service);
        let links = self.indexes.services.max(self.entries_index(Kind::TerminatingGateway)).max(1);
        names.iter().map(|name| self.service_index(name)).fold(links, Index::max)
    }

    /// Returns the case-folded names under which a service's mesh-capable instances are registered.
    #[must_use]
    pub fn mesh_instance_service_names(&self, service: &str) -> BTreeSet<ServiceName> {
        let service = fold_name(service);
        let from = (service.clone(), String::new(), String::new());
        let speakers = self.speakers.range(from..).map(|(key, ())| key).take_while(|(of, ..)| *of == service);
        let instances = speakers.filter_map(|(_, node, id)| self.services.find(node, id));
        instances
            .map(|instance| fold_name(&instance.name))
            .chain(self.gateways_of(Kind::TerminatingGateway, &service))
            .collect()
    }

    /// Returns a service's mesh-capable instances with their health, sorted by node and ID.
    #[must_use]
    pub fn mesh_instances(&self, service: &str) -> Vec<HealthInstance> {
        let (names, service) = (self.mesh_instance_service_names(service), fold_name(service));
        let found = names.iter().flat_map(|name| self.health_instances(name, &[]).value);
        let mut found: Vec<HealthInstance> = found.filter(|one| one.service.serves_in_mesh(&service)).collect();
        found.sort_by(|a, b| (&a.node.name, &a.service.id).cmp(&(&b.node.name, &b.service.id)));
        found
    }
}

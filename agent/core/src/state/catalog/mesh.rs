//! Which service an instance serves in the mesh: as a proxy, natively, or as a terminating gateway.

use serde::Deserialize;

use super::fold_name_case;
use crate::state::tables::{Service, ServiceName};
use crate::state::write::WriteContext;
use crate::watch::Topic;

/// The service kind of a terminating gateway.
pub const TERMINATING_SERVICE_KIND: &str = "terminating-gateway";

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
    /// terminating gateway. To exclude unrelated gateways, call this only for instances of the gateways that
    /// serve `service`.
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

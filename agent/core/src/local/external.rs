//! Services that the agent registers for an external source: a container engine or a discoverer.
//!
//! These services are persisted like services that are registered through the API. Each service's metadata names the
//! container or `discover` block that owns the service, so that the source can find its services after a restart.

use std::collections::BTreeMap;

use super::view::{LocalService, LocalView};
use crate::health::spec::ServiceSpec;
use crate::state::tables::Service;

/// The metadata key that Consul's tools use for the origin of a service.
const SOURCE_KEY: &str = "external-source";

/// A kind of external source.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ExternalSource {
    /// The value of `external-source`.
    name: &'static str,
    /// The metadata key that identifies the owner.
    owner_key: &'static str,
}

impl ExternalSource {
    /// The container engine. A service's owner is a container, identified by the first digits of the container ID.
    pub const CONTAINERS: ExternalSource = ExternalSource { name: "docker", owner_key: "docker-container" };

    /// The discoverers. A service's owner is a `discover` block, identified by the block's name.
    pub const DISCOVERERS: ExternalSource = ExternalSource { name: "discover", owner_key: "discoverer" };

    /// Records the owner in a service's metadata.
    pub fn record_owner(self, meta: &mut BTreeMap<String, String>, owner: &str) {
        meta.insert(SOURCE_KEY.to_owned(), self.name.to_owned());
        meta.insert(self.owner_key.to_owned(), owner.to_owned());
    }

    /// Returns the owner of a service, if the service comes from this kind of source.
    pub fn owner(self, service: &Service) -> Option<&str> {
        service.meta.get(SOURCE_KEY).filter(|source| *source == self.name)?;
        service.meta.get(self.owner_key).map(String::as_str)
    }

    /// The registered services from this kind of source, each with its owner.
    pub fn services(self, view: &LocalView) -> impl Iterator<Item = (&LocalService, &str)> {
        view.services.values().filter_map(move |local| Some((&**local, self.owner(&local.service)?)))
    }
}

impl LocalView {
    /// Whether the service is already registered with the same fields, token and origin. Checks are not compared.
    pub fn has_service(&self, spec: &ServiceSpec) -> bool {
        self.services.get(&spec.service.id).is_some_and(|known| {
            let Service { node, create_index, modify_index, .. } = known.service.clone();
            (&known.token, known.origin) == (&spec.token, spec.origin)
                && known.service == Service { node, create_index, modify_index, ..spec.service.clone() }
        })
    }
}

//! Services that the agent registers for an external source: a container engine or a discoverer.
//!
//! These services are persisted like services that are registered through the API. Each service's metadata names the
//! container or `discover` block that owns the service, so that the source can find its services after a restart.

use std::collections::BTreeMap;

use agent_core::state::tables::Service;

use super::view::{LocalService, LocalView};
use crate::health::spec::ServiceSpec;

/// The metadata key that Consul's tools use for the origin of a service.
const SOURCE_META_KEY: &str = "external-source";

/// Where an automatically registered service comes from: the container engine or a discoverer plugin.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ExternalServiceSource {
    /// The name of this source, such as `docker`. It is stored in each service's metadata, under the key
    /// `external-source`.
    name: &'static str,
    /// The metadata key for a service's owner. The owner is a container or a `discover` block.
    owner_key: &'static str,
}

impl ExternalServiceSource {
    /// The source of services that run in containers. The owner of each service is its container, identified by the
    /// first digits of the container ID.
    pub const CONTAINERS: ExternalServiceSource =
        ExternalServiceSource { name: "docker", owner_key: "docker-container" };

    /// The source of services that discoverer plugins find. The owner of each service is a `discover` block, identified
    /// by the block's name.
    pub const DISCOVERERS: ExternalServiceSource = ExternalServiceSource { name: "discover", owner_key: "discoverer" };

    /// Records in a service's metadata that the service comes from this source, and belongs to the container or
    /// `discover` block `owner`.
    pub fn set_owner_in_meta(self, meta: &mut BTreeMap<String, String>, owner: &str) {
        meta.insert(SOURCE_META_KEY.to_owned(), self.name.to_owned());
        meta.insert(self.owner_key.to_owned(), owner.to_owned());
    }

    /// Returns the owner that is recorded in the metadata of `service`: the shortened ID of a Docker container, or the
    /// name of a `discover` block. Returns `None` if the service does not come from this source.
    pub fn owner_from_meta(self, service: &Service) -> Option<&str> {
        service.meta.get(SOURCE_META_KEY).filter(|source| *source == self.name)?;
        service.meta.get(self.owner_key).map(String::as_str)
    }

    /// The registered services from this source, each with the container or `discover` block that it belongs to.
    pub fn services(self, view: &LocalView) -> impl Iterator<Item = (&LocalService, &str)> {
        view.services.values().filter_map(move |local| Some((&**local, self.owner_from_meta(&local.service)?)))
    }
}

impl LocalView {
    /// Whether the service is already registered with the same fields, token and origin. Checks are not compared.
    pub fn has_service(&self, spec: &ServiceSpec) -> bool {
        self.services.get(&spec.service.id).is_some_and(|known| {
            let Service { node, create_index, modify_index, .. } = known.service.clone();
            (&known.token, known.origin) == (&spec.token, spec.origin)
                && known.definition() == Service { node, create_index, modify_index, ..spec.service.clone() }
        })
    }
}

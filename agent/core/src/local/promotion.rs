//! Updates the origin of stored registrations from their token's current permissions, because version 0.7 stored no
//! origin.

use std::collections::BTreeSet;

use super::ExternalSource;
use super::machine::Local;
use super::view::{LocalService, LocalView, Source};
use crate::Instant;
use crate::health::spec::{CheckKind, CheckSpec, ServiceSpec};
use crate::origin::Origin;

impl Local {
    /// Sets the origin of the stored registrations that were made with this token to `Origin::Administrator`.
    pub(super) fn promote(&mut self, now: Instant, token: &str) {
        let (view, origin) = (self.view.clone(), Origin::Administrator);
        for LocalService { service, token, .. } in view.services_of_tokens().filter(|local| local.token == token) {
            let spec = ServiceSpec { service: service.clone(), checks: Vec::new(), token: token.clone(), origin };
            self.put_service(spec, Source::Api);
        }
        for spec in view.checks_of_tokens().filter(|spec| spec.token == token) {
            self.put_check(now, CheckSpec { origin, ..spec.clone() }, Source::Api);
        }
    }
}

impl LocalView {
    /// Returns the tokens of the API registrations whose callers are not known to be administrators.
    pub fn unprivileged_tokens(&self) -> BTreeSet<&str> {
        let tokens = self.services_of_tokens().map(|local| local.token.as_str());
        tokens
            .chain(self.checks_of_tokens().map(|spec| spec.token.as_str()))
            .filter(|token| !token.is_empty())
            .collect()
    }

    fn services_of_tokens(&self) -> impl Iterator<Item = &LocalService> {
        let services = self.services.values().map(|local| &**local);
        services.filter(|local| local.origin == Origin::Token && !self.is_external(&local.service.id))
    }

    fn checks_of_tokens(&self) -> impl Iterator<Item = &CheckSpec> {
        let specs = self.checks.values().filter(|local| local.source == Source::Api).map(|local| &*local.spec);
        // The origin makes no difference to a TTL check, and replacing the check would restart its timer.
        let specs = specs.filter(|spec| !matches!(spec.kind, CheckKind::Ttl { .. } | CheckKind::Fixed));
        specs.filter(|spec| spec.origin == Origin::Token && !self.is_external(&spec.service_id))
    }

    /// Whether a service comes from a container or a discoverer. The token of such a source says nothing about the
    /// author of the service's definition.
    fn is_external(&self, id: &str) -> bool {
        let sources = [ExternalSource::CONTAINERS, ExternalSource::DISCOVERERS];
        self.services.get(id).is_some_and(|local| sources.iter().any(|source| source.owner(&local.service).is_some()))
    }
}

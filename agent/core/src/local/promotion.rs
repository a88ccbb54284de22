//! Updates the origin of each stored registration to match the current permissions of the registration's token. The
//! update is needed because version 0.7 did not store the origin.

use std::collections::BTreeSet;

use super::ExternalSource;
use super::machine::Local;
use super::view::{LocalService, LocalView, Source};
use crate::Instant;
use crate::health::spec::{CheckKind, CheckSpec, ServiceSpec};
use crate::origin::Origin;

impl Local {
    /// Sets the origin of the stored registrations that were made with this token to `Origin::Administrator`.
    pub(super) fn set_administrator_origin_for_token(&mut self, now: Instant, token: &str) {
        let (view, origin) = (self.view.clone(), Origin::Administrator);
        for LocalService { service, token, .. } in view.unprivileged_services().filter(|local| local.token == token) {
            let spec = ServiceSpec { service: service.clone(), checks: Vec::new(), token: token.clone(), origin };
            self.put_service(spec, Source::Api);
        }
        for spec in view.unprivileged_checks().filter(|spec| view.author_token(spec) == token) {
            self.put_check(now, CheckSpec { origin, ..spec.clone() }, Source::Api);
        }
    }
}

impl LocalView {
    /// Returns the tokens that were used for API registrations and are not known to belong to administrators.
    pub fn unprivileged_tokens(&self) -> BTreeSet<&str> {
        let tokens = self.unprivileged_services().map(|local| local.token.as_str());
        tokens
            .chain(self.unprivileged_checks().map(|spec| self.author_token(spec)))
            .filter(|token| !token.is_empty())
            .collect()
    }

    fn unprivileged_services(&self) -> impl Iterator<Item = &LocalService> {
        let services = self.services.values().map(|local| &**local);
        services.filter(|local| local.origin == Origin::Token && !self.is_external(&local.service.id))
    }

    fn unprivileged_checks(&self) -> impl Iterator<Item = &CheckSpec> {
        let specs = self.checks.values().filter(|local| local.source == Source::Api).map(|local| &*local.spec);
        // Skip TTL checks: the origin makes no difference to them, and replacing one would restart its timer.
        let specs = specs.filter(|spec| !matches!(spec.kind, CheckKind::Ttl { .. } | CheckKind::Fixed));
        specs.filter(|spec| spec.origin == Origin::Token && !self.is_external(&spec.service_id))
    }

    /// Returns the token that registered a check. For a check inside a service definition, this is the service's token,
    /// because such a check stores no token of its own.
    fn author_token<'a>(&'a self, spec: &'a CheckSpec) -> &'a str {
        match self.services.get(&spec.service_id) {
            Some(service) if spec.token.is_empty() && service.origin == Origin::Token => &service.token,
            _ => &spec.token,
        }
    }

    /// Whether a service comes from a container or a discoverer. The token of such a service does not identify the
    /// author of its definition.
    fn is_external(&self, id: &str) -> bool {
        let sources = [ExternalSource::CONTAINERS, ExternalSource::DISCOVERERS];
        self.services.get(id).is_some_and(|local| sources.iter().any(|source| source.owner(&local.service).is_some()))
    }
}

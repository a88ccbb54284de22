//! Restores the privileges of services and checks that an administrator registered under version 0.7.
//!
//! A registration's origin decides what it may make the agent do, but version 0.7 did not store the origin. If the
//! token of a stored registration has `agent:write`, the registration is *promoted*: its origin changes from
//! `Origin::Token` to `Origin::Administrator`.

use std::collections::BTreeSet;

use super::ExternalServiceSource;
use super::machine::LocalState;
use super::sync_token::SyncToken;
use super::view::{DefinitionSource, LocalService, LocalView};
use crate::Instant;
use crate::health::spec::{CheckKind, CheckSpec, ServiceSpec};
use crate::origin::Origin;

impl LocalState {
    /// Sets the origin of the stored registrations that were made with this token to `Origin::Administrator`.
    pub(super) fn promote_to_administrator_origin(&mut self, now: Instant, token: &str) {
        let (view, origin) = (self.view.clone(), Origin::Administrator);
        for local in view.promotable_services().filter(|local| local.token == token) {
            let spec = ServiceSpec { service: local.definition(), checks: Vec::new(), token: token.to_owned(), origin };
            self.put_service(spec, DefinitionSource::Api);
        }
        for spec in view.promotable_checks().filter(|spec| view.registration_token(spec) == token) {
            let is_unprobed = self.unprobed.contains(&spec.id);
            self.put_check(now, CheckSpec { origin, ..spec.clone() }, DefinitionSource::Api);
            self.unprobed.extend(is_unprobed.then(|| spec.id.clone()));
        }
    }
}

impl LocalView {
    /// Returns the tokens of the API registrations that an administrator may have made under version 0.7. The caller
    /// finds out which of these tokens have `agent:write`, and passes those to `promote_to_administrator_origin`.
    pub fn promotable_registration_tokens(&self) -> BTreeSet<&str> {
        let tokens = self.promotable_services().map(|local| local.token.as_str());
        tokens
            .chain(self.promotable_checks().map(|spec| self.registration_token(spec)))
            .filter(|token| SyncToken::is_own(token))
            .collect()
    }

    fn promotable_services(&self) -> impl Iterator<Item = &LocalService> {
        let services = self.services.values().map(|local| &**local);
        services.filter(|local| local.origin == Origin::Token && !self.is_from_external_source(&local.service.id))
    }

    fn promotable_checks(&self) -> impl Iterator<Item = &CheckSpec> {
        let specs =
            self.checks.values().filter(|local| local.source == DefinitionSource::Api).map(|local| &*local.spec);
        // Skip TTL and fixed checks, because `Origin::Administrator` would make no difference to them. Changing the
        // origin of a TTL check would also restart its timer.
        let specs = specs.filter(|spec| !matches!(spec.kind, CheckKind::Ttl { .. } | CheckKind::Fixed));
        specs.filter(|spec| spec.origin == Origin::Token && !self.is_from_external_source(&spec.service_id))
    }

    /// Returns the token that registered a check. For a check inside a service definition, this is the service's token,
    /// because such a check stores no token of its own.
    fn registration_token<'a>(&'a self, spec: &'a CheckSpec) -> &'a str {
        match self.services.get(&spec.service_id) {
            Some(service) if spec.token.is_empty() && service.origin == Origin::Token => &service.token,
            _ => &spec.token,
        }
    }

    /// Whether a service comes from a container or a discoverer. Such a service never gets the origin
    /// `Origin::Administrator`. Its token may belong to an administrator, but someone else may have written its
    /// definition.
    fn is_from_external_source(&self, id: &str) -> bool {
        let sources = [ExternalServiceSource::CONTAINERS, ExternalServiceSource::DISCOVERERS];
        self.services
            .get(id)
            .is_some_and(|local| sources.iter().any(|source| source.owner_from_meta(&local.service).is_some()))
    }
}

//! Turns the results of discoverer plugins into changes of the local state.
//!
//! Results come from unauthenticated devices. A [`Policy`] validates the results and attaches the operator's checks,
//! and a [`Reconciler`] compares the results with the registered services. Each change is an [`Input::Discovered`].
//! When the local state applies a change, it also verifies that the discoverer owns the affected records.

mod check;
mod policy;
mod reconcile;

pub use check::CheckTemplate;
pub use policy::{AddressRule, Policy, Rejection};
pub use reconcile::{Plan, Reconciler, plan_orphaned_service_removals};

use crate::local::{DefinitionSource, ExternalServiceSource, Input, LocalService, LocalView, Refusal};

/// Returns the ID prefix of a discoverer's services and checks.
fn id_prefix(discoverer: &str) -> String {
    format!("discover:{discoverer}:")
}

/// Returns the name of the discoverer that registered a service.
///
/// The name comes from the service's metadata, but the metadata alone is not enough. The service's ID must also have
/// the discoverer's prefix. A service from a configuration file never belongs to a discoverer.
fn owning_discoverer(local: &LocalService) -> Option<&str> {
    let name = ExternalServiceSource::DISCOVERERS.owner_from_meta(&local.service)?;
    (local.source == DefinitionSource::Api && local.service.id.starts_with(&id_prefix(name))).then_some(name)
}

/// The services that a discoverer has registered, sorted by ID.
pub fn services_of_discoverer<'a>(view: &'a LocalView, discoverer: &'a str) -> impl Iterator<Item = &'a LocalService> {
    view.services.values().map(|local| &**local).filter(move |local| owning_discoverer(local) == Some(discoverer))
}

/// Rejects a change that would replace or remove a record that the discoverer does not own.
pub(crate) fn verify_ownership(view: &LocalView, discoverer: &str, input: &Input) -> Result<(), Refusal> {
    // Compare IDs case-insensitively, as the catalog does.
    let service = |id: &str| {
        let mut existing = view.services.iter().filter(|(known, _)| known.eq_ignore_ascii_case(id));
        existing
            .all(|(_, local)| owning_discoverer(local) == Some(discoverer))
            .then_some(())
            .ok_or(Refusal::NotOwned(id.to_owned()))
    };
    let check = |id: &str| {
        let mut existing = view.checks.iter().filter(|(known, _)| known.eq_ignore_ascii_case(id));
        let is_owned = existing.all(|(_, local)| {
            let service = view.services.get(&local.check.service_id);
            check::is_from_template(local)
                && service.is_some_and(|service| owning_discoverer(service) == Some(discoverer))
        });
        is_owned.then_some(()).ok_or(Refusal::NotOwned(id.to_owned()))
    };
    match input {
        Input::AddService { spec, replace_existing_checks: false, .. } => {
            service(&spec.service.id)?;
            spec.checks.iter().try_for_each(|spec| check(&spec.id))
        }
        Input::RemoveService { id } => service(id),
        Input::RemoveCheck { id } => check(id),
        _ => Err(Refusal::NotOwned(String::new())),
    }
}

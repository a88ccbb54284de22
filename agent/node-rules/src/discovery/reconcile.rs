//! Compares a discoverer's results with its registered services, and applies the grace period.

use std::collections::{BTreeMap, BTreeSet};

use agent_core::Instant;
use agent_core::state::tables::{Service, ServiceId, fold_case};

use super::policy::truncate_device_text;
use super::{Policy, Rejection, check, owning_discoverer, services_of_discoverer};
use crate::health::spec::ServiceSpec;
use crate::local::{DefinitionSource, Input, LocalView};
use crate::origin::Origin;
use crate::plugin::discovery::DiscoveredService;

/// The state of one discoverer between runs. The state is not persisted, so every grace period starts again after a
/// restart.
#[derive(Clone, Debug, Default)]
pub struct Reconciler {
    /// For each missing service, the time of the first successful run that did not return the service.
    missing_since: BTreeMap<ServiceId, Instant>,
}

/// The changes to the registered services after a run of a discoverer plugin, or after a change of its policy.
#[derive(Debug, Default)]
pub struct Plan {
    /// Inputs for the local state, each with the ID of its service. Removals come first.
    pub changes: Vec<(ServiceId, Input)>,
    /// The results that were not registered. Each is listed with the ID that the plugin returned, truncated if it is
    /// long.
    pub rejected: Vec<(String, Rejection)>,
}

impl Reconciler {
    /// The number of services that are in their grace period.
    pub fn missing_service_count(&self) -> usize {
        self.missing_since.len()
    }

    /// Returns the changes that a new `policy` and `token` require for the services that are already registered. The
    /// caller thus need not wait for the discoverer plugin's next successful run.
    pub fn plan_policy_change(&mut self, policy: &Policy, token: &str, view: &LocalView) -> Plan {
        let allowed = services_of_discoverer(view, &policy.name)
            .filter(|local| policy.check_name_and_address(&local.service).is_ok());
        let wanted = allowed.take(policy.services_max).map(|local| (local.service.id.clone(), local.service.clone()));
        let wanted: BTreeMap<_, _> = wanted.collect();
        self.missing_since.retain(|id, _| wanted.contains_key(id));
        Plan { changes: plan_service_changes(policy, token, view, wanted), rejected: Vec::new() }
    }

    /// Processes the results of a successful run. There is no method for a failed run, because a failed run changes
    /// nothing.
    pub fn process_results(
        &mut self,
        now: Instant,
        policy: &Policy,
        token: &str,
        view: &LocalView,
        results: &[DiscoveredService],
    ) -> Plan {
        let (mut admitted, mut rejected) = validate_discovered_services(policy, view, results);
        // Fill `wanted` with the registered services first, so that a flood of new IDs cannot displace them.
        let mut wanted = BTreeMap::new();
        let mut missing_since = BTreeMap::new();
        for known in services_of_discoverer(view, &policy.name).map(|local| local.definition()) {
            let since = self.missing_since.get(&known.id).copied().unwrap_or(now);
            if let Some((_, service)) = admitted.remove(&known.id) {
                wanted.insert(known.id.clone(), service);
            } else if now.saturating_since(since) < policy.grace_period {
                missing_since.insert(known.id.clone(), since);
                wanted.insert(known.id.clone(), known);
            }
        }
        self.missing_since = missing_since;
        for (id, (reported_id, service)) in admitted {
            if wanted.len() < policy.services_max {
                wanted.insert(id, service);
            } else {
                rejected.push((reported_id, Rejection::TooMany(policy.services_max)));
            }
        }
        Plan { changes: plan_service_changes(policy, token, view, wanted), rejected }
    }
}

/// The discovered services that passed validation, keyed by the ID under which they are registered. Each value also has
/// the plugin's own ID for the service.
type AdmittedServices = BTreeMap<ServiceId, (String, Service)>;

fn validate_discovered_services(
    policy: &Policy,
    view: &LocalView,
    results: &[DiscoveredService],
) -> (AdmittedServices, Vec<(String, Rejection)>) {
    // Reject a result that has the same name as a service that the operator has registered, because the discovered
    // instance would receive part of that service's traffic. Make an exception if `allow.services` lists the exact
    // name.
    let undiscovered = view.services.values().filter(|local| owning_discoverer(local).is_none());
    let mut in_use: BTreeSet<String> = undiscovered.map(|local| fold_case(&local.service.name)).collect();
    in_use.retain(|name| !policy.services.iter().flatten().any(|listed| listed == name));
    let mut admitted = AdmittedServices::new();
    let mut rejected = Vec::new();
    for found in results {
        let id = truncate_device_text(&found.id);
        match policy.validate_and_convert(found) {
            Ok(service) if in_use.contains(&service.name) => rejected.push((id, Rejection::NameInUse(service.name))),
            Ok(service) if admitted.contains_key(&service.id) => rejected.push((id, Rejection::Duplicate)),
            Ok(service) => _ = admitted.insert(service.id.clone(), (id, service)),
            Err(rejection) => rejected.push((id, rejection)),
        }
    }
    (admitted, rejected)
}

/// Returns the changes to the agent's local state that make the discoverer's registered services match `wanted`
/// exactly. Unchanged services are omitted.
fn plan_service_changes(
    policy: &Policy,
    token: &str,
    view: &LocalView,
    wanted: BTreeMap<ServiceId, Service>,
) -> Vec<(ServiceId, Input)> {
    let change = |id: &ServiceId, input| (id.clone(), wrap_discoverer_input(&policy.name, input));
    let removed = services_of_discoverer(view, &policy.name)
        .map(|local| &local.service.id)
        .filter(|id| !wanted.contains_key(*id));
    let mut changes: Vec<_> = removed.map(|id| change(id, Input::RemoveService { id: id.clone() })).collect();
    let mut attached: BTreeMap<&str, Vec<&String>> = BTreeMap::new();
    for (id, local) in view.checks.iter().filter(|(_, local)| check::is_from_template(local)) {
        attached.entry(&local.check.service_id).or_default().push(id);
    }
    for (id, service) in wanted {
        let checks =
            policy.checks.iter().zip(1..).map(|(template, number)| template.instantiate_for_service(&service, number));
        let spec =
            ServiceSpec { checks: checks.collect(), service, token: token.to_owned(), origin: Origin::Discoverer };
        let mut stale = attached.remove(id.as_str()).unwrap_or_default();
        stale.retain(|known| spec.checks.iter().all(|check| check.id != **known));
        changes.extend(stale.into_iter().map(|check| change(&id, Input::RemoveCheck { id: check.clone() })));
        let has_checks = spec
            .checks
            .iter()
            .all(|wanted| view.checks.get(&wanted.id).is_some_and(|known| check::is_unchanged(&known.spec, wanted)));
        if !has_checks || !view.has_service(&spec) {
            let add = Input::AddService {
                spec: Box::new(spec),
                source: DefinitionSource::Api,
                replace_existing_checks: false,
            };
            changes.push(change(&id, add));
        }
    }
    changes
}

/// Returns the changes to the agent's local state that remove orphaned services. A service is orphaned if the
/// configuration has no `discover` block for its discoverer.
pub fn plan_orphaned_service_removals(view: &LocalView, is_declared: impl Fn(&str) -> bool) -> Vec<Input> {
    let removals = view.services.iter().filter_map(|(id, local)| {
        let discoverer = owning_discoverer(local).filter(|name| !is_declared(name))?;
        Some(wrap_discoverer_input(discoverer, Input::RemoveService { id: id.clone() }))
    });
    removals.collect()
}

fn wrap_discoverer_input(discoverer: &str, input: Input) -> Input {
    Input::Discovered { discoverer: discoverer.to_owned(), input: Box::new(input) }
}

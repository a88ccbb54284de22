//! Collects the doctor's facts about catalog updates that were denied by ACLs.

use agent_http::message::authorize::{PERMISSION_DENIED_MESSAGE, Resource};
use agent_monitor_rules::doctor::{ComponentFailure, Facts};
use agent_node_rules::local::{DeniedUpdate, LocalView};
use agent_node_rules::origin::Origin;

/// Adds the catalog updates that ACLs denied to `facts`. Names a service or check only if the caller may read it.
pub(super) fn add_denied_updates(facts: &mut Facts, view: &LocalView, is_readable: impl Fn(Resource<'_>) -> bool) {
    let node = facts.node.clone();
    let may_read = |service_id: &str| {
        // If the service was deregistered, use its ID as its name. The name is no longer known, but is usually the same
        // as the ID.
        let name = view.services.get(service_id).map_or(service_id, |local| &local.service.name);
        is_readable(if name.is_empty() { Resource::Node(&node) } else { Resource::Service(name) })
    };
    let label = |kind: &str, id: &str, service_id: &str| match may_read(service_id) {
        true => format!("{kind} {id:?}"),
        false => format!("a {kind} (name hidden by ACLs)"),
    };
    // Skip the services that a discoverer registered. The doctor's `discovery` check reports those, with a remedy
    // specific to discoverers.
    let is_discovered = |id: &str| view.services.get(id).is_some_and(|local| local.origin == Origin::Discoverer);
    for (update, reason) in &view.denied {
        let (list, subject, service_id) = match update {
            DeniedUpdate::Node => (&mut facts.denied_agent_updates, "the update of this node".to_owned(), ""),
            DeniedUpdate::Service(id) if is_discovered(id) || !view.services.contains_key(id) => continue,
            DeniedUpdate::Service(id) => (&mut facts.denied_registrations, label("service", id, id), id.as_str()),
            DeniedUpdate::Check(id) => {
                let Some(service_id) = view.checks.get(id).map(|local| local.check.service_id.as_str()) else {
                    continue;
                };
                if view.blocked.contains(service_id) {
                    continue;
                }
                (&mut facts.denied_registrations, label("check", id, service_id), service_id)
            }
            DeniedUpdate::ServiceRemoval(id) => {
                (&mut facts.denied_agent_updates, format!("the removal of {}", label("service", id, id)), id.as_str())
            }
            DeniedUpdate::CheckRemoval(id) => {
                (&mut facts.denied_agent_updates, format!("the removal of {}", label("check", id, "")), "")
            }
        };
        // Hide the detailed reason if the caller may not read the service, because the reason names that service.
        let is_hidden = !may_read(service_id) && reason.starts_with(PERMISSION_DENIED_MESSAGE);
        let cause = if is_hidden { PERMISSION_DENIED_MESSAGE } else { reason.as_str() };
        list.push(ComponentFailure { subject, cause: cause.to_owned() });
    }
    facts.withdrawn_services = view.withdrawn.iter().map(|id| label("service", id, id)).collect();
}

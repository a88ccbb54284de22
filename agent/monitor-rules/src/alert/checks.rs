//! The alert source for health checks. Each check in the catalog can have its own alert.
//!
//! An unreachable node raises only one alert, through its `serfHealth` check. That alert covers all checks of the node
//! that match the notifier's filter. The node's other checks are silenced, because their results are stale. Maintenance
//! mode silences the checks of a node or a service.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use agent_core::state::State;
use agent_core::state::alerts::check_alert_key;
use agent_core::state::catalog::{NODE_MAINTENANCE_ID, NodeTable, SERF_HEALTH, SERVICE_MAINTENANCE_PREFIX};
use agent_core::state::tables::{Check, CheckId, NodeName, Status, fold_case};
use agent_node_rules::health::text::PLUGIN_LOADING_OUTPUT;
use agent_node_rules::plugin::notification::{AffectedCheck, Severity};

use super::settings::CheckFilter;
use super::tracker::{AlertCondition, AlertObservation};
use super::truncate_with_marker;

/// The maximum length of a name or ID in a message, in bytes.
const NAME_BYTES_MAX: usize = 256;

/// The maximum length of check output in a message, in bytes.
const OUTPUT_BYTES_MAX: usize = 2048;

/// The maximum number of services listed in the alert for an unreachable node.
const LISTED_SERVICES_MAX: usize = 20;

type CheckKey = (NodeName, CheckId);

/// Watches the health checks in the catalog, and tells the alert tracker which ones may have changed.
pub struct CheckAlertSource {
    datacenter: String,
    filter: CheckFilter,
    /// The checks as they were at the last call to `observe`.
    known: NodeTable<Check>,
    needs_rescan: bool,
    /// Failing checks that the catalog lacks.
    pub(super) withdrawn: Vec<Check>,
}

impl CheckAlertSource {
    /// Creates the alert source. The first call to `observe` reports all checks.
    pub fn new(datacenter: &str, filter: CheckFilter) -> CheckAlertSource {
        CheckAlertSource {
            datacenter: datacenter.to_owned(),
            filter,
            known: NodeTable::default(),
            needs_rescan: false,
            withdrawn: Vec::new(),
        }
    }

    /// Replaces the filter.
    pub fn set_filter(&mut self, filter: CheckFilter) {
        self.needs_rescan |= self.filter != filter;
        self.filter = filter;
    }

    /// Makes the next call to `observe` report all checks, even unchanged ones.
    pub fn request_rescan(&mut self) {
        self.needs_rescan = true;
    }

    /// Calls `report` with the alert key and current state of each check that is affected by changes since the last
    /// call. The cost is proportional to the number of changes.
    pub fn observe(&mut self, state: &State, mut report: impl FnMut(String, AlertObservation)) {
        let completed = self.with_withdrawn_checks(state);
        let state = completed.as_ref().unwrap_or(state);
        let before = std::mem::replace(&mut self.known, state.checks.clone());
        let key_of = |check: &Check| (fold_case(&check.node), check.id.clone());
        let changed = before.diff(&state.checks).filter_map(|(old, new)| new.or(old));
        let mut affected: BTreeSet<CheckKey> = changed.map(|check| key_of(check)).collect();
        let affects_node =
            |(node, id): &&CheckKey| id == SERF_HEALTH || is_maintenance(id) || is_unreachable(state, node);
        let whole_nodes: BTreeSet<NodeName> =
            affected.iter().filter(affects_node).map(|(node, _)| node.clone()).collect();
        affected
            .extend(whole_nodes.iter().flat_map(|node| state.checks.records_on_node(node)).map(|check| key_of(check)));
        if std::mem::take(&mut self.needs_rescan) {
            affected.extend(state.checks.values().map(|check| key_of(check)));
        }
        for key @ (node, id) in affected.iter().filter(|(_, id)| !is_maintenance(id)) {
            let check = state.checks.get(key);
            let observation =
                check.map_or_else(AlertObservation::for_removed_item, |check| self.observe_check(state, node, check));
            report(check_alert_key(node, id), observation);
        }
    }

    fn with_withdrawn_checks(&self, state: &State) -> Option<State> {
        let is_lacking = |check: &&Check| {
            state.nodes.contains_key(&fold_case(&check.node)) && state.checks.find(&check.node, &check.id).is_none()
        };
        let mut completed = None;
        for check in self.withdrawn.iter().filter(is_lacking).filter(|check| !is_maintenance(&check.id)) {
            completed.get_or_insert_with(|| state.clone()).checks.insert(Arc::new(check.clone()));
        }
        completed
    }

    fn observe_check(&self, state: &State, node: &str, check: &Check) -> AlertObservation {
        let mut output = check.output.clone();
        let condition = if is_in_maintenance(state, node, check) {
            AlertCondition::Silenced
        } else if !is_unreachable(state, node) {
            match check.status {
                Status::Critical if check.output == PLUGIN_LOADING_OUTPUT => AlertCondition::Silenced,
                Status::Warning if self.filter.matches(check) => AlertCondition::Failing(Severity::Warning),
                Status::Critical if self.filter.matches(check) => AlertCondition::Failing(Severity::Critical),
                _ => AlertCondition::Clear,
            }
        } else if check.id == SERF_HEALTH {
            self.unreachable_node_condition(state, node, &mut output)
        } else {
            AlertCondition::Silenced
        };
        let [node, id, name, service] = [&check.node, &check.id, &check.name, &check.service_name]
            .map(|name| truncate_with_marker(name, NAME_BYTES_MAX));
        let shown = if name.is_empty() { &id } else { &name };
        let subject = match service.as_str() {
            _ if check.id == SERF_HEALTH => format!("node {node} is unreachable"),
            "" => format!("check \"{shown}\" on node {node}"),
            _ => format!("check \"{shown}\" of service {service} on node {node}"),
        };
        let labels = [("datacenter", &self.datacenter), ("node", &node), ("check", &id), ("service", &service)];
        let labels = labels.into_iter().filter(|(_, value)| !value.is_empty());
        let labels: BTreeMap<_, _> = labels.map(|(label, value)| (label.to_owned(), value.clone())).collect();
        let is_deselected = condition == AlertCondition::Clear && check.status != Status::Passing;
        let status = check.status.as_str().to_owned();
        let output = truncate_with_marker(&output, OUTPUT_BYTES_MAX);
        AlertObservation {
            condition,
            subject: subject.replace(char::is_control, " "),
            remark: is_deselected.then_some("no longer matches the filter"),
            labels,
            checks: vec![AffectedCheck { id, name, service, status, output }],
        }
    }

    /// Decides whether an unreachable node raises an alert.
    ///
    /// The stored results of the node's checks are stale. This function therefore pretends that every check is
    /// critical, and tests each one against the notifier's filter. The result is `Failing` if any check matches. Checks
    /// in maintenance mode do not count.
    ///
    /// Appends the service names of the matching checks to `output`. At most `LISTED_SERVICES_MAX` names are listed,
    /// followed by the number of remaining names.
    fn unreachable_node_condition(&self, state: &State, node: &str, output: &mut String) -> AlertCondition {
        let is_selected = |check: &&Check| {
            !is_maintenance(&check.id)
                && self.filter.matches(&Check { status: Status::Critical, ..Check::clone(check) })
        };
        let selected = state.checks.records_on_node(node).map(|check| &**check).filter(is_selected);
        let (silenced, failing): (Vec<_>, Vec<_>) = selected.partition(|check| is_in_maintenance(state, node, check));
        if failing.is_empty() {
            return if silenced.is_empty() { AlertCondition::Clear } else { AlertCondition::Silenced };
        }
        let services: BTreeSet<&str> =
            failing.iter().map(|check| check.service_name.as_str()).filter(|name| !name.is_empty()).collect();
        if !services.is_empty() {
            let listed: Vec<&str> = services.iter().copied().take(LISTED_SERVICES_MAX).collect();
            output.push_str(&format!("\nAffected services: {}", listed.join(", ")));
        }
        if services.len() > LISTED_SERVICES_MAX {
            output.push_str(&format!(" and {} more", services.len() - LISTED_SERVICES_MAX));
        }
        AlertCondition::Failing(Severity::Critical)
    }
}

fn is_critical(state: &State, node: &str, id: &str) -> bool {
    state.checks.find(node, id).is_some_and(|check| check.status == Status::Critical)
}

fn is_unreachable(state: &State, node: &str) -> bool {
    is_critical(state, node, SERF_HEALTH)
}

fn is_maintenance(id: &str) -> bool {
    id == NODE_MAINTENANCE_ID || id.starts_with(SERVICE_MAINTENANCE_PREFIX)
}

fn is_in_maintenance(state: &State, node: &str, check: &Check) -> bool {
    let service = &check.service_id;
    is_critical(state, node, NODE_MAINTENANCE_ID)
        || !service.is_empty() && is_critical(state, node, &format!("{SERVICE_MAINTENANCE_PREFIX}{service}"))
}

//! The services and checks that a hub has assigned to this node.
//!
//! A local definition takes precedence over a hub definition with the same ID, for as long as the local one exists.
//! After the node applies a revision from the hub, it runs all of the hub's checks again and tracks when their results
//! reach the catalog.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use agent_compat::sort::CompactSort;
use agent_core::Instant;
use agent_core::state::tables::CheckId;

use super::input::{Definitions, Refusal};
use super::machine::LocalState;
use super::view::DefinitionSource;
use crate::health::spec::{CheckKind, CheckSpec, ServiceSpec};
use crate::origin::Origin;

/// When checks are run again, their start times are spread randomly over this period.
const CHECK_RERUN_JITTER: Duration = Duration::from_millis(500);

/// The state of the definitions from the hub.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HubDefinitionsStatus {
    /// Whether the catalog has fresh results for the hub's checks. After the node applies a revision,
    /// [`super::Input::Recheck`] runs those checks again and clears this flag. It is set once all the new results have
    /// reached the catalog.
    pub is_settled: bool,
    /// The services and checks whose registration was refused, each with its ID and the reason.
    pub refused: Vec<(String, Refusal)>,
    /// The checks from the hub whose latest catalog write was denied by ACLs.
    pub blocked_checks: BTreeSet<CheckId>,
}

fn has_default_id(check: &CheckSpec) -> bool {
    let suffix = check.id.strip_prefix(&format!("service:{}", check.service_id));
    suffix.is_some_and(|suffix| suffix.is_empty() || suffix.starts_with(':'))
}

impl LocalState {
    /// Registers and deregisters services and checks to match the definitions that the hub assigned. Unchanged checks
    /// are not touched.
    pub(super) fn apply_hub_definitions(&mut self, now: Instant) {
        let assigned = Arc::clone(&self.settings.hub);
        let mut services = BTreeSet::new();
        let mut checks = BTreeSet::new();
        let mut refused = Vec::new();
        let mut nested = Vec::new();
        for spec in &assigned.services {
            match self.put_service_from_hub(now, spec.clone()) {
                Ok(of_service) => {
                    services.insert(spec.service.id.clone());
                    nested.extend(of_service);
                }
                Err(refusal) => refused.push((spec.service.id.clone(), refusal)),
            }
        }
        let gone = self
            .view
            .services
            .iter()
            .filter(|(id, found)| found.source == DefinitionSource::Hub && !services.contains(*id));
        gone.map(|(id, _)| id.clone()).collect::<Vec<_>>().iter().for_each(|id| self.remove_service(id));
        // The first check with an ID wins. Write access to one service must not suffice to displace a check of the
        // node, or one that is named after another service.
        nested.compact_sort_by_key(|spec| !has_default_id(spec));
        for mut spec in assigned.checks.iter().cloned().chain(nested) {
            if checks.contains(&spec.id) {
                refused.push((spec.id.clone(), Refusal::DuplicateCheck));
                if spec.service_id.is_empty() {
                    continue;
                }
            }
            // The loser runs under another ID, or else its service would pass without it.
            while checks.contains(&spec.id) {
                spec.id = format!("service:{}:{}", spec.service_id, spec.id);
            }
            let id = spec.id.clone();
            match self.put_check_from_hub(now, spec) {
                Ok(()) => _ = checks.insert(id),
                Err(refusal) => refused.push((id, refusal)),
            }
        }
        let gone = self
            .view
            .checks
            .iter()
            .filter(|(id, found)| found.source == DefinitionSource::Hub && !checks.contains(*id));
        gone.map(|(id, _)| id.clone()).collect::<Vec<_>>().iter().for_each(|id| self.remove_check(id));
        let blocked_checks = self.view.hub.blocked_checks.intersection(&checks).cloned().collect();
        self.set_hub_definitions_status(HubDefinitionsStatus {
            refused,
            blocked_checks,
            is_settled: self.view.hub.is_settled,
        });
    }

    /// Applies the hub's definitions again, because a local definition with the same ID may have appeared or
    /// disappeared.
    pub(super) fn reapply_hub_definitions(&mut self, now: Instant) {
        if *self.settings.hub != Definitions::default() {
            self.apply_hub_definitions(now);
        }
    }

    /// Registers a service from the hub without its checks, and returns those checks.
    fn put_service_from_hub(&mut self, now: Instant, mut spec: ServiceSpec) -> Result<Vec<CheckSpec>, Refusal> {
        let registered = self.view.services.get(&spec.service.id).cloned();
        if registered.as_ref().is_some_and(|found| found.source != DefinitionSource::Hub) {
            return Err(Refusal::DefinedLocally);
        }
        self.assign_sidecar_port(&mut spec)?;
        let mut checks = std::mem::take(&mut spec.checks);
        checks.iter_mut().for_each(|check| check.service_id.clone_from(&spec.service.id));
        if let Some(registered) = registered.filter(|_| spec.service.enable_tag_override) {
            spec.service.tags = registered.defined_tags.clone().into();
        }
        self.add_service(now, spec, DefinitionSource::Hub, false).map(|()| checks)
    }

    fn put_check_from_hub(&mut self, now: Instant, mut spec: CheckSpec) -> Result<(), Refusal> {
        self.apply_check_defaults(&mut spec);
        spec.origin = Origin::Hub;
        match self.view.checks.get(&spec.id) {
            Some(found) if found.source != DefinitionSource::Hub => return Err(Refusal::DefinedLocally),
            Some(found) if *found.spec == spec => return Ok(()),
            _ => {}
        }
        let id = spec.id.clone();
        self.add_check(now, spec, DefinitionSource::Hub)?;
        self.awaited.insert(id);
        Ok(())
    }

    /// Schedules an early run of the hub's checks and of all checks that use one of `plugins`. The checks keep their
    /// status until they run.
    pub(super) fn schedule_check_reruns(&mut self, now: Instant, plugins: &BTreeSet<String>) {
        let uses_plugin =
            |spec: &CheckSpec| matches!(&spec.kind, CheckKind::Plugin { plugin, .. } if plugins.contains(plugin));
        let affected =
            self.view.checks.values().filter(|check| check.source == DefinitionSource::Hub || uses_plugin(&check.spec));
        let probed = affected.map(|check| Arc::clone(&check.spec)).filter(|spec| spec.kind.is_probed());
        for spec in probed.collect::<Vec<_>>() {
            self.schedule_probe_within(now, &spec, CHECK_RERUN_JITTER);
            self.awaited.insert(spec.id.clone());
        }
        self.is_rechecking = true;
        self.set_hub_definitions_status(HubDefinitionsStatus {
            is_settled: false,
            ..HubDefinitionsStatus::clone(&self.view.hub)
        });
    }

    /// `schedule_check_reruns` makes checks run again, for example after a new revision from the hub. This method sets
    /// `HubDefinitionsStatus::is_settled` when all their new results are in the catalog. A later change of a check's
    /// status does not clear the flag.
    pub(super) fn finish_check_reruns_if_synced(&mut self) {
        if self.is_rechecking && self.awaited.is_empty() && self.pending.is_empty() {
            self.is_rechecking = false;
            self.set_hub_definitions_status(HubDefinitionsStatus {
                is_settled: true,
                ..HubDefinitionsStatus::clone(&self.view.hub)
            });
        }
    }

    /// Records whether ACLs denied the registration of a check from the hub.
    pub(super) fn set_hub_check_blocked(&mut self, id: &CheckId, is_blocked: bool) {
        if self.view.hub.blocked_checks.contains(id) != is_blocked {
            let blocked = &mut Arc::make_mut(&mut self.view.hub).blocked_checks;
            _ = if is_blocked { blocked.insert(id.clone()) } else { blocked.remove(id) };
            self.mark_view_changed();
        }
    }

    fn set_hub_definitions_status(&mut self, status: HubDefinitionsStatus) {
        if *self.view.hub != status {
            self.view.hub = Arc::new(status);
            self.mark_view_changed();
        }
    }
}

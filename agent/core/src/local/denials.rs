//! Tracks the catalog updates that ACLs deny. If a denied update reports that a service or node has failed, this module
//! still keeps traffic away from that service or node.
//!
//! The token of a service or check can expire or lose its permissions, which would freeze the status of that service or
//! check in the catalog. The agent then uses the agent token for two kinds of fallback write: withdrawing a failed
//! service from the catalog, and updating the status of a node check. `node:write` already allows both writes, so
//! servers of any version accept them. A withdrawn service stays registered with the agent, and returns to the catalog
//! once the service's own token is authorized to register it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::anti_entropy::{self, CatalogNodeRecords, SyncedRecords};
use super::input::{LogLine, LogSeverity};
use super::machine::Local;
use super::view::{DeniedUpdate, LocalCheck, Source};
use crate::health::spec::CheckKind;
use crate::state::Command;
use crate::state::catalog::SERF_HEALTH;
use crate::state::tables::{CheckId, ServiceId, Status};

/// A write that the agent sends with the agent token, in place of a check update that was denied.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum FallbackWrite {
    /// Removes a failed service from the catalog.
    Withdraw(ServiceId),
    /// Updates a node check that is already in the catalog.
    NodeCheck(Arc<LocalCheck>),
}

/// The state from which fallback writes are planned.
#[derive(Debug, Default)]
pub(super) struct Fallback {
    /// The checks whose updates were denied since the last plan.
    denied_checks: BTreeSet<CheckId>,
    /// The services that have a critical check in the catalog, and so get no traffic.
    critical_services: BTreeSet<ServiceId>,
    /// The statuses of the node checks in the catalog.
    node_checks: BTreeMap<CheckId, Status>,
}

impl Fallback {
    pub(super) fn is_due(&self) -> bool {
        !self.denied_checks.is_empty()
    }

    pub(super) fn observe_catalog(&mut self, remote: &CatalogNodeRecords) {
        let checks = || remote.checks.values().filter(|check| check.id != SERF_HEALTH);
        let critical = checks().filter(|check| check.status == Status::Critical);
        self.critical_services = critical.map(|check| check.service_id.clone()).collect();
        let of_node = checks().filter(|check| check.service_id.is_empty());
        self.node_checks = of_node.map(|check| (check.id.clone(), check.status)).collect();
    }
}

impl Local {
    /// Records the result of writing `record`. `denial` is the reason why ACLs denied the write, or `None` if the write
    /// succeeded.
    pub(super) fn track_denial(&mut self, record: &SyncedRecords, denial: Option<&str>) {
        let update = match record {
            SyncedRecords::Node(_) => DeniedUpdate::Node,
            SyncedRecords::Service(sent) => DeniedUpdate::Service(sent.service.id.clone()),
            SyncedRecords::Check(sent) => DeniedUpdate::Check(sent.check.id.clone()),
            SyncedRecords::GoneService(id) => DeniedUpdate::ServiceRemoval(id.clone()),
            SyncedRecords::GoneCheck(id) => DeniedUpdate::CheckRemoval(id.clone()),
            SyncedRecords::Fallback(write) if denial.is_none() => return self.finish_fallback_write(write),
            SyncedRecords::Fallback(_) => return,
        };
        match (&update, denial) {
            (DeniedUpdate::Check(id), Some(_)) => _ = self.fallback.denied_checks.insert(id.clone()),
            (DeniedUpdate::Service(id), None) => self.clear_withdrawn_mark(id),
            _ => {}
        }
        if self.view.denied.get(&update).map(String::as_str) != denial {
            match denial {
                Some(reason) => self.view.denied.insert(update, reason.to_owned()),
                None => self.view.denied.remove(&update),
            };
            self.mark_view_changed();
        }
    }

    /// Removes the recorded denials and withdrawals that no longer apply, according to a comparison with the catalog.
    pub(super) fn forget_resolved_denials(&mut self, remote: &CatalogNodeRecords) {
        let is_pending = |update: &DeniedUpdate| match update {
            DeniedUpdate::Node => self.pending.node,
            DeniedUpdate::Service(id) => self.pending.services.contains(id),
            DeniedUpdate::Check(id) => self.pending.checks.contains(id),
            DeniedUpdate::ServiceRemoval(id) => self.pending.gone_services.contains(id),
            DeniedUpdate::CheckRemoval(id) => self.pending.gone_checks.contains_key(id),
        };
        let resolved: Vec<_> = self.view.denied.keys().filter(|update| !is_pending(update)).cloned().collect();
        for update in resolved {
            self.view.denied.remove(&update);
            self.mark_view_changed();
        }
        let listed: Vec<_> =
            self.view.withdrawn.iter().filter(|id| remote.services.contains_key(*id)).cloned().collect();
        listed.iter().for_each(|id| self.clear_withdrawn_mark(id));
    }

    /// Adds related services and checks to `pending`, so that they are written together with the pending changes.
    /// Without these records, a withdrawn service could return to the catalog without its failing checks, and a check
    /// could be sent for a service that is missing from the catalog.
    pub(super) fn add_denied_records_to_pending(&mut self) {
        let (view, pending) = (&self.view, &mut self.pending);
        let service_of = |id: &CheckId| view.checks.get(id).map(|local| &local.check.service_id);
        let withdrawn = pending.checks.iter().filter_map(service_of).filter(|id| view.withdrawn.contains(*id));
        pending.services.extend(withdrawn.cloned());
        if view.withdrawn.iter().any(|id| pending.services.contains(id)) {
            let returns = |id: &ServiceId| view.withdrawn.contains(id) && pending.services.contains(id);
            let checks = view.checks.iter().filter(|(_, local)| returns(&local.check.service_id));
            pending.checks.extend(checks.map(|(id, _)| id.clone()));
        }
        for update in view.denied.keys() {
            if let DeniedUpdate::Check(id) = update
                && service_of(id).is_some_and(|service| pending.services.contains(service))
            {
                pending.checks.insert(id.clone());
            }
        }
    }

    /// Returns the fallback writes for the check updates that were denied since the last call.
    pub(super) fn plan_fallback_writes(&mut self) -> Vec<(Command, Vec<SyncedRecords>)> {
        let denied = std::mem::take(&mut self.fallback.denied_checks);
        let (mut failed_services, mut writes) = (BTreeSet::new(), Vec::new());
        let checks = denied.iter().filter_map(|id| self.view.checks.get(id));
        for local in checks.filter(|local| !self.awaits_first_result(local)) {
            let check = &local.check;
            if check.service_id.is_empty() {
                // No fallback write is sent for a node check that the hub assigned. If the site has revoked the hub's
                // permission to mark the node as failing, the agent token must not bypass that decision.
                let differs = self.fallback.node_checks.get(&check.id).is_some_and(|listed| *listed != check.status);
                if differs && !local.spec.token.is_empty() && local.source != Source::Hub {
                    writes.push(FallbackWrite::NodeCheck(Arc::clone(local)));
                }
            } else if check.status == Status::Critical {
                failed_services.insert(&check.service_id);
            }
        }
        // A failed service is withdrawn even if the last catalog read did not list it, because ACLs may hide the
        // service from the agent token.
        failed_services
            .retain(|id| !self.view.withdrawn.contains(*id) && !self.fallback.critical_services.contains(*id));
        writes.extend(failed_services.into_iter().cloned().map(FallbackWrite::Withdraw));
        let node = &self.settings.node;
        let with_command = |write: FallbackWrite| {
            let command = match &write {
                FallbackWrite::Withdraw(id) => anti_entropy::deregister_command(node, Some(id), None),
                FallbackWrite::NodeCheck(local) => anti_entropy::register_command(node, None, vec![local.clone()]).0,
            };
            (command, vec![SyncedRecords::Fallback(write)])
        };
        writes.into_iter().map(with_command).collect()
    }

    fn finish_fallback_write(&mut self, write: &FallbackWrite) {
        match write {
            FallbackWrite::Withdraw(id) if self.view.services.contains_key(id) => {
                let message = "Failed service is kept out of the catalog until ACLs allow its registration";
                self.log(LogLine::new(LogSeverity::Warn, message).service(id));
                self.view.withdrawn.insert(id.clone());
                self.mark_view_changed();
            }
            FallbackWrite::Withdraw(_) => {}
            FallbackWrite::NodeCheck(sent) => {
                self.log(LogLine::new(LogSeverity::Info, "Synced check with the agent token").check(&sent.check.id));
                self.fallback.node_checks.insert(sent.check.id.clone(), sent.check.status);
            }
        }
    }

    fn clear_withdrawn_mark(&mut self, id: &str) {
        if self.view.withdrawn.remove(id).is_some() {
            self.mark_view_changed();
        }
    }

    /// Whether the check may be critical merely because it has not produced its first result yet. For an alias check
    /// whose target is on this node, this function examines the target's checks instead.
    fn awaits_first_result(&self, local: &LocalCheck) -> bool {
        let has_no_result = |local: &LocalCheck| {
            local.check.status == Status::Critical
                && !matches!(local.spec.kind, CheckKind::Fixed)
                && self.tracks.get(&local.check.id).is_none_or(|track| track.critical_since.is_none())
        };
        match &local.spec.kind {
            CheckKind::Alias { node, service } if node.is_empty() => {
                self.view.checks_of("").chain(self.view.checks_of(service)).any(|target| has_no_result(target))
            }
            _ => has_no_result(local),
        }
    }
}

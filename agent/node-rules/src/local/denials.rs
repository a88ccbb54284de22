//! Tracks the catalog updates that ACLs deny. Keeps traffic away from a failed service or node even if ACLs deny the
//! update that reports the failure.
//!
//! The token of a service or check can expire or lose its permissions, which would freeze the status of that service or
//! check in the catalog. The agent then sends a *fallback write* with the agent token instead. There are two kinds:
//!
//! - Withdrawing a failed service, which removes it from the catalog. The service stays registered with the agent, and
//!   returns to the catalog once its own token is authorized to register it.
//! - Updating the status of a node check.
//!
//! `node:write` already allows both writes, so servers of any version accept them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use agent_core::state::Command;
use agent_core::state::catalog::SERF_HEALTH;
use agent_core::state::tables::{CheckId, Service, ServiceId, Status};

use super::anti_entropy::{self, CatalogNodeRecords, RecordToSync};
use super::input::{LogLine, LogSeverity};
use super::machine::LocalState;
use super::view::{DefinitionSource, DeniedUpdate, LocalCheck};
use crate::health::spec::CheckKind;

/// A write that the agent sends with the agent token, in place of a check update that was denied.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AclFallbackWrite {
    /// Removes a failed service from the catalog.
    Withdraw(ServiceId),
    /// Updates a node check that is already in the catalog.
    NodeCheck(Arc<LocalCheck>),
}

/// The check updates that ACLs have denied, and the check statuses that the catalog shows. The agent uses both to
/// decide which fallback writes (`AclFallbackWrite`) to send.
#[derive(Debug, Default)]
pub(super) struct AclFallbackState {
    /// The checks whose updates were denied since the last call to `plan_acl_fallback_writes`.
    denied_checks: BTreeSet<CheckId>,
    /// The services that the catalog already shows as critical. They get no traffic, so there is no need to remove them
    /// from the catalog when ACLs deny a check update.
    critical_services: BTreeSet<ServiceId>,
    /// The services that the catalog shows with a warning, so that `?passing` omits them.
    warning_services: BTreeSet<ServiceId>,
    /// The statuses of the node checks in the catalog.
    node_checks: BTreeMap<CheckId, Status>,
    /// The services in the catalog, unless they are hidden from the agent token or were written since the last read.
    services: BTreeMap<ServiceId, Arc<Service>>,
}

impl AclFallbackState {
    pub(super) fn has_denied_check_updates(&self) -> bool {
        !self.denied_checks.is_empty()
    }

    pub(super) fn record_catalog_statuses(&mut self, remote: &CatalogNodeRecords) {
        self.services.clone_from(&remote.services);
        let checks = || remote.checks.values().filter(|check| check.id != SERF_HEALTH);
        let critical = checks().filter(|check| check.status == Status::Critical);
        self.critical_services = critical.map(|check| check.service_id.clone()).collect();
        let warning = checks().filter(|check| check.status == Status::Warning);
        self.warning_services = warning.map(|check| check.service_id.clone()).collect();
        let of_node = checks().filter(|check| check.service_id.is_empty());
        self.node_checks = of_node.map(|check| (check.id.clone(), check.status)).collect();
    }
}

impl LocalState {
    /// Records the result of writing `record`. `denial` is the reason why ACLs denied the write, or `None` if the write
    /// succeeded.
    pub(super) fn track_denial(&mut self, record: &RecordToSync, denial: Option<&str>) {
        let update = match record {
            RecordToSync::Node(_) => DeniedUpdate::Node,
            RecordToSync::Service(sent) => DeniedUpdate::Service(sent.service.id.clone()),
            RecordToSync::Check(sent) => DeniedUpdate::Check(sent.check.id.clone()),
            RecordToSync::GoneService(id) => DeniedUpdate::ServiceRemoval(id.clone()),
            RecordToSync::GoneCheck(id) => DeniedUpdate::CheckRemoval(id.clone()),
            RecordToSync::Fallback(write) if denial.is_none() => return self.finish_acl_fallback_write(write),
            RecordToSync::Fallback(_) => return,
        };
        match (&update, denial) {
            (DeniedUpdate::Check(id), Some(_)) => _ = self.fallback.denied_checks.insert(id.clone()),
            (DeniedUpdate::Service(id), Some(_)) => {
                let checks: Vec<_> = self.tag_checks(id).map(|(local, _)| local.check.id.clone()).collect();
                self.fallback.denied_checks.extend(checks);
            }
            (DeniedUpdate::Service(id), None) => {
                self.fallback.services.remove(id);
                self.remove_from_withdrawn_services(id);
            }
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

    /// Forgets the ACL denials that no longer matter. Called after a new comparison with the catalog.
    ///
    /// Removes an update from the `denied` map if its record now matches the catalog. Removes a service from the
    /// `withdrawn` set if the service is back in the catalog.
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
        listed.iter().for_each(|id| self.remove_from_withdrawn_services(id));
    }

    /// Adds more records to `pending`, the set of records to write, so that a service and its checks are written
    /// together.
    ///
    /// After ACLs deny a check update, the agent may remove the failed service from the catalog and list it in
    /// `withdrawn`. To write one of that service's checks, the agent must then write the service too.
    ///
    /// A service must also not reach the catalog without its failing checks. So a withdrawn service is written with all
    /// its checks, and any other service with the checks whose updates were denied.
    pub(super) fn mark_related_records_pending(&mut self) {
        let view = &self.view;
        let pending = &mut self.pending;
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

    /// Returns the writes to send with the agent token, in place of the check updates that ACLs have denied since the
    /// last call. Each write removes a failed service from the catalog, or updates a node check.
    pub(super) fn plan_acl_fallback_writes(&mut self) -> Vec<(Command, Vec<RecordToSync>)> {
        let denied = std::mem::take(&mut self.fallback.denied_checks);
        let mut failed_services = BTreeSet::new();
        let mut writes = Vec::new();
        let checks = denied.iter().filter_map(|id| self.view.checks.get(id));
        for local in checks.filter(|local| !self.awaits_first_result(local)) {
            let check = &local.check;
            if check.service_id.is_empty() {
                // This is a node check. If its status in the catalog is outdated, write the new one with the agent
                // token.
                //
                // Never do this for a check from the hub. The site may have deliberately revoked the hub's permission
                // to mark the node as failing, and the agent token would bypass that restriction.
                let differs = self.fallback.node_checks.get(&check.id).is_some_and(|listed| *listed != check.status);
                if differs && !local.spec.token.is_empty() && local.source != DefinitionSource::Hub {
                    writes.push(AclFallbackWrite::NodeCheck(Arc::clone(local)));
                }
            } else if check.status == Status::Critical
                || self.has_unlisted_warning(local)
                || self.may_have_stale_tag(local)
            {
                failed_services.insert(&check.service_id);
            }
        }
        // Remove the failed services from the catalog. Skip those that get no traffic anyway, because they are already
        // removed or the catalog shows them as critical. Do not skip a service just because it was missing from the
        // last catalog read: ACLs may hide it from the agent token.
        failed_services
            .retain(|id| !self.view.withdrawn.contains(*id) && !self.fallback.critical_services.contains(*id));
        writes.extend(failed_services.into_iter().cloned().map(AclFallbackWrite::Withdraw));
        let node = &self.settings.node;
        let with_command = |write: AclFallbackWrite| {
            let command = match &write {
                AclFallbackWrite::Withdraw(id) => anti_entropy::build_deregister_command(node, Some(id), None),
                AclFallbackWrite::NodeCheck(local) => {
                    anti_entropy::build_register_command(node, None, vec![local.clone()]).0
                }
            };
            (command, vec![RecordToSync::Fallback(write)])
        };
        writes.into_iter().map(with_command).collect()
    }

    /// Whether the check has a warning while the catalog may still show its service as passing.
    fn has_unlisted_warning(&self, local: &LocalCheck) -> bool {
        local.check.status == Status::Warning && !self.fallback.warning_services.contains(&local.check.service_id)
    }

    /// Whether the catalog may still show a tag that this check has removed, such as `primary` after a switchover.
    fn may_have_stale_tag(&self, local: &LocalCheck) -> bool {
        let listed = self.fallback.services.get(&local.check.service_id);
        local.spec.sets_tag.as_ref().is_some_and(|tag| listed.is_none_or(|service| service.tags.contains(tag)))
            && self.view.blocked.contains(&local.check.service_id)
            && !self.holds_tag(local)
            && !self.unprobed.contains(&local.check.id)
    }

    fn finish_acl_fallback_write(&mut self, write: &AclFallbackWrite) {
        match write {
            AclFallbackWrite::Withdraw(id) if self.view.services.contains_key(id) => {
                let message = "Failed service is kept out of the catalog until ACLs allow its registration";
                self.log(LogLine::new(LogSeverity::Warn, message).with_service(id));
                self.view.withdrawn.insert(id.clone());
                self.mark_view_changed();
            }
            AclFallbackWrite::Withdraw(_) => {}
            AclFallbackWrite::NodeCheck(sent) => {
                self.log(
                    LogLine::new(LogSeverity::Info, "Synced check with the agent token").with_check(&sent.check.id),
                );
                self.fallback.node_checks.insert(sent.check.id.clone(), sent.check.status);
            }
        }
    }

    fn remove_from_withdrawn_services(&mut self, id: &str) {
        if self.view.withdrawn.remove(id).is_some() {
            self.mark_view_changed();
        }
    }

    /// Whether the check has no result yet, so that its critical status may be just the initial one.
    ///
    /// An alias check mirrors other checks. If those run on this node, this returns whether any of them has no result
    /// yet.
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

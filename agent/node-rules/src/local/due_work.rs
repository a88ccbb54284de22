//! The work that ends each step of the local state machine: starting due checks, updating aliases and syncing changes.

use std::sync::Arc;

use agent_core::Instant;
use agent_core::state::tables::{CheckId, ServiceId, Status};

use super::anti_entropy::{self, CatalogNodeRecords, Drift, RecordToSync};
use super::cadence::SyncAction;
use super::denials::AclFallbackWrite;
use super::input::{LogLine, LogSeverity, Output, SyncId, SyncResult};
use super::machine::LocalState;
use super::sync_token::SyncToken;
use super::timers::TimerId;
use super::view::{DefinitionSource, LocalCheck, key_by_service};
use crate::health::spec::CheckOutcome;

impl LocalState {
    pub(super) fn run_due_work(&mut self, now: Instant) {
        while let Some(alarm) = self.timers.next_due(now) {
            match alarm {
                TimerId::Expire(id) => self.expire_ttl_check(now, &id),
                TimerId::Flush(id) => {
                    self.pending.checks.insert(id);
                }
                TimerId::Reap => self.deregister_critical_services(now),
                TimerId::Startup => {}
            }
        }
        while let Some((id, run)) = self.schedule.start_next_due_check(now) {
            let check = self.view.checks.get(&id).expect("only registered checks are on the schedule");
            match self.view.authorized_check_spec(check) {
                Ok(spec) => self.emit(Output::Run { spec, run }),
                Err(denial) => {
                    self.apply_probe_result(now, &id, run, CheckOutcome::new(Status::Critical, denial.to_string()))
                }
            }
        }
        self.update_alias_checks(now);
        self.sync_with_catalog(now);
        self.finish_check_reruns_if_synced();
        self.end_startup_if_due();
        if self.view.is_syncing_reload && self.pending.services.is_empty() {
            self.view.is_syncing_reload = false;
            self.mark_view_changed();
        }
    }

    fn sync_with_catalog(&mut self, now: Instant) {
        match self.cadence.next_action(now, !self.pending.is_empty() || self.fallback.has_denied_check_updates()) {
            SyncAction::Rest => {}
            SyncAction::Compare => {
                self.cadence.start_catalog_read();
                self.emit(Output::ReadRemote);
            }
            SyncAction::Write => self.start_catalog_write(),
        }
    }

    fn start_catalog_write(&mut self) {
        // Send the fallback writes (`AclFallbackWrite`) first, in a batch of their own. A fallback write may remove a
        // service from the catalog. In a shared batch, that removal could be reordered with a registration of the same
        // service.
        let mut planned = self.plan_acl_fallback_writes();
        if planned.is_empty() {
            if self.pending.is_empty() {
                return;
            }
            self.mark_related_records_pending();
            planned = anti_entropy::plan_sync_commands(&self.settings.node, &self.view, &self.pending);
            for id in &self.pending.checks {
                self.timers.cancel(&TimerId::Flush(id.clone()));
            }
        }
        let (commands, covered): (_, Vec<Vec<RecordToSync>>) = planned.into_iter().unzip();
        let tokens = covered.iter().map(|covered| self.token_for_records(covered)).collect();
        let id = self.cadence.start_write_batch(covered);
        self.emit(Output::Sync { id, commands, tokens });
    }

    /// Returns the ACL token for writing the records in `covered`: the token of the first service or check that has
    /// one. Returns an empty string if none has a token.
    fn token_for_records(&self, covered: &[RecordToSync]) -> String {
        let tokens = covered.iter().map(|covered| match covered {
            RecordToSync::Node(_) | RecordToSync::Fallback(_) => "",
            RecordToSync::Service(sent) => &sent.token,
            RecordToSync::Check(sent) => self.token_of_check(sent),
            RecordToSync::GoneService(id) => self.service_removal_tokens.get(id).map_or("", String::as_str),
            RecordToSync::GoneCheck(id) => self.check_removal_tokens.get(id).map_or("", String::as_str),
        });
        tokens.into_iter().find(|token| !token.is_empty()).unwrap_or_default().to_owned()
    }

    /// Returns the ACL token for syncing a check. A check without its own token uses its service's token, so that both
    /// are registered with the same token.
    pub(super) fn token_of_check<'a>(&'a self, check: &'a LocalCheck) -> &'a str {
        let of_check = check.spec.token.as_str();
        let of_service = self.view.services.get(&check.check.service_id).map_or("", |service| &service.token);
        let prefers_service = !SyncToken::is_own(of_check) && SyncToken::is_own(of_service);
        if of_check.is_empty() || prefers_service { of_service } else { of_check }
    }

    pub(super) fn handle_servers_changed(&mut self, now: Instant) {
        let random = self.random.next_u64();
        self.cadence.on_servers_changed(now, random);
    }

    pub(super) fn handle_catalog_read_result(&mut self, now: Instant, remote: Result<Box<CatalogNodeRecords>, String>) {
        let random = self.random.next_u64();
        match remote {
            Ok(remote) => {
                self.track_presence_in_catalog(&remote);
                if !std::mem::replace(&mut self.has_compared, true) {
                    remote
                        .checks
                        .values()
                        .for_each(|check| self.identify_damaged_check(now, &check.id, &check.service_id));
                    self.restore_statuses_from_catalog(now, &remote, &self.compare_with_catalog(&remote));
                }
                let drift = self.compare_with_catalog(&remote);
                self.cadence.finish_catalog_comparison(now, random, drift.is_empty());
                self.reconcile_catalog_drift(drift);
                self.fallback.record_catalog_statuses(&remote);
                self.forget_resolved_denials(&remote);
            }
            Err(why) => {
                self.log(LogLine::new(LogSeverity::Warn, "failed to sync remote state").with_error(why));
                self.cadence.record_sync_failure(now, random);
            }
        }
    }

    /// Handles a change to this node's catalog records, usually caused by this agent's own write.
    pub(super) fn on_catalog_records_changed(&mut self, now: Instant, remote: &CatalogNodeRecords) {
        self.track_presence_in_catalog(remote);
        self.fallback.record_catalog_statuses(remote);
        if !self.compare_with_catalog(remote).is_empty() {
            let random = self.random.next_u64();
            self.cadence.on_catalog_drift(now, random);
        }
    }

    fn track_presence_in_catalog(&mut self, remote: &CatalogNodeRecords) {
        let is_there = remote.node.is_some();
        if std::mem::replace(&mut self.was_in_catalog, is_there) && !is_there {
            self.emit(Output::Introduce);
        }
    }

    fn compare_with_catalog(&self, remote: &CatalogNodeRecords) -> Drift {
        let is_deferred = |id: &str| self.timers.is_set(&TimerId::Flush(id.to_owned()));
        anti_entropy::compare_with_catalog(&self.settings.node, &self.view, is_deferred, remote)
    }

    fn reconcile_catalog_drift(&mut self, Drift { pending, tags }: Drift) {
        let before = std::mem::replace(&mut self.pending, pending);
        // The catalog was read with the agent token, which may be unable to see a service or check that has its own
        // token. Such a record can look absent although it is still there. So if it was waiting to be removed, still
        // send the removal.
        let services = before.gone_services.into_iter().filter(|id| self.service_removal_tokens.contains_key(id));
        self.pending.gone_services.extend(services);
        let checks = before.gone_checks.into_iter().filter(|(id, _)| self.check_removal_tokens.contains_key(id));
        self.pending.gone_checks.extend(checks);
        // A service is listed in `blocked` if the agent was not authorized to register it in the catalog. Remove it
        // from the list if it now matches the catalog, for example because the denied change was reverted locally.
        let resolved = self.view.blocked.iter().filter(|id| !self.pending.services.contains(*id));
        for id in resolved.cloned().collect::<Vec<_>>() {
            self.view.blocked.remove(&id);
            self.mark_view_changed();
        }
        let in_catalog = self.view.unsynced_failures.iter().filter(|(_, id)| !self.pending.checks.contains(id));
        for key in in_catalog.cloned().collect::<Vec<_>>() {
            self.forget_unsynced_failure(&key);
        }
        let removed = self.view.unsynced_removals.keys().filter(|id| !self.pending.gone_services.contains(*id));
        for id in removed.cloned().collect::<Vec<_>>() {
            self.forget_unsynced_removal(&id);
        }
        for (id, tags) in tags {
            let defined_tags = self.without_check_tags(&id, &tags);
            if let Some(local) = self.view.services.get_mut(&id).map(Arc::make_mut) {
                (local.service.tags, local.defined_tags) = (tags.into(), defined_tags);
                self.mark_view_changed();
                self.refresh_tags(&id);
            }
        }
    }

    fn forget_unsynced_failure(&mut self, key: &(ServiceId, CheckId)) {
        if self.view.unsynced_failures.remove(key).is_some() {
            self.mark_view_changed();
        }
    }

    fn forget_unsynced_removal(&mut self, id: &str) {
        if self.view.unsynced_removals.remove(id).is_some() {
            self.mark_view_changed();
        }
    }

    pub(super) fn handle_sync_done(&mut self, now: Instant, id: SyncId, results: Vec<SyncResult>) {
        let Some(covered) = self.cadence.finish_write_batch(id) else { return };
        let mut failure = None;
        let missing = std::iter::repeat(SyncResult::Failed("no result".to_owned()));
        for (covered, result) in covered.into_iter().zip(results.into_iter().chain(missing)) {
            match result {
                SyncResult::Done => {
                    self.log_synced_records(&covered);
                    self.record_acl_denials(&covered, None);
                    covered.into_iter().for_each(|c| self.mark_record_synced(c));
                }
                SyncResult::Blocked(why) => self.defer_acl_denied_records(covered, &why),
                SyncResult::Deferred(why) => {
                    self.log(LogLine::new(LogSeverity::Warn, "failed to sync changes").with_error(why));
                    covered.into_iter().for_each(|covered| self.defer_record_until_full_sync(covered));
                }
                SyncResult::Failed(why) => failure = Some(why),
            }
        }
        if let Some(why) = failure {
            self.log(LogLine::new(LogSeverity::Warn, "failed to sync changes").with_error(why));
            let random = self.random.next_u64();
            self.cadence.record_sync_failure(now, random);
        }
    }

    /// Records whether ACLs denied the write of these records. `denial` is the reason, or `None` if the write was not
    /// denied.
    fn record_acl_denials(&mut self, covered: &[RecordToSync], denial: Option<&str>) {
        let is_blocked = denial.is_some();
        for covered in covered {
            self.track_denial(covered, denial);
            if let RecordToSync::Check(sent) = covered {
                self.set_hub_check_blocked(&sent.check.id, is_blocked && sent.source == DefinitionSource::Hub);
            }
            let RecordToSync::Service(sent) = covered else { continue };
            let id = &sent.service.id;
            let has_changed = match is_blocked && self.view.services.contains_key(id) {
                true => self.view.blocked.insert(id.clone()).is_none(),
                false => self.view.blocked.remove(id).is_some(),
            };
            if has_changed {
                self.mark_view_changed();
            }
        }
    }

    /// Logs records that ACLs blocked, and defers them until the next full sync.
    fn defer_acl_denied_records(&mut self, covered: Vec<RecordToSync>, why: &str) {
        self.record_acl_denials(&covered, Some(why));
        let line = |message| LogLine::new(LogSeverity::Warn, message).with_error(why);
        for covered in covered {
            self.log(match &covered {
                RecordToSync::Node(_) => line("Node info update blocked by ACLs"),
                RecordToSync::Service(sent) => {
                    line("Service registration blocked by ACLs").with_service(&sent.service.id)
                }
                RecordToSync::GoneService(id) => line("Service deregistration blocked by ACLs").with_service(id),
                RecordToSync::Check(sent) => line("Check registration blocked by ACLs").with_check(&sent.check.id),
                RecordToSync::GoneCheck(id) => line("Check deregistration blocked by ACLs").with_check(id),
                RecordToSync::Fallback(AclFallbackWrite::Withdraw(id)) => {
                    line("Removal of a failed service from the catalog blocked by ACLs").with_service(id)
                }
                RecordToSync::Fallback(AclFallbackWrite::NodeCheck(sent)) => {
                    line("Check update with the agent token blocked by ACLs").with_check(&sent.check.id)
                }
            });
            self.defer_record_until_full_sync(covered);
        }
    }

    fn defer_record_until_full_sync(&mut self, covered: RecordToSync) {
        let was_in_catalog = self.was_in_catalog;
        self.mark_record_synced(covered);
        self.was_in_catalog = was_in_catalog;
    }

    /// Logs the synced records. Checks synced together with their service are not logged separately.
    fn log_synced_records(&mut self, covered: &[RecordToSync]) {
        let line = |message| LogLine::new(LogSeverity::Info, message);
        let of_service = covered.iter().any(|c| matches!(c, RecordToSync::Service(_) | RecordToSync::GoneService(_)));
        for covered in covered {
            match covered {
                RecordToSync::Node(_) => self.log(line("Synced node info")),
                RecordToSync::Service(sent) => self.log(line("Synced service").with_service(&sent.service.id)),
                RecordToSync::GoneService(id) => self.log(line("Deregistered service").with_service(id)),
                RecordToSync::Check(_) | RecordToSync::GoneCheck(_) if of_service => {}
                RecordToSync::Check(sent) => self.log(line("Synced check").with_check(&sent.check.id)),
                RecordToSync::GoneCheck(id) => self.log(line("Deregistered check").with_check(id)),
                RecordToSync::Fallback(_) => {}
            }
        }
    }

    /// Marks a record as synced, unless the record changed again while the write was in flight.
    fn mark_record_synced(&mut self, covered: RecordToSync) {
        match covered {
            RecordToSync::Node(sent) => {
                self.pending.node &= *sent != self.settings.node;
                self.was_in_catalog = true;
            }
            RecordToSync::Service(sent) => {
                let id = &sent.service.id;
                if self.view.services.get(id).is_some_and(|current| current.service == sent.service) {
                    self.pending.services.remove(id);
                }
            }
            RecordToSync::Check(sent) => {
                let id = &sent.check.id;
                let is_deferred = self.timers.is_set(&TimerId::Flush(id.clone()));
                let is_same =
                    |current: &super::LocalCheck| anti_entropy::same_check(&current.check, &sent.check, is_deferred);
                if self.view.checks.get(id).is_some_and(|current| is_same(current)) {
                    self.pending.checks.remove(id);
                    self.forget_unsynced_failure(&key_by_service(&sent.check));
                }
            }
            RecordToSync::GoneService(id) => {
                self.pending.gone_services.remove(&id);
                self.forget_unsynced_removal(&id);
                self.service_removal_tokens.remove(&id);
            }
            RecordToSync::GoneCheck(id) => {
                self.pending.gone_checks.remove(&id);
                self.check_removal_tokens.remove(&id);
            }
            RecordToSync::Fallback(_) => {}
        }
    }
}

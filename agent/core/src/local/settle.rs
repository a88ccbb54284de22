//! The work that ends each step of the local state machine: starting due checks, updating aliases and syncing changes.

use std::sync::Arc;

use super::anti_entropy::{self, CatalogNodeRecords, Drift, SyncedRecords};
use super::cadence::SyncAction;
use super::denials::FallbackWrite;
use super::input::{LogLine, LogSeverity, Output, SyncId, SyncResult};
use super::machine::Local;
use super::timers::Alarm;
use super::view::{LocalCheck, Source};
use crate::Instant;
use crate::health::spec::Outcome;
use crate::state::tables::Status;

impl Local {
    pub(super) fn finish_step(&mut self, now: Instant) {
        while let Some(alarm) = self.timers.next_due(now) {
            match alarm {
                Alarm::Expire(id) => self.expire_ttl_check(now, &id),
                Alarm::Flush(id) => {
                    self.pending.checks.insert(id);
                }
                Alarm::Reap => self.deregister_critical_services(now),
                Alarm::Startup => {}
            }
        }
        while let Some((id, run)) = self.schedule.next_due(now) {
            let check = self.view.checks.get(&id).expect("only registered checks are on the schedule");
            match self.view.authorized_check_spec(check) {
                Ok(spec) => self.emit(Output::Run { spec, run }),
                Err(denial) => self.apply_probe_result(
                    now,
                    &id,
                    run,
                    Outcome { status: Status::Critical, output: denial.to_string() },
                ),
            }
        }
        self.update_alias_checks(now);
        self.sync(now);
        self.mark_hub_settled_if_synced();
        self.end_startup_if_synced();
    }

    fn sync(&mut self, now: Instant) {
        match self.cadence.next_action(now, !self.pending.is_empty() || self.fallback.is_due()) {
            SyncAction::Rest => {}
            SyncAction::Compare => {
                self.cadence.start_read();
                self.emit(Output::ReadRemote);
            }
            SyncAction::Write => self.start_catalog_write(),
        }
    }

    fn start_catalog_write(&mut self) {
        // Send fallback writes in a separate batch, so that a write that withdraws a service from the catalog cannot
        // overtake a write that registers the same service.
        let mut planned = self.plan_fallback_writes();
        if planned.is_empty() {
            if self.pending.is_empty() {
                return;
            }
            self.add_denied_records_to_pending();
            planned = anti_entropy::plan(&self.settings.node, &self.view, &self.pending);
            for id in &self.pending.checks {
                self.timers.cancel(&Alarm::Flush(id.clone()));
            }
        }
        let (commands, covered): (_, Vec<Vec<SyncedRecords>>) = planned.into_iter().unzip();
        let tokens = covered.iter().map(|covered| self.token_for(covered)).collect();
        let id = self.cadence.start_write(covered);
        self.emit(Output::Sync { id, commands, tokens });
    }

    /// Returns the first non-empty token among these services and checks.
    fn token_for(&self, covered: &[SyncedRecords]) -> String {
        let tokens = covered.iter().map(|covered| match covered {
            SyncedRecords::Node(_) | SyncedRecords::Fallback(_) => "",
            SyncedRecords::Service(sent) => &sent.token,
            SyncedRecords::Check(sent) => self.token_of_check(sent),
            SyncedRecords::GoneService(id) => self.parting_services.get(id).map_or("", String::as_str),
            SyncedRecords::GoneCheck(id) => self.parting_checks.get(id).map_or("", String::as_str),
        });
        tokens.into_iter().find(|token| !token.is_empty()).unwrap_or_default().to_owned()
    }

    /// Returns the check's token, or its service's token if the check has none. A service and its checks are registered
    /// with the same token.
    pub(super) fn token_of_check<'a>(&'a self, check: &'a LocalCheck) -> &'a str {
        let of_service = || self.view.services.get(&check.check.service_id).map_or("", |service| &service.token);
        if check.spec.token.is_empty() { of_service() } else { &check.spec.token }
    }

    pub(super) fn handle_servers_changed(&mut self, now: Instant) {
        let random = self.random.next_u64();
        self.cadence.on_servers_changed(now, random);
    }

    pub(super) fn handle_remote_view(&mut self, now: Instant, remote: Result<Box<CatalogNodeRecords>, String>) {
        let random = self.random.next_u64();
        match remote {
            Ok(remote) => {
                self.track_node_presence(&remote);
                if !std::mem::replace(&mut self.has_compared, true) {
                    self.restore_catalog_statuses(now, &remote, &self.compare_with_catalog(&remote));
                }
                let drift = self.compare_with_catalog(&remote);
                self.cadence.finish_comparison(now, random, drift.is_empty());
                self.apply_drift(drift);
                self.fallback.observe_catalog(&remote);
                self.forget_resolved_denials(&remote);
            }
            Err(why) => {
                self.log(LogLine::new(LogSeverity::Warn, "failed to sync remote state").error(why));
                self.cadence.record_sync_failure(now, random);
            }
        }
    }

    /// Handles a change to this node's catalog records, usually caused by this agent's own write.
    pub(super) fn on_catalog_records_changed(&mut self, now: Instant, remote: &CatalogNodeRecords) {
        self.track_node_presence(remote);
        self.fallback.observe_catalog(remote);
        if !self.compare_with_catalog(remote).is_empty() {
            let random = self.random.next_u64();
            self.cadence.on_catalog_drift(now, random);
        }
    }

    fn track_node_presence(&mut self, remote: &CatalogNodeRecords) {
        let is_there = remote.node.is_some();
        if std::mem::replace(&mut self.was_there, is_there) && !is_there {
            self.emit(Output::Introduce);
        }
    }

    fn compare_with_catalog(&self, remote: &CatalogNodeRecords) -> Drift {
        let is_deferred = |id: &str| self.timers.is_set(&Alarm::Flush(id.to_owned()));
        anti_entropy::compare(&self.settings.node, &self.view, is_deferred, remote)
    }

    fn apply_drift(&mut self, Drift { pending, tags }: Drift) {
        let before = std::mem::replace(&mut self.pending, pending);
        // If a removed service or check had its own token, keep its removal pending. The comparison with the catalog
        // may have missed that record, because the comparison sees only the records that the agent token can read.
        let services = before.gone_services.into_iter().filter(|id| self.parting_services.contains_key(id));
        self.pending.gone_services.extend(services);
        let checks = before.gone_checks.into_iter().filter(|(id, _)| self.parting_checks.contains_key(id));
        self.pending.gone_checks.extend(checks);
        // Unblock the services that match the catalog again. This can happen when a change that ACLs denied is reverted
        // locally.
        let resolved = self.view.blocked.iter().filter(|id| !self.pending.services.contains(*id));
        for id in resolved.cloned().collect::<Vec<_>>() {
            self.view.blocked.remove(&id);
            self.mark_view_changed();
        }
        for (id, tags) in tags {
            if let Some(local) = self.view.services.get_mut(&id) {
                Arc::make_mut(local).service.tags = tags.into();
                self.mark_view_changed();
            }
        }
    }

    pub(super) fn handle_sync_done(&mut self, now: Instant, id: SyncId, results: Vec<SyncResult>) {
        let Some(covered) = self.cadence.finish_write(id) else { return };
        let mut failure = None;
        let missing = std::iter::repeat(SyncResult::Failed("no result".to_owned()));
        for (covered, result) in covered.into_iter().zip(results.into_iter().chain(missing)) {
            match result {
                SyncResult::Done => {
                    self.log_synced(&covered);
                    self.record_acl_denials(&covered, None);
                    covered.into_iter().for_each(|c| self.mark_synced(c));
                }
                SyncResult::Blocked(why) => self.skip_blocked_records(covered, &why),
                SyncResult::Deferred(why) => {
                    self.log(LogLine::new(LogSeverity::Warn, "failed to sync changes").error(why));
                    covered.into_iter().for_each(|covered| self.skip_until_full_sync(covered));
                }
                SyncResult::Failed(why) => failure = Some(why),
            }
        }
        if let Some(why) = failure {
            self.log(LogLine::new(LogSeverity::Warn, "failed to sync changes").error(why));
            let random = self.random.next_u64();
            self.cadence.record_sync_failure(now, random);
        }
    }

    /// Records whether ACLs denied the write of these records. `denial` is the reason, or `None` if the write was not
    /// denied.
    fn record_acl_denials(&mut self, covered: &[SyncedRecords], denial: Option<&str>) {
        let is_blocked = denial.is_some();
        for covered in covered {
            self.track_denial(covered, denial);
            if let SyncedRecords::Check(sent) = covered {
                self.note_hub_check_blocked(&sent.check.id, is_blocked && sent.source == Source::Hub);
            }
            let SyncedRecords::Service(sent) = covered else { continue };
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

    /// Logs records that ACLs blocked, and skips them until the next full sync.
    fn skip_blocked_records(&mut self, covered: Vec<SyncedRecords>, why: &str) {
        self.record_acl_denials(&covered, Some(why));
        let line = |message| LogLine::new(LogSeverity::Warn, message).error(why);
        for covered in covered {
            self.log(match &covered {
                SyncedRecords::Node(_) => line("Node info update blocked by ACLs"),
                SyncedRecords::Service(sent) => line("Service registration blocked by ACLs").service(&sent.service.id),
                SyncedRecords::GoneService(id) => line("Service deregistration blocked by ACLs").service(id),
                SyncedRecords::Check(sent) => line("Check registration blocked by ACLs").check(&sent.check.id),
                SyncedRecords::GoneCheck(id) => line("Check deregistration blocked by ACLs").check(id),
                SyncedRecords::Fallback(FallbackWrite::Withdraw(id)) => {
                    line("Removal of a failed service from the catalog blocked by ACLs").service(id)
                }
                SyncedRecords::Fallback(FallbackWrite::NodeCheck(sent)) => {
                    line("Check update with the agent token blocked by ACLs").check(&sent.check.id)
                }
            });
            self.skip_until_full_sync(covered);
        }
    }

    fn skip_until_full_sync(&mut self, covered: SyncedRecords) {
        let was_there = self.was_there;
        self.mark_synced(covered);
        self.was_there = was_there;
    }

    /// Logs the synced records. Checks synced together with their service are not logged separately.
    fn log_synced(&mut self, covered: &[SyncedRecords]) {
        let line = |message| LogLine::new(LogSeverity::Info, message);
        let of_service = covered.iter().any(|c| matches!(c, SyncedRecords::Service(_) | SyncedRecords::GoneService(_)));
        for covered in covered {
            match covered {
                SyncedRecords::Node(_) => self.log(line("Synced node info")),
                SyncedRecords::Service(sent) => self.log(line("Synced service").service(&sent.service.id)),
                SyncedRecords::GoneService(id) => self.log(line("Deregistered service").service(id)),
                SyncedRecords::Check(_) | SyncedRecords::GoneCheck(_) if of_service => {}
                SyncedRecords::Check(sent) => self.log(line("Synced check").check(&sent.check.id)),
                SyncedRecords::GoneCheck(id) => self.log(line("Deregistered check").check(id)),
                SyncedRecords::Fallback(_) => {}
            }
        }
    }

    /// Marks a record as synced, unless the record changed again while the write was in flight.
    fn mark_synced(&mut self, covered: SyncedRecords) {
        match covered {
            SyncedRecords::Node(sent) => {
                self.pending.node &= *sent != self.settings.node;
                self.was_there = true;
            }
            SyncedRecords::Service(sent) => {
                let id = &sent.service.id;
                if self.view.services.get(id).is_some_and(|current| current.service == sent.service) {
                    self.pending.services.remove(id);
                }
            }
            SyncedRecords::Check(sent) => {
                let id = &sent.check.id;
                let is_deferred = self.timers.is_set(&Alarm::Flush(id.clone()));
                let is_same =
                    |current: &super::LocalCheck| anti_entropy::same_check(&current.check, &sent.check, is_deferred);
                if self.view.checks.get(id).is_some_and(|current| is_same(current)) {
                    self.pending.checks.remove(id);
                }
            }
            SyncedRecords::GoneService(id) => {
                self.pending.gone_services.remove(&id);
                self.parting_services.remove(&id);
            }
            SyncedRecords::GoneCheck(id) => {
                self.pending.gone_checks.remove(&id);
                self.parting_checks.remove(&id);
            }
            SyncedRecords::Fallback(_) => {}
        }
    }
}

//! Applies probe results, TTL updates and TTL expirations.
//!
//! A status change is synced immediately. An output-only change is deferred, so a check that prints the time does not
//! cause a write on every run.

use std::sync::Arc;
use std::time::Duration;

use agent_core::Instant;
use agent_core::state::tables::{CheckId, Status};

use super::input::{LogLine, LogSeverity, Output, PersistedRecord, Refusal, RunId, TtlCheckUpdate};
use super::machine::LocalState;
use super::timers::TimerId;
use super::view::key_by_service;
use crate::health::spec::{CheckKind, CheckOutcome};
use crate::health::text;

/// The interval between scans for services that have been critical for too long.
const REAP_INTERVAL: Duration = Duration::from_secs(30);

/// The longest delay before the next probe of a check whose plugin is loading.
const LOADING_PLUGIN_RETRY_WINDOW: Duration = Duration::from_secs(2);

impl LocalState {
    pub(super) fn apply_ttl_update(
        &mut self,
        now: Instant,
        id: &str,
        status: Status,
        output: String,
    ) -> Result<(), Refusal> {
        let no_ttl = || Refusal::NoTtl(id.to_owned());
        let spec = self.view.checks.get(id).ok_or_else(no_ttl)?.spec.clone();
        let CheckKind::Ttl { ttl_ms } = spec.kind else { return Err(no_ttl()) };
        let output = text::truncate_output(output, spec.output_bytes_max);
        if let Some(track) = self.tracks.get_mut(id) {
            track.note.clone_from(&output);
        }
        self.timers.set(TimerId::Expire(id.to_owned()), now + Duration::from_millis(ttl_ms));
        let state = TtlCheckUpdate { status, output: output.clone() };
        self.emit(Output::Persist(PersistedRecord::Ttl { id: id.to_owned(), state, ttl_ms }));
        self.log(status_update_log_line(id, status));
        self.set_result(now, id, CheckOutcome::new(status, output));
        Ok(())
    }

    pub(super) fn expire_ttl_check(&mut self, now: Instant, id: &str) {
        let note = self.tracks.get(id).map(|t| t.note.as_str()).unwrap_or_default();
        let output = text::ttl_expired_output(note);
        self.log(LogLine::new(LogSeverity::Warn, "Check missed TTL, is now critical").with_check(id));
        self.set_result(now, id, CheckOutcome::new(Status::Critical, output));
    }

    pub(super) fn apply_probe_result(&mut self, now: Instant, id: &str, run: RunId, outcome: CheckOutcome) {
        if !self.schedule.finish_run(now, id, run) {
            return;
        }
        self.unprobed.remove(id);
        if outcome.status == Status::Critical && outcome.output == text::PLUGIN_LOADING_OUTPUT {
            return self.wait_for_plugin(now, id, outcome);
        }
        let (Some(local), Some(track)) = (self.view.checks.get(id), self.tracks.get_mut(id)) else { return };
        let status = track.streak.record(&local.spec, outcome.status);
        let failed_at_once = std::mem::take(&mut track.is_resumed) && outcome.status == Status::Critical;
        if let Some(status) = if failed_at_once { Some(Status::Critical) } else { status } {
            // A new check starts as critical, so its first failure may change only the output. Changes of the output
            // are normally synced with a delay. Sync this one immediately, so that the catalog shows why the check
            // fails.
            if track.logged.is_none()
                && status != Status::Passing
                && !self.settings.discard_check_output
                && local.check.output != outcome.output
            {
                self.pending.checks.insert(id.to_owned());
            }
            // `awaited` lists the checks that need a fresh result, for example because the hub has changed their
            // definition. One probe is not always enough, because the status can lag behind: a failing check only has
            // the warning status until it has failed `failures_before_critical` times. So keep the check in the list
            // until its status matches the probe.
            let was_awaited = status == outcome.status && self.awaited.remove(id);
            self.log_status(id, status, outcome.loggable_cause);
            self.set_result(now, id, CheckOutcome::new(status, outcome.output));
            // The catalog must not keep showing the output of the previous revision.
            if was_awaited && self.timers.is_set(&TimerId::Flush(id.to_owned())) {
                self.pending.checks.insert(id.to_owned());
            }
        }
    }

    /// Shows that a check's plugin is loading, and probes again soon. This is not a failure of the service, so it
    /// counts toward neither a threshold nor a deregistration.
    fn wait_for_plugin(&mut self, now: Instant, id: &str, outcome: CheckOutcome) {
        let Some(spec) = self.view.checks.get(id).map(|local| local.spec.clone()) else { return };
        self.set_result(now, id, outcome);
        self.tracks.entry(id.to_owned()).or_default().critical_since = None;
        self.schedule_probe_within(now, &spec, LOADING_PLUGIN_RETRY_WINDOW);
    }

    /// Makes a check critical because the agent cannot refresh its status.
    pub(super) fn expire_status(&mut self, now: Instant, id: &str, run: RunId, output: String) {
        if !self.schedule.is_current_run(id, run) {
            return;
        }
        // During a large outage, many failing checks wait for their turn. They keep the reason of their failure.
        let is_failing = self.tracks.get(id).is_some_and(|track| track.logged == Some(Status::Critical));
        if !is_failing {
            self.log_status(id, Status::Critical, Some(output.clone()));
            self.set_result(now, id, CheckOutcome::new(Status::Critical, output));
            self.pending.checks.insert(id.to_owned());
        }
        // The service may be healthy, and must return by itself, so this time does not count toward its deregistration.
        self.tracks.entry(id.to_owned()).or_default().critical_since = None;
    }

    /// Records a check's latest result.
    pub(super) fn set_result(&mut self, now: Instant, id: &str, outcome: CheckOutcome) {
        let CheckOutcome { status, mut output, .. } = self.apply_tag_result(id, outcome);
        let is_loading = output == text::PLUGIN_LOADING_OUTPUT;
        if self.settings.discard_check_output && !is_loading {
            output.clear();
        }
        self.track_critical_duration(now, id, status);
        let Some(local) = self.view.checks.get_mut(id) else { return };
        if !local.spec.kind.is_probed() {
            self.awaited.remove(id);
        }
        let is_first = self.tracks.get_mut(id).is_some_and(|track| !std::mem::replace(&mut track.has_result, true));
        if local.check.status == status && local.check.output == output {
            if is_first {
                let service_id = local.check.service_id.clone();
                self.mark_alias_target_changed(&service_id);
            }
            return;
        }
        let is_new_status =
            local.check.status != status || is_loading || local.check.output == text::PLUGIN_LOADING_OUTPUT;
        let has_flipped = local.check.status != status && !is_first && local.spec.sets_tag.is_none();
        if local.check.status != status {
            match status {
                Status::Critical => _ = self.view.unsynced_failures.insert(key_by_service(&local.check)),
                Status::Passing | Status::Warning => {
                    _ = self.view.unsynced_failures.remove(&key_by_service(&local.check))
                }
            }
        }
        let check = &mut Arc::make_mut(local).check;
        check.status = status;
        check.output = output;
        let service_id = check.service_id.clone();
        self.mark_alias_target_changed(&service_id);
        self.mark_view_changed();
        if has_flipped {
            self.emit(Output::StatusChanged(id.to_owned()));
        }
        if is_new_status || self.settings.check_update_interval.is_zero() {
            self.pending.checks.insert(id.to_owned());
        } else {
            self.defer_output_sync(now, id);
        }
    }

    /// Logs a probe's status only when it changes, so that a persistently failing check does not fill the disk.
    fn log_status(&mut self, id: &str, status: Status, cause: Option<String>) {
        let Some(track) = self.tracks.get_mut(id) else { return };
        let sets_tag = self.view.checks.get(id).is_some_and(|local| local.spec.sets_tag.is_some());
        if track.logged.replace(status) == Some(status) || sets_tag {
            return;
        }
        let message = match status {
            Status::Critical => "Check is now critical",
            Status::Warning => "Check is now warning",
            Status::Passing => return self.log(status_update_log_line(id, status)),
        };
        let cause = cause.filter(|_| !self.settings.discard_check_output);
        let error = cause.map(|cause| text::truncate_output(cause, text::LOGGED_CAUSE_BYTES_MAX));
        self.log(LogLine { error, ..LogLine::new(LogSeverity::Warn, message).with_check(id) });
    }

    fn track_critical_duration(&mut self, now: Instant, id: &str, status: Status) {
        let (Some(track), Some(local)) = (self.tracks.get_mut(id), self.view.checks.get(id)) else { return };
        if status != Status::Critical {
            track.critical_since = None;
            return;
        }
        track.critical_since.get_or_insert(now);
        if local.spec.deregister_critical_service_after_ms > 0 && !self.timers.is_set(&TimerId::Reap) {
            self.timers.set(TimerId::Reap, now + REAP_INTERVAL);
        }
    }

    /// Defers the sync of an output-only change by 0.5 to 1.5 times `check_update_interval`.
    fn defer_output_sync(&mut self, now: Instant, id: &str) {
        let alarm = TimerId::Flush(id.to_owned());
        if self.timers.is_set(&alarm) || self.pending.checks.contains(id) {
            return;
        }
        let interval = self.settings.check_update_interval;
        let wait = interval / 2 + self.random_duration(interval);
        self.timers.set(alarm, now + wait);
    }

    /// Deregisters a service if one of its checks has been critical for longer than that check's
    /// `deregister_critical_service_after`.
    pub(super) fn deregister_critical_services(&mut self, now: Instant) {
        let mut overdue: Vec<(CheckId, String)> = Vec::new();
        let mut is_waiting = false;
        for (id, track) in &self.tracks {
            let (Some(since), Some(local)) = (track.critical_since, self.view.checks.get(id)) else { continue };
            let limit_ms = local.spec.deregister_critical_service_after_ms;
            if limit_ms == 0 || local.check.service_id.is_empty() {
                continue;
            }
            if now.saturating_since(since) >= Duration::from_millis(limit_ms) {
                overdue.push((id.clone(), local.check.service_id.clone()));
            } else {
                is_waiting = true;
            }
        }
        for (id, service_id) in overdue {
            if self.view.services.contains_key(&service_id) {
                let message = "Check for service has been critical for too long; deregistered service";
                self.log(LogLine::new(LogSeverity::Warn, message).with_service(&service_id).with_check(&id));
                self.remove_service(&service_id);
            }
        }
        if is_waiting {
            self.timers.set(TimerId::Reap, now + REAP_INTERVAL);
        }
    }
}

/// Returns the debug log line "Check status updated". It is logged for a passing result, and also for an update of a
/// TTL check.
fn status_update_log_line(id: &str, status: Status) -> LogLine {
    LogLine { status: Some(status), ..LogLine::new(LogSeverity::Debug, "Check status updated").with_check(id) }
}

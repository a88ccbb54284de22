//! Keeps healthy services available across a restart of their agent.
//!
//! A check starts as critical, and has its first probe within seconds. Syncing the critical status would remove a healthy
//! service from DNS and templates. A check that the agent loads at startup therefore takes its status from the catalog
//! until that probe. The probe ignores the failure thresholds, because the service may have stopped together with the
//! agent.
//!
//! If the agent left the cluster before the restart, the catalog has no statuses to restore. The agent's templates wait
//! until [`LocalView::is_starting`] is false.
//!
//! [`LocalView::is_starting`]: super::LocalView::is_starting

use std::time::Duration;

use agent_core::Instant;
use agent_core::state::tables::{Service, Status};

use super::anti_entropy::{CatalogNodeRecords, Drift, same_service};
use super::machine::LocalState;
use super::timers::TimerId;
use super::view::LocalCheck;
use crate::health::spec::CheckOutcome;

/// The minimum period over which first probes are spread.
const FIRST_PROBE_WINDOW_MIN: Duration = Duration::from_secs(2);

/// First probes are spread over a period that grows by this much for each check that waits for one. With a fixed period,
/// a large number of probes could overload the host and time out.
const FIRST_PROBE_WINDOW_PER_CHECK: Duration = Duration::from_millis(10);

/// The maximum duration of the agent's startup phase. The limit is needed because the servers may be unreachable.
const AGENT_STARTUP_TIMEOUT: Duration = Duration::from_secs(10);

fn first_probe_window(checks: usize) -> Duration {
    FIRST_PROBE_WINDOW_MIN.max(FIRST_PROBE_WINDOW_PER_CHECK.saturating_mul(u32::try_from(checks).unwrap_or(u32::MAX)))
}

impl LocalState {
    /// Returns the time within which a new or changed check has its first probe.
    pub(super) fn reserve_first_probe_window(&mut self, now: Instant) -> Duration {
        self.first_probes_end = self.first_probes_end.max(now) + FIRST_PROBE_WINDOW_PER_CHECK;
        self.first_probes_end.saturating_since(now).max(FIRST_PROBE_WINDOW_MIN)
    }

    /// Schedules an early first probe for each check that was loaded at startup.
    pub(super) fn schedule_first_probes(&mut self, now: Instant) {
        let is_tag_probe = |local: &LocalCheck| local.spec.sets_tag.is_some() && local.spec.kind.is_probed();
        let unknown = self.view.checks.values().filter(|local| self.has_default_status(local) || is_tag_probe(local));
        let specs: Vec<_> = unknown.map(|local| local.spec.clone()).collect();
        if specs.is_empty() {
            return;
        }
        let spread = first_probe_window(specs.len());
        for spec in specs {
            self.schedule_probe_within(now, &spec, spread);
            self.unprobed.insert(spec.id.clone());
        }
        self.timers.set(TimerId::Startup, now + AGENT_STARTUP_TIMEOUT);
        self.view.is_starting = true;
        self.mark_view_changed();
    }

    /// Applies the statuses in the catalog to the checks that have no result yet. Call this only for the first
    /// comparison with the catalog.
    pub(super) fn restore_statuses_from_catalog(&mut self, now: Instant, remote: &CatalogNodeRecords, drift: &Drift) {
        let resumed = self.view.checks.iter().filter_map(|(id, local)| {
            let known = remote.checks.get(id)?;
            let check = &local.check;
            let is_same = known.kind == check.kind
                && known.service_id == check.service_id
                && (!drift.pending.services.contains(&check.service_id)
                    || self.differs_only_in_check_tags(remote, &check.service_id));
            // The status in the catalog dates from before the restart, so it may be wrong. Restore it only if an early
            // probe will verify it soon, or if the latest probe has already succeeded. A check that was registered
            // after startup gets no early probe, and could keep a wrong status for a whole interval.
            let is_confirmed_soon = self.unprobed.contains(id) || self.tracks.get(id)?.streak.is_succeeding();
            (is_same && is_confirmed_soon && known.status != Status::Critical && self.has_default_status(local))
                .then(|| (id.clone(), CheckOutcome::new(known.status, known.output.clone())))
        });
        for (id, outcome) in resumed.collect::<Vec<_>>() {
            self.set_result(now, &id, outcome);
            let track = self.tracks.entry(id.clone()).or_default();
            (track.is_resumed, track.has_result) = (self.unprobed.remove(&id), false);
        }
    }

    fn differs_only_in_check_tags(&self, remote: &CatalogNodeRecords, id: &str) -> bool {
        let plain =
            |service: &Service| Service { tags: self.without_check_tags(id, &service.tags).into(), ..service.clone() };
        let both = self.view.services.get(id).zip(remote.services.get(id));
        both.is_some_and(|(local, known)| same_service(&plain(&local.service), &plain(known)))
    }

    /// Ends the startup phase once every check has a real result in the catalog. The default status does not count as a
    /// result. Also ends the phase once the startup timeout has passed.
    pub(super) fn end_startup_if_due(&mut self) {
        let is_synced = self.has_compared && self.unprobed.is_empty() && self.pending.is_empty();
        if self.view.is_starting && (is_synced || !self.timers.is_set(&TimerId::Startup)) {
            self.timers.cancel(&TimerId::Startup);
            self.view.is_starting = false;
            self.mark_view_changed();
        }
    }

    /// Whether a periodic check still has its default status, critical, because no result or initial status has
    /// replaced it.
    fn has_default_status(&self, local: &LocalCheck) -> bool {
        local.spec.kind.is_probed()
            && local.spec.initial_status.is_none()
            && local.check.status == Status::Critical
            && self.tracks.get(&local.check.id).is_some_and(|track| track.logged.is_none())
    }
}

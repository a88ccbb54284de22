//! Keeps healthy services available across a restart of their agent.
//!
//! A check starts as critical, and its first probe would normally run up to a whole interval later. Syncing the
//! critical status would remove a healthy service from DNS and templates. To avoid this, the agent schedules an early
//! probe for each check that it loads at startup. Until the early probe runs, the check takes its status from the
//! catalog. The early probe ignores the failure thresholds, because the service may have stopped together with the
//! agent.
//!
//! If the agent left the cluster before the restart, the catalog has no statuses to restore. The agent's templates wait
//! until [`LocalView::is_starting`] is false.
//!
//! [`LocalView::is_starting`]: super::LocalView::is_starting

use std::time::Duration;

use super::anti_entropy::{CatalogNodeRecords, Drift};
use super::machine::Local;
use super::timers::Alarm;
use super::view::LocalCheck;
use crate::Instant;
use crate::health::spec::Outcome;
use crate::state::tables::Status;

/// The minimum period over which the first probes after a start are spread.
const FIRST_PROBE_WINDOW_MIN: Duration = Duration::from_secs(2);

/// The period over which the first probes are spread grows by this much for each check. With a fixed period, a large
/// number of probes could overload the host and time out.
const FIRST_PROBE_WINDOW_PER_CHECK: Duration = Duration::from_millis(10);

/// The maximum duration of the agent's startup phase. The limit is needed because the servers may be unreachable.
const STARTUP_PHASE_TIMEOUT: Duration = Duration::from_secs(10);

impl Local {
    /// Schedules an early first probe for each check that was loaded at startup.
    pub(super) fn begin_startup(&mut self, now: Instant) {
        let unknown = self.view.checks.values().filter(|local| self.has_default_status(local));
        let specs: Vec<_> = unknown.map(|local| local.spec.clone()).collect();
        if specs.is_empty() {
            return;
        }
        let spread = FIRST_PROBE_WINDOW_MIN
            .max(FIRST_PROBE_WINDOW_PER_CHECK.saturating_mul(u32::try_from(specs.len()).unwrap_or(u32::MAX)));
        for spec in specs {
            self.schedule_probe_within(now, &spec, spread);
            self.unprobed.insert(spec.id.clone());
        }
        self.timers.set(Alarm::Startup, now + STARTUP_PHASE_TIMEOUT);
        self.view.is_starting = true;
        self.mark_view_changed();
    }

    /// Applies the statuses in the catalog to the checks that have no result yet. Call this only for the first
    /// comparison with the catalog.
    pub(super) fn restore_catalog_statuses(&mut self, now: Instant, remote: &CatalogNodeRecords, drift: &Drift) {
        let resumed = self.view.checks.iter().filter_map(|(id, local)| {
            let (known, check) = (remote.checks.get(id)?, &local.check);
            let is_same = known.kind == check.kind
                && known.service_id == check.service_id
                && !drift.pending.services.contains(&check.service_id);
            // Restore a status only if a probe will confirm it soon. A check that was registered after startup may not
            // run for a whole interval.
            let is_confirmed_soon = self.unprobed.contains(id) || self.tracks.get(id)?.streak.is_succeeding();
            (is_same && is_confirmed_soon && known.status != Status::Critical && self.has_default_status(local))
                .then(|| (id.clone(), Outcome { status: known.status, output: known.output.clone() }))
        });
        for (id, outcome) in resumed.collect::<Vec<_>>() {
            self.set_result(now, &id, outcome);
            self.tracks.entry(id.clone()).or_default().is_resumed = self.unprobed.remove(&id);
        }
    }

    /// Ends the startup phase once the catalog has a real result, rather than the default status, for every check. Also
    /// ends the phase once the startup timeout has passed.
    pub(super) fn end_startup_if_synced(&mut self) {
        let is_synced = self.has_compared && self.unprobed.is_empty() && self.pending.is_empty();
        if self.view.is_starting && (is_synced || !self.timers.is_set(&Alarm::Startup)) {
            self.timers.cancel(&Alarm::Startup);
            self.view.is_starting = false;
            self.mark_view_changed();
        }
    }

    /// Whether a probed check is critical only because critical is the default status.
    fn has_default_status(&self, local: &LocalCheck) -> bool {
        local.spec.kind.is_probed()
            && local.spec.initial_status.is_none()
            && local.check.status == Status::Critical
            && self.tracks.get(&local.check.id).is_some_and(|track| track.logged.is_none())
    }
}

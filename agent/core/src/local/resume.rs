//! Keeps healthy services in the catalog while their agent restarts.
//!
//! A check starts as critical, and its first probe may be a whole interval away. Syncing that status would remove a
//! healthy service from DNS and templates. Instead, a check without a result takes its status from the catalog, and is
//! probed soon. The service may have stopped with the agent, so that first probe ignores the failure thresholds.

use std::time::Duration;

use super::anti_entropy::{Drift, Remote};
use super::input::Output;
use super::machine::Local;
use super::view::LocalCheck;
use crate::Instant;
use crate::health::spec::{CheckKind, Outcome};
use crate::state::tables::Status;

/// The first probes of resumed checks are spread over this time.
const FIRST_PROBE_SPREAD: Duration = Duration::from_secs(2);

impl Local {
    /// Applies the statuses in the catalog to the checks that have no result yet. For the first comparison only.
    pub(super) fn resume(&mut self, now: Instant, remote: &Remote, drift: &Drift) {
        let resumed = self.view.checks.iter().filter_map(|(id, local)| {
            let (known, check) = (remote.checks.get(id)?, &local.check);
            let is_same = known.kind == check.kind
                && known.service_id == check.service_id
                && !drift.pending.services.contains(&check.service_id);
            let outcome = || Outcome { status: known.status, output: known.output.clone() };
            (is_same && known.status != Status::Critical && self.awaits_first_probe(local))
                .then(|| (id.clone(), Duration::from_millis(local.spec.interval_ms), outcome()))
        });
        for (id, interval, outcome) in resumed.collect::<Vec<_>>() {
            self.set_result(now, &id, outcome);
            self.tracks.entry(id.clone()).or_default().is_resumed = true;
            let stagger = self.draw(interval.min(FIRST_PROBE_SPREAD));
            if let Some(run) = self.schedule.start(now, &id, interval, stagger) {
                self.emit(Output::Cancel { id, run });
            }
        }
    }

    /// Whether a check is critical only because that is the default.
    fn awaits_first_probe(&self, local: &LocalCheck) -> bool {
        !matches!(local.spec.kind, CheckKind::Ttl { .. } | CheckKind::Alias { .. } | CheckKind::Fixed)
            && local.spec.initial_status.is_none()
            && local.check.status == Status::Critical
            && self
                .tracks
                .get(&local.check.id)
                .is_some_and(|track| track.logged.is_none() && !track.streak.is_failing())
    }
}

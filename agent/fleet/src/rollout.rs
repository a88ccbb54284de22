//! The task of the hub's leader that drives rollouts. The rules are in [`agent_fleet_rules::rollout`].

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use agent_cluster::leader::Leader;
use agent_core::state::State;
use agent_core::state::tables::{Collection, DocumentOp};
use agent_core::watch::Topic;
use agent_fleet_records::report::{Report, SiteOverview};
use agent_fleet_records::rollout::{Phase, Rollout, RolloutRecords};
use agent_fleet_rules::rollout::{Controller, ReportRequest, SiteFacts, Sites};
use agent_runtime::task::SpawnBoxed;
use tokio::task::JoinSet;
use tokio::time::{sleep, sleep_until, timeout};
use tracing::{Instrument, info_span};

use crate::Fleet;

/// The minimum pause after a controller step that decides nothing. Each step examines every site, so the pause lets one
/// step handle many changes.
const CONTROLLER_PAUSE_MIN: Duration = Duration::from_millis(200);

/// The pause between two controller steps, per site in the fleet. The total pause is never shorter than
/// `CONTROLLER_PAUSE_MIN`. Scaling the pause keeps the CPU share of the steps constant as the fleet grows.
const CONTROLLER_PAUSE_PER_SITE: Duration = Duration::from_micros(40);

const WRITE_RETRY_DELAY: Duration = Duration::from_secs(1);

/// The maximum number of report requests in flight. Each one asks a site for a new report.
const REPORT_REQUESTS_IN_FLIGHT_MAX: usize = 256;

/// Drives rollouts while this server is the leader. This task runs on every server.
pub(super) async fn run(fleet: &Arc<Fleet>) {
    let mut changed = fleet.context.store.watch(&[Topic::documents(Collection::Rollout)]);
    while fleet.context.store.read(State::rollout_head).is_none() {
        (&mut changed).await;
    }
    drop(changed);
    fleet.context.leader_scope().run(|leader| drive_rollouts(fleet, leader)).await;
}

/// Runs the rollout controller on the leader. Canceling the future is safe, because every write is a check-and-set.
async fn drive_rollouts(fleet: &Arc<Fleet>, leader: Leader) {
    let mut records =
        fleet.context.store.watch(&[Topic::documents(Collection::Rollout), Topic::documents(Collection::Site)]);
    let mut sites = fleet.connections.site_changes();
    let mut controller = Controller::default();
    let mut probes = PendingReportRequests::default();
    loop {
        sites.mark_unchanged();
        let now = fleet.context.env.now();
        let state = fleet.context.store.snapshot();
        let mut site_count = 0;
        let step = controller.step(now, fleet.context.env.clock.wall_ms(), &state, || {
            let facts = fleet.sites_for_rollout();
            site_count = u32::try_from(facts.len()).unwrap_or(u32::MAX);
            facts
        });
        let before = state.rollout_head().unwrap_or_default().rollout;
        drop(state);
        if before.phase != Phase::Running {
            probes = PendingReportRequests::default();
        }
        probes.queued.extend(step.probes);
        if !step.ops.is_empty() {
            store_progress(fleet, &leader, &before, step.ops)
                .instrument(info_span!("rollout", rollout = before.id))
                .await;
            if !step.only_shows_progress {
                continue;
            }
        }
        tokio::select! {
            biased;
            // The write may have failed, and would then wake nobody.
            () = std::future::ready(()), if step.only_shows_progress => {}
            () = probes.process_next_result(fleet, &mut controller) => {}
            () = &mut records => {}
            Ok(()) = sites.changed(), if before.phase == Phase::Running => {}
            () = sleep_until(fleet.context.env.to_tokio_instant(step.deadline.unwrap_or(now))),
                if step.deadline.is_some() => {}
        }
        let answer_more = async {
            loop {
                probes.process_next_result(fleet, &mut controller).await;
            }
        };
        let _elapsed = timeout(CONTROLLER_PAUSE_MIN.max(CONTROLLER_PAUSE_PER_SITE * site_count), answer_more).await;
    }
}

/// Writes the document operations from one step of the rollout controller to Raft. After a failure, waits for
/// `WRITE_RETRY_DELAY`.
async fn store_progress(fleet: &Fleet, leader: &Leader, before: &Rollout, ops: Vec<DocumentOp>) {
    match leader.write_documents(fleet.context.with_history_events(ops)).await {
        Ok(true) => log_change(before, &fleet.context.store.read(State::rollout_head).unwrap_or_default().rollout),
        Ok(false) => {}
        Err(error) => {
            tracing::warn!(%error, "could not store the progress of the rollout; retrying");
            sleep(WRITE_RETRY_DELAY).await;
        }
    }
}

#[derive(Default)]
struct PendingReportRequests {
    queued: VecDeque<ReportRequest>,
    in_flight: JoinSet<(ReportRequest, Option<Arc<Report>>)>,
}

impl PendingReportRequests {
    /// Sends the queued report requests, and passes the next result to the controller. Never resolves if no request
    /// is queued or in flight.
    async fn process_next_result(&mut self, fleet: &Arc<Fleet>, controller: &mut Controller) {
        while self.in_flight.len() < REPORT_REQUESTS_IN_FLIGHT_MAX
            && let Some(probe) = self.queued.pop_front()
        {
            let fleet = Arc::clone(fleet);
            let rollout = fleet.context.store.read(State::rollout_head).unwrap_or_default().rollout.id;
            let span = info_span!("rollout", rollout, site = probe.site);
            let request = async move {
                let report = fleet.reports.refresh_report(&probe.site).await;
                tracing::debug!(responded = report.is_ok(), "requested a site's report for the rollout's gate");
                (probe, report.ok())
            };
            self.in_flight.spawn_boxed(request.instrument(span));
        }
        match self.in_flight.join_next().await {
            Some(Ok((probe, report))) => {
                controller.record_requested_report(fleet.context.env.now(), &probe, report.as_deref())
            }
            Some(Err(error)) => tracing::error!(%error, "the health probe of a rollout failed"),
            None => std::future::pending().await,
        }
    }
}

fn log_change(before: &Rollout, after: &Rollout) {
    let revision = after.to;
    match (&after.failure, after.phase) {
        _ if (before.id, before.phase) != (after.id, Phase::Running) => {}
        (Some(reason), phase) => tracing::warn!(revision, phase = phase.name(), reason, "a rollout failed"),
        (None, Phase::Complete) => tracing::info!(revision, "a rollout is complete"),
        (None, _) if after.stage > before.stage => {
            tracing::info!(revision, stage = after.stage, "a rollout stage has passed its gate");
        }
        (None, _) => {}
    }
}

impl Fleet {
    /// Returns the admitted sites in the form that the rollout controller uses.
    pub fn sites_for_rollout(&self) -> Sites {
        let sites = self.reports.basic_site_overviews(&self.context.store.snapshot());
        let has_windows = self.windows.has_maintenance_windows();
        let admitted = sites.into_iter().filter(|site| site.record.is_target());
        let facts = admitted.map(|SiteOverview { name, record, connection, report, .. }| {
            let stored = connection.and(report);
            let (report, attribution) = stored.map(|stored| (stored.report, stored.attribution)).unzip();
            let attribution = attribution.unwrap_or_default();
            let window = if has_windows { self.window_blocking_rollout(&name, &record) } else { None };
            let is_outside_window = window.is_some();
            let window_opens_ms = window.and_then(|window| window.next_opening_ms());
            (name, SiteFacts { record, report, attribution, is_outside_window, window_opens_ms })
        });
        facts.collect()
    }
}

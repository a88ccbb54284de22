//! The task of the hub's leader that drives rollouts. The rules are in [`agent_core::fleet::rollout`].

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use agent_core::fleet::report::Report;
use agent_core::fleet::rollout::{Controller, Phase, Probe, Rollout, SiteFacts, Sites};
use agent_core::state::State;
use agent_core::state::tables::Collection;
use agent_core::watch::Topic;
use tokio::task::JoinSet;
use tokio::time::{sleep, sleep_until, timeout};

use super::Fleet;
use crate::wan::links::Links;

/// The minimum time between two rollout steps that write nothing. A step visits every site, so changes are handled in
/// batches.
const STEP_INTERVAL: Duration = Duration::from_millis(200);

const RETRY_DELAY: Duration = Duration::from_secs(1);

/// The maximum number of probes (requests for a new report) in flight.
const PROBES_MAX: usize = 256;

/// Drives rollouts while this server is the leader. This task runs on every server.
pub(super) async fn run(links: &Arc<Links>) {
    let fleet = &links.deps.fleet;
    let mut changed = fleet.deps.store.watch(&[Topic::documents(Collection::Rollout)]);
    while fleet.deps.store.read(State::rollout_head).is_none() {
        (&mut changed).await;
    }
    drop(changed);
    loop {
        let leadership = fleet.deps.consensus.leadership();
        tokio::select! {
            biased;
            _ = fleet.deps.consensus.leadership_changed(&leadership) => {}
            () = drive_rollouts(links), if leadership.is_self => {}
        }
    }
}

/// Runs the rollout controller on the leader. Canceling the future is safe, because every write is a check-and-set.
async fn drive_rollouts(links: &Arc<Links>) {
    let fleet = &links.deps.fleet;
    let mut records =
        fleet.deps.store.watch(&[Topic::documents(Collection::Rollout), Topic::documents(Collection::Site)]);
    let (mut sites, mut controller, mut probes) = (fleet.site_changes(), Controller::default(), Probes::default());
    loop {
        sites.mark_unchanged();
        let (now, state) = (fleet.env.now(), fleet.deps.store.snapshot());
        let step = controller.step(now, fleet.env.clock.wall_ms(), &state, || fleet.rollout_sites());
        let before = state.rollout_head().unwrap_or_default().rollout;
        drop(state);
        if before.phase != Phase::Running {
            probes = Probes::default();
        }
        probes.queued.extend(step.probes);
        if !step.ops.is_empty() {
            match fleet.server().write_documents(step.ops).await {
                Ok(true) => {
                    log_change(&before, &fleet.deps.store.read(State::rollout_head).unwrap_or_default().rollout)
                }
                Ok(false) => {}
                Err(error) => {
                    tracing::warn!(%error, "could not store the progress of the rollout; retrying");
                    sleep(RETRY_DELAY).await;
                }
            }
            continue;
        }
        tokio::select! {
            biased;
            () = probes.process_next_result(links, &mut controller) => {}
            () = &mut records => {}
            Ok(()) = sites.changed(), if before.phase == Phase::Running => {}
            () = sleep_until(fleet.env.deadline(step.deadline.unwrap_or(now))), if step.deadline.is_some() => {}
        }
        let answer_more = async {
            loop {
                probes.process_next_result(links, &mut controller).await;
            }
        };
        let _elapsed = timeout(STEP_INTERVAL, answer_more).await;
    }
}

#[derive(Default)]
struct Probes {
    queued: VecDeque<Probe>,
    in_flight: JoinSet<(Probe, Option<Arc<Report>>)>,
}

impl Probes {
    /// Sends queued probes, and passes the next result to the controller. Never resolves if no probe is queued or in
    /// flight.
    async fn process_next_result(&mut self, links: &Arc<Links>, controller: &mut Controller) {
        while self.in_flight.len() < PROBES_MAX
            && let Some(probe) = self.queued.pop_front()
        {
            let links = Arc::clone(links);
            self.in_flight.spawn(async move {
                let report = links.deps.fleet.refresh_report(&probe.site).await.ok();
                (probe, report)
            });
        }
        match self.in_flight.join_next().await {
            Some(Ok((probe, report))) => controller.record_probe_result(links.env.now(), &probe, report.as_deref()),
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
    pub fn rollout_sites(&self) -> Sites {
        let admitted = self.all_records().into_iter().filter(|(_, record)| record.device.is_some());
        let facts = admitted.map(|(name, record)| {
            let report = self.report(&name).filter(|_| self.is_connected(&name)).map(|stored| stored.report);
            (name, SiteFacts { record, report })
        });
        facts.collect()
    }
}

//! Runs probes with bounded concurrency. Each probe has its own task and yields a result even if it panics.

use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use agent_core::health::spec::{CheckOutcome, CheckSpec};
use agent_core::local::{Input, RunId};
use agent_core::state::tables::Status;
use agent_runtime::exhaustion;
use agent_runtime::task::SpawnBoxed;
use tokio::sync::{Semaphore, mpsc};
use tokio::task::{AbortHandle, JoinSet};
use tracing::Instrument;

use crate::checks::Prober;

/// The maximum number of concurrent probes. A queued probe's timeout starts only when it runs.
const CONCURRENT_PROBES_MAX: usize = 64;

/// The delay before retrying a probe that may have failed for lack of descriptors or threads.
const RESOURCE_SHORTAGE_RETRY_DELAY: Duration = Duration::from_secs(2);

/// The running probes of one agent. Dropping this value aborts the probes.
pub(super) struct RunningProbes {
    prober: Arc<dyn Prober>,
    reports: mpsc::Sender<Input>,
    permits: Arc<Semaphore>,
    tasks: JoinSet<()>,
    handles: BTreeMap<RunId, AbortHandle>,
}

impl RunningProbes {
    pub(super) fn new(prober: Arc<dyn Prober>, reports: mpsc::Sender<Input>) -> Self {
        RunningProbes {
            prober,
            reports,
            permits: Arc::new(Semaphore::new(CONCURRENT_PROBES_MAX)),
            tasks: JoinSet::new(),
            handles: BTreeMap::new(),
        }
    }

    pub(super) fn start(&mut self, spec: Arc<CheckSpec>, run: RunId) {
        while self.tasks.try_join_next().is_some() {}
        self.handles.retain(|_, handle| !handle.is_finished());
        let (prober, permits, reports) = (self.prober.clone(), self.permits.clone(), self.reports.clone());
        let span = tracing::debug_span!("check_run", check = %spec.id, run = %run);
        let task = async move {
            let _permit = permits.acquire_owned().await;
            agent_core::trace!(check = %spec.id, "running a check");
            let outcome = probe_until_conclusive(&*prober, &spec).await;
            tracing::debug!(check = %spec.id, status = outcome.status.as_str(), "check finished");
            // Ignore a send error, because the event loop may have stopped.
            let _ = reports.send(Input::ProbeDone { id: spec.id.clone(), run, outcome }).await;
        };
        self.handles.insert(run, self.tasks.spawn_boxed(task.instrument(span)));
    }

    pub(super) fn cancel(&mut self, run: RunId) {
        if let Some(handle) = self.handles.remove(&run) {
            handle.abort();
        }
    }
}

/// Runs a probe. If the probe fails while the agent may be short of resources, the agent rather than the target may be
/// at fault. Such a failure is discarded, and the probe is repeated.
async fn probe_until_conclusive(prober: &dyn Prober, spec: &CheckSpec) -> CheckOutcome {
    loop {
        let is_failure = |outcome: &CheckOutcome| outcome.status != Status::Passing;
        if let Some(outcome) =
            exhaustion::run_with_shortage_detection(probe_catching_panics(prober, spec), is_failure).await
        {
            return outcome;
        }
        tokio::time::sleep(RESOURCE_SHORTAGE_RETRY_DELAY).await;
    }
}

/// Runs a probe and converts a panic into a critical result, so that the check keeps being scheduled.
async fn probe_catching_panics(prober: &dyn Prober, spec: &CheckSpec) -> CheckOutcome {
    let mut probe = prober.probe(spec);
    std::future::poll_fn(|context| {
        let polled = catch_unwind(AssertUnwindSafe(|| probe.as_mut().poll(context)));
        polled.unwrap_or_else(|_| {
            let output =
                "could not run the check because of a bug in the agent; the service's health is unknown".to_owned();
            Poll::Ready(CheckOutcome::new(Status::Critical, output))
        })
    })
    .await
}

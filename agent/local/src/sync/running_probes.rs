//! Runs probes with bounded concurrency. Each probe has its own task.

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
use parking_lot::Mutex;
use tokio::sync::{Semaphore, mpsc};
use tokio::task::{AbortHandle, JoinSet};
use tracing::Instrument;

use crate::checks::Prober;

/// The maximum number of concurrent probes. A queued probe's timeout starts only when it runs.
const CONCURRENT_PROBES_MAX: usize = 64;

/// The delay before retrying a probe that may have failed for lack of descriptors or threads.
const RESOURCE_SHORTAGE_RETRY_DELAY: Duration = Duration::from_secs(2);

/// A check's status expires if a run has no result this long after its timeout.
const STATUS_GRACE_PERIOD: Duration = Duration::from_secs(30);

/// The longest timeout of a check that sets none.
const DEFAULT_TIMEOUT_MAX: Duration = Duration::from_secs(30);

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
            let cause = Mutex::new("too many other checks are running");
            let mut probe = std::pin::pin!(async {
                let _permit = permits.acquire_owned().await;
                agent_core::trace!(check = %spec.id, "running a check");
                probe_until_conclusive(&*prober, &spec, &cause).await
            });
            let limit = Duration::from_millis(spec.timeout_ms).max(DEFAULT_TIMEOUT_MAX) + STATUS_GRACE_PERIOD;
            let outcome = match tokio::time::timeout(limit, &mut probe).await {
                Ok(outcome) => outcome,
                Err(_) => {
                    let output =
                        format!("The agent could not run this check for {}s: {}", limit.as_secs(), cause.lock());
                    let _ = reports.send(Input::ProbeOverdue { id: spec.id.clone(), run, output }).await;
                    probe.await
                }
            };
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
/// at fault. Such a failure is discarded, and the probe is repeated. `cause` says why there is no result yet.
async fn probe_until_conclusive(prober: &dyn Prober, spec: &CheckSpec, cause: &Mutex<&'static str>) -> CheckOutcome {
    *cause.lock() = match spec.kind {
        agent_core::health::spec::CheckKind::Plugin { .. } => {
            "it is waiting for its plugin, or for plugin memory (plugin_memory_max)"
        }
        _ => "the run does not finish",
    };
    loop {
        let is_failure = |outcome: &CheckOutcome| outcome.status != Status::Passing;
        if let Some(outcome) =
            exhaustion::run_with_shortage_detection(probe_catching_panics(prober, spec), is_failure).await
        {
            return outcome;
        }
        *cause.lock() = "the agent has a shortage of file descriptors (too many open files) or threads";
        tokio::time::sleep(RESOURCE_SHORTAGE_RETRY_DELAY).await;
    }
}

/// Runs a probe. In a build that unwinds, a panic becomes a critical result. The shipped binaries abort instead.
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

#[cfg(test)]
mod tests {
    use agent_core::health::spec::CheckKind;
    use agent_runtime::env::BoxFuture;
    use tokio::time::Instant;

    use super::*;

    /// Has no file descriptors until the given time.
    struct StarvedProber(Instant);

    impl Prober for StarvedProber {
        fn probe<'a>(&'a self, _: &'a CheckSpec) -> BoxFuture<'a, CheckOutcome> {
            let is_starved =
                Instant::now() < self.0 && exhaustion::report_if_descriptor_shortage(&rustix::io::Errno::MFILE.into());
            Box::pin(async move {
                CheckOutcome::new(if is_starved { Status::Critical } else { Status::Passing }, String::new())
            })
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_status_expires_during_a_long_shortage_and_returns_after_it() {
        let ((reports, mut reported), started) = (mpsc::channel(1), Instant::now());
        let mut probes = RunningProbes::new(Arc::new(StarvedProber(started + Duration::from_secs(600))), reports);
        probes.start(Arc::new(CheckSpec::new("check", CheckKind::Fixed)), 1);
        assert!(
            matches!(reported.recv().await, Some(Input::ProbeOverdue { output, .. }) if output.contains("file descriptors"))
        );
        assert_eq!(started.elapsed().as_secs(), 60);
        assert!(
            matches!(reported.recv().await, Some(Input::ProbeDone { outcome, .. }) if outcome.status == Status::Passing)
        );
    }
}

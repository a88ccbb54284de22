//! Runs probes within the agent's descriptors and memory. Each probe has its own task.
//!
//! Network probes and processes each have a [`FairQueue`], and plugins wait in that of their memory. A queued probe's
//! timeout starts only when it runs.

use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use agent_core::state::tables::Status;
use agent_node_rules::health::probe_budget::{ProbeBudget, ProbeCost};
use agent_node_rules::health::spec::{CheckOutcome, CheckSpec};
use agent_node_rules::local::{Input, RunId};
use agent_runtime::exhaustion;
use agent_runtime::fair_queue::FairQueue;
use agent_runtime::task::SpawnBoxed;
use parking_lot::Mutex;
use tokio::sync::mpsc;
use tokio::task::{AbortHandle, JoinSet};
use tracing::Instrument;

use crate::checks::Prober;

/// The delay before retrying a probe that may have failed for lack of descriptors or threads.
const RESOURCE_SHORTAGE_RETRY_DELAY: Duration = Duration::from_secs(2);

/// A check's status expires if a run has no result this long after its timeout.
const STATUS_GRACE_PERIOD: Duration = Duration::from_secs(30);

/// The longest timeout of a check that sets none.
const DEFAULT_TIMEOUT_MAX: Duration = Duration::from_secs(30);

/// Every probe ends at its timeout, so a run without a result has not had its turn.
const QUEUED_CAUSE: &str = "too many other checks are running";

/// The running probes of one agent. Dropping this value aborts the probes.
pub(super) struct RunningProbes {
    prober: Arc<dyn Prober>,
    reports: mpsc::Sender<Input>,
    budget: ProbeBudget,
    network: Arc<FairQueue>,
    processes: Arc<FairQueue>,
    tasks: JoinSet<RunId>,
    handles: BTreeMap<RunId, AbortHandle>,
}

impl RunningProbes {
    pub(super) fn new(prober: Arc<dyn Prober>, reports: mpsc::Sender<Input>) -> Self {
        let budget = prober.budget();
        RunningProbes {
            prober,
            reports,
            budget,
            network: FairQueue::new(budget.network_kib),
            processes: FairQueue::new(budget.processes),
            tasks: JoinSet::new(),
            handles: BTreeMap::new(),
        }
    }

    pub(super) fn start(&mut self, spec: Arc<CheckSpec>, run: RunId) {
        while let Some(ended) = self.tasks.try_join_next() {
            // A canceled run has no handle any more.
            if let Ok(run) = ended {
                self.handles.remove(&run);
            }
        }
        let queue = match self.budget.cost_of(&spec.kind) {
            ProbeCost::NetworkKib(kib) => Some((Arc::clone(&self.network), kib)),
            ProbeCost::Process => Some((Arc::clone(&self.processes), 1)),
            ProbeCost::Elsewhere => None,
        };
        let prober = self.prober.clone();
        let reports = self.reports.clone();
        let span = tracing::debug_span!("check_run", check = %spec.id, run = %run);
        let task = async move {
            let cause = Mutex::new(QUEUED_CAUSE);
            let mut probe = std::pin::pin!(async {
                let attempt = || probe_until_conclusive(&*prober, &spec, &cause);
                match &queue {
                    Some((queue, units)) => {
                        queue.run(&spec.id, *units, attempt, |outcome| outcome.status == Status::Critical).await
                    }
                    None => Box::pin(attempt()).await,
                }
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
            run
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
    agent_core::trace!(check = %spec.id, "running a check");
    *cause.lock() = match spec.kind {
        agent_node_rules::health::spec::CheckKind::Plugin { .. } => {
            "it is waiting for its plugin, or for plugin memory (plugin_memory_max)"
        }
        _ => QUEUED_CAUSE,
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
    use agent_node_rules::health::spec::CheckKind;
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
        let (reports, mut reported) = mpsc::channel(1);
        let started = Instant::now();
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

    /// Lets every check hang until its timeout, except "healthy".
    struct OutageProber;

    impl Prober for OutageProber {
        fn probe<'a>(&'a self, spec: &'a CheckSpec) -> BoxFuture<'a, CheckOutcome> {
            Box::pin(async move {
                if spec.id == "healthy" {
                    return CheckOutcome::new(Status::Passing, String::new());
                }
                tokio::time::sleep(Duration::from_secs(10)).await;
                CheckOutcome::new(Status::Critical, String::new())
            })
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_healthy_check_runs_promptly_while_600_others_begin_to_hang() {
        let kind = CheckKind::Tcp { address: String::new(), use_tls: false, tls: Default::default() };
        let (reports, mut reported) = mpsc::channel(1);
        let mut probes = RunningProbes::new(Arc::new(OutageProber), reports);
        let started = Instant::now();
        for run in 0..600 {
            probes.start(Arc::new(CheckSpec::new(&run.to_string(), kind.clone())), run);
        }
        probes.start(Arc::new(CheckSpec::new("healthy", kind)), 600);

        assert!(matches!(reported.recv().await, Some(Input::ProbeDone { id, .. }) if id == "healthy"));
        assert!(started.elapsed() <= Duration::from_secs(2));
    }
}

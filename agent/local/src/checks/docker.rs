//! Docker checks run a command in a container. The command's exit code is the result.
//!
//! [`ExecRuns`] decides when to start a command again if its previous run hangs. Before a check first runs, the agent
//! asks the container engine for the runs that an earlier agent process left behind, and inherits them.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use agent_core::health::exec_runs::ExecRuns;
use agent_core::health::spec::Outcome;
use agent_core::health::text;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep, timeout};

use super::critical_outcome;
use super::script::status_of;
use crate::container_engine::{Engine, EngineError};

/// The polling interval while a check waits for the runs of an earlier agent process to end. A check polls only before
/// its own first run.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The maximum number of checks whose runs are remembered. Removed checks leave their entry behind.
const CHECKS_MAX: usize = 1024;

/// The command of one check.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Command {
    pub check: String,
    pub container: String,
    pub args: Vec<String>,
}

/// The runs of one command that may still be in progress.
struct UnfinishedRuns {
    runs: ExecRuns,
    /// When the last run started, or when the runs were inherited.
    since: Instant,
}

/// Runs Docker checks, and remembers the commands that they have left running.
#[derive(Default)]
pub(super) struct DockerProber {
    unfinished: Mutex<BTreeMap<Command, UnfinishedRuns>>,
}

impl DockerProber {
    pub(super) async fn probe(
        &self,
        socket: Option<PathBuf>,
        command: &Command,
        limit: Duration,
        output_bytes_max: usize,
    ) -> Outcome {
        let engine = socket.map_or_else(Engine::default, Engine::with_socket);
        let probe = async {
            if !self.unfinished.lock().contains_key(command) {
                if let Err(error) = timeout(limit, self.track_preexisting_runs(&engine, command)).await? {
                    return Ok(Err(error));
                }
                // Wait for the inherited runs, because they may have only just started. An inherited run counts as
                // hanging only if it outlasts the check's timeout.
                let _ = timeout(limit, self.wait_until_due(&engine, command)).await;
            }
            timeout(limit, self.run(&engine, command, output_bytes_max)).await
        };
        match probe.await {
            Ok(Ok(outcome)) => outcome,
            Ok(Err(error)) => critical_outcome(error.to_string()),
            Err(_) => critical_outcome(text::script_timeout_output(limit, "")),
        }
    }

    async fn run(&self, engine: &Engine, command: &Command, output_bytes_max: usize) -> Result<Outcome, EngineError> {
        if self.must_wait(engine, command).await? {
            return Ok(critical_outcome(
                "The command timed out and is still running in the container. The check runs again when the command \
                 ends, or after a delay. To end the command in time, start it with `timeout`."
                    .to_owned(),
            ));
        }
        let id = engine.create_exec(&command.container, &command.args).await?;
        self.record_start(command, &id);
        let ran = engine.run_exec(&id, output_bytes_max).await?;
        self.record_end(command, &id);
        let status = status_of(i32::try_from(ran.code).ok());
        Ok(Outcome { status, output: String::from_utf8_lossy(&ran.output).into_owned() })
    }

    /// Records the runs of `command` that are in progress, except those that another check has started.
    async fn track_preexisting_runs(&self, engine: &Engine, command: &Command) -> Result<(), EngineError> {
        let mut ids = engine.running_execs(&command.container, &command.args).await?;
        let mut all = self.unfinished.lock();
        ids.retain(|id| !all.values().any(|other| other.runs.has_started(id)));
        if all.len() >= CHECKS_MAX
            && let Some((oldest, _)) = all.iter().min_by_key(|(_, one)| (one.runs.ids().next().is_some(), one.since))
        {
            let oldest = oldest.clone();
            all.remove(&oldest);
        }
        all.insert(command.clone(), UnfinishedRuns { runs: ExecRuns::inherit(ids), since: Instant::now() });
        Ok(())
    }

    async fn wait_until_due(&self, engine: &Engine, command: &Command) {
        while matches!(self.must_wait(engine, command).await, Ok(true)) {
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Whether the check must wait, because its last run is still hanging and its next run is not due yet.
    async fn must_wait(&self, engine: &Engine, command: &Command) -> Result<bool, EngineError> {
        let runs = self.unfinished.lock().get(command).map(|one| one.runs.clone());
        let Some(runs) = runs.filter(|runs| runs.retry_delay().is_some()) else { return Ok(false) };
        for id in runs.ids() {
            if !engine.is_exec_running(id).await? {
                self.record_end(command, id);
            }
        }
        let all = self.unfinished.lock();
        Ok(all.get(command).is_some_and(|one| one.runs.retry_delay().is_some_and(|delay| one.since.elapsed() < delay)))
    }

    fn record_start(&self, command: &Command, id: &str) {
        if let Some(unfinished) = self.unfinished.lock().get_mut(command) {
            unfinished.runs.record_start(id);
            unfinished.since = Instant::now();
        }
    }

    fn record_end(&self, command: &Command, id: &str) {
        if let Some(unfinished) = self.unfinished.lock().get_mut(command) {
            unfinished.runs.record_end(id);
        }
    }
}

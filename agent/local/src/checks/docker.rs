//! Docker checks run a command in a container. The command's exit code is the result.
//!
//! If the command hangs, [`HangingRunTracker`] decides when to start it again.
//!
//! A command can outlive the agent process that started it. Before a check's first run, the agent therefore asks the
//! container engine for such leftover commands, and tracks them too.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use agent_node_rules::health::exec_runs::HangingRunTracker;
use agent_node_rules::health::spec::CheckOutcome;
use agent_node_rules::health::text;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep, timeout};

use super::critical_outcome;
use super::script::status_of;
use crate::container_engine::{Engine, EngineError};

/// After an agent restart, a check's previous command may still be running in the container. The check waits for it
/// before its first run, and polls the container engine at this interval.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The maximum number of entries in `DockerProber::unfinished`, which has one entry per check. The limit is needed
/// because the entry of a removed check stays in the map.
const CHECKS_MAX: usize = 1024;

/// The command of one check.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Command {
    pub check: String,
    pub container: String,
    pub args: Vec<String>,
}

/// The runs of one check's command that may still be in progress in the container.
struct UnfinishedRuns {
    runs: HangingRunTracker,
    /// When the last run started. If this agent has not run the command yet, this is the time when tracking began.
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
    ) -> CheckOutcome {
        let engine = socket.map_or_else(Engine::default, Engine::with_socket);
        let probe = async {
            if !self.unfinished.lock().contains_key(command) {
                if let Err(error) = timeout(limit, self.track_running_execs(&engine, command)).await? {
                    return Ok(Err(error));
                }
                // The previous agent process may have started the command just before the restart, so a command that is
                // still running is not necessarily hanging. Give it the check's full timeout to finish.
                let _ = timeout(limit, self.wait_until_next_run_is_due(&engine, command)).await;
            }
            timeout(limit, self.run(&engine, command, output_bytes_max)).await
        };
        match probe.await {
            Ok(Ok(outcome)) => outcome,
            Ok(Err(error)) => critical_outcome(error.to_string()),
            Err(_) => critical_outcome(text::script_timeout_output(limit, "")),
        }
    }

    async fn run(
        &self,
        engine: &Engine,
        command: &Command,
        output_bytes_max: usize,
    ) -> Result<CheckOutcome, EngineError> {
        if self.must_postpone_run(engine, command).await? {
            return Ok(critical_outcome(
                "The command timed out and is still running in the container. The check runs again when the command \
                 ends, or after a delay. To end the command in time, start it with `timeout`."
                    .to_owned(),
            ));
        }
        let id = engine.create_exec(&command.container, &command.args).await?;
        self.record_run_start(command, &id);
        let ran = engine.run_exec(&id, output_bytes_max).await?;
        self.record_run_end(command, &id);
        let status = status_of(i32::try_from(ran.code).ok());
        Ok(CheckOutcome::new(status, String::from_utf8_lossy(&ran.output).into_owned()))
    }

    /// Records the runs of `command` that are already in progress, such as those that an earlier agent process started.
    /// Skips the runs that another check of this agent has started.
    async fn track_running_execs(&self, engine: &Engine, command: &Command) -> Result<(), EngineError> {
        let mut ids = engine.running_execs(&command.container, &command.args).await?;
        let mut all = self.unfinished.lock();
        ids.retain(|id| !all.values().any(|other| other.runs.is_started_by_this_process(id)));
        if all.len() >= CHECKS_MAX
            && let Some((oldest, _)) =
                all.iter().min_by_key(|(_, one)| (one.runs.exec_ids().next().is_some(), one.since))
        {
            let oldest = oldest.clone();
            all.remove(&oldest);
        }
        all.insert(
            command.clone(),
            UnfinishedRuns { runs: HangingRunTracker::from_previous_process(ids), since: Instant::now() },
        );
        Ok(())
    }

    async fn wait_until_next_run_is_due(&self, engine: &Engine, command: &Command) {
        while matches!(self.must_postpone_run(engine, command).await, Ok(true)) {
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Whether the check must postpone its next run because the last run is still hanging. The wait ends when the retry
    /// delay has passed.
    async fn must_postpone_run(&self, engine: &Engine, command: &Command) -> Result<bool, EngineError> {
        let runs = self.unfinished.lock().get(command).map(|one| one.runs.clone());
        let Some(runs) = runs.filter(|runs| runs.retry_delay().is_some()) else { return Ok(false) };
        for id in runs.exec_ids() {
            if !engine.is_exec_running(id).await? {
                self.record_run_end(command, id);
            }
        }
        let all = self.unfinished.lock();
        Ok(all.get(command).is_some_and(|one| one.runs.retry_delay().is_some_and(|delay| one.since.elapsed() < delay)))
    }

    fn record_run_start(&self, command: &Command, id: &str) {
        if let Some(unfinished) = self.unfinished.lock().get_mut(command) {
            unfinished.runs.record_start(id);
            unfinished.since = Instant::now();
        }
    }

    fn record_run_end(&self, command: &Command, id: &str) {
        if let Some(unfinished) = self.unfinished.lock().get_mut(command) {
            unfinished.runs.record_end(id);
        }
    }
}

//! Docker checks: a command in a container whose exit code is the result.
//!
//! The Engine API cannot stop a command. While earlier commands of a check still run, the check therefore waits before
//! it starts another one, and twice as long for each of them. A container that recovers is noticed, and one that keeps
//! hanging gets about ten processes in a day.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use agent_core::health::spec::Outcome;
use agent_core::health::text;
use parking_lot::Mutex;
use tokio::time::{Instant, timeout};

use super::critical_outcome;
use super::script::status_of;
use crate::container_engine::{Engine, EngineError};

/// The delay between the starts of two commands while one command hangs.
const FIRST_RETRY_DELAY: Duration = Duration::from_secs(60);

/// The maximum number of checks whose unfinished commands are remembered. Removed checks leave their entry behind.
const CHECKS_MAX: usize = 1024;

/// The command of one check.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Command {
    pub check: String,
    pub container: String,
    pub args: Vec<String>,
}

/// The runs of one command that were not seen to end.
#[derive(Clone)]
struct Unfinished {
    exec_ids: Vec<String>,
    /// When the last run started; `None` once that run has ended.
    last_started: Option<Instant>,
}

/// Runs Docker checks, and remembers the commands that they have left running.
#[derive(Default)]
pub(super) struct DockerProber {
    unfinished: Mutex<BTreeMap<Command, Unfinished>>,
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
        match timeout(limit, self.run(&engine, command, output_bytes_max)).await {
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

    /// Whether the last run still hangs, and the next one is not due yet.
    async fn must_wait(&self, engine: &Engine, command: &Command) -> Result<bool, EngineError> {
        let unfinished = || self.unfinished.lock().get(command).cloned();
        let Some(Unfinished { exec_ids, last_started: Some(_) }) = unfinished() else { return Ok(false) };
        for id in exec_ids {
            if !engine.is_exec_running(&id).await? {
                self.record_end(command, &id);
            }
        }
        let Some(Unfinished { exec_ids, last_started: Some(started) }) = unfinished() else { return Ok(false) };
        Ok(started.elapsed() < retry_delay(exec_ids.len()))
    }

    fn record_start(&self, command: &Command, id: &str) {
        let mut all = self.unfinished.lock();
        let mut exec_ids = all.remove(command).map(|runs| runs.exec_ids).unwrap_or_default();
        exec_ids.push(id.to_owned());
        if all.len() >= CHECKS_MAX
            && let Some(oldest) = all.iter().min_by_key(|(_, runs)| runs.last_started).map(|(oldest, _)| oldest.clone())
        {
            all.remove(&oldest);
        }
        all.insert(command.clone(), Unfinished { exec_ids, last_started: Some(Instant::now()) });
    }

    fn record_end(&self, command: &Command, id: &str) {
        let mut all = self.unfinished.lock();
        let Some(runs) = all.get_mut(command) else { return };
        if runs.exec_ids.last().is_some_and(|last| last == id) {
            runs.last_started = None;
        }
        runs.exec_ids.retain(|other| other != id);
        if runs.exec_ids.is_empty() {
            all.remove(command);
        }
    }
}

/// Returns the delay before another run while `hanging` runs have not ended.
fn retry_delay(hanging: usize) -> Duration {
    FIRST_RETRY_DELAY * (1 << hanging.saturating_sub(1).min(20))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_command_that_always_hangs_is_started_at_most_twenty_times_a_year() {
        assert_eq!(retry_delay(1), Duration::from_secs(60));
        assert!((1..=20).map(retry_delay).sum::<Duration>() > Duration::from_secs(365 * 86_400));
    }
}

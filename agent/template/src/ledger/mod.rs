//! The durable record of what a hub's templates have done on this node.
//!
//! Each step is recorded before it happens, so that the agent can finish or undo the step after a power cut:
//!
//! - Before a template's first write, the ledger records the state of the path, and saves a copy of any existing file.
//!   When the hub no longer assigns the template, the ledger restores that state and runs the template's command once
//!   more.
//! - A command is retried until it has succeeded for the template's current definition and output. Each start is
//!   recorded too, so that a command that terminates the agent is not retried forever.
//!
//! ```text
//! record.rs         one template's record, and the rules
//! store.rs          the records and the copies in the data directory
//! planned_write.rs  the steps before and after a write
//! output.rs         reads back what a template has written
//! removal.rs        the steps for a template that is no longer assigned
//! disk.rs           inspects a path, and returns it to an earlier state
//! ```

mod disk;
mod output;
mod planned_write;
mod record;
mod removal;
mod store;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::fmt;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use agent_monitor_rules::node_status::problem::FILE_LEFT_IN_PLACE_NOTICE;
use agent_runtime::task::{spawn, spawn_blocking};
use agent_runtime::telemetry::Level;
use tokio::sync::{Mutex, watch};
use tokio::task::JoinError;
use tokio::time::{Instant, sleep, timeout};

use super::exec::Exec;
use super::program;
use super::runner::LogCallback;
use super::settings::TemplateSettings;
use super::staging::RenderedOutput;
pub(crate) use planned_write::PlannedWrite;
use record::{CommandRef, TemplateRecord};
pub use removal::CleanupContext;
use store::Store;

/// How long to wait after a command fails before recording the failure.
///
/// A service manager that restarts the agent signals both the agent and the command, and the command may die first. The
/// wait gives the agent time to see its own signal, so that the run counts as interrupted instead of failed.
const FAILURE_RECORDING_DELAY: Duration = Duration::from_millis(500);

/// How long the agent waits for a running command during shutdown. The command may itself be waiting for the agent to
/// exit.
const COMMAND_GRACE_PERIOD: Duration = Duration::from_secs(2);

/// How long to show the notice about a file that could not be reverted.
const UNREVERTED_FILE_NOTICE_DURATION: Duration = Duration::from_secs(600);

/// Once the agent has run for this long, it is assumed not to be in a restart loop.
const RESTART_LOOP_WINDOW: Duration = Duration::from_secs(600);

/// The durable record of the files that a hub's templates write and the commands that they run. Clones share the same
/// state.
#[derive(Clone)]
pub struct Ledger(Arc<LedgerState>);

struct LedgerState {
    store: Arc<Mutex<Store>>,
    /// Ensures that only one template command runs at a time. Also held while the files of removed templates are
    /// reverted.
    command_lock: Mutex<()>,
    /// The destinations for which a command is running.
    running: parking_lot::Mutex<Vec<String>>,
    /// The current problem messages, by destination path. See `Ledger::problems` for what counts as a problem.
    problems: watch::Sender<BTreeMap<String, String>>,
    is_frozen: AtomicBool,
    opened: Instant,
    report: LogCallback,
}

impl PartialEq for Ledger {
    fn eq(&self, other: &Ledger) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }
}

impl fmt::Debug for Ledger {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str("Ledger")
    }
}

impl Ledger {
    /// Loads the ledger. Without a data directory, it lasts only as long as the process.
    pub async fn open(data_dir: Option<PathBuf>, report: LogCallback) -> Ledger {
        let log = Arc::clone(&report);
        let store = match data_dir {
            Some(data_dir) => unwrap_join_result(spawn_blocking(move || Store::open(Some(&data_dir), log)).await).await,
            None => Store::open(None, log),
        };
        let (command_lock, running, problems, is_frozen) = Default::default();
        let store = Arc::new(Mutex::new(store));
        let opened = Instant::now();
        Ledger(Arc::new(LedgerState { store, command_lock, running, problems, is_frozen, opened, report }))
    }

    async fn with_store<T: Send + 'static>(&self, work: impl FnOnce(&mut Store) -> T + Send + 'static) -> T {
        let mut store = Arc::clone(&self.0.store).lock_owned().await;
        let work = move || (work(&mut store), std::mem::take(&mut store.kept_files));
        let (result, kept_files) = unwrap_join_result(spawn_blocking(work).await).await;
        kept_files.iter().for_each(|path| self.report_unreverted_file(path.display().to_string()));
        result
    }

    /// Adds a notice to `problems` about a file that could not be reverted. The notice is removed after
    /// `UNREVERTED_FILE_NOTICE_DURATION`, because the site may have no operator to deal with the file.
    fn report_unreverted_file(&self, path: String) {
        self.set_problem(&path, Some(FILE_LEFT_IN_PLACE_NOTICE));
        let problems = self.0.problems.clone();
        spawn(async move {
            sleep(UNREVERTED_FILE_NOTICE_DURATION).await;
            problems
                .send_modify(|all| all.retain(|known, problem| *known != path || problem != FILE_LEFT_IN_PLACE_NOTICE));
        });
    }

    /// Whether the ledger has no record of any template.
    pub async fn is_empty(&self) -> bool {
        self.0.store.lock().await.records().next().is_none()
    }

    /// Subscribes to the current problem messages, by destination path.
    ///
    /// A problem is a file that could not be reverted, a file that was changed locally, or a failed command of a
    /// removed template. The ordinary errors of running templates are not included.
    pub fn problems(&self) -> watch::Receiver<BTreeMap<String, String>> {
        self.0.problems.subscribe()
    }

    /// Clears the problem messages. Called before the agent starts a new set of templates.
    ///
    /// Notices about files that could not be reverted are kept, and expire on their own.
    pub fn clear_problems(&self) {
        self.0
            .problems
            .send_if_modified(|all| all.extract_if(.., |_, problem| problem != FILE_LEFT_IN_PLACE_NOTICE).count() > 0);
    }

    pub(crate) fn set_problem(&self, destination: &str, problem: Option<&str>) {
        self.0.problems.send_if_modified(|all| match problem {
            Some(problem) => all.insert(destination.to_owned(), problem.to_owned()).as_deref() != Some(problem),
            None => {
                all.get(destination).is_some_and(|known| known != FILE_LEFT_IN_PLACE_NOTICE)
                    && all.remove(destination).is_some()
            }
        });
    }

    /// Records that the agent has begun to stop. No more commands start.
    pub fn begin_shutdown(&self) {
        self.0.is_frozen.store(true, Ordering::SeqCst);
    }

    pub(crate) fn is_shutting_down(&self) -> bool {
        self.0.is_frozen.load(Ordering::SeqCst)
    }

    /// Gives any running command a short time to finish, then records that the agent is stopping in an orderly way.
    pub async fn close(&self) {
        self.begin_shutdown();
        drop(timeout(COMMAND_GRACE_PERIOD, self.0.command_lock.lock()).await);
        self.record_commands_during_shutdown(false).await;
    }

    async fn record_commands_during_shutdown(&self, succeeded: bool) {
        let running = std::mem::take(&mut *self.0.running.lock());
        for destination in running {
            self.with_store(move |store| {
                store.update(&destination, |record| record.run.finish_during_shutdown(succeeded))
            })
            .await;
        }
    }

    /// Records that the rendered output `product` is about to be written to the template's files.
    pub(crate) async fn record_planned_write(
        &self,
        template: TemplateSettings,
        product: Arc<RenderedOutput>,
    ) -> Result<PlannedWrite, String> {
        let is_steady = self.0.opened.elapsed() >= RESTART_LOOP_WINDOW;
        self.with_store(move |store| planned_write::record_planned_write(store, &template, &product, is_steady)).await
    }

    /// Records that the template's files have been written. `claim` is the value that `Ledger::record_planned_write`
    /// returned before the write.
    pub(crate) async fn record_completed_write(
        &self,
        template: TemplateSettings,
        claim: PlannedWrite,
    ) -> Result<(), String> {
        self.with_store(move |store| planned_write::record_completed_write(store, &template, &claim)).await
    }

    /// Records that a template without a command is fully applied: its `check`, if any, has passed, and nothing is left
    /// to run.
    pub(crate) async fn mark_template_applied(&self, destination: String) {
        self.with_store(move |store| store.update(&destination, |record| record.run.finish(true))).await;
    }

    /// Runs a command once, and records the result for each template in `destinations`.
    ///
    /// Several templates can share a command. One of them may have been removed, and be waiting for the command to run
    /// one last time as cleanup. This run also serves as that cleanup.
    ///
    /// Dropping the future does not interrupt the command.
    pub(crate) async fn run_command(&self, name: &str, exec: &Exec, destinations: Vec<String>) -> Result<(), String> {
        let ledger = self.clone();
        let name = name.to_owned();
        let exec = exec.clone();
        unwrap_join_result(spawn(ledger.run_command_and_record_result(name, exec, destinations)).await).await
    }

    async fn run_command_and_record_result(
        self,
        name: String,
        exec: Exec,
        mut destinations: Vec<String>,
    ) -> Result<(), String> {
        let _turn = self.0.command_lock.lock().await;
        if self.is_shutting_down() {
            // The agent is stopping. The command remains pending, and runs after the agent's next start.
            return Ok(());
        }
        let start = move |store: &mut Store| {
            let is_waiting =
                |record: &&TemplateRecord| record.pending_cleanup_command().is_some_and(|owed| owed.name == name);
            destinations.extend(store.records().filter(is_waiting).map(|record| record.destination.clone()));
            destinations.iter().for_each(|destination| store.update(destination, |record| record.run.start()));
            destinations
        };
        let destinations = self.with_store(start).await;
        if destinations.is_empty() {
            return Ok(());
        }
        self.0.running.lock().clone_from(&destinations);
        let result = program::run(&exec, &Vec::new()).await.map_err(|error| error.reason);
        if result.is_err() {
            sleep(FAILURE_RECORDING_DELAY).await;
        }
        if self.is_shutting_down() {
            self.record_commands_during_shutdown(result.is_ok()).await;
            return Ok(());
        }
        for destination in destinations {
            let ledger = self.clone();
            let result = result.clone();
            self.with_store(move |store| ledger.record_result(store, &destination, &result)).await;
        }
        self.0.running.lock().clear();
        result
    }

    fn record_result(&self, store: &mut Store, destination: &str, result: &Result<(), String>) {
        store.update(destination, |record| {
            record.run.finish(result.is_ok());
            record.removal.iter_mut().for_each(|removal| removal.failures += u32::from(result.is_err()));
        });
        let record = store.get(destination);
        let Some(removal) = record.removal else { return };
        let failure =
            result.as_ref().err().map(|reason| format!("the command of the removed template failed: {reason}"));
        failure.iter().for_each(|failure| store.log(Level::Error, &format!("{destination}: {failure}")));
        let is_retried = record.pending_cleanup_command().is_some();
        self.set_problem(destination, failure.as_deref().filter(|_| is_retried && removal.command_worked));
        if !is_retried {
            store.delete_record(destination);
        }
    }

    /// Reverts the files of the templates that the hub no longer assigns to this node. Returns true if nothing needs to
    /// be retried.
    pub async fn revert_removed_templates(&self, assignment: &CleanupContext) -> bool {
        let is_assigned = |record: &TemplateRecord| assignment.destinations.contains(&record.destination);
        if self.is_shutting_down() || self.0.store.lock().await.records().all(is_assigned) {
            return true;
        }
        let _turn = self.0.command_lock.lock().await;
        let ledger = self.clone();
        let assignment = assignment.clone();
        let take_back = move |store: &mut Store| {
            let with_files = store.records().filter(|record| !record.files.is_empty());
            let destinations: Vec<String> = with_files.map(|record| record.destination.clone()).collect();
            let errors = removal::revert_removed_templates(store, &assignment);
            for destination in destinations.iter().filter(|known| !assignment.destinations.contains(*known)) {
                ledger.set_problem(destination, errors.get(destination).map(String::as_str));
            }
            errors.is_empty()
        };
        self.with_store(take_back).await
    }

    /// Runs the commands of removed templates, once their files have been reverted. Returns true if nothing needs to be
    /// retried.
    pub async fn run_cleanup_commands(&self, assignment: &CleanupContext) -> bool {
        for (name, exec) in self.pending_cleanup_commands(assignment).await {
            if !self.is_shutting_down() {
                (self.0.report)(Level::Info, &format!("executing command {name:?} for a removed template"));
                // Ignore the error, because `run_command` has already recorded the failure in the ledger.
                let _ = self.run_command(&name, &exec, Vec::new()).await;
            }
        }
        self.pending_cleanup_commands(assignment).await.is_empty()
    }

    /// Returns the commands that must still run for removed templates. Omits the commands that the site no longer
    /// permits.
    async fn pending_cleanup_commands(&self, assignment: &CleanupContext) -> BTreeMap<String, Exec> {
        let resolve = |CommandRef { name, timeout }: &CommandRef| {
            let command = assignment.commands.get(name)?.clone();
            Some((name.clone(), Exec { command, timeout: *timeout, ..Exec::default() }))
        };
        let store = self.0.store.lock().await;
        let removed = store.records().filter(|record| !assignment.destinations.contains(&record.destination));
        removed.filter_map(TemplateRecord::pending_cleanup_command).filter_map(resolve).collect()
    }

    /// Stops tracking all files and leaves them in place on the node. Used after the site has left its hub.
    pub async fn stop_tracking_files(&self) {
        if self.is_empty().await {
            return;
        }
        let release = |store: &mut Store| {
            let destinations: Vec<String> = store.records().map(|record| record.destination.clone()).collect();
            destinations.iter().for_each(|destination| store.delete_record(destination));
        };
        self.with_store(release).await;
    }
}

/// Returns the output of a joined task, or resumes its panic. Use this only for tasks that are never aborted: for a
/// canceled task, it never returns.
async fn unwrap_join_result<T>(joined: Result<T, JoinError>) -> T {
    match joined {
        Ok(result) => result,
        Err(error) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
        // The runtime is shutting down.
        Err(_) => std::future::pending().await,
    }
}

//! Writes rendered templates to disk and runs the commands of the templates whose files changed.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use agent_monitor_rules::node_status::problem::FILE_RESTORED_NOTICE;
use agent_node_rules::secret::arguments_without_credentials;
use agent_runtime::env::{Clock, SystemClock};
use agent_runtime::task::SpawnBoxed;
use agent_runtime::telemetry::Level;
use tokio::task::JoinSet;
use tokio::time::Instant;

use super::exec::Exec;
use super::failed_command::FailureMark;
use super::group::{FileReplacementResult, TemplateGroups, group_display_name};
use super::program::{self, CommandError};
use super::repairs::FileChangeScanner;
use super::retries::{RetrySchedule, WriteError};
use super::runner::Runner;
use super::staging::{RenderedOutput, describe_template};
use super::writing::{WriteOutcome, write_template};

/// The maximum number of concurrent file writes. Each write blocks on the disk.
const CONCURRENT_WRITES_MAX: usize = 16;

/// When a hub's templates start, no file is written until all of them have rendered. This is the maximum wait.
///
/// Waiting puts all files of a revision in place before any command runs. It also lets a command that several templates
/// share run only once.
const INITIAL_RENDER_WAIT_MAX: Duration = Duration::from_secs(3);

/// Rendered output, by the template's index in `Settings::templates`.
type Outputs = BTreeMap<usize, Arc<RenderedOutput>>;

/// Writes the files of a runner's templates, runs their commands, and retries both after failures.
pub struct Output<'a> {
    runner: &'a Runner,
    /// Whether each template's file has been written or found up to date.
    done: Vec<bool>,
    groups: TemplateGroups,
    retries: RetrySchedule,
    /// The templates whose command has failed in an earlier run. It runs once their files are found up to date.
    owed_commands: BTreeSet<usize>,
    /// The retry schedule of failed file writes, by template index. A template group is listed under its first
    /// template.
    rewrites: RetrySchedule,
    /// The rendered output whose write must be retried, for templates outside groups.
    unwritten: Outputs,
    /// At startup, the output that is held back until all templates have rendered, and the deadline for writing it
    /// anyway. `None` if no output is being held back.
    first_outputs: Option<(Instant, Outputs)>,
    repairs: FileChangeScanner,
}

impl<'a> Output<'a> {
    /// Creates the initial state. If an earlier run was interrupted while it replaced a template group's files,
    /// restores the previous files.
    ///
    /// # Errors
    /// The rollback failed.
    pub async fn new(runner: &'a Runner) -> Result<Output<'a>, String> {
        let done = vec![false; runner.settings.templates.len()];
        let mut retries = RetrySchedule::default();
        // Schedule a retry for each command that failed under the previous runner. Skip templates that come from a hub,
        // because `template.ledger` already retries their commands.
        if let Some(states) = &runner.states {
            for (place, (state, template)) in states.all().iter().zip(&runner.settings.templates).enumerate() {
                retries.record_result(place, state.command_error.is_empty() || template.ledger.is_some());
            }
        }
        let mut owed_commands = BTreeSet::new();
        for (place, template) in runner.settings.templates.iter().enumerate().filter(|_| !runner.is_dry) {
            if let Some(mark) = FailureMark::of_template(template)
                && mark.exists().await
            {
                owed_commands.insert(place);
            }
        }
        let groups = TemplateGroups::new(runner).await?;
        let (rewrites, unwritten, repairs) = Default::default();
        let is_from_hub = runner.settings.templates.iter().any(|template| template.ledger.is_some());
        let first_outputs = is_from_hub.then(|| (Instant::now() + INITIAL_RENDER_WAIT_MAX, Outputs::new()));
        Ok(Output { runner, done, groups, retries, owed_commands, rewrites, unwritten, first_outputs, repairs })
    }

    /// Whether every template has been rendered.
    pub fn is_complete(&self) -> bool {
        self.done.iter().all(|done| *done)
    }

    /// Whether the template at index `place` has been rendered.
    pub fn is_done(&self, place: usize) -> bool {
        self.done[place]
    }

    /// Writes rendered output and runs the commands. For a template in a group, this only starts replacing the group's
    /// files. Returns whether any file changed.
    ///
    /// # Errors
    /// A template with `error_fatal` failed.
    pub async fn write_and_run_commands(&mut self, made: Vec<(usize, RenderedOutput)>) -> Result<bool, String> {
        if self.runner.states.as_ref().is_some_and(|states| states.is_frozen()) {
            self.first_outputs = None;
            return Ok(false);
        }
        // Writes run concurrently, so keep only the latest output of a template that was rendered twice.
        let mut single = BTreeMap::new();
        for (place, product) in made {
            let template = &self.runner.settings.templates[place];
            if self.runner.settings.once && self.done[place] {
                continue;
            }
            self.record_template_rendered(place, &product);
            match template.group.is_empty() || self.runner.is_dry {
                true => _ = single.insert(place, Arc::new(product)),
                false => self.groups.record_output(self.runner, &template.group, place, product),
            }
        }
        let single = self.buffer_initial_outputs(single);
        self.write(single).await
    }

    /// Records a template's error.
    ///
    /// # Errors
    /// Returns the error if the template has `error_fatal` set.
    pub(crate) fn handle_template_error(&self, place: usize, reason: String) -> Result<(), String> {
        if let Some(states) = &self.runner.states {
            states.note(place, |state| (state.error, state.has_result) = (reason.clone(), true));
        }
        self.log_or_propagate_error(place, reason)
    }

    /// Reports a template that is disabled because it was running when the agent crashed. This is never fatal, so that
    /// the other templates keep running.
    pub(crate) fn report_quarantined_template(&self, place: usize, reason: &str) {
        if let Some(states) = &self.runner.states {
            states.note(place, |state| (state.error, state.has_result) = (reason.to_owned(), true));
        }
        (self.runner.report)(Level::Error, reason);
    }

    /// Returns the error if it is fatal for this template, and otherwise logs it.
    fn log_or_propagate_error(&self, place: usize, reason: String) -> Result<(), String> {
        if self.runner.settings.templates[place].error_fatal {
            return Err(reason);
        }
        let destination = &self.runner.settings.templates[place].destination;
        let line = if reason.contains(destination) { reason } else { format!("{reason} (destination {destination})") };
        (self.runner.report)(Level::Error, &line);
        Ok(())
    }

    fn record_template_rendered(&self, place: usize, product: &RenderedOutput) {
        if let Some(states) = &self.runner.states {
            let files = product.planned_files(&self.runner.settings.templates[place]);
            states.set_rendered_files(place, files.map(|file| file.path.into()).collect());
            states.note(place, |state| {
                state.rendered = current_timestamp_text();
                state.waits_for.clear();
            });
        }
    }

    /// Records that a template's file is up to date. `command` is the result of the template's command, if the command
    /// has just run.
    fn record_file_up_to_date(&self, place: usize, command: Option<&Result<(), String>>) {
        if let Some(states) = &self.runner.states {
            states.note(place, |state| {
                if let Some(result) = command {
                    state.command_error = result.clone().err().unwrap_or_default();
                }
                (state.error, state.has_result) = (state.command_error.clone(), true);
            });
        }
    }

    /// Records the result of retrying a template's command. If the template has since failed to render or failed its
    /// check, that newer error is kept.
    fn record_retry_result(&self, place: usize, result: &Result<(), String>) {
        if let Some(states) = &self.runner.states {
            states.note(place, |state| {
                let previous = std::mem::replace(&mut state.command_error, result.clone().err().unwrap_or_default());
                if state.error == previous {
                    state.error = state.command_error.clone();
                }
            });
        }
    }

    fn record_file_changed(&self, place: usize) {
        let template = &self.runner.settings.templates[place];
        (self.runner.report)(Level::Info, &format!("rendered {}", describe_template(template)));
        if let Some(states) = &self.runner.states {
            states.note(place, |state| state.changed = current_timestamp_text());
        }
    }

    /// Takes newly rendered output, and returns the output that can be written now.
    ///
    /// At startup, the output of a hub's templates is held back, so this method returns nothing. It returns all of that
    /// output once every template has rendered or failed, or after [`INITIAL_RENDER_WAIT_MAX`].
    fn buffer_initial_outputs(&mut self, made: Outputs) -> Outputs {
        let Some((deadline, mut gathered)) = self.first_outputs.take() else { return made };
        gathered.extend(made);
        let is_complete = self.runner.states.as_ref().is_none_or(|states| {
            states.all().iter().enumerate().all(|(place, state)| state.has_result || gathered.contains_key(&place))
        });
        if is_complete || deadline <= Instant::now() {
            return gathered;
        }
        self.first_outputs = Some((deadline, gathered));
        Outputs::new()
    }

    async fn write(&mut self, made: Outputs) -> Result<bool, String> {
        let mut changed = Vec::new();
        let mut writing = JoinSet::new();
        let mut waiting = made.into_iter();
        loop {
            while writing.len() < CONCURRENT_WRITES_MAX
                && let Some((place, product)) = waiting.next()
            {
                let template = self.runner.settings.templates[place].clone();
                self.done[place] |= self.runner.is_dry || template.check.is_none();
                if self.runner.is_dry {
                    product.print();
                    continue;
                }
                writing
                    .spawn_boxed(async move { (place, write_template(template, Arc::clone(&product)).await, product) });
            }
            let Some(written) = writing.join_next().await else { break };
            match written.map_err(|error| error.to_string())? {
                (place, Ok(mut written), product) => {
                    written.needs_command |= self.owed_commands.contains(&place);
                    self.record_write(place, product, &written);
                    changed.extend(written.needs_command.then_some(place));
                }
                (place, Err(error), product) => self.record_write_error(place, product, error)?,
            }
        }
        // Run commands in configuration order, not in the order the writes finished.
        changed.sort();
        self.run_commands(&changed).await?;
        Ok(!changed.is_empty())
    }

    fn record_write(&mut self, place: usize, product: Arc<RenderedOutput>, written: &WriteOutcome) {
        self.rewrites.record_result(place, true);
        self.unwritten.remove(&place);
        self.done[place] = true;
        let template = &self.runner.settings.templates[place];
        if let Some(ledger) = &template.ledger {
            self.repairs.watch_files(place, product, written.was_edited);
            if written.was_edited {
                (self.runner.report)(Level::Warn, &format!("{}: {FILE_RESTORED_NOTICE}", template.destination));
                ledger.set_problem(&template.destination, Some(FILE_RESTORED_NOTICE));
            }
        }
        if !written.needs_command {
            self.record_file_up_to_date(place, None);
        }
    }

    fn record_write_error(
        &mut self,
        place: usize,
        product: Arc<RenderedOutput>,
        error: WriteError,
    ) -> Result<(), String> {
        self.rewrites.record_result(place, !error.must_retry);
        match error.must_retry {
            true => self.unwritten.insert(place, product),
            false => self.unwritten.remove(&place),
        };
        let template = describe_template(&self.runner.settings.templates[place]);
        self.handle_template_error(place, format!("error rendering {template}: {}", error.reason))
    }

    /// Restores the files of a hub's templates if they were changed locally, and runs those templates' commands.
    ///
    /// A file gets back the content that was last written to it. A newer render or its check may have failed since
    /// then. That error stays in the template's status, because restoring the older content does not fix it.
    async fn restore_changed_files(&mut self) -> Result<(), String> {
        let runner = self.runner;
        let mut restored = Vec::new();
        let due = self.repairs.scan_for_changes(&runner.settings, |place| self.unwritten.contains_key(&place)).await;
        if runner.states.as_ref().is_some_and(|states| states.is_frozen()) {
            return Ok(());
        }
        for (place, product) in due {
            let template = &runner.settings.templates[place];
            match write_template(template.clone(), Arc::clone(&product)).await {
                Ok(written) => {
                    (runner.report)(Level::Warn, &format!("{}: {FILE_RESTORED_NOTICE}", template.destination));
                    self.record_file_changed(place);
                    restored.extend(written.needs_command.then_some(place));
                }
                Err(error) => self.record_write_error(place, product, WriteError { must_retry: true, ..error })?,
            }
        }
        self.run_and_record_commands(&restored, Self::record_retry_result).await
    }

    /// Runs the commands of templates whose files have changed.
    async fn run_commands(&mut self, changed: &[usize]) -> Result<(), String> {
        changed.iter().for_each(|place| self.record_file_changed(*place));
        self.run_and_record_commands(changed, |output, place, result| {
            output.record_file_up_to_date(place, Some(result))
        })
        .await
    }

    /// Returns when to call [`Output::retry_writes_and_commands`] next.
    pub(crate) fn next_retry(&self) -> Option<Instant> {
        let first_write = self.first_outputs.as_ref().map(|(deadline, _)| *deadline);
        let times =
            [self.retries.next_retry_time(), self.rewrites.next_retry_time(), self.repairs.next_scan(), first_write];
        times.into_iter().flatten().min()
    }

    /// Retries the failed writes and commands whose backoff has elapsed. Also calls `restore_changed_files` to restore
    /// locally changed files. Returns whether a retry changed a file.
    ///
    /// # Errors
    /// A template with `error_fatal` failed, as in [`Output::write_and_run_commands`].
    pub async fn retry_writes_and_commands(&mut self) -> Result<bool, String> {
        let mut single = BTreeMap::new();
        let runner = self.runner;
        let is_frozen = runner.states.as_ref().is_some_and(|states| states.is_frozen());
        for place in self.rewrites.due_templates() {
            // The result of this retry is not known yet, because a group's files are written in the background. Record
            // a failure for now. That moves the next retry into the future, so that it does not start during this one.
            //
            // `is_frozen` means that the runner must not change files anymore. In that case, record a success, which
            // cancels the retry.
            self.rewrites.record_result(place, is_frozen);
            match self.unwritten.remove(&place) {
                _ if is_frozen => {}
                Some(product) => _ = single.insert(place, product),
                None => self.groups.retry_file_replacement(runner, &runner.settings.templates[place].group),
            }
        }
        let is_changed = self.write(single).await?;
        self.run_and_record_commands(&self.retries.due_templates(), Self::record_retry_result).await?;
        self.restore_changed_files().await?;
        Ok(is_changed)
    }

    /// Runs the commands of the templates whose indexes are in `places`, and passes each result to `note`. If one
    /// command fails, the others still run.
    async fn run_and_record_commands(
        &mut self,
        places: &[usize],
        note: fn(&Self, usize, &Result<(), String>),
    ) -> Result<(), String> {
        let runner = self.runner;
        // Run a command only once if several templates share it.
        let mut ran: BTreeMap<&[String], Result<(), CommandError>> = BTreeMap::new();
        let mut outcome = Ok(());
        for place in places {
            let template = &runner.settings.templates[*place];
            if template.ledger.as_ref().is_some_and(|ledger| ledger.is_shutting_down()) {
                // The agent is stopping, so skip the command, and cancel any scheduled retry by passing `true`
                // (success) to `self.retries`. The ledger still has the command as pending, so it runs after the
                // agent's next start.
                self.retries.record_result(*place, true);
                continue;
            }
            let result = match &template.exec {
                None => Ok(()),
                Some(exec) if let Some(result) = ran.get(&exec.command[..]) => result.clone(),
                Some(exec) => {
                    let words = arguments_without_credentials(&exec.command);
                    let command = format!("{words:?} from {}", describe_template(template));
                    (runner.report)(Level::Info, &format!("executing command {command}"));
                    let result = self.run_command(*place, exec, places).await;
                    let result = result.map_err(|error| CommandError {
                        reason: format!("failed to execute command {command}: {}", error.reason),
                        ..error
                    });
                    if let Err(error) = &result {
                        outcome = outcome.and(self.log_or_propagate_error(*place, error.reason.clone()));
                    }
                    ran.insert(&exec.command, result.clone());
                    result
                }
            };
            if let (Some(ledger), None) = (&template.ledger, &template.exec) {
                ledger.mark_template_applied(template.destination.clone()).await;
            }
            if let Some(mark) = FailureMark::of_template(template) {
                mark.update(&result, &runner.report).await;
            }
            self.owed_commands.remove(place);
            let result = result.map_err(|error| error.reason);
            note(self, *place, &result);
            self.retries.record_result(*place, result.is_ok());
        }
        outcome
    }

    /// Runs the command of the template at index `place`.
    ///
    /// Several templates may share one command, which then runs only once. `places` lists all templates whose commands
    /// are due, so that the ledger can record the result for every template that shares this command.
    async fn run_command(&self, place: usize, exec: &Exec, places: &[usize]) -> Result<(), CommandError> {
        let templates = &self.runner.settings.templates;
        let Some(ledger) = &templates[place].ledger else { return program::run(exec, &self.runner.variables).await };
        let sharing = places.iter().map(|place| &templates[*place]);
        let sharing = sharing.filter(|other| other.exec.as_ref().is_some_and(|other| other.command == exec.command));
        let destinations = sharing.map(|template| template.destination.clone()).collect();
        Ok(ledger.run_command(&templates[place].command_name, exec, destinations).await?)
    }

    /// Waits for a group's replacement to succeed or fail. This is cancel-safe.
    pub(crate) async fn wait_for_group_result(&mut self) -> FileReplacementResult {
        self.groups.next_result().await
    }

    /// Handles the result of a group's replacement and runs its commands. Returns whether any file changed.
    ///
    /// # Errors
    /// A template with `error_fatal` failed, as in [`Output::write_and_run_commands`].
    pub(crate) async fn handle_group_result(&mut self, replacement: FileReplacementResult) -> Result<bool, String> {
        let FileReplacementResult { name, places, outcome } = replacement;
        self.rewrites.record_result(places[0], !outcome.as_ref().is_err_and(|error| error.must_retry));
        let is_changed = match outcome {
            Ok(is_changed) => {
                places.iter().for_each(|place| self.done[*place] = true);
                match is_changed || places.iter().any(|place| self.owed_commands.contains(place)) {
                    true => self.run_commands(&places).await?,
                    false => places.iter().for_each(|place| self.record_file_up_to_date(*place, None)),
                }
                is_changed
            }
            Err(WriteError { reason, .. }) => {
                self.handle_template_error(places[0], format!("{}: {reason}", group_display_name(&name)))?;
                false
            }
        };
        // Start the group's next replacement only after the commands have finished, because the commands read the
        // group's files.
        self.groups.start_file_replacement_if_ready(self.runner, &name);
        Ok(is_changed)
    }

    /// Stops the groups' tasks.
    pub async fn stop(self) {
        self.groups.stop().await;
    }
}

fn current_timestamp_text() -> String {
    let ms = i64::try_from(SystemClock.wall_ms()).unwrap_or(i64::MAX);
    agent_compat::go::format_time(ms, "2006-01-02T15:04:05.000Z07:00")
}

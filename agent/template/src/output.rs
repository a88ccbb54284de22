//! Writes rendered templates to disk and runs the commands of the templates whose files changed.

use std::collections::BTreeMap;
use std::sync::Arc;

use agent_core::digest::Digest;
use agent_runtime::env::{Clock, SystemClock};
use agent_runtime::telemetry::Level;
use tokio::task::{JoinSet, spawn_blocking};
use tokio::time::Instant;

use super::group::{Groups, ReplacementResult, group_display_name};
use super::program;
use super::receipts;
use super::retries::{Retries, is_temporary_write_error};
use super::runner::Runner;
use super::settings::TemplateSettings;
use super::staging::{
    RenderedOutput, check_file, check_staged, describe_template, stage_destination_files, write, write_extra_files,
};

/// The maximum number of concurrent file writes. Each write blocks on the disk.
const CONCURRENT_WRITES_MAX: usize = 16;

/// The write and command state of a session's templates.
pub struct Output<'a> {
    runner: &'a Runner,
    /// Whether each template's file has been written or found up to date.
    done: Vec<bool>,
    groups: Groups,
    retries: Retries,
    /// The writes to retry. A group's write is tracked under its first template.
    rewrites: Retries,
    /// The rendered output whose write must be retried, for templates outside groups.
    unwritten: BTreeMap<usize, Arc<RenderedOutput>>,
    /// The receipts of files that are in place, but whose command has not succeeded yet.
    pending_receipts: BTreeMap<usize, Digest>,
}

impl<'a> Output<'a> {
    /// Creates the initial state, rolling back any group replacement that an earlier run left unfinished.
    ///
    /// # Errors
    /// The rollback failed.
    pub async fn new(runner: &'a Runner) -> Result<Output<'a>, String> {
        let done = vec![false; runner.settings.templates.len()];
        let mut retries = Retries::default();
        // A command that failed under the previous runner must still be retried. If the template uses receipts, the
        // missing receipt already causes that retry.
        if let Some(states) = &runner.states {
            for (place, (state, template)) in states.all().iter().zip(&runner.settings.templates).enumerate() {
                retries.record(place, state.command_error.is_empty() || template.receipts.is_some());
            }
        }
        let (groups, (rewrites, unwritten, pending_receipts)) = (Groups::new(runner).await?, Default::default());
        Ok(Output { runner, done, groups, retries, rewrites, unwritten, pending_receipts })
    }

    /// Whether every template has been rendered.
    pub fn is_complete(&self) -> bool {
        self.done.iter().all(|done| *done)
    }

    /// Writes rendered output and runs the commands. For a template in a group, this only starts replacing the group's
    /// files. Returns whether any file changed.
    ///
    /// # Errors
    /// A template with `error_fatal` failed.
    pub async fn write_and_run_commands(&mut self, made: Vec<(usize, RenderedOutput)>) -> Result<bool, String> {
        if self.runner.states.as_ref().is_some_and(|states| states.is_frozen()) {
            return Ok(false);
        }
        // Writes run concurrently, so keep only the latest output of a template that was rendered twice.
        let mut single = BTreeMap::new();
        for (place, product) in made {
            let template = &self.runner.settings.templates[place];
            if self.runner.settings.once && self.done[place] {
                continue;
            }
            self.record_rendered(place);
            match template.group.is_empty() || self.runner.is_dry {
                true => _ = single.insert(place, Arc::new(product)),
                false => self.groups.record_output(self.runner, &template.group, place, product),
            }
        }
        self.write(single).await
    }

    /// Records a template's error.
    ///
    /// # Errors
    /// Returns the error if the template has `error_fatal` set.
    pub(crate) fn record_template_error(&self, place: usize, reason: String) -> Result<(), String> {
        if let Some(states) = &self.runner.states {
            states.note(place, |state| (state.error, state.has_result) = (reason.clone(), true));
        }
        self.return_if_fatal_or_log(place, reason)
    }

    /// Reports a quarantined template. This is never fatal, so that the other templates keep running.
    pub(crate) fn report_quarantined(&self, place: usize, reason: &str) {
        if let Some(states) = &self.runner.states {
            states.note(place, |state| (state.error, state.has_result) = (reason.to_owned(), true));
        }
        (self.runner.report)(Level::Error, reason);
    }

    /// Returns the error if it is fatal for this template, and otherwise logs it.
    fn return_if_fatal_or_log(&self, place: usize, reason: String) -> Result<(), String> {
        if self.runner.settings.templates[place].error_fatal {
            return Err(reason);
        }
        (self.runner.report)(Level::Error, &reason);
        Ok(())
    }

    fn record_rendered(&self, place: usize) {
        if let Some(states) = &self.runner.states {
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

    /// Records the result of a retry, without overwriting the error of a later render or check.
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

    async fn write(&mut self, made: BTreeMap<usize, Arc<RenderedOutput>>) -> Result<bool, String> {
        let mut changed = Vec::new();
        let mut writing: JoinSet<(usize, Result<bool, String>)> = JoinSet::new();
        let templates = &self.runner.settings.templates;
        let owed = made
            .iter()
            .filter_map(|(place, product)| Some((*place, receipts::pending_receipt(&templates[*place], product)?)));
        let owed: BTreeMap<_, _> = owed.collect();
        self.pending_receipts.retain(|place, _| !made.contains_key(place));
        self.unwritten.extend(made.clone());
        let mut waiting = made.into_iter();
        loop {
            while writing.len() < CONCURRENT_WRITES_MAX
                && let Some((place, product)) = waiting.next()
            {
                let template = self.runner.settings.templates[place].clone();
                match self.runner.is_dry {
                    true => product.print(),
                    false if template.check.is_some() => {
                        let is_owed = owed.contains_key(&place);
                        writing.spawn(async move { (place, write_with_check(template, product, is_owed).await) });
                        continue;
                    }
                    false => _ = writing.spawn_blocking(move || (place, write(&template, &product))),
                }
                self.done[place] = true;
            }
            let Some(written) = writing.join_next().await else { break };
            let (place, written) = written.map_err(|error| error.to_string())?;
            let must_retry = written.as_ref().is_err_and(|reason| is_temporary_write_error(reason));
            self.rewrites.record(place, !must_retry);
            if !must_retry {
                self.unwritten.remove(&place);
            }
            match written {
                Ok(is_changed) => {
                    self.done[place] = true;
                    match is_changed || owed.contains_key(&place) {
                        true => changed.push(place),
                        false => self.record_file_up_to_date(place, None),
                    }
                }
                Err(reason) => {
                    let template = &self.runner.settings.templates[place];
                    self.record_template_error(
                        place,
                        format!("error rendering {}: {reason}", describe_template(template)),
                    )?;
                }
            }
        }
        // Run commands in configuration order, not in the order the writes finished.
        changed.sort();
        self.pending_receipts.extend(owed.into_iter().filter(|(place, _)| changed.contains(place)));
        self.run_commands(&changed).await?;
        Ok(!changed.is_empty())
    }

    /// Runs the commands of templates whose files have changed.
    async fn run_commands(&mut self, changed: &[usize]) -> Result<(), String> {
        changed.iter().for_each(|place| self.record_file_changed(*place));
        self.run_and_record_commands(changed, |output, place, result| {
            output.record_file_up_to_date(place, Some(result))
        })
        .await
    }

    /// Returns when to call [`Output::retry`] next.
    pub(crate) fn next_retry(&self) -> Option<Instant> {
        self.retries.next_retry_time().into_iter().chain(self.rewrites.next_retry_time()).min()
    }

    /// Retries the failed writes and commands whose backoff has elapsed. Returns whether any file changed.
    ///
    /// # Errors
    /// As [`Output::write_and_run_commands`].
    pub async fn retry(&mut self) -> Result<bool, String> {
        let (mut single, runner) = (BTreeMap::new(), self.runner);
        let is_frozen = runner.states.as_ref().is_some_and(|states| states.is_frozen());
        for place in self.rewrites.due_templates() {
            // Record the attempt now, so that a group's asynchronous write does not become due again while it runs.
            self.rewrites.record(place, is_frozen);
            match self.unwritten.remove(&place) {
                _ if is_frozen => {}
                Some(product) => _ = single.insert(place, product),
                None => self.groups.retry_replacement(runner, &runner.settings.templates[place].group),
            }
        }
        let is_changed = self.write(single).await?;
        self.run_and_record_commands(&self.retries.due_templates(), Self::record_retry_result).await?;
        Ok(is_changed)
    }

    /// Runs the commands of these templates. A failure does not prevent the remaining commands.
    async fn run_and_record_commands(
        &mut self,
        places: &[usize],
        note: fn(&Self, usize, &Result<(), String>),
    ) -> Result<(), String> {
        let runner = self.runner;
        // Run a command only once if several templates share it.
        let mut ran: BTreeMap<&[String], Result<(), String>> = BTreeMap::new();
        let mut outcome = Ok(());
        for place in places {
            let template = &runner.settings.templates[*place];
            let result = match &template.exec {
                None => Ok(()),
                Some(exec) if let Some(result) = ran.get(&exec.command[..]) => result.clone(),
                Some(exec) => {
                    let command = format!("{:?} from {}", exec.command, describe_template(template));
                    (runner.report)(Level::Info, &format!("executing command {command}"));
                    let result = program::run(exec, &runner.variables).await;
                    let result = result.map_err(|reason| format!("failed to execute command {command}: {reason}"));
                    outcome = outcome.and(result.clone().or_else(|reason| self.return_if_fatal_or_log(*place, reason)));
                    ran.insert(&exec.command, result.clone());
                    result
                }
            };
            if result.is_ok()
                && let Some(receipt) = self.pending_receipts.remove(place)
            {
                receipts::record_receipt(template, receipt);
            }
            note(self, *place, &result);
            self.retries.record(*place, result.is_ok());
        }
        outcome
    }

    /// Waits for a group's replacement to succeed or fail. This is cancel-safe.
    pub(crate) async fn next_group_replacement(&mut self) -> ReplacementResult {
        self.groups.next().await
    }

    /// Handles the result of a group's replacement and runs its commands. Returns whether any file changed.
    ///
    /// # Errors
    /// As [`Output::write_and_run_commands`].
    pub(crate) async fn finish_group_replacement(&mut self, replacement: ReplacementResult) -> Result<bool, String> {
        let ReplacementResult { name, places, outcome } = replacement;
        self.rewrites.record(places[0], !outcome.as_ref().is_err_and(|reason| is_temporary_write_error(reason)));
        let is_changed = match outcome {
            Ok(is_changed) => {
                places.iter().for_each(|place| self.done[*place] = true);
                match is_changed {
                    true => self.run_commands(&places).await?,
                    false => places.iter().for_each(|place| self.record_file_up_to_date(*place, None)),
                }
                is_changed
            }
            Err(reason) => {
                self.record_template_error(places[0], format!("{}: {reason}", group_display_name(&name)))?;
                false
            }
        };
        // Resume only now, because the commands read the group's files.
        self.groups.start_replacement_if_ready(self.runner, &name);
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

/// Replaces a template's file once its check passes. Returns whether any file changed. If `is_owed` is set, the check
/// also runs on an unchanged file.
async fn write_with_check(
    template: TemplateSettings,
    product: Arc<RenderedOutput>,
    is_owed: bool,
) -> Result<bool, String> {
    let (check, destination) = (template.check.clone().unwrap_or_default(), template.destination.clone());
    let staged = spawn_blocking(move || {
        Ok::<_, String>((write_extra_files(&template, &product)?, stage_destination_files(&template, &product)?))
    });
    let (mut changed, staged) = staged.await.map_err(|error| error.to_string())??;
    if is_owed && staged.is_empty() {
        check_file(&check, &destination, &destination).await?;
    }
    for file in staged {
        check_staged(&check, &file).await?;
        spawn_blocking(move || file.install()).await.map_err(|error| error.to_string())??;
        changed = true;
    }
    Ok(changed)
}

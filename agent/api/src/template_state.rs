//! The status of an agent's templates, as `/v1/agent/templates` reports it.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};

use agent_monitor_rules::doctor::TemplateReadFailure;
use parking_lot::Mutex;
use serde::Serialize;
use tokio::sync::watch;

/// The last error of a dependency that keeps failing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DataError {
    /// The kind of failure.
    pub fault: TemplateReadFailure,
    /// The error text, in the form `dependency: cause`. Contains no secrets.
    pub message: String,
}

/// The status of one template.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct TemplateState {
    /// The template file, or the plugin that renders the output.
    pub source: String,
    /// The output file.
    pub destination: String,
    /// When the template was last rendered; empty before the first rendering.
    pub rendered: String,
    /// When the output file was last changed by rendering the template.
    pub changed: String,
    /// The data that the template needs and does not have yet.
    pub waits_for: Vec<String>,
    /// Whether some of the data in `waits_for` is in Vault.
    #[serde(skip)]
    pub waits_for_vault: bool,
    /// Why some of the template's data cannot be read. The output file may be missing or outdated.
    #[serde(skip)]
    pub data_error: Option<DataError>,
    /// Why the last rendering or the last command failed; empty if both succeeded.
    pub error: String,
    /// Why the last command failed. Only a successful retry clears this error; a rendering that changes nothing does
    /// not.
    #[serde(skip)]
    pub command_error: String,
    /// Whether the current template runner has finished an attempt to write the file and run the template's command. A
    /// failed attempt also counts.
    #[serde(skip)]
    pub has_result: bool,
}

impl TemplateState {
    /// The errors of the template and of its data; empty if there are none.
    pub fn all_errors(&self) -> String {
        match &self.data_error {
            None => self.error.clone(),
            Some(data) if self.error.is_empty() => data.message.clone(),
            Some(data) => format!("{}; {}", self.error, data.message),
        }
    }

    /// Returns the template error that a site reports to its hub.
    ///
    /// Errors caused by an outage are omitted, because they are not the fault of the revision being rolled out. Such an
    /// error stays set until the next retry. Reporting it could therefore fail a rollout even after the outage has
    /// ended.
    pub fn site_problem(&self) -> Option<&str> {
        let denial = self.data_error.as_ref().filter(|data| data.fault == TemplateReadFailure::Denied);
        Some(self.error.as_str()).filter(|error| !error.is_empty()).or(denial.map(|data| data.message.as_str()))
    }

    /// Whether the current template runner has finished an attempt to write the file and run the template's command. If
    /// so, [`TemplateState::error`] describes the outcome.
    pub fn is_settled(&self) -> bool {
        self.has_result
    }
}

/// The status of a runner's templates, in the order of its configuration.
#[derive(Debug, Default)]
pub struct TemplateStates {
    states: watch::Sender<Vec<TemplateState>>,
    /// The files of each template's last output.
    files: Mutex<BTreeMap<usize, Vec<PathBuf>>>,
    is_frozen: AtomicBool,
}

impl TemplateStates {
    /// Replaces all states.
    pub fn replace(&self, states: Vec<TemplateState>) {
        self.states.send_replace(states);
        self.files.lock().clear();
    }

    /// Resets the list of templates to the given `(source, destination)` pairs when a runner starts. Each template
    /// keeps its previous error until it succeeds, so that a fatal error stays visible across restarts of the runner.
    pub fn begin(&self, templates: impl Iterator<Item = (String, String)>) {
        self.files.lock().clear();
        self.states.send_modify(|states| {
            let state = |(source, destination): (String, String)| {
                let known = states.iter().find(|known| known.source == source && known.destination == destination);
                known.cloned().unwrap_or(TemplateState { source, destination, ..TemplateState::default() })
            };
            *states = templates.map(state).map(|state| TemplateState { data_error: None, ..state }).collect();
        });
    }

    /// Marks every template as not yet processed, by clearing `has_result`. Called before a template runner starts with
    /// new settings. The runner sets the flag again once it has tried to write the template's file and run its command.
    ///
    /// Also clears each `data_error`. Earlier rendering and command errors stay visible.
    pub fn unsettle(&self) {
        self.states.send_modify(|states| {
            states.iter_mut().for_each(|state| (state.has_result, state.data_error) = (false, None))
        });
    }

    /// Sets or clears the `data_error` of templates. Each item of `errors` identifies a template by its index in the
    /// list.
    pub fn set_data_errors<'a>(&self, errors: impl IntoIterator<Item = (usize, Option<&'a DataError>)>) {
        self.states.send_if_modified(|states| {
            let mut is_changed = false;
            for (place, error) in errors {
                if let Some(state) = states.get_mut(place).filter(|state| state.data_error.as_ref() != error) {
                    (state.data_error, is_changed) = (error.cloned(), true);
                }
            }
            is_changed
        });
    }

    /// Records the files that the template at position `place` has rendered.
    #[doc(hidden)]
    pub fn set_rendered_files(&self, place: usize, files: Vec<PathBuf>) {
        self.files.lock().insert(place, files);
    }

    /// Returns the files that all templates have rendered.
    #[doc(hidden)]
    pub fn rendered_files(&self) -> Vec<PathBuf> {
        self.files.lock().values().flatten().cloned().collect()
    }

    /// Records that the template runner stopped. `reason` becomes the error of each template that has no result yet.
    ///
    /// If all templates have succeeded, `reason` becomes the error of the first template instead, so that the status
    /// still shows why the runner stopped.
    pub fn stopped(&self, reason: &str) {
        self.states.send_modify(|states| {
            let is_unexplained = states.iter().all(|state| state.has_result && state.error.is_empty());
            for (place, state) in states.iter_mut().enumerate() {
                if !state.has_result || is_unexplained && place == 0 {
                    (state.error, state.has_result) = (reason.to_owned(), true);
                }
            }
        });
    }

    /// Tells the template runner to stop changing files. The runner's child process keeps running.
    pub fn freeze(&self) {
        self.is_frozen.store(true, Ordering::SeqCst);
    }

    /// Whether [`TemplateStates::freeze`] has been called.
    pub fn is_frozen(&self) -> bool {
        self.is_frozen.load(Ordering::SeqCst)
    }

    /// Applies `change` to the state of the template at position `place`.
    pub fn note(&self, place: usize, change: impl FnOnce(&mut TemplateState)) {
        self.states.send_if_modified(|states| states.get_mut(place).map(change).is_some());
    }

    /// Locks and returns all states.
    pub fn all(&self) -> watch::Ref<'_, Vec<TemplateState>> {
        self.states.borrow()
    }

    /// Returns a receiver that is notified of each later change.
    pub fn changes(&self) -> watch::Receiver<Vec<TemplateState>> {
        self.states.subscribe()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_site_does_not_report_template_errors_caused_by_an_outage() {
        for (fault, expected) in [
            (TemplateReadFailure::Denied, Some("cause")),
            (TemplateReadFailure::Unavailable, None),
            (TemplateReadFailure::Vault, None),
        ] {
            let data_error = Some(DataError { fault, message: "cause".to_owned() });
            let state = TemplateState { data_error, ..TemplateState::default() };
            assert_eq!((state.site_problem(), state.all_errors().as_str()), (expected, "cause"));
        }
    }
}

//! The status of an agent's templates, as `/v1/agent/templates` reports it.

use std::sync::atomic::{AtomicBool, Ordering};

use serde::Serialize;
use tokio::sync::watch;

/// The status of one template.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct TemplateState {
    /// The file with the template, or the plugin that renders.
    pub source: String,
    /// The output file.
    pub destination: String,
    /// When it was last rendered; empty before the first time.
    pub rendered: String,
    /// When a rendering last changed its file.
    pub changed: String,
    /// The data that it needs and does not have yet.
    pub waits_for: Vec<String>,
    /// Why the last rendering or the last command failed; empty if both succeeded.
    pub error: String,
    /// Why the last command failed. The error outlives renderings that change nothing, until a retry succeeds.
    #[serde(skip)]
    pub command_error: String,
    /// Whether the current runner has written the file and run its command, or has failed to.
    #[serde(skip)]
    pub has_result: bool,
}

impl TemplateState {
    /// Whether [`TemplateState::error`] describes a complete attempt of the current runner.
    pub fn is_settled(&self) -> bool {
        self.has_result
    }
}

/// The status of a runner's templates, in the order of its configuration.
#[derive(Debug, Default)]
pub struct TemplateStates {
    states: watch::Sender<Vec<TemplateState>>,
    is_frozen: AtomicBool,
}

impl TemplateStates {
    /// Replaces all states.
    pub fn replace(&self, states: Vec<TemplateState>) {
        self.states.send_replace(states);
    }

    /// Starts a run of the templates with these sources and destinations. A template keeps its error until it succeeds,
    /// because a runner restarts after a fatal error.
    pub fn begin(&self, templates: impl Iterator<Item = (String, String)>) {
        self.states.send_modify(|states| {
            let state = |(source, destination): (String, String)| {
                let known = states.iter().find(|known| known.source == source && known.destination == destination);
                known.cloned().unwrap_or(TemplateState { source, destination, ..TemplateState::default() })
            };
            *states = templates.map(state).collect();
        });
    }

    /// Marks all templates as not settled, before a runner with new settings starts. Their errors stay.
    pub fn unsettle(&self) {
        self.states.send_modify(|states| states.iter_mut().for_each(|state| state.has_result = false));
    }

    /// Records the error that stopped a runner, for each template that has no result. If all have one and none has an
    /// error, the first gets it.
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

    /// Makes the runner leave all files as they are from now on. Its child process keeps running.
    pub fn freeze(&self) {
        self.is_frozen.store(true, Ordering::SeqCst);
    }

    /// Whether [`TemplateStates::freeze`] has been called.
    pub fn is_frozen(&self) -> bool {
        self.is_frozen.load(Ordering::SeqCst)
    }

    /// Changes one state.
    pub fn note(&self, place: usize, change: impl FnOnce(&mut TemplateState)) {
        self.states.send_if_modified(|states| states.get_mut(place).map(change).is_some());
    }

    /// Locks and returns all states.
    pub fn all(&self) -> watch::Ref<'_, Vec<TemplateState>> {
        self.states.borrow()
    }

    /// Signals each later change.
    pub fn changes(&self) -> watch::Receiver<Vec<TemplateState>> {
        self.states.subscribe()
    }
}

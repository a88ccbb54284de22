//! The status of an agent's templates, as `/v1/agent/templates` reports it.

use std::sync::{Mutex, MutexGuard, PoisonError};

use serde::Serialize;

/// How a template does, as clients see it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct TemplateState {
    /// The file with the template, or the plugin that renders.
    pub source: String,
    /// Where it goes.
    pub destination: String,
    /// When it was rendered last; empty before the first time.
    pub rendered: String,
    /// When its file last changed by that.
    pub changed: String,
    /// What it reads and is not known, as messages call it.
    pub waits_for: Vec<String>,
    /// What went wrong the last time; empty when nothing did.
    pub error: String,
}

/// How the templates of an agent do, in the order of its configuration.
#[derive(Debug, Default)]
pub struct TemplateStates(Mutex<Vec<TemplateState>>);

impl TemplateStates {
    /// Begins with these.
    pub fn replace(&self, states: Vec<TemplateState>) {
        *self.all() = states;
    }

    /// Changes one.
    pub fn note(&self, place: usize, change: impl FnOnce(&mut TemplateState)) {
        if let Some(state) = self.all().get_mut(place) {
            change(state);
        }
    }

    /// Locks and returns all states.
    pub fn all(&self) -> MutexGuard<'_, Vec<TemplateState>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

//! The state between runs, which holds the script's own value and its positions in log files.

use std::cell::RefCell;

use lictor_plugin::lasting_state::{self, Saved};
use lictor_plugin::{Result, progress, state};
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;

use crate::log_file::Cursor;

/// The maximum number of logs per script, whose cursors must fit into the saved state.
pub const LOGS_MAX: usize = 32;

thread_local! {
    /// The state for the next run if this one is stopped. It starts as the state that this run has received.
    static FALLBACK: RefCell<Option<SavedState>> = RefCell::default();
}

#[derive(Clone, Default, Serialize, Deserialize)]
pub struct SavedState {
    /// The position in each log file, least recently read first.
    #[serde(rename = "lictor:cursors")]
    cursors: Vec<(String, Cursor)>,
    pub value: Option<Box<RawValue>>,
    /// Whether the agent has lost the cursors of earlier runs.
    #[serde(skip)]
    pub has_lost_cursors: bool,
}

impl SavedState {
    pub fn load() -> Result<SavedState> {
        let mut saved: SavedState = match state::load::<Box<RawValue>>()? {
            Some(json) if json.get().starts_with(r#"{"lictor:cursors":"#) => serde_json::from_str(json.get())?,
            value => SavedState { value, ..SavedState::default() },
        };
        match lasting_state::load()? {
            Saved::Value(cursors) if saved.cursors.is_empty() => saved.cursors = cursors,
            lasting => saved.has_lost_cursors = matches!(lasting, Saved::Lost),
        }
        FALLBACK.with_borrow_mut(|fallback| _ = fallback.get_or_insert_with(|| saved.clone()));
        Ok(saved)
    }

    pub fn cursor(&self, path: &str) -> Option<Cursor> {
        self.cursors.iter().find(|(known, _)| known == path).map(|(_, cursor)| *cursor)
    }

    pub fn set_cursor(&mut self, path: &str, cursor: Cursor) -> &SavedState {
        self.cursors.retain(|(known, _)| known != path);
        self.cursors.push((path.to_owned(), cursor));
        self.cursors.drain(..self.cursors.len().saturating_sub(LOGS_MAX));
        self
    }

    /// Sets the cursor for the next run in case this one exceeds a limit.
    pub fn set_fallback_cursor(path: &str, cursor: Cursor) -> Result<()> {
        Ok(FALLBACK
            .with_borrow_mut(|it| progress::set_fallback_state(it.get_or_insert_default().set_cursor(path, cursor)))?)
    }

    /// A script that reads no log has the whole size limit for its value.
    pub fn save(&self) -> Result<()> {
        if self.cursors.is_empty() {
            return Ok(state::save(&self.value)?);
        }
        Ok(state::save(self).and_then(|()| lasting_state::save(&self.cursors))?)
    }
}

//! The state between runs, which holds the script's own value and its positions in log files.

use lictor_plugin::{Result, state};
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;

use crate::log_file::Cursor;

#[derive(Default, Serialize, Deserialize)]
pub struct SavedState {
    /// The position in each log file, least recently read first.
    #[serde(rename = "lictor:cursors")]
    pub cursors: Vec<(String, Cursor)>,
    pub value: Option<Box<RawValue>>,
}

impl SavedState {
    pub fn load() -> Result<SavedState> {
        match state::load::<Box<RawValue>>()? {
            Some(json) if json.get().starts_with(r#"{"lictor:cursors":"#) => Ok(serde_json::from_str(json.get())?),
            value => Ok(SavedState { cursors: Vec::new(), value }),
        }
    }

    /// A script that reads no log has the whole size limit for its value.
    pub fn save(&self) -> Result<()> {
        Ok(if self.cursors.is_empty() { state::save(&self.value) } else { state::save(self) }?)
    }
}

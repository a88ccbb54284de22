//! Keeps a check's state from one `plugin run` to the next, in a file that only this user can read.
//!
//! Without it every run would be the first, and a check that compares with its previous run could never fail.

use std::io;
use std::path::PathBuf;

use agent_cli::command::Invocation;
use agent_compat::go::format_io_error;
use agent_core::digest::Digest;
use agent_runtime::durable_file;
use agent_wasm::{CheckState, Plugin};

use super::code_cache;

/// The name of the check in the plugin's log lines and saved state.
pub(super) const SUBJECT: &str = "run";

/// The file for one plugin and config.
pub(super) struct StateFile(PathBuf);

impl StateFile {
    /// Gives `plugin` the state of the previous run.
    pub(super) fn open(call: &Invocation, plugin: &Plugin, config: &str) -> Result<StateFile, String> {
        let directory = code_cache::prepare_state_directory(call.variable)
            .ok_or("-allow-state needs a private directory: set XDG_STATE_HOME to one that only this user can write")?;
        let owner = format!("{:?} {config}", plugin.description().name);
        let path = directory.join(Digest::of(owner.as_bytes()).hex());
        let state = match durable_file::read_bounded(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => CheckState::default(),
            Err(error) => return Err(format!("could not read {}: {}", path.display(), format_io_error(&error))),
            Ok(bytes) => serde_json::from_slice(&bytes).unwrap_or_else(|_| CheckState::lost()),
        };
        plugin.restore_check_state(SUBJECT, config, state);
        Ok(StateFile(path))
    }

    pub(super) fn save(self, plugin: &Plugin, config: &str) -> Result<(), String> {
        let bytes = serde_json::to_vec(&plugin.check_state(SUBJECT, config)).expect("the state has only bytes");
        durable_file::replace_secret(&self.0, &bytes)
            .map_err(|error| format!("could not save the state in {}: {}", self.0.display(), format_io_error(&error)))
    }
}

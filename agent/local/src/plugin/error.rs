//! The reasons that a declared plugin cannot run, or that a run fails.

/// Why a plugin run produced no result.
///
/// Messages that may quote a config or the plugin's output are stored as plain strings, so that secrets can be removed
/// from them.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RunError {
    /// The agent has no version of the plugin to run.
    #[error(transparent)]
    Unavailable(#[from] PluginUnavailableError),
    /// The run did not start: the plugin is of the wrong kind, the config is invalid, or a secret cannot be read.
    #[error("{0}")]
    NotStarted(String),
    /// The plugin reported an error, crashed or exceeded a limit.
    #[error("{0}")]
    Failed(String),
}

impl RunError {
    /// Applies `redact` to a message that may contain secrets.
    pub(super) fn redacted(self, redact: impl FnOnce(&str) -> String) -> RunError {
        match self {
            RunError::Unavailable(_) => self,
            RunError::NotStarted(message) => RunError::NotStarted(redact(&message)),
            RunError::Failed(message) => RunError::Failed(redact(&message)),
        }
    }
}

/// Why a plugin has no active version.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the message documents the fields")]
pub enum PluginUnavailableError {
    /// The agent has no `plugin` block with this name.
    #[error("plugin {name:?} is not declared on this agent: add a plugin block to its configuration")]
    NotDeclared { name: String },
    /// The plugin is declared, but no version has been loaded.
    #[error("plugin {name:?} is not loaded: {reason}")]
    NotLoaded { name: String, reason: String },
}

/// Why the desired version of a plugin did not become active.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ActivationError {
    /// The version was rejected. Holds the reason.
    #[error("{0}")]
    Rejected(String),
    /// The plugin's source could not be read. Holds the reason.
    #[error("{0}")]
    UnreadableSource(String),
}

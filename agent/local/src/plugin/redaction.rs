//! Removes the secrets that a plugin has received from its results and its log lines.

use std::sync::Arc;

use agent_core::secret::Redactor;
use agent_wasm::Grants;

tokio::task_local! {
    /// The secrets of the run on this task. A plugin logs from within its run.
    static CURRENT: Arc<Redactor>;
}

/// The secrets of one run.
pub(super) struct RunSecrets(Arc<Redactor>);

impl RunSecrets {
    /// Adds the credentials in a run's config and environment to those that `redactor` knows.
    pub(super) fn new(mut redactor: Redactor, grants: &Grants, config: &str) -> RunSecrets {
        redactor.add_document(config);
        for name in &grants.environment {
            let Ok(value) = std::env::var(name) else { continue };
            // A config names the variable in a field such as `password_env`.
            if config.contains(&format!("_env\":\"{name}\"")) {
                redactor.add(&value);
            }
            redactor.add_named(name, &value);
        }
        RunSecrets(Arc::new(redactor))
    }

    /// Runs a plugin, and redacts the lines that it logs.
    pub(super) async fn around<T>(&self, run: impl Future<Output = T>) -> T {
        CURRENT.scope(Arc::clone(&self.0), run).await
    }

    /// The output of a check, which the host has truncated to `bytes_max`, without the fragments of secrets.
    pub(super) fn without_fragments(&self, output: String, bytes_max: u64) -> String {
        self.0.without_fragments(output, usize::try_from(bytes_max).unwrap_or(usize::MAX))
    }

    pub(super) fn redact(&self, text: impl ToString) -> String {
        self.0.apply(text.to_string())
    }
}

/// A log line without the secrets of the current run.
pub(super) fn log_line(message: &str) -> String {
    CURRENT.try_with(|redactor| redactor.apply(message.to_owned())).unwrap_or_else(|_| message.to_owned())
}

//! Forwards the log lines of plugins to the agent's log.

use agent_wasm::{LogLevel, LogLine, PluginLog};

/// A plugin log that forwards each line to the agent's log.
pub(super) struct TracingPluginLog;

impl PluginLog for TracingPluginLog {
    fn line(&self, line: &LogLine<'_>) {
        let LogLine { plugin, subject: check, level, message } = *line;
        let message = super::redaction::redact_log_line(message);
        match level {
            LogLevel::Trace => agent_core::trace!(plugin, check, "{message}"),
            LogLevel::Debug => tracing::debug!(plugin, check, "{message}"),
            LogLevel::Info => tracing::info!(plugin, check, "{message}"),
            LogLevel::Warn => tracing::warn!(plugin, check, "{message}"),
            LogLevel::Error => tracing::error!(plugin, check, "{message}"),
        }
    }
}

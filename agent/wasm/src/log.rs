//! The trait through which plugin output is logged, so that this crate needs no logger.

/// Receives plugin log lines. May be called from any thread and must not block.
pub trait PluginLog: Send + Sync {
    /// Logs one line.
    fn line(&self, line: &LogLine<'_>);
}

/// A log line of at most 1 KiB, without control characters.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LogLine<'a> {
    /// The name that the plugin declares for itself. It is `-` during loading and for the host's own messages.
    pub plugin: &'a str,
    /// The subject of the run, such as a check ID. Empty outside runs.
    pub subject: &'a str,
    /// The severity.
    pub level: LogLevel,
    /// The message.
    pub message: &'a str,
}

/// The severity of a log line.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum LogLevel {
    /// Detailed diagnostics for debugging a plugin.
    Trace,
    /// Diagnostics for debugging. A plugin's standard output and error are logged at this level.
    Debug,
    /// Information for operators.
    Info,
    /// An unexpected condition that is not a failure.
    Warn,
    /// A failure.
    Error,
}

//! Macros for logging at the trace level, for crates that depend on `tracing`.
//!
//! The published binaries are built without `tracing`'s trace level, because libraries contain about a thousand trace
//! statements that the log never shows. The agent's own trace statements use the debug level instead, with a suffix on
//! their target. The log treats a statement with that suffix as a trace statement.

/// The suffix that [`trace_target!`](crate::trace_target) appends to the module path.
pub const TARGET_SUFFIX: &str = "#trace";

/// Expands to a `tracing` target for the calling module. A debug event or span with this target is logged at the trace
/// level.
#[macro_export]
macro_rules! trace_target {
    () => {
        concat!(module_path!(), "#trace")
    };
}

/// Logs an event at the trace level. Takes the same fields and message as `tracing::debug!`.
#[macro_export]
macro_rules! trace {
    ($($fields:tt)+) => {
        ::tracing::event!(target: $crate::trace_target!(), ::tracing::Level::DEBUG, { $($fields)+ })
    };
}

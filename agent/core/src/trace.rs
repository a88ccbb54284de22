//! Macros for logging at the trace level, for crates that depend on `tracing`.
//!
//! The published binaries are built without `tracing`'s own trace level. Libraries contain about a thousand trace
//! statements, which the log never shows.
//!
//! These macros emulate the trace level. They log at the debug level, with the target `<module path>#trace`. The log
//! recognizes the suffix `#trace`, and treats the event as a trace event.

/// The suffix that [`trace_target!`](crate::trace_target) appends to the module path.
pub const TRACE_TARGET_SUFFIX: &str = "#trace";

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

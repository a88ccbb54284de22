//! Local health checks: definitions, scheduling and result handling.
//!
//! [`schedule`] decides when a check runs, [`streak`] applies the result thresholds, [`alias`] evaluates alias checks,
//! and [`text`] formats output. [`crate::local::LocalState`] combines them. The probes are in `agent-local`.

pub mod alias;
pub mod exec_runs;
pub mod extra_checks;
pub mod perfdata;
pub mod probe_budget;
pub mod schedule;
pub mod script_memory;
pub mod service_fields;
pub mod spec;
pub mod status_label;
pub mod streak;
pub mod text;

//! Logs and metrics. Nothing here blocks the caller.
//!
//! [`log`] formats lines like Consul and passes them to a writer thread. [`metrics`] aggregates counters and timers,
//! [`exposition`] encodes them, and [`collector`] sends them to external collectors.

pub mod audit_sink;
pub mod collector;
pub mod exposition;
mod journal;
pub mod log;
mod log_file;
pub mod metrics;
pub mod names;
mod outputs;
mod request_id;
pub mod series;
mod syslog;

pub use log::{Level, LogOptions, LogStream};
pub use metrics::Metrics;
pub use names::{Counter, NamingConfig, Timer};
pub use outputs::{CliLogger, write_stderr};
pub use request_id::RequestId;
pub use syslog::SyslogOptions;

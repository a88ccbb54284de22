//! What an operator sees of a running agent: log lines and metrics.
//!
//! [`log`] formats lines as Consul's users know them and hands them to one
//! writer thread; [`metrics`] keeps counters and timers of ten-second intervals,
//! [`exposition`] writes them, and [`collector`] sends them to where they are gathered. Nothing here blocks the caller.

pub mod collector;
pub mod exposition;
pub mod log;
mod log_file;
pub mod metrics;
pub mod names;
mod outputs;
pub mod series;
mod syslog;

pub use log::{Level, LogOptions, LogStream};
pub use metrics::Metrics;
pub use names::{Counter, Naming, Timer};
pub use outputs::CommandLog;
pub use syslog::SyslogOptions;

//! Clock, network, files, processes, logs and metrics.

pub mod accept;
pub mod accounts;
pub mod control;
pub mod dial;
pub mod dns_exchange;
pub mod draft_file;
pub mod durable_file;
pub mod env;
pub mod file_watch;
pub mod interfaces;
pub mod mirrored;
pub mod notify;
pub mod process_group;
pub mod reexec;
pub mod sockaddr;
pub mod telemetry;

//! The agent's interface to the operating system: clock, network, files, processes, logs and metrics.
//!
//! - [`mod@env`] puts wall time, randomness and the network behind traits, so the simulator can run whole agents from a
//!   seed. No other code reads the wall clock. Monotonic time is Tokio's, which the simulator pauses.
//! - [`durable_file`] and [`draft_file`] replace files atomically. [`mirrored`] protects files whose format has no
//!   space for a checksum.
//! - [`telemetry`] has the log, request IDs and metrics. It does not use the `metrics` crate, because that crate's
//!   recorder is global and the simulator runs many agents in one process. Gauges are computed on request, so they need
//!   no timer.
//! - [`process_group`], [`reexec`] and [`notify`] handle child processes, re-execution and the service manager.
//! - [`arguments`] hides the secrets of the command line from `ps`.
//! - [`mount_table`] and [`unit_sandbox`] tell the host's files from what a systemd unit shows in their place.
//! - [`shortages`] lists the current resource shortages. [`fair_queue`] shares a bounded resource, such as the sockets
//!   of [`resolver`].
//! - [`isolated`] accesses paths that may hang, without the threads that other work needs.
//! - [`faults`] counts recurring failures, for the findings of `doctor`.
//! - [`disk_space`] measures free space.
//! - [`repaired_stream`] reads the malformed HTTP responses of embedded devices.
//! - [`silence`] has the timeout for work between agents, which does not expire while the work makes progress.
//! - [`task`] spawns tasks without compiling Tokio's task code for each of them.
//! - [`exhaustion`] notices a lack of descriptors or threads.
//! - [`crash_guard`] finds the plugin or template that crashes the process.
//! - [`crash_log`] keeps the recent log. For a crash, it saves the last lines and the reason.
//! - [`interfaces`] and [`sockaddr`] list the host's addresses and evaluate go-sockaddr expressions.

pub mod accept;
pub mod accounts;
pub mod arguments;
pub mod bounded_file;
pub mod control;
mod cpu_times;
pub mod crash_guard;
pub mod crash_log;
pub mod credential_file;
pub mod dial;
pub mod disk_space;
pub mod dns_exchange;
pub mod draft_file;
pub mod durable_file;
pub mod env;
pub mod exhaustion;
pub mod fair_queue;
pub mod faults;
pub mod file_watch;
pub mod host_memory;
pub mod interfaces;
pub mod isolated;
pub mod keyed_locks;
pub mod mirrored;
pub mod mount_table;
pub mod notify;
pub mod open_files;
pub mod process_group;
pub mod reexec;
pub mod repaired_stream;
pub mod resolver;
pub mod shortages;
pub mod silence;
pub mod sockaddr;
pub mod task;
pub mod tcp_peers;
pub mod telemetry;
pub mod unit_sandbox;

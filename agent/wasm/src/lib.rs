//! The plugin host, which runs checks, renderers, notifiers and discoverers. These plugins are WASI 0.2 components that
//! implement the worlds in `wit/`. A check or renderer can also be a plain program of WASI 0.1 or 0.2.
//!
//! [`Host`] owns the engine and loads a component as a [`Plugin`]. The caller supplies the configuration, the schedule
//! and the catalog. Start with `host.rs`, then `run.rs`.
//!
//! # Sandbox
//!
//! - Each run has a fresh store, so only explicitly saved state survives between runs. Dropping the store closes
//!   everything that the run opened.
//! - A plugin can access only the hosts, URLs, files and devices in its [`Grants`]. Directories are read-only.
//!   `capability/` implements the interfaces that WASI lacks, such as ICMP and serial ports.
//! - [`Limits`] bounds each run's CPU time, wall time, memory, sockets and output. All runs also share a memory budget.
//! - A trap or an exceeded limit ends the run with a [`Failure`]. Guest code cannot stop the agent or hold a thread for
//!   longer than one epoch tick.
//!
//! # Compiled code
//!
//! Without the `compiler` feature, the host loads only precompiled plugins. Native code cannot be validated, so it must
//! come from a trusted source. `compiled.rs` contains the workspace's only `unsafe` code and explains why it is sound.

mod bindings;
mod capability;
pub mod catalog;
mod checksum;
mod command;
mod compiled;
mod description;
mod discover;
mod engine;
mod error;
mod failure;
mod file_kind;
mod filesystem;
mod grants;
mod gzip;
mod host;
mod http;
mod limits;
mod load;
mod log;
mod lookup;
mod metrics;
mod notify;
mod outcome;
mod platform;
mod plugin;
mod precompiled;
mod preview1;
mod previous_engine;
pub mod proc_files;
mod program;
mod quotas;
mod responder;
mod results;
mod run;
mod run_log;
mod sockets;
mod state;
mod time_zone;

pub use bindings::exports::lictor::plugin::validator::Problem;
pub use capability::lasting_state::{CheckState, LastingStates};
pub use capability::machine::explain_hidden_mounts;
pub use description::{PluginDescription, RequestedGrants};
pub use error::{HostError, LoadError};
pub use failure::{Failure, FailureKind, MemoryExcess};
pub use file_kind::FileKind;
pub use grants::{
    DirectoryGrant, GrantError, GrantedHosts, Grants, NetworkGrant, UrlGrant, parse_environment_grant,
    parse_exact_path_grant, parse_multicast_grant,
};
pub use gzip::decompress;
pub use host::{CompileTarget, Host, HostSettings};
pub use limits::Limits;
pub use load::{COMPILED_BYTES_MAX, COMPONENT_BYTES_MAX};
pub use log::{LogLevel, LogLine, PluginLog};
pub use lookup::{LookupFuture, NameResolver, SystemResolver};
pub use outcome::{CheckOutcome, File, Metric, MetricKind, RenderRequest, ResourceUsage, RunReport, Status};
pub use platform::{PLATFORM, check_precompiled, engine_of_binary};
pub use plugin::{Plugin, WitWorld};
pub use responder::HttpResponder;

/// The maximum number of distinct queries that one render may make. Further queries fail with `invalid`.
pub const CATALOG_READS_MAX: usize = 1024;

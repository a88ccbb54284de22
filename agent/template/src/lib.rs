//! Renders templates to files and runs their commands, compatibly with consul-template and [`confd`].
//!
//! The agent's `template` blocks and the `template` command both use a [`Runner`]. The template language and the rules
//! for when a template renders are in `agent-render`; this crate does the I/O.
//!
//! # From a change to a file
//!
//! 1. `watcher` has one task per dependency, such as a key or a service. Each task reports the new values of its
//!    dependency.
//! 2. `runner` renders only the templates that read the changed dependency. A dependency that is read for the first
//!    time is watched from then on, and the template renders again until all its data is known.
//! 3. `output` replaces each changed file atomically, and then runs the commands.
//! 4. The files of a `group` are staged and checked first. `file_transaction` replaces them together under a journal,
//!    and rolls them back if the reload or its health check fails, or after a crash.
//! 5. For templates that come from a fleet's hub, `ledger` records each write and command beforehand, so that the files
//!    of a removed template can be reverted. `repairs` restores the files of those templates if they were changed
//!    locally.
//!
//! # Design
//!
//! - **One task per dependency, not per template.** Templates share queries, and a change that no template reads costs
//!   nothing. With 1,000 templates of 10 keys each, a server uses about 30 KiB per template, mostly for these tasks.
//! - **[`DataSource`] hides where the runner gets its data.** On a server the tasks wait on the state store. On a
//!   client agent they use blocking queries. In the `template` command, those queries share streams, because the agent
//!   limits the number of connections.
//! - **`vault` is the only module that talks to Vault.** Secrets stay in memory until they are rendered.
//! - **[`PluginRenderer`] hides the plugin host**, so this crate builds without Wasmtime.

mod check;
pub mod confd;
mod config_block;
mod consul;
mod data_errors;
mod data_source;
mod directory;
mod emptied_lists;
mod exec;
mod failed_command;
mod file_transaction;
mod files;
mod group;
mod host;
mod ineffective;
mod input_file;
mod key_names;
mod ledger;
mod notices;
mod output;
mod plugin;
mod prepare;
mod program;
mod quarantine;
mod repairs;
mod retries;
mod runner;
pub mod settings;
mod staging;
mod supervised_process;
pub mod validate;
mod vault;
mod watched_file;
mod watcher;
mod writing;

pub use data_source::{DataSource, Fetched, ReadResult, RemoteDataSource, SavedResponse};
pub use host::SystemHost;
pub use input_file::read_input_file;
pub use ledger::{CleanupContext, Ledger};
pub use plugin::{PluginRenderer, PluginResult, PluginTemplate};
pub use prepare::check_templates;
pub use program::run_shell_line;
pub use runner::{Renderers, Runner, RunnerControl, RunnerExit, STOP_SIGNALS};
pub use settings::Settings;
pub use staging::split_base_directory;

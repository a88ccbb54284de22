//! The agent: its configuration, and the wiring of all subsystems.
//!
//! - [`config`] turns files and flags into validated values, with Consul's names, defaults and error messages.
//! - [`agent`] is the composition root. Start reading at [`agent::Agent::start`].
//! - [`release`] updates the agent from its hub, and supervises the updated agent.
//! - `backup`, `memory` and `plugin_updates` are background tasks that span several subsystems.
//!
//! # Design rules
//!
//! - A restrictive setting is either enforced or rejected. Any other setting that has no effect causes at most a
//!   warning, so that Consul's configuration files load unchanged. Tests classify every setting that has no effect.
//! - Sockets are bound before the Raft log is opened, so a port conflict fails early.
//! - A host without a network still starts, on loopback. The advertised address is fixed at startup, so the process
//!   re-executes itself when the host gets a routable address.
//! - A reload applies [`config::ReloadableConfig`] and the definitions, and reports every other change as needing a
//!   restart.
//!
//! To add a setting, list it in `config/schema.rs`, read it into [`config::Config`], and describe it in
//! `config/settings.txt`. Tests fail if the setting has no effect, or if its documented default or reloadability is
//! wrong.
//!
//! # Paths through several crates
//!
//! **Plugin update.** `daemon::plugin_updates` starts the saved version, and tests each new one against it. A release's
//! precompiled variants are an ordinary file of the plugin store under a second name (`core::plugin::release`), so
//! servers of any version store them. Agents report their plugin status to the leader's memory, not to Raft.
//!
//! # Decisions that affect other crates
//!
//! - **A parent process guards an update, not the service manager.** A release that exits with 0 or hangs before it is
//!   ready defeats `Restart=on-failure`, and many devices have no watchdog. Both binaries stay on disk, so a power cut
//!   only has to find a consistent record.

pub mod agent;
pub mod auto_join;
mod backup;
pub mod config;
mod memory;
pub mod plugin_updates;
pub mod release;
pub mod release_package;
mod repair;

pub use repair::files::stored_hub_cas;

/// The file in the data directory in which `lictor init` records its request.
pub const INIT_RECORD_FILE: &str = "init.json";

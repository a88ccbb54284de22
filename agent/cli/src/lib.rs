//! The commands that need only the HTTP API. This crate builds without Raft and the plugin runtime.
//!
//! Each command is a [`command::Command`]: a row of the command table with the command's name, help, flags and
//! function. Flag parsing, `-h`, man pages, shell completions and the reference are all derived from these rows. The
//! `lictor` binary adds its own rows to those from [`commands`], and runs the command that the user selects.
//!
//! A command that also exists in Consul has the same output and exit codes as in Consul, because scripts parse them.
//! The cases in `tests/cases/cli` check this. A command prints through its [`command::Invocation`], so tests can run
//! the command in process.
//!
//! To add a command, put its row in the `COMMANDS` constant of its module. If the module is new, list it in
//! `COMMANDS_BY_MODULE`. Then run `lictor docs reference docs/reference`.

mod acl;
mod catalog;
mod certificate;
pub mod client;
pub mod command;
mod confd;
mod debug;
mod doctor;
mod event;
pub mod fleet;
mod force_leave;
pub mod host_token;
pub mod import_consul;
mod info;
mod input;
mod invite;
mod join;
mod keygen;
mod keyring;
mod kv;
mod leave;
mod lock;
mod lock_guard;
mod maint;
mod members;
mod mesh;
mod monitor;
mod notify;
mod operator;
pub mod options;
mod ordered_json;
mod process_tree;
mod progress;
mod reload;
mod resource;
mod revoke;
mod rtt;
pub mod signals;
mod snapshot;
pub mod table;
mod template;
pub mod terminal;
mod top;
mod version;
mod watch;

use command::Command;
pub use confd::CONFD_EXECUTABLE_NAME as CONFD_NAME;
pub use template::{CONSUL_TEMPLATE_EXECUTABLE_NAME as CONSUL_TEMPLATE_NAME, build_client_config};
pub use version::version_text;

const COMMANDS_BY_MODULE: &[&[Command]] = &[
    catalog::COMMANDS,
    certificate::COMMANDS,
    confd::COMMANDS,
    debug::COMMANDS,
    doctor::COMMANDS,
    event::COMMANDS,
    force_leave::COMMANDS,
    info::COMMANDS,
    invite::COMMANDS,
    join::COMMANDS,
    keygen::COMMANDS,
    keyring::COMMANDS,
    kv::COMMANDS,
    leave::COMMANDS,
    lock::COMMANDS,
    maint::COMMANDS,
    members::COMMANDS,
    mesh::config_entry::COMMANDS,
    mesh::exports::COMMANDS,
    mesh::intention::COMMANDS,
    mesh::authority::COMMANDS,
    mesh::peering::COMMANDS,
    mesh::proxy::COMMANDS,
    monitor::COMMANDS,
    notify::COMMANDS,
    operator::COMMANDS,
    operator::autopilot::COMMANDS,
    operator::ca::COMMANDS,
    operator::datacenter::COMMANDS,
    operator::raft::COMMANDS,
    operator::usage::COMMANDS,
    reload::COMMANDS,
    revoke::COMMANDS,
    fleet::history::COMMANDS,
    fleet::rollout::COMMANDS,
    fleet::hold::COMMANDS,
    rtt::COMMANDS,
    fleet::site::COMMANDS,
    fleet::site_diagnostics::COMMANDS,
    fleet::site_forward::COMMANDS,
    fleet::site_repair::COMMANDS,
    fleet::site_status::COMMANDS,
    fleet::window::COMMANDS,
    snapshot::COMMANDS,
    template::COMMANDS,
    top::COMMANDS,
    version::COMMANDS,
    watch::COMMANDS,
];

/// The commands of this crate, unsorted.
pub fn commands() -> impl Iterator<Item = &'static Command> {
    COMMANDS_BY_MODULE.iter().chain(acl::COMMANDS).copied().flatten()
}

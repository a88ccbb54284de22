//! The command table, and the lookup of a command line in it.

use agent_cli::command::Command;
use agent_cli::{
    acl, catalog, certificate, confd, event, force_leave, info, invite, join, keygen, keyring, kv, leave, lock, maint,
    members, monitor, operator, reload, rtt, snapshot, template, version, watch,
};

use super::{agent, docs, plugin, services};

/// The families. Each has its rows beside its code.
const FAMILIES: &[&[Command]] = &[
    agent::COMMANDS,
    catalog::COMMANDS,
    certificate::COMMANDS,
    confd::COMMANDS,
    agent_cli::debug::COMMANDS,
    docs::COMMANDS,
    agent_cli::doctor::COMMANDS,
    event::COMMANDS,
    force_leave::COMMANDS,
    agent_cli::import_consul::COMMANDS,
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
    agent_cli::mesh::config_entry::COMMANDS,
    agent_cli::mesh::intention::COMMANDS,
    agent_cli::mesh::authority::COMMANDS,
    agent_cli::mesh::peering::COMMANDS,
    agent_cli::mesh::proxy::COMMANDS,
    monitor::COMMANDS,
    operator::COMMANDS,
    operator::autopilot::COMMANDS,
    operator::raft::COMMANDS,
    crate::cli::raft_recover::COMMANDS,
    crate::cli::raft_verify::COMMANDS,
    operator::usage::COMMANDS,
    plugin::COMMANDS,
    reload::COMMANDS,
    rtt::COMMANDS,
    services::COMMANDS,
    snapshot::COMMANDS,
    template::COMMANDS,
    version::COMMANDS,
    watch::COMMANDS,
];

/// All commands, in no order.
fn each() -> impl Iterator<Item = &'static Command> {
    FAMILIES.iter().chain(acl::COMMANDS).copied().flatten()
}

/// Every command, sorted by name.
pub fn all() -> Vec<&'static Command> {
    let mut all: Vec<&Command> = each().collect();
    all.sort_by_key(|command| command.name);
    all
}

/// The longest command that the words start with, and how many words it takes.
pub fn find(words: &[String]) -> Option<(&'static Command, usize)> {
    let matching = each().filter_map(|command| {
        let name: Vec<&str> = command.name.split(' ').collect();
        let matches = words.len() >= name.len() && name.iter().zip(words).all(|(name, word)| name == word);
        matches.then_some((command, name.len()))
    });
    matching.max_by_key(|(_, words)| *words)
}

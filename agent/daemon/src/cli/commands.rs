//! Every command: the rows of all families, and which one a command line means.

use super::command::Command;
use super::{
    acl, agent, catalog, certificate, confd, event, force_leave, info, invite, join, keygen, keyring, kv, leave, lock,
    maint, members, monitor, operator, plugin, reload, rtt, services, snapshot, template, version, watch,
};

/// The families. Each has its rows beside its code.
const FAMILIES: &[&[Command]] = &[
    agent::COMMANDS,
    catalog::COMMANDS,
    certificate::COMMANDS,
    confd::COMMANDS,
    super::debug::COMMANDS,
    event::COMMANDS,
    force_leave::COMMANDS,
    super::import_consul::COMMANDS,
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
    super::mesh::config_entry::COMMANDS,
    super::mesh::intention::COMMANDS,
    super::mesh::authority::COMMANDS,
    super::mesh::peering::COMMANDS,
    super::mesh::proxy::COMMANDS,
    monitor::COMMANDS,
    operator::COMMANDS,
    operator::autopilot::COMMANDS,
    operator::raft::COMMANDS,
    operator::raft_recover::COMMANDS,
    operator::raft_verify::COMMANDS,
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

//! The command table, and the lookup of a command line in it.

use agent_cli::command::Command;
use agent_compat::sort::CompactSort;

use super::{
    agent, docs, fleet, grant, import_consul, init, plugin, raft_recover, raft_verify, release, services, unit_hook,
};

/// The commands that need the agent's configuration, its storage or the plugin runtime.
const COMMAND_GROUPS: &[&[Command]] = &[
    agent::COMMANDS,
    docs::COMMANDS,
    fleet::COMMANDS,
    grant::COMMANDS,
    import_consul::COMMANDS,
    init::COMMANDS,
    plugin::COMMANDS,
    raft_recover::COMMANDS,
    raft_verify::COMMANDS,
    release::COMMANDS,
    services::COMMANDS,
    unit_hook::COMMANDS,
];

/// All commands, unsorted.
fn unsorted_commands() -> impl Iterator<Item = &'static Command> {
    COMMAND_GROUPS.iter().copied().flatten().chain(agent_cli::commands())
}

/// Every command, sorted by name.
pub fn all() -> Vec<&'static Command> {
    let mut all: Vec<&Command> = unsorted_commands().collect();
    all.compact_sort_by_key(|command| command.name);
    all
}

/// Returns the longest command that `words` starts with, and the number of words in its name.
pub fn find(words: &[String]) -> Option<(&'static Command, usize)> {
    let matching = unsorted_commands().filter_map(|command| {
        let name: Vec<&str> = command.name.split(' ').collect();
        let matches = words.len() >= name.len() && name.iter().zip(words).all(|(name, word)| name == word);
        matches.then_some((command, name.len()))
    });
    matching.max_by_key(|(_, words)| *words)
}

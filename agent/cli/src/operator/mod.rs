//! `operator`: commands that inspect and manage the servers.

pub mod autopilot;
pub mod ca;
pub mod datacenter;
pub mod raft;
pub mod usage;

use super::command::{COMMAND_GROUP_DEFAULTS, Command};

/// The command table entry for `operator`, which only groups subcommands.
pub const COMMANDS: &[Command] = &[Command {
    name: "operator",
    synopsis: "Inspect and manage the server cluster",
    about: "Inspects and manages the cluster of servers.",
    arguments: "<subcommand> [options]",
    ..COMMAND_GROUP_DEFAULTS
}];

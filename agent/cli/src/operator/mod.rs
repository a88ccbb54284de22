//! `operator`: commands that inspect and manage the servers.

pub mod autopilot;
pub mod ca;
pub mod raft;
pub mod usage;

use super::command::{Command, GROUP_DEFAULTS};

/// The command table entry for `operator`, which only groups subcommands.
pub const COMMANDS: &[Command] = &[Command {
    name: "operator",
    synopsis: "Inspect and manage the server cluster",
    about: "Inspects and manages the cluster of servers.",
    arguments: "<subcommand> [options]",
    ..GROUP_DEFAULTS
}];

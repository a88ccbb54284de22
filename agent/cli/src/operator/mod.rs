//! `operator`: the servers themselves, as people inspect and manage them.

pub mod autopilot;
pub mod raft;
pub mod usage;

use super::command::{Command, GROUP};

/// `operator`, which groups the others.
pub const COMMANDS: &[Command] = &[Command {
    name: "operator",
    synopsis: "Inspect and manage the server cluster",
    about: "Inspects and manages the cluster of servers.",
    arguments: "<subcommand> [options]",
    ..GROUP
}];

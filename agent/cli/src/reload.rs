//! `reload`: reloads the agent's configuration.

use super::client::Call;
use super::command::{COMMAND_DEFAULTS, Command, Failure, Invocation};

/// This module's entries in the command table.
pub const COMMANDS: &[Command] = &[Command {
    name: "reload",
    synopsis: "Reload an agent's configuration",
    arguments: "",
    about: "Reloads the agent's configuration files. Settings that require a restart keep their values.\n\
        If one of them controls access, such as acl.enabled, the command applies the other changes, names\n\
        the setting, and exits with 1. The rest are listed in the agent's log.",
    run: Some(reload),
    ..COMMAND_DEFAULTS
}];

fn reload(run: &mut Invocation) -> Result<(), Failure> {
    let reloaded = run.client()?.send_expecting_200(Call::new("PUT", "/v1/agent/reload"));
    reloaded.map_err(|error| Failure::new(format!("Error reloading: {error}")))?;
    run.print_line("Configuration reload triggered");
    Ok(())
}

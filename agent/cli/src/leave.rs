//! `leave`: makes the agent leave the cluster gracefully and stop.

use super::client::Call;
use super::command::{COMMAND_DEFAULTS, Command, Failure, Invocation};

/// This module's entries in the command table.
pub const COMMANDS: &[Command] = &[Command {
    name: "leave",
    synopsis: "Make an agent leave the cluster and stop",
    about: "Makes the agent leave the cluster gracefully and stop.",
    run: Some(leave),
    ..COMMAND_DEFAULTS
}];

/// Runs `leave`.
fn leave(run: &mut Invocation) -> Result<(), Failure> {
    if !run.args().is_empty() {
        let given = run.args().join(" ");
        return Err(Failure::new(format!("Error found unexpected args: [{given}]\n{}", run.help)));
    }
    let left = run.client()?.send_expecting_200(Call::new("PUT", "/v1/agent/leave"));
    left.map_err(|error| Failure::new(format!("Error leaving: {error}")))?;
    run.print_line("Graceful leave complete");
    Ok(())
}

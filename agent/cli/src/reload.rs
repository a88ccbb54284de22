//! `reload`: makes the agent read its configuration again.

use super::client::{Answer, Call};
use super::command::{BASE, Command, Failure, Invocation};

/// The rows of the table of commands.
pub const COMMANDS: &[Command] = &[Command {
    name: "reload",
    synopsis: "Reload an agent's configuration",
    arguments: "",
    about: "Makes the agent read its configuration files again. Settings that need a restart keep\ntheir values, and the agent's log names them.",
    run: Some(reload),
    ..BASE
}];

/// `reload`.
fn reload(run: &mut Invocation) -> Result<(), Failure> {
    let reloaded = run.client()?.send(Call::new("PUT", "/v1/agent/reload")).and_then(Answer::ok);
    reloaded.map_err(|error| Failure::new(format!("Error reloading: {error}")))?;
    run.line("Configuration reload triggered");
    Ok(())
}

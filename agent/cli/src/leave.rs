//! `leave`: makes the agent leave the cluster gracefully and stop.

use std::path::Path;

use super::client::Call;
use super::command::{COMMAND_DEFAULTS, Command, Failure, Invocation};
use super::host_token::is_default_address;

/// The link with which each init system starts the service at boot, and the command that removes it.
const ENABLED_SERVICES: [(&str, &str); 3] = [
    ("/etc/systemd/system/multi-user.target.wants/lictor.service", "systemctl disable lictor"),
    ("/etc/runlevels/default/lictor", "rc-update del lictor default"),
    ("/etc/rc.d/S95lictor", "service lictor disable"),
];

/// This module's entries in the command table.
pub const COMMANDS: &[Command] = &[Command {
    name: "leave",
    synopsis: "Make an agent leave the cluster and stop",
    about: "Makes the agent leave the cluster gracefully and stop. An agent that is set up to rejoin,\n\
        as after `lictor init`, does so at its next start. To remove it for good, also disable its service.",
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
    if is_default_address(&run.flags, run.variable)
        && let Some((_, command)) = ENABLED_SERVICES.iter().find(|(link, _)| Path::new(link).is_symlink())
    {
        run.eprint_line(&format!(
            "Note: the service starts the agent again at the next boot. To remove this host for good, run: {command}"
        ));
    }
    Ok(())
}

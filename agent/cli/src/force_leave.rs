//! `force-leave`: marks a failed member as left.

use agent_compat::go::escape_path;
use agent_compat::goflag::FlagSpec;

use super::client::Call;
use super::command::{COMMAND_DEFAULTS, Command, Failure, Invocation};

/// This module's entries in the command table.
pub const COMMANDS: &[Command] = &[Command {
    name: "force-leave",
    synopsis: "Mark a failed member as left",
    arguments: "[options] name",
    about: "Marks a failed member as left, so that the other members stop trying to reach it.\n\
        If the member is still running, its status changes back to alive.",
    examples: &["force-leave web-7", "force-leave -prune web-7", "force-leave -wan -prune s1.dc2"],
    flags: &[
        FlagSpec::bool("prune", "Also remove the member from the member list immediately."),
        FlagSpec::bool("wan", "Search for the member only in the WAN pool, where names have the form node.datacenter."),
    ],
    run: Some(force_leave),
    ..COMMAND_DEFAULTS
}];

fn force_leave(run: &mut Invocation) -> Result<(), Failure> {
    let [name] = run.args() else {
        return Err(Failure::new(format!("A single node name must be specified to force leave.\n\n{}", run.help)));
    };
    let mut call = Call::new("PUT", format!("/v1/agent/force-leave/{}", escape_path(name)));
    for flag in ["prune", "wan"].into_iter().filter(|flag| run.flags.bool(flag)) {
        call = call.with(flag, "1");
    }
    let left = run.client()?.send_expecting_200(call);
    left.map(|_| ()).map_err(|error| Failure::new(format!("Error force leaving: {error}")))
}

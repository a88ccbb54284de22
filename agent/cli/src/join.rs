//! `join`: joins the agent to a cluster.

use agent_compat::go::escape_path;
use agent_compat::goflag::FlagSpec;
use agent_core::ca::invitation::looks_like_invitation;
use agent_node_rules::secret::HIDDEN;

use super::client::Call;
use super::command::{COMMAND_DEFAULTS, Command, Failure, Invocation};

/// This module's entries in the command table.
pub const COMMANDS: &[Command] = &[Command {
    name: "join",
    synopsis: "Join the agent to a cluster",
    arguments: "[options] address ...",
    about: "Joins the agent to the gossip pool of the agents at these addresses. Succeeds if at least\n\
        one of them responds.",
    examples: &["join 10.0.0.5", "join server-1 server-2:8301"],
    flags: &[FlagSpec::bool("wan", "Join the WAN pool through servers of another datacenter.")],
    run: Some(join),
    ..COMMAND_DEFAULTS
}];

/// Runs `join`.
fn join(run: &mut Invocation) -> Result<(), Failure> {
    if run.args().is_empty() {
        return Err(Failure::new(format!("At least one address to join must be specified.\n\n{}", run.help)));
    }
    let client = run.client()?;
    let mut joined = 0;
    for address in run.args().to_vec() {
        let mut call = Call::new("PUT", format!("/v1/agent/join/{}", escape_path(&address)));
        if run.flags.bool("wan") {
            call = call.with("wan", "1");
        }
        match client.send_expecting_200(call) {
            Ok(_) => joined += 1,
            Err(error) => {
                run.eprint_line(&without_invitation(format!("Error joining address '{address}': {error}"), &address))
            }
        }
    }
    if joined == 0 {
        return Err(Failure::new("Failed to join any nodes."));
    }
    run.print_line(&format!("Successfully joined cluster by contacting {joined} nodes."));
    Ok(())
}

/// Hides `address` if it is an invitation, also where the message quotes the request's URL.
fn without_invitation(message: String, address: &str) -> String {
    if !looks_like_invitation(address) {
        return message;
    }
    message.replace(address.trim(), HIDDEN).replace(&escape_path(address), HIDDEN)
}

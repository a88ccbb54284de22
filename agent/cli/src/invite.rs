//! `invite` and `revoke`: who may become a member, and who may not stay one.

use agent_compat::go::escape_path;
use agent_compat::goflag::FlagSpec;
use agent_core::ca::invitation::{Entrance, Invitation};
use serde_json::json;

use super::client::{Answer, Call};
use super::command::{BASE, Command, Failure, Invocation, text};

/// The rows of the table of commands.
pub const COMMANDS: &[Command] = &[
    Command {
        name: "invite",
        synopsis: "Let a new machine join",
        about: "Prints an invitation: one line that makes one new machine a member, with a\ncertificate and the key of gossip. On that machine it is all that is needed:\n\n  lictor agent -data-dir=/var/lib/lictor -join=INVITATION\n\nThe first invitation makes the authority that signs the certificates.",
        examples: &["invite", "invite -server -ttl=10m"],
        flags: &[
            FlagSpec::bool("server", "Invite a server. Requires acl = \"write\"."),
            FlagSpec::bool(
                "wan",
                "Invite another data centre: give the line to its servers as -retry-join-wan. Requires acl = \"write\".",
            ),
            FlagSpec::value("ttl", "duration", "How long the invitation is good. The default is 1h."),
        ],
        run: Some(invite),
        ..BASE
    },
    Command {
        name: "revoke",
        synopsis: "Give a node no certificate any more",
        arguments: "[options] node",
        about: "Refuses the node its next certificate, so that the one it has is its last: after\n72 hours at most it is no member any more. Another invitation lets it in again.",
        examples: &["revoke web-7"],
        run: Some(revoke),
        ..BASE
    },
];

/// `invite`.
fn invite(run: &mut Invocation) -> Result<(), Failure> {
    run.no_args()?;
    let body = json!({ "Server": run.flags.bool("server"), "Wan": run.flags.bool("wan"), "TTL": run.flags.last("ttl").unwrap_or_default() });
    let call = Call::new("PUT", "/v1/operator/invitation".to_owned()).body(body.to_string().into_bytes());
    let made = run.client()?.send(call).and_then(Answer::ok).and_then(|answer| answer.json());
    let made = made.map_err(|error| Failure::new(format!("Error inviting: {error}")))?;
    let line = text(&made, "Invitation");
    run.line(&line);
    let is_local = |server: &Entrance| server.address.is_loopback();
    if Invitation::parse(&line).is_ok_and(|invitation| invitation.servers.iter().all(is_local)) {
        run.remark("The servers listen on loopback alone: only agents on this host can use the invitation. Start them with -bind.");
    }
    Ok(())
}

/// `revoke`.
fn revoke(run: &mut Invocation) -> Result<(), Failure> {
    let [node] = run.args() else { return Err(Failure::new(format!("Name one node.\n\n{}", run.help))) };
    let node = node.clone();
    let call = Call::new("PUT", format!("/v1/operator/revocation/{}", escape_path(&node)));
    let client = run.client()?;
    let revoked = client.send(call).and_then(Answer::ok);
    revoked.map_err(|error| Failure::new(format!("Error revoking: {error}")))?;
    run.line(&format!("{node} gets no certificate any more"));
    // One that was lost long ago is in no list, and is revoked all the same.
    let known = client.json(Call::new("GET", format!("/v1/catalog/node/{}", escape_path(&node))));
    if known.is_ok_and(|known| known.is_null()) {
        run.remark(&format!("No node is called {node:?} now. `lictor catalog nodes` shows those there are."));
    }
    Ok(())
}

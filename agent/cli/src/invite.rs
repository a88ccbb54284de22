//! `invite` and `revoke`: enroll a node, and block the renewal of its certificate.

use agent_compat::go::escape_path;
use agent_compat::goflag::FlagSpec;
use agent_core::ca::invitation::{Invitation, ServerEndpoint};
use serde_json::json;

use super::client::Call;
use super::command::{BASE, Command, Failure, Invocation, text};

/// The rows of the table of commands.
pub const COMMANDS: &[Command] = &[
    Command {
        name: "invite",
        synopsis: "Create an invitation for a new agent",
        about: "Prints a single-use invitation. A new agent uses it to join the cluster and to obtain\n\
            its TLS certificate and the gossip key. On the new machine, run:\n\n\
            \x20 lictor agent -data-dir=/var/lib/lictor -join=INVITATION\n\n\
            The first invitation creates the CA that signs the agent certificates.",
        examples: &["invite", "invite -server -ttl=10m"],
        flags: &[
            FlagSpec::bool("server", "Invite a server. Requires acl = \"write\"."),
            FlagSpec::bool(
                "wan",
                "Invite another datacenter: pass the invitation to its servers as -retry-join-wan. Requires acl = \
                 \"write\".",
            ),
            FlagSpec::value("ttl", "duration", "How long the invitation is valid. The default is 1h."),
        ],
        run: Some(invite),
        ..BASE
    },
    Command {
        name: "revoke",
        synopsis: "Block certificate renewal for a node",
        arguments: "[options] node",
        about: "Blocks certificate renewal for a node. The node loses access when its current certificate\n\
            expires, by default within 72 hours. A new invitation lets it join again.",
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
    let made = run.client()?.json(call);
    let made = made.map_err(|error| Failure::new(format!("Error inviting: {error}")))?;
    let line = text(&made, "Invitation");
    run.line(&line);
    let is_local = |server: &ServerEndpoint| server.address.is_loopback();
    if Invitation::parse(&line).is_ok_and(|invitation| invitation.servers.iter().all(is_local)) {
        run.eprint_line(
            "The servers listen only on loopback, so only agents on this host can use the invitation. Start \
            the servers with -bind.",
        );
    }
    Ok(())
}

/// `revoke`.
fn revoke(run: &mut Invocation) -> Result<(), Failure> {
    let [node] = run.args() else {
        return Err(Failure::new(format!("Exactly one node name must be specified.\n\n{}", run.help)));
    };
    let node = node.clone();
    let call = Call::new("PUT", format!("/v1/operator/revocation/{}", escape_path(&node)));
    let client = run.client()?;
    let revoked = client.execute(call);
    revoked.map_err(|error| Failure::new(format!("Error revoking: {error}")))?;
    run.line(&format!("Certificate renewal is blocked for {node}"));
    // One that was lost long ago is in no list, and is revoked all the same.
    let known = client.json(Call::new("GET", format!("/v1/catalog/node/{}", escape_path(&node))));
    if known.is_ok_and(|known| known.is_null()) {
        run.eprint_line(&format!(
            "No node named {node:?} is registered. Run `lictor catalog nodes` to list the nodes."
        ));
    }
    Ok(())
}

//! `revoke`: withdraws the certificate of a client agent or a server.

use agent_api::ca::RevocationDetails;
use agent_compat::go::escape_path;
use agent_compat::goflag::FlagSpec;

use super::client::{Call, Client};
use super::command::{COMMAND_DEFAULTS, Command, Failure, Invocation, json_array_items};
use crate::operator::ca::report_rotation;

/// This module's entries in the command table.
pub const COMMANDS: &[Command] = &[Command {
    name: "revoke",
    synopsis: "Revoke the certificate of a node",
    arguments: "[options] node",
    about: "Revokes a node. The servers reject its certificate at once, close its connections and remove\n\
        it from the catalog. They replace the gossip key and the shared DNS token, which the node knows.\n\
        A new invitation lets it join again.\n\n\
        Revoking a server also removes it from Raft and replaces the CA, whose key the server has.\n\
        That requires acl = \"write\".",
    examples: &["revoke web-7"],
    flags: &[FlagSpec::bool("force", "Revoke a name that the servers do not know.")],
    run: Some(revoke),
    ..COMMAND_DEFAULTS
}];

fn revoke(run: &mut Invocation) -> Result<(), Failure> {
    let [node] = run.args() else {
        return Err(Failure::new(format!("Exactly one node name must be specified.\n\n{}", run.help)));
    };
    let node = node.clone();
    let client = run.client()?;
    let call = Call::new("PUT", format!("/v1/operator/revocation/{}", escape_path(&node))).with("details", "1");
    let call = if run.flags.bool("force") { call.with("force", "true") } else { call };
    let response = client
        .fetch_json(call)
        .map_err(|error| Failure::new(format!("Error revoking: {error}{}", datacenter_hint(&client, &node))))?;
    let details: RevocationDetails = serde_json::from_value(response).map_err(|_| {
        Failure::new(format!(
            "The server has recorded the revocation of {node}, but its version does not replace the gossip key and the \
             DNS token: upgrade the servers, and repeat the command."
        ))
    })?;
    match &details.view.rotation {
        Some(_) => run.print_line(&format!("Revoked server {node}, and removed it from Raft.")),
        None => run.print_line(&format!("Revoked {node}. Delete the ACL tokens that its configuration contains.")),
    }
    if details.replaced_dns_token {
        run.print_line("Replaced the secret of the DNS token.");
    }
    if details.replaced_gossip_key {
        run.print_line("Replaced the gossip key. Update your copies of `encrypt` from `lictor keyring -list`.");
    }
    if let Some(list) = &details.view.rotation {
        report_rotation(run, list, true);
    }
    Ok(())
}

/// Returns the remedy if `node` names another datacenter or one of its servers.
fn datacenter_hint(client: &Client, node: &str) -> String {
    let datacenter = node.rsplit('.').next().unwrap_or_default();
    let datacenters = client.fetch_json(Call::get("/v1/catalog/datacenters")).unwrap_or_default();
    if !json_array_items(&datacenters).iter().skip(1).any(|remote| remote == datacenter) {
        return String::new();
    }
    format!("\nTo disconnect datacenter {datacenter}, run `lictor site remove {datacenter}`.")
}

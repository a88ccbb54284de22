//! `revoke`: withdraws the certificate of a client agent or a server.

use agent_api::ca::RevocationView;
use agent_compat::go::escape_path;

use super::client::Call;
use super::command::{COMMAND_DEFAULTS, Command, Failure, Invocation};
use crate::fleet::site::request_json;
use crate::operator::ca::report_rotation;

/// This module's entries in the command table.
pub const COMMANDS: &[Command] = &[Command {
    name: "revoke",
    synopsis: "Revoke the certificate of a node",
    arguments: "[options] node",
    about: "Revokes a node. The servers reject its certificate at once, close its connections and remove\n\
        it from the catalog. A new invitation lets it join again.\n\n\
        Revoking a server also removes it from Raft and replaces the CA, whose key the server has.\n\
        That requires acl = \"write\".",
    examples: &["revoke web-7"],
    run: Some(revoke),
    ..COMMAND_DEFAULTS
}];

fn revoke(run: &mut Invocation) -> Result<(), Failure> {
    let [node] = run.args() else {
        return Err(Failure::new(format!("Exactly one node name must be specified.\n\n{}", run.help)));
    };
    let node = node.clone();
    let client = run.client()?;
    let known = client.fetch_json(Call::new("GET", format!("/v1/catalog/node/{}", escape_path(&node))));
    let call = Call::new("PUT", format!("/v1/operator/revocation/{}", escape_path(&node))).with("details", "1");
    let response = client.fetch_json(call).map_err(|error| Failure::new(format!("Error revoking: {error}")))?;
    match serde_json::from_value(response) {
        Ok(RevocationView { rotation: Some(list) }) => {
            run.print_line(&format!("Revoked server {node}, and removed it from Raft."));
            report_rotation(run, &list, true);
            return Ok(());
        }
        Ok(RevocationView { rotation: None }) => {
            run.print_line(&format!(
                "Revoked {node}. The node still has the gossip key and its configured ACL tokens."
            ));
        }
        // Decoding fails for a server of version 0.7, which responds with `true`.
        Err(_) => run.print_line(&format!("Certificate renewal is blocked for {node}")),
    }
    // If the node was not in the catalog, print a warning but keep the revocation. The node name may still be correct,
    // because the catalog drops a node that has been unreachable for a long time.
    if known.is_ok_and(|known| known.is_null()) {
        run.eprint_line(&format!(
            "No node named {node:?} is registered. Run `lictor catalog nodes` to list the nodes."
        ));
    }
    let datacenter = node.rsplit('.').next().unwrap_or_default();
    let datacenters = request_json::<Vec<String>>(run, "listing datacenters", Call::get("/v1/catalog/datacenters"));
    if datacenters.is_ok_and(|all| all.iter().skip(1).any(|remote| remote == datacenter)) {
        run.eprint_line(&format!(
            "Revoking a node does not disconnect datacenter {datacenter}. To disconnect it, run `lictor site \
            remove {datacenter}`."
        ));
    }
    Ok(())
}

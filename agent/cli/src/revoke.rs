//! `revoke`: blocks the renewal of a node's certificate.

use agent_compat::go::escape_path;

use super::client::Call;
use super::command::{COMMAND_DEFAULTS, Command, Failure, Invocation};
use crate::fleet::site::request_json;

/// This module's entries in the command table.
pub const COMMANDS: &[Command] = &[Command {
    name: "revoke",
    synopsis: "Block certificate renewal for a node",
    arguments: "[options] node",
    about: "Blocks certificate renewal for a node. The node loses access when its current certificate\n\
            expires, by default within 72 hours. A new invitation lets it join again.",
    examples: &["revoke web-7"],
    run: Some(revoke),
    ..COMMAND_DEFAULTS
}];

fn revoke(run: &mut Invocation) -> Result<(), Failure> {
    let [node] = run.args() else {
        return Err(Failure::new(format!("Exactly one node name must be specified.\n\n{}", run.help)));
    };
    let node = node.clone();
    let call = Call::new("PUT", format!("/v1/operator/revocation/{}", escape_path(&node)));
    let client = run.client()?;
    let revoked = client.send_expecting_200(call);
    revoked.map_err(|error| Failure::new(format!("Error revoking: {error}")))?;
    run.print_line(&format!("Certificate renewal is blocked for {node}"));
    // If the node is not in the catalog, only warn and keep the revocation. The name may still be correct, because a
    // node that was lost long ago has been removed from the catalog.
    let known = client.fetch_json(Call::new("GET", format!("/v1/catalog/node/{}", escape_path(&node))));
    if known.is_ok_and(|known| known.is_null()) {
        run.eprint_line(&format!(
            "No node named {node:?} is registered. Run `lictor catalog nodes` to list the nodes."
        ));
    }
    let datacenter = node.rsplit('.').next().unwrap_or_default();
    let datacenters = request_json::<Vec<String>>(run, "listing datacenters", Call::get("/v1/catalog/datacenters"));
    if datacenters.is_ok_and(|all| all.iter().skip(1).any(|remote| remote == datacenter)) {
        run.eprint_line(&format!(
            "Blocking renewal does not disconnect datacenter {datacenter}. To disconnect it, run `lictor site \
            remove {datacenter}`."
        ));
    }
    Ok(())
}

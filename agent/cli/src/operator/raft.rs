//! `operator raft`: lists and changes the Raft peers through the API.

use agent_compat::go::quote;
use agent_compat::goflag::FlagSpec;
use serde_json::Value;

use crate::client::Call;
use crate::command::{
    COMMAND_DEFAULTS, COMMAND_GROUP_DEFAULTS, Command, FORMAT, Failure, Invocation, json_array_items, json_field_text,
};
use crate::options::RequestScope;
use crate::table;

/// This module's entries in the command table.
pub const COMMANDS: &[Command] = &[
    Command {
        name: "operator raft",
        synopsis: "Manage the Raft cluster",
        about: "Lists and removes Raft peers, transfers leadership, and recovers from a loss of quorum.",
        examples: &["operator raft list-peers"],
        arguments: "<subcommand> [options]",
        ..COMMAND_GROUP_DEFAULTS
    },
    Command {
        name: "operator raft list-peers",
        synopsis: "List the Raft peers",
        about: "Lists the servers of the Raft cluster, and shows which is the leader and which are voters.",
        http: RequestScope::Servers,
        flags: &[FORMAT],
        run: Some(list_peers),
        ..COMMAND_DEFAULTS
    },
    Command {
        name: "operator raft remove-peer",
        synopsis: "Remove a dead server from the Raft cluster",
        about: "Removes a server from the Raft cluster. Use this command if `lictor members` no longer\n\
            lists the server. If the server is still listed, use force-leave or let autopilot\n\
            remove it. This command requires a leader. If the cluster has no leader, see\n\
            `operator raft recover`.",
        examples: &["operator raft remove-peer -address=10.0.0.7:8300"],
        http: RequestScope::Servers,
        flags: &[
            FlagSpec::value("address", "string", "Address of the server: IP:port."),
            FlagSpec::value("id", "string", "Node ID of the server."),
        ],
        run: Some(remove_peer),
        ..COMMAND_DEFAULTS
    },
    Command {
        name: "operator raft transfer-leader",
        synopsis: "Transfer leadership to another server",
        about: "Transfers leadership to the server given by -id, or to the most up-to-date voter.",
        examples: &["operator raft transfer-leader"],
        http: RequestScope::Servers,
        flags: &[FlagSpec::value("id", "string", "Node ID of the new leader.")],
        run: Some(transfer_leader),
        ..COMMAND_DEFAULTS
    },
];

fn list_peers(run: &mut Invocation) -> Result<(), Failure> {
    let answer = run.client()?.fetch_json(Call::new("GET", "/v1/operator/raft/configuration"));
    let answer = answer.map_err(|error| {
        Failure::new(format!("Error getting peers: Failed to retrieve raft configuration: {error}"))
    })?;
    if run.wants_json()? {
        return run.print_json(&answer["Servers"]);
    }
    let mut rows = vec![["Node", "ID", "Address", "State", "Voter", "RaftProtocol"].map(str::to_owned).to_vec()];
    for server in answer.get("Servers").map_or(&[][..], json_array_items) {
        let protocol = Some(json_field_text(server, "ProtocolVersion")).filter(|text| !text.is_empty());
        let leads = server.get("Leader").and_then(Value::as_bool) == Some(true);
        rows.push(vec![
            json_field_text(server, "Node"),
            json_field_text(server, "ID"),
            json_field_text(server, "Address"),
            if leads { "leader" } else { "follower" }.to_owned(),
            json_field_text(server, "Voter"),
            protocol.unwrap_or_else(|| "<=1".to_owned()),
        ]);
    }
    run.print_line(&table::format_columns(&rows));
    Ok(())
}

fn remove_peer(run: &mut Invocation) -> Result<(), Failure> {
    let failed = |reason: &str| Failure::new(format!("Error removing peer: {reason}"));
    let given = |name| run.flags.last(name).filter(|text| !text.is_empty()).map(str::to_owned);
    let (what, peer) = match (given("id"), given("address")) {
        (None, None) => return Err(failed("an address or id is required for the peer to remove")),
        (Some(_), Some(_)) => return Err(failed("cannot give both an address and id")),
        (Some(id), None) => ("id", id),
        (None, Some(address)) => ("address", address),
    };
    let call = Call::new("DELETE", "/v1/operator/raft/peer").with(what, peer.clone());
    run.client()?.send_expecting_200(call).map_err(|error| failed(&error))?;
    run.print_line(&format!("Removed peer with {what} {}", quote(&peer)));
    Ok(())
}

fn transfer_leader(run: &mut Invocation) -> Result<(), Failure> {
    let mut call = Call::new("POST", "/v1/operator/raft/transfer-leader");
    if let Some(id) = run.flags.last("id").filter(|id| !id.is_empty()) {
        call = call.with("id", id);
    } else if !run.args().is_empty() {
        return Err(Failure::new("Unexpected argument: select the new leader with -id=SERVER_ID"));
    }
    let answer = run.client()?.fetch_json(call);
    let answer = answer.map_err(|error| Failure::new(format!("Error transferring leadership: {error}")))?;
    if answer.get("Success").and_then(Value::as_bool) != Some(true) {
        return Err(Failure::new("Error transferring leadership: the target server did not become leader"));
    }
    run.print_line("Success");
    Ok(())
}

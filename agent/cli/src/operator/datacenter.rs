//! `operator datacenter`: lists and removes the members of the WAN federation.

use agent_api::federation::DatacenterView;

use crate::client::Call;
use crate::command::{COMMAND_DEFAULTS, COMMAND_GROUP_DEFAULTS, Command, FORMAT, Failure, Invocation};
use crate::resource::{build_call_with_name, only_positional_argument, print_in_selected_format, request_json};
use crate::table::format_columns;

/// This module's entries in the command table.
pub const COMMANDS: &[Command] = &[
    Command {
        name: "operator datacenter",
        synopsis: "Manage the members of the WAN federation",
        about: "Lists and removes federated datacenters. To add one, see `invite -wan`.",
        examples: &["operator datacenter list"],
        arguments: "<subcommand> [options]",
        ..COMMAND_GROUP_DEFAULTS
    },
    Command {
        name: "operator datacenter list",
        synopsis: "List the federated datacenters and how they are reached",
        about: "Lists the other datacenters, each with its status and the stored addresses of its servers.\n\
            The status is direct, relayed, unreachable or removed.",
        examples: &["operator datacenter list"],
        flags: &[FORMAT],
        run: Some(list),
        ..COMMAND_DEFAULTS
    },
    Command {
        name: "operator datacenter remove",
        synopsis: "Remove a datacenter from the WAN federation",
        arguments: "[options] name",
        about: "Disconnects a datacenter, and rejects it until it has a new invitation. The other members\n\
            do the same if this datacenter is their primary, or has introduced the removed one.",
        examples: &["operator datacenter remove dc3"],
        run: Some(remove),
        ..COMMAND_DEFAULTS
    },
];

fn fetch_datacenters(run: &Invocation) -> Result<Vec<DatacenterView>, Failure> {
    request_json(run, "listing the datacenters", Call::get("/v1/operator/datacenters"))
}

fn list(run: &mut Invocation) -> Result<(), Failure> {
    run.reject_positional_args()?;
    let datacenters = fetch_datacenters(run)?;
    let header = ["Datacenter", "Status", "Introduced by", "Addresses"].map(String::from).to_vec();
    let row = |view: DatacenterView| vec![view.name, view.status, view.introduced_by, view.addresses.join(",")];
    print_in_selected_format(run, &datacenters, |all| {
        format_columns(&[header].into_iter().chain(all.iter().cloned().map(row)).collect::<Vec<_>>())
    })
}

fn remove(run: &mut Invocation) -> Result<(), Failure> {
    let name = only_positional_argument(run, "datacenter name")?;
    request_json::<bool>(
        run,
        "removing the datacenter",
        build_call_with_name("DELETE", "/v1/operator/datacenter", &name),
    )?;
    run.print_line(&format!("Removed datacenter {name}"));
    let introduced = fetch_datacenters(run).unwrap_or_default().into_iter().filter(|view| view.introduced_by == name);
    let introduced: Vec<String> = introduced.map(|view| view.name).collect();
    if !introduced.is_empty() {
        run.eprint_line(&format!(
            "The datacenters that {name} has introduced remain members: {}",
            introduced.join(", ")
        ));
    }
    Ok(())
}

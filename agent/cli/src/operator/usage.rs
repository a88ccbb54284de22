//! `operator usage`: counts the nodes and services in the catalog.

use agent_compat::goflag::FlagSpec;
use serde_json::{Map, Value};

use crate::client::{Call, Client};
use crate::command::{
    COMMAND_DEFAULTS, COMMAND_GROUP_DEFAULTS, Command, FORMAT, Failure, Invocation, json_array_items, json_field_text,
};
use crate::options::RequestScope;
use crate::table;

/// This module's entries in the command table.
pub const COMMANDS: &[Command] = &[
    Command {
        name: "operator usage",
        synopsis: "Show catalog usage",
        about: "Counts nodes, services and instances.",
        examples: &["operator usage instances"],
        arguments: "<subcommand> [options]",
        ..COMMAND_GROUP_DEFAULTS
    },
    Command {
        name: "operator usage instances",
        synopsis: "Count nodes, services and instances",
        about: "Counts the nodes, services and instances in a datacenter, including mesh instances.",
        examples: &["operator usage instances"],
        http: RequestScope::Servers,
        flags: &[
            FlagSpec::bool("all-datacenters", "Count in every federated datacenter."),
            FlagSpec::bool("billable", "Show only the regular services, without proxies, gateways and servers."),
            FlagSpec::bool("connect", "Show only the mesh instances, by kind."),
            FORMAT,
        ],
        run: Some(print_instance_usage),
        ..COMMAND_DEFAULTS
    },
];

/// Runs `operator usage instances`.
fn print_instance_usage(run: &mut Invocation) -> Result<(), Failure> {
    run.reject_positional_args()?;
    let (titles, rows): (&[&str], fn(&Value) -> Vec<Vec<String>>) =
        match (run.flags.bool("billable"), run.flags.bool("connect")) {
            (true, true) => return Err(Failure::new("Specify either -billable or -connect, not both")),
            (true, false) => (&["Datacenter", "Billable instances"], |usage| {
                vec![vec![json_field_text(usage, "BillableServiceInstances")]]
            }),
            (false, true) => (&["Datacenter", "Type", "Instances"], mesh_instance_rows),
            (false, false) => (&["Datacenter", "Nodes", "Services", "Instances", "Mesh instances"], summary_rows),
        };
    let usage = fetch_usage(&run.client()?, run.flags.bool("all-datacenters"));
    let usage = usage.map_err(|error| Failure::new(format!("Error getting usage: {error}")))?;
    if run.wants_json()? {
        return run.print_json(&usage);
    }
    let mut lines = vec![titles.iter().map(|&title| title.to_owned()).collect::<Vec<_>>()];
    for (datacenter, usage) in usage {
        lines.extend(rows(&usage).into_iter().map(|cells| [vec![datacenter.clone()], cells].concat()));
    }
    run.print_line(&table::format_columns(&lines));
    Ok(())
}

/// The usage by datacenter.
fn fetch_usage(client: &Client, all_datacenters: bool) -> Result<Map<String, Value>, String> {
    let call = Call::get("/v1/operator/usage");
    let calls = if all_datacenters {
        let names = client.fetch_json(Call::get("/v1/catalog/datacenters"))?;
        json_array_items(&names).iter().filter_map(Value::as_str).map(|name| call.clone().with("dc", name)).collect()
    } else {
        vec![call]
    };
    let mut usage = Map::new();
    for call in calls {
        usage.extend(client.fetch_json(call)?["Usage"].as_object().cloned().unwrap_or_default());
    }
    Ok(usage)
}

fn mesh_instance_counts_by_kind(usage: &Value) -> impl Iterator<Item = (&String, u64)> {
    let kinds = usage["ConnectServiceInstances"].as_object().into_iter().flatten();
    kinds.map(|(kind, count)| (kind, count.as_u64().unwrap_or(0)))
}

fn mesh_instance_rows(usage: &Value) -> Vec<Vec<String>> {
    mesh_instance_counts_by_kind(usage).map(|(kind, count)| vec![kind.clone(), count.to_string()]).collect()
}

fn summary_rows(usage: &Value) -> Vec<Vec<String>> {
    let mesh: u64 = mesh_instance_counts_by_kind(usage).map(|(_, count)| count).sum();
    vec![vec![
        json_field_text(usage, "Nodes"),
        json_field_text(usage, "Services"),
        json_field_text(usage, "ServiceInstances"),
        mesh.to_string(),
    ]]
}

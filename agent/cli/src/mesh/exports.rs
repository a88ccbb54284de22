//! `services export` and `services exported-services`: the services that cluster peers may use.

use agent_compat::goflag::FlagSpec;
use agent_core::filter::{Filter, JsonRow, RecordKind};
use agent_http::message::json::encode;
use serde_json::{Value, json};

use crate::client::{Call, Client};
use crate::command::{COMMAND_DEFAULTS, Command, Failure, Invocation, json_array_items, json_field_text};
use crate::options::RequestScope;
use crate::table;

/// This module's entries in the command table.
pub const COMMANDS: &[Command] = &[
    Command {
        name: "services export",
        synopsis: "Export a service to cluster peers",
        about: "Adds a service and its consumers to the exported-services config entry. Existing exports\n\
            are kept.",
        examples: &["services export -name=web -consumer-peers=east,west"],
        http: RequestScope::Servers,
        namespaced: true,
        flags: &[
            FlagSpec::value("consumer-peers", "string", "Comma-separated names of the peers that may use the service."),
            FlagSpec::value("name", "string", "Name of the service."),
        ],
        run: Some(export_service),
        ..COMMAND_DEFAULTS
    },
    Command {
        name: "services exported-services",
        synopsis: "List the exported services",
        about: "Lists the services that are exported to cluster peers, with their consumers.",
        http: RequestScope::Servers,
        namespaced: true,
        flags: &[
            FlagSpec::value("filter", "string", "List only the services that match this filter expression."),
            FlagSpec::value("format", "string", "Output format: pretty or json."),
        ],
        run: Some(list_exported_services),
        ..COMMAND_DEFAULTS
    },
];

fn export_service(run: &mut Invocation) -> Result<(), Failure> {
    run.reject_positional_args()?;
    let name = run.flags.last("name").unwrap_or_default().to_owned();
    let peers = run.flags.last("consumer-peers").unwrap_or_default().to_owned();
    let names: Vec<&str> = peers.split(',').map(str::trim).collect();
    if name.is_empty() || names.contains(&"") {
        return Err(Failure::new("Must specify -name, and -consumer-peers without empty names"));
    }
    update_exported_services_entry(&run.client()?, &name, &names)
        .map_err(|error| Failure::new(format!("Error exporting service {name:?}: {error}")))?;
    run.print_line(&format!("Successfully exported service {name:?} to cluster peers {peers:?}"));
    Ok(())
}

fn update_exported_services_entry(client: &Client, service: &str, peers: &[&str]) -> Result<(), String> {
    let stored = client.send(Call::get("/v1/config/exported-services/default"))?.optional::<Value>()?;
    let stored = stored.filter(Value::is_object);
    let mut entry = stored.clone().unwrap_or_else(|| json!({"Kind": "exported-services", "Name": "default"}));
    entry["Services"] = add_service_export(json_array_items(&entry["Services"]).to_vec(), service, peers).into();
    if stored.as_ref() == Some(&entry) {
        return Ok(());
    }
    let index = entry["ModifyIndex"].as_u64().unwrap_or(0);
    match client.fetch_json(Call::new("PUT", "/v1/config").with("cas", index.to_string()).json(&entry))? {
        Value::Bool(false) => Err("the config entry was modified concurrently: try again".to_owned()),
        _ => Ok(()),
    }
}

fn add_service_export(mut services: Vec<Value>, name: &str, peers: &[&str]) -> Vec<Value> {
    let position = services.iter().position(|service| json_field_text(service, "Name") == name).unwrap_or_else(|| {
        services.push(json!({"Name": name}));
        services.len() - 1
    });
    let mut consumers = json_array_items(&services[position]["Consumers"]).to_vec();
    for peer in peers {
        if !consumers.iter().any(|consumer| json_field_text(consumer, "Peer") == *peer) {
            consumers.push(json!({"Peer": peer}));
        }
    }
    services[position]["Consumers"] = consumers.into();
    services
}

fn list_exported_services(run: &mut Invocation) -> Result<(), Failure> {
    run.reject_positional_args()?;
    let is_json = run.wants_json()?;
    let filter = run.flags.last("filter").unwrap_or_default();
    let filter = Filter::compile(RecordKind::ExportedServices, filter).map_err(Failure::new)?;
    let services = run.client()?.fetch_json(Call::get("/v1/exported-services"));
    let mut services = services.map_err(|error| Failure::new(format!("Error reading exported services: {error}")))?;
    if let Some(services) = services.as_array_mut() {
        services.retain(|service| filter.matches(&JsonRow(service)));
    }
    if is_json {
        run.print_escaped(&encode(&services, true));
        return Ok(());
    }
    let mut rows = vec![vec!["Service".to_owned(), "Consumer Peers".to_owned()]];
    for service in json_array_items(&services) {
        let peers: Vec<&str> =
            json_array_items(&service["Consumers"]["Peers"]).iter().filter_map(Value::as_str).collect();
        rows.push(vec![json_field_text(service, "Service"), peers.join(", ")]);
    }
    run.print_line(&table::format_columns(&rows));
    Ok(())
}

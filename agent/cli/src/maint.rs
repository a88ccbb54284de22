//! `maint`: enables, disables or lists maintenance mode for the node or a service.
//!
//! Maintenance checks are recognized by their IDs.

use agent_compat::go::{parse_bool, quote};
use agent_compat::goflag::FlagSpec;
use serde_json::json;

use super::client::Call;
use super::command::{COMMAND_DEFAULTS, Command, FORMAT, Failure, Invocation, json_array_items};

/// This module's entries in the command table.
pub const COMMANDS: &[Command] = &[Command {
    name: "maint",
    synopsis: "Manage maintenance mode",
    about: "Enables or disables maintenance mode for a node or service. A node or service in\n\
        maintenance is marked critical and omitted from DNS results. Without flags, shows whether\n\
        the node or any of its services is in maintenance.",
    examples: &["maint -enable -reason='new disk'", "maint -disable", "maint -enable -service=web"],
    flags: &[
        FlagSpec::bool("disable", "Disable maintenance mode."),
        FlagSpec::bool("enable", "Enable maintenance mode."),
        FlagSpec::value("reason", "string", "Reason for the maintenance, shown to operators."),
        FlagSpec::value(
            "service",
            "string",
            "ID of the service. Without this flag, the command applies to the whole node.",
        ),
        FORMAT,
    ],
    run: Some(maint),
    ..COMMAND_DEFAULTS
}];

/// Runs `maint`.
fn maint(run: &mut Invocation) -> Result<(), Failure> {
    let enable = run.flags.bool("enable");
    let disable = run.flags.bool("disable");
    let reason = run.flags.last("reason").unwrap_or_default().to_owned();
    let service = run.flags.last("service").unwrap_or_default().to_owned();
    if enable && disable {
        return Err(Failure::new("Only one of -enable or -disable may be provided"));
    }
    if !reason.is_empty() && !enable {
        return Err(Failure::new("Reason may only be provided with -enable"));
    }
    if !enable && !disable {
        return if service.is_empty() {
            show_maintenance(run)
        } else {
            Err(Failure::new("Service requires either -enable or -disable"))
        };
    }
    if service.is_empty() && names_other_target(run, !reason.is_empty())? {
        return Err(Failure::new(
            "Unexpected argument: select a service with -service=ID, or omit it for the whole node",
        ));
    }
    set_maintenance_mode(run, enable, &service, reason)
}

/// Whether a stray word names a service or another node, so that the user does not mean this whole node. Words after a
/// reason may belong to it.
fn names_other_target(run: &mut Invocation, has_reason: bool) -> Result<bool, Failure> {
    let words: Vec<_> =
        run.args().iter().filter(|word| !word.is_empty() && parse_bool(word).is_none()).cloned().collect();
    let Some(word) = words.first().filter(|_| words.len() == 1 || !has_reason) else { return Ok(false) };
    let client = run.client()?;
    let read = |call| client.fetch_json(call).unwrap_or_default();
    let local = read(Call::get("/v1/agent/services"));
    let is_member =
        || json_array_items(&read(Call::get("/v1/agent/members"))).iter().any(|member| member["Name"] == *word);
    let is_service_name = || {
        local.as_object().is_some_and(|services| services.values().any(|service| service["Service"] == *word))
            || !word.contains(' ') && read(Call::get("/v1/catalog/services").with("stale", ""))[word].is_array()
    };
    let is_other = match has_reason {
        true => local[word].is_object(),
        false if read(Call::get("/v1/agent/self"))["Config"]["NodeName"] == *word => false,
        false => local[word].is_object() || is_member() || is_service_name(),
    };
    // These reads are no part of the command's result.
    client.observations().take_filtered();
    Ok(is_other)
}

fn set_maintenance_mode(run: &mut Invocation, enable: bool, service: &str, reason: String) -> Result<(), Failure> {
    let (what, id) = if service.is_empty() { ("node", None) } else { ("service", Some(service)) };
    let client = run.client()?;
    let agent = client.api().agent();
    let request = if enable { agent.enable_maintenance(id, &reason) } else { agent.disable_maintenance(id) };
    let verb = if enable { "enabling" } else { "disabling" };
    let answer = client.block_on(request);
    answer.map_err(|error| Failure::new(format!("Error {verb} {what} maintenance: {error}")))?;
    let state = if enable { "enabled" } else { "disabled" };
    run.print_line(&match service {
        "" => format!("Node maintenance is now {state}"),
        id => format!("Service maintenance is now {state} for {}", quote(id)),
    });
    Ok(())
}

fn show_maintenance(run: &mut Invocation) -> Result<(), Failure> {
    let client = run.client()?;
    let own = client.block_on(client.api().agent().info());
    let own = own.map_err(|error| Failure::new(format!("Error querying Consul agent: {error}")))?;
    let checks = client.block_on(client.api().agent().checks());
    let checks = checks.map_err(|error| Failure::new(format!("Error getting checks: {error}")))?;
    let node = own.node_name;
    let entries = checks.iter().filter_map(|(id, check)| {
        let service = if id == "_node_maintenance" { "" } else { id.strip_prefix("_service_maintenance:")? };
        Some((service, &check.notes))
    });
    if run.wants_json()? {
        let entries = entries.map(|(service, reason)| json!({"Node": node, "ServiceID": service, "Reason": reason}));
        return run.print_json(&Vec::from_iter(entries));
    }
    for (service, reason) in entries {
        run.print_line(&match service {
            "" => format!("Node:\n  Name:   {node}\n  Reason: {reason}\n"),
            _ => format!("Service:\n  ID:     {service}\n  Reason: {reason}\n"),
        });
    }
    Ok(())
}

//! `operator autopilot`: shows and updates the autopilot configuration.
//!
//! An update reads the configuration, replaces the specified fields, and writes it back with check-and-set.

use agent_compat::duration;
use agent_compat::go::quote;
use agent_compat::goflag::{FlagArgument, FlagSpec};
use agent_http::message::json;
use serde_json::Value;

use crate::client::{Call, Client};
use crate::command::{
    COMMAND_DEFAULTS, COMMAND_GROUP_DEFAULTS, Command, FORMAT, Failure, Invocation, json_array_items, json_field_text,
};
use crate::options::RequestScope;

/// This module's entries in the command table.
pub const COMMANDS: &[Command] = &[
    Command {
        name: "operator autopilot",
        synopsis: "Show and change the autopilot settings",
        about: "Autopilot promotes new servers to voters and removes dead servers. These commands show and\n\
            update its settings, which are replicated to all servers.",
        examples: &["operator autopilot get-config", "operator autopilot set-config -min-quorum=3"],
        arguments: "<subcommand> [options]",
        ..COMMAND_GROUP_DEFAULTS
    },
    Command {
        name: "operator autopilot get-config",
        synopsis: "Show the autopilot settings",
        about: "Shows the autopilot settings.",
        http: RequestScope::Servers,
        flags: &[FORMAT],
        run: Some(get_config),
        ..COMMAND_DEFAULTS
    },
    Command {
        name: "operator autopilot set-config",
        synopsis: "Change autopilot settings",
        about: "Updates the specified settings and keeps the others. The settings are replicated to all\n\
            servers and override the autopilot settings in configuration files.",
        examples: &[
            "operator autopilot set-config -cleanup-dead-servers=false",
            "operator autopilot set-config -server-stabilization-time=30s -min-quorum=3",
        ],
        http: RequestScope::Servers,
        flags: &[
            FlagSpec::bool(
                "cleanup-dead-servers",
                "Remove dead servers automatically, provided that a majority of the servers are alive.",
            ),
            FlagSpec::bool("disable-upgrade-migration", "Ignored: accepted for compatibility."),
            FlagSpec::value(
                "last-contact-threshold",
                "200ms",
                "Maximum time that a server may go without contact with the leader before it is considered unhealthy. \
                 The minimum is 2 Raft heartbeat intervals.",
            ),
            FlagSpec::uint(
                "max-trailing-logs",
                "Maximum number of Raft log entries by which a healthy server may lag behind the leader.",
            ),
            FlagSpec::uint("min-quorum", "Minimum number of voters to keep when removing dead servers."),
            FlagSpec::value("redundancy-zone-tag", "value", "Ignored: accepted for compatibility."),
            FlagSpec::value(
                "server-stabilization-time",
                "10s",
                "Time that a new server must be healthy before it becomes a voter.",
            ),
            FlagSpec::value("upgrade-version-tag", "value", "Ignored: accepted for compatibility."),
        ],
        run: Some(set_config),
        ..COMMAND_DEFAULTS
    },
    Command {
        name: "operator autopilot state",
        synopsis: "Show the health of the servers",
        about: "Shows the leader, the voters, the failure tolerance and the health of each server.",
        http: RequestScope::Servers,
        flags: &[FlagSpec::value("format", "string", "Output format: pretty or json.")],
        run: Some(print_autopilot_state),
        ..COMMAND_DEFAULTS
    },
];

const AUTOPILOT_CONFIG_PATH: &str = "/v1/operator/autopilot/configuration";

/// The fields in output order.
const CONFIG_FIELDS: [&str; 8] = [
    "CleanupDeadServers",
    "LastContactThreshold",
    "MaxTrailingLogs",
    "MinQuorum",
    "ServerStabilizationTime",
    "RedundancyZoneTag",
    "DisableUpgradeMigration",
    "UpgradeVersionTag",
];

/// Each flag with the field that it sets and its argument type.
const FLAG_TO_FIELD_MAPPINGS: [(&str, &str, FlagArgument); 8] = [
    ("cleanup-dead-servers", "CleanupDeadServers", FlagArgument::Bool),
    ("disable-upgrade-migration", "DisableUpgradeMigration", FlagArgument::Bool),
    ("last-contact-threshold", "LastContactThreshold", FlagArgument::Value),
    ("max-trailing-logs", "MaxTrailingLogs", FlagArgument::Uint),
    ("min-quorum", "MinQuorum", FlagArgument::Uint),
    ("redundancy-zone-tag", "RedundancyZoneTag", FlagArgument::Value),
    ("server-stabilization-time", "ServerStabilizationTime", FlagArgument::Value),
    ("upgrade-version-tag", "UpgradeVersionTag", FlagArgument::Value),
];

fn get_config(run: &mut Invocation) -> Result<(), Failure> {
    let config = fetch_config(&run.client()?)?;
    if run.wants_json()? {
        return run.print_json(&config);
    }
    for field in CONFIG_FIELDS {
        let shown = match field {
            "RedundancyZoneTag" | "UpgradeVersionTag" => quote(&json_field_text(&config, field)),
            _ => json_field_text(&config, field),
        };
        run.print_line(&format!("{field} = {shown}"));
    }
    Ok(())
}

fn set_config(run: &mut Invocation) -> Result<(), Failure> {
    check_durations(run)?;
    let client = run.client()?;
    let mut config = fetch_config(&client)?;
    for (flag, field, takes) in FLAG_TO_FIELD_MAPPINGS {
        if !run.flags.is_set(flag) {
            continue;
        }
        config[field] = match takes {
            FlagArgument::Bool => run.flags.bool(flag).into(),
            FlagArgument::Uint => run.flags.uint(flag).into(),
            FlagArgument::Value | FlagArgument::Int | FlagArgument::Pair => run.flags.last(flag).into(),
        };
    }
    let call = Call::new("PUT", AUTOPILOT_CONFIG_PATH)
        .with("cas", json_field_text(&config, "ModifyIndex"))
        .body(config.to_string().into_bytes());
    let answer = client.fetch_json(call);
    match answer.map_err(|error| Failure::new(format!("Error setting Autopilot configuration: {error}")))? {
        Value::Bool(true) => run.print_line("Configuration updated!"),
        _ => return Err(Failure::new("Configuration could not be atomically updated, please try again")),
    }
    Ok(())
}

fn print_autopilot_state(run: &mut Invocation) -> Result<(), Failure> {
    const SERVER_FIELDS: [(&str, &str); 10] = [
        ("Name:", "Name"),
        ("Address:", "Address"),
        ("Version:", "Version"),
        ("Status:", "Status"),
        ("Node Type:", "NodeType"),
        ("Node Status:", "NodeStatus"),
        ("Healthy:", "Healthy"),
        ("Last Contact:", "LastContact"),
        ("Last Term:", "LastTerm"),
        ("Last Index:", "LastIndex"),
    ];
    let is_json = run.wants_json()?;
    let state = run.client()?.fetch_json(Call::get("/v1/operator/autopilot/state"));
    let state = state.map_err(|error| Failure::new(format!("Error checking autopilot state: {error}")))?;
    if is_json {
        run.print_escaped(&json::encode(&state, true));
        return Ok(());
    }
    for label in ["Healthy:", "Failure Tolerance:", "Optimistic Failure Tolerance:", "Leader:"] {
        run.print_line(&format!("{label:30}{}", json_field_text(&state, &label.replace([' ', ':'], ""))));
    }
    run.print_line("Voters:");
    json_array_items(&state["Voters"])
        .iter()
        .filter_map(Value::as_str)
        .for_each(|id| run.print_line(&format!("   {id}")));
    run.print_line("Servers:");
    for (id, server) in state["Servers"].as_object().into_iter().flatten() {
        run.print_line(&format!("   {id}"));
        SERVER_FIELDS
            .iter()
            .for_each(|(label, field)| run.print_line(&format!("      {label:17}{}", json_field_text(server, field))));
    }
    Ok(())
}

/// Rejects invalid durations before any request is sent.
fn check_durations(run: &Invocation) -> Result<(), Failure> {
    for name in ["last-contact-threshold", "server-stabilization-time"] {
        if let Some(value) = run.flags.last(name) {
            let refused = |error| Failure::new(format!("invalid value {} for flag -{name}: {error}", quote(value)));
            duration::parse(value).map_err(refused)?;
        }
    }
    Ok(())
}

fn fetch_config(client: &Client) -> Result<Value, Failure> {
    let config = client.fetch_json(Call::new("GET", AUTOPILOT_CONFIG_PATH));
    let failed = |error: String| Failure::new(format!("Error querying Autopilot configuration: {error}"));
    let config = config.map_err(failed)?;
    if config.is_object() { Ok(config) } else { Err(failed("the agent's response is not a JSON object".to_owned())) }
}

//! `keyring`: lists and changes the gossip encryption keys.

use agent_compat::goflag::FlagSpec;
use serde_json::{Value, json};

use super::client::Call;
use super::command::{COMMAND_DEFAULTS, Command, FORMAT, Failure, Invocation, json_array_items, json_field_text};

/// This module's entries in the command table.
pub const COMMANDS: &[Command] = &[Command {
    name: "keyring",
    synopsis: "Manage the gossip encryption keys",
    about: "Lists or changes the gossip encryption keys of all members of one datacenter.\n\
        Each datacenter has its own keys: to change those of another, run the command there.\n\
        To rotate the key, run three commands: -install=NEW, then -use=NEW, then -remove=OLD.\n\
        Exits with 1 if any member does not confirm the operation.",
    examples: &["keyring -list", "keyring -install=$(lictor keygen)"],
    flags: &[
        FlagSpec::value(
            "install",
            "string",
            "Install this key on all members, so that they can decrypt gossip with it.",
        ),
        FlagSpec::bool("list", "List the gossip keys and the number of members that have each key."),
        FlagSpec::bool("list-primary", "List the primary keys, which members use for encryption."),
        FlagSpec::bool("local-only", "Query only the LAN pool. Requires -list or -list-primary."),
        FlagSpec::int(
            "relay-factor",
            "Accepted for Consul compatibility and has no effect. The value must be from 0 to 5.",
        ),
        FlagSpec::value("remove", "string", "Remove this key from all members."),
        FlagSpec::value("use", "string", "Make this installed key the primary key, which members use for encryption."),
        FORMAT,
    ],
    run: Some(keyring),
    ..COMMAND_DEFAULTS
}];

/// The flag, HTTP method and progress message of each action that changes keys.
const ACTIONS_THAT_CHANGE_KEYS: [(&str, &str, &str); 3] = [
    ("install", "POST", "==> Installing new gossip encryption key..."),
    ("use", "PUT", "==> Changing primary gossip encryption key..."),
    ("remove", "DELETE", "==> Removing gossip encryption key..."),
];

/// The flag, response field and progress message of each action that lists keys.
const ACTIONS_THAT_LIST_KEYS: [(&str, &str, &str); 2] = [
    ("list", "Keys", "==> Gathering installed encryption keys..."),
    ("list-primary", "PrimaryKeys", "==> Gathering installed primary encryption keys..."),
];

const OTHER_DATACENTERS_NOTE: &str = "Only this datacenter's keyring was changed. Each datacenter has its own gossip \
    keys: to change the others, run this command on an agent of each.";

fn keyring(run: &mut Invocation) -> Result<(), Failure> {
    let given = |name: &str| run.flags.last(name).is_some_and(|text| !text.is_empty());
    let changes: Vec<_> = ACTIONS_THAT_CHANGE_KEYS.into_iter().filter(|(flag, ..)| given(flag)).collect();
    let lists: Vec<_> = ACTIONS_THAT_LIST_KEYS.into_iter().filter(|(flag, ..)| run.flags.bool(flag)).collect();
    let local_only = run.flags.bool("local-only");
    match (&changes[..], &lists[..]) {
        ([], []) => return Err(Failure::new(run.help)),
        ([_], []) | ([], [_]) => {}
        _ => return Err(Failure::new("Only a single action is allowed")),
    }
    if local_only && lists.is_empty() {
        return Err(Failure::new("Invalid use of local-only: local-only can only be set for list requests"));
    }
    let factor = run.flags.last("relay-factor").unwrap_or("0").to_owned();
    if !matches!(factor.parse(), Ok(0..=5_u8)) {
        return Err(Failure::new("Error parsing relay factor: Relay factor must be in range: [0, 5]"));
    }
    let with_relays = |call: Call| if factor == "0" { call } else { call.with("relay-factor", factor.clone()) };
    let client = run.client()?;
    let failed = |error: String| Failure::new(format!("error: {error}"));
    if let [(flag, method, remark)] = changes[..] {
        run.print_line(remark);
        let body = json!({ "Key": run.flags.last(flag).unwrap_or_default() }).to_string();
        let call = with_relays(Call::new(method, "/v1/operator/keyring").body(body.into_bytes()));
        client.send_expecting_200(call).map_err(failed)?;
        let datacenters = client.fetch_json(Call::get("/v1/catalog/datacenters")).unwrap_or_default();
        if datacenters.get(1).is_some() {
            run.eprint_line(OTHER_DATACENTERS_NOTE);
        }
        return Ok(());
    }
    let [(_, field, remark)] = lists[..] else { return Ok(()) };
    if !run.wants_json()? {
        run.print_line(remark);
    }
    let mut call = with_relays(Call::new("GET", "/v1/operator/keyring"));
    if local_only {
        call = call.with("local-only", "true");
    }
    let answer = client.fetch_json(call).map_err(failed)?;
    if run.wants_json()? {
        return run.print_json(&answer);
    }
    for ring in json_array_items(&answer) {
        print_pool_keys(run, ring, field);
    }
    Ok(())
}

/// Prints a gossip pool's name, its members' messages, and the number of members that have each key.
fn print_pool_keys(run: &mut Invocation, ring: &Value, field: &str) {
    let is_wan = ring.get("WAN").and_then(Value::as_bool) == Some(true);
    let datacenter = json_field_text(ring, "Datacenter");
    let pool = if is_wan { "WAN".to_owned() } else { format!("{datacenter} (LAN)") };
    run.print_line(&format!("\n{pool}:"));
    for (node, message) in ring.get("Messages").and_then(Value::as_object).into_iter().flatten() {
        run.print_line(&format!("  ===> {node}: {}", message.as_str().unwrap_or_default()));
    }
    let nodes = json_field_text(ring, "NumNodes");
    for (key, count) in ring.get(field).and_then(Value::as_object).into_iter().flatten() {
        run.print_line(&format!("  {key} [{count}/{nodes}]"));
    }
}

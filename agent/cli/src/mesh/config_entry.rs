//! `config`: manages config entries.

use agent_api::RawResponse;
use agent_compat::go::escape_path;
use agent_compat::goflag::FlagSpec;
use agent_compat::hcl;
use agent_http::message::json;
use agent_http::message::response::names::WARNING;
use agent_mesh_rules::entry::{Entry, field_order};
use serde_json::Value;

use super::read_text_file;
use crate::client::Call;
use crate::command::{
    COMMAND_DEFAULTS, COMMAND_GROUP_DEFAULTS, Command, FORMAT, Failure, Invocation, json_array_items, json_field_text,
};
use crate::input;
use crate::kv::load_argument_data;
use crate::options::RequestScope;
use crate::ordered_json::OrderedJson;

const KIND: FlagSpec = FlagSpec::value("kind", "string", "The kind of entry, such as service-defaults.");
const NAME: FlagSpec =
    FlagSpec::value("name", "string", "The name of the entry, such as a service name or \"global\".");
const CAS: FlagSpec = FlagSpec::bool("cas", "Apply the change only if the entry's index still equals -modify-index.");
const MODIFY_INDEX: FlagSpec = FlagSpec::uint(
    "modify-index",
    "The ModifyIndex that -cas expects the entry to have. 0 means that the entry must not exist.",
);

const CONFIG_ENTRY_COMMAND_DEFAULTS: Command =
    Command { http: RequestScope::Servers, namespaced: true, ..COMMAND_DEFAULTS };

/// This module's entries in the command table.
pub const COMMANDS: &[Command] = &[
    Command {
        name: "config",
        synopsis: "Manage config entries",
        about: "Manages config entries, which control how mesh services are discovered and reached.",
        examples: &["config write web.hcl", "config read -kind=service-defaults -name=web"],
        ..COMMAND_GROUP_DEFAULTS
    },
    Command {
        name: "config write",
        synopsis: "Create or update a config entry",
        arguments: "[options] FILE",
        about: "Creates or updates a config entry from an HCL or JSON file. Use - to read standard input. \
                Prints a warning for each field that is stored but has no effect.",
        flags: &[CAS, MODIFY_INDEX],
        run: Some(write),
        ..CONFIG_ENTRY_COMMAND_DEFAULTS
    },
    Command {
        name: "config read",
        synopsis: "Show a config entry",
        about: "Shows an entry as JSON, and prints its warnings to standard error.",
        flags: &[KIND, NAME, FORMAT],
        run: Some(read),
        ..CONFIG_ENTRY_COMMAND_DEFAULTS
    },
    Command {
        name: "config list",
        synopsis: "List the config entries of a kind",
        about: "Lists the names of all entries of a kind.",
        flags: &[
            KIND,
            FlagSpec::value("filter", "string", "List only the entries that match this filter expression."),
            FORMAT,
        ],
        run: Some(list_entry_names),
        ..CONFIG_ENTRY_COMMAND_DEFAULTS
    },
    Command {
        name: "config delete",
        synopsis: "Delete a config entry",
        about: "Deletes an entry. Prints a warning if a gateway, route or intention depends on it.",
        flags: &[
            KIND,
            NAME,
            FlagSpec::value("filename", "string", "File that defines the entry, instead of -kind and -name."),
            CAS,
            MODIFY_INDEX,
        ],
        run: Some(delete),
        ..CONFIG_ENTRY_COMMAND_DEFAULTS
    },
];

fn required_flag(run: &Invocation, name: &str) -> Result<String, Failure> {
    let given = run.flags.last(name).unwrap_or_default();
    if given.is_empty() {
        Err(Failure::new(format!("Must specify the -{name} parameter")))
    } else {
        Ok(given.to_owned())
    }
}

fn config_entry_path(kind: &str, name: &str) -> String {
    format!("/v1/config/{}/{}", escape_path(kind), escape_path(name))
}

/// Adds the check-and-set index to the request if `-cas` is set.
fn with_cas_index(run: &Invocation, call: Call) -> Call {
    match run.flags.bool("cas") {
        true => call.with("cas", run.flags.uint("modify-index").to_string()),
        false => call,
    }
}

/// Reads a config entry from a file, or from standard input for `-`. Returns both the raw value and the decoded entry.
fn read_entry_file(file: &str) -> Result<(Value, Entry), Failure> {
    let unread = |error: Failure| Failure::new(format!("Failed to load data: Failed to read file: {}", error.message));
    let written = match file {
        "-" => {
            let data = load_argument_data("-", input::TEXT_BYTES_MAX)?;
            agent_compat::text::decode(&data)
                .map_err(|error| Failure::new(format!("standard input: {error}")))?
                .into_owned()
        }
        file => read_text_file(file).map_err(unread)?,
    };
    let failed = |error: String| Failure::new(format!("Failed to decode config entry input: {error}"));
    let written = hcl::parse(&written).map_err(|error| failed(error.to_string()))?;
    let entry = Entry::decode(&written).map_err(|error| failed(error.to_string()))?;
    Ok((written, entry))
}

fn response_warnings(response: &RawResponse) -> Vec<String> {
    let sent = response.headers.get_all(&WARNING).into_iter().filter_map(|warning| warning.to_str().ok());
    sent.map(str::to_owned).collect()
}

fn warn(run: &mut Invocation, warnings: &[String]) {
    for warning in warnings {
        run.eprint_line(&format!("Warning: {warning}"));
    }
}

fn write(run: &mut Invocation) -> Result<(), Failure> {
    let [file] = run.args() else {
        return Err(Failure::new("Must provide exactly one positional argument to specify the config entry to write"));
    };
    let (written, entry) = read_entry_file(file)?;
    let call = with_cas_index(run, Call::new("PUT", "/v1/config").body(written.to_string().into_bytes()));
    let id = format!("{}/{}", entry.kind, entry.name);
    let failed = |error: String| Failure::new(format!("Error writing config entry {id}: {error}"));
    let response = run.client()?.send_expecting_200(call).map_err(failed)?;
    match response.json::<Value>().map_err(|error| failed(error.to_string()))? {
        Value::Bool(false) => Err(Failure::new(format!(
            "Error writing config entry {id}: the entry's index does not match -modify-index"
        ))),
        _ => {
            run.print_line(&format!("Config entry written: {id}"));
            warn(run, &response_warnings(&response));
            Ok(())
        }
    }
}

fn read(run: &mut Invocation) -> Result<(), Failure> {
    // Both formats are JSON.
    run.wants_json()?;
    let kind = required_flag(run, "kind")?;
    let name = required_flag(run, "name")?;
    let failed = |error: String| Failure::new(format!("Error reading config entry {kind}/{name}: {error}"));
    let response =
        run.client()?.send_expecting_200(Call::new("GET", config_entry_path(&kind, &name))).map_err(failed)?;
    let found: Value = response.json().map_err(|error| failed(error.to_string()))?;
    run.print_escaped(&json::encode(&OrderedJson(&found, &field_order(kind.parse().ok())), true));
    warn(run, &response_warnings(&response));
    Ok(())
}

fn list_entry_names(run: &mut Invocation) -> Result<(), Failure> {
    let kind = required_flag(run, "kind")?;
    let mut call = Call::get(format!("/v1/config/{}", escape_path(&kind)));
    if let Some(filter) = run.flags.last("filter") {
        call = call.with("filter", filter);
    }
    let found = run.client()?.fetch_json(call);
    let failed = |error| Failure::new(format!("Error listing config entries for kind \"{kind}\": {error}"));
    let found = found.map_err(failed)?;
    if run.wants_json()? {
        return run.print_json(&json_array_items(&found));
    }
    for entry in json_array_items(&found) {
        run.print_line(&json_field_text(entry, "Name"));
    }
    Ok(())
}

fn delete(run: &mut Invocation) -> Result<(), Failure> {
    let (kind, name) = match run.flags.last("filename") {
        None => (required_flag(run, "kind")?, required_flag(run, "name")?),
        Some(_) if run.flags.is_set("kind") || run.flags.is_set("name") => {
            return Err(Failure::new("Specify either -filename, or -kind and -name"));
        }
        Some(file) => read_entry_file(file).map(|(_, entry)| (entry.kind.to_string(), entry.name))?,
    };
    let call = with_cas_index(run, Call::new("DELETE", config_entry_path(&kind, &name)));
    let failed = |error| Failure::new(format!("Error deleting config entry {kind}/{name}: {error}"));
    let response = run.client()?.send_expecting_200(call).map_err(failed)?;
    match response.json::<Value>().map_err(|error| failed(error.to_string()))? {
        Value::Bool(false) => Err(failed("the entry's index does not match -modify-index".to_owned())),
        _ => {
            run.print_line(&format!("Config entry deleted: {kind}/{name}"));
            warn(run, &response_warnings(&response));
            Ok(())
        }
    }
}

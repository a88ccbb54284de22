//! `intention`: manages the rules that authorize connections between services.

use agent_compat::go::{escape_path, format_time, parse_time};
use agent_compat::goflag::FlagSpec;
use serde_json::{Map, Value, json};

use super::read_text_file;
use crate::client::{Call, Client};
use crate::command::{
    COMMAND_DEFAULTS, COMMAND_GROUP_DEFAULTS, Command, FORMAT, Failure, Invocation, json_array_items, json_field_text,
};
use crate::options::RequestScope;
use crate::table::format_columns;

const INTENTIONS_PATH: &str = "/v1/connect/intentions";

const INTENTION_COMMAND_DEFAULTS: Command =
    Command { http: RequestScope::Servers, namespaced: true, ..COMMAND_DEFAULTS };

/// This module's entries in the command table.
pub const COMMANDS: &[Command] = &[
    Command {
        name: "intention",
        synopsis: "Manage service mesh intentions",
        about: "An intention allows or denies connections from one service to another; * matches all\n\
            services. The most specific intention applies.",
        examples: &["intention create web db", "intention create -deny '*' db", "intention check web db"],
        ..COMMAND_GROUP_DEFAULTS
    },
    Command {
        name: "intention create",
        synopsis: "Allow or deny connections",
        arguments: "[options] SOURCE DESTINATION",
        about: "Allows connections from one service to another, or denies them.",
        flags: &[
            FlagSpec::bool("allow", "Allow the connections. This is the default."),
            FlagSpec::bool("deny", "Deny the connections."),
            FlagSpec::bool("file", "Treat the arguments as JSON files that each contain one intention."),
            FlagSpec::pair("meta", "Metadata as key=value. May be given several times.").repeated(),
            FlagSpec::bool("replace", "Replace an existing intention that has the same source and destination."),
        ],
        run: Some(create),
        ..INTENTION_COMMAND_DEFAULTS
    },
    Command {
        name: "intention check",
        synopsis: "Check whether a connection is allowed",
        arguments: "[options] SOURCE DESTINATION",
        about: "Checks whether SOURCE may connect to DESTINATION. Exits with 0 if allowed and 1 if denied.",
        flags: &[FORMAT],
        run: Some(check),
        ..INTENTION_COMMAND_DEFAULTS
    },
    Command {
        name: "intention match",
        synopsis: "Show the intentions that match a service",
        arguments: "[options] SERVICE",
        about: "Shows the intentions that match a service, the most specific first.",
        flags: &[
            FlagSpec::bool("destination", "Show the intentions for connections to SERVICE. This is the default."),
            FlagSpec::bool("source", "Show the intentions for connections from SERVICE."),
            FORMAT,
        ],
        run: Some(match_intentions),
        ..INTENTION_COMMAND_DEFAULTS
    },
    Command {
        name: "intention get",
        synopsis: "Show an intention",
        arguments: "[options] SOURCE DESTINATION | ID",
        about: "Shows an intention.",
        flags: &[FORMAT],
        run: Some(get),
        ..INTENTION_COMMAND_DEFAULTS
    },
    Command {
        name: "intention list",
        synopsis: "List all intentions",
        about: "Lists all intentions, the most specific first.",
        flags: &[FORMAT],
        run: Some(list_intentions),
        ..INTENTION_COMMAND_DEFAULTS
    },
    Command {
        name: "intention delete",
        synopsis: "Delete an intention",
        arguments: "[options] SOURCE DESTINATION | ID",
        about: "Deletes an intention.",
        run: Some(delete),
        ..INTENTION_COMMAND_DEFAULTS
    },
];

fn describe_intention(one: &Value) -> String {
    format!(
        "{} => {} ({})",
        json_field_text(one, "SourceName"),
        json_field_text(one, "DestinationName"),
        json_field_text(one, "Action")
    )
}

/// Parses the command's arguments into the intentions that should be created.
fn intentions_from_args(run: &Invocation) -> Result<Vec<Value>, Failure> {
    if run.flags.bool("file") {
        let read = |path: &String| {
            let failed = |why: String| Failure::new(format!("Error: {why}"));
            let text = read_text_file(path).map_err(|error| failed(error.message))?;
            serde_json::from_str(&text).map_err(|error| failed(format!("{path}: {error}")))
        };
        return run.args().iter().map(read).collect();
    }
    let [source, destination] = run.args() else {
        return Err(Failure::new("Error: Must specify two arguments: source and destination"));
    };
    let meta: Map<String, Value> = run.flags.pairs("meta").map(|(key, value)| (key.to_owned(), value.into())).collect();
    let action = if run.flags.bool("deny") { "deny" } else { "allow" };
    Ok(vec![json!({"SourceName": source, "DestinationName": destination, "Action": action, "Meta": meta})])
}

fn create(run: &mut Invocation) -> Result<(), Failure> {
    if run.flags.bool("allow") && run.flags.bool("deny") {
        return Err(Failure::new("Only one of -allow or -deny may be specified."));
    }
    let client = run.client()?;
    for one in intentions_from_args(run)? {
        let failed =
            |error| Failure::new(format!("Error creating intention \"{}\": {error}", describe_intention(&one)));
        let source = json_field_text(&one, "SourceName");
        let destination = json_field_text(&one, "DestinationName");
        let before = match run.flags.bool("replace") {
            true => find_intention(&client, &source, &destination)?,
            false => None,
        };
        let body = one.to_string().into_bytes();
        if let Some(before) = before {
            let call = Call::new("PUT", format!("{INTENTIONS_PATH}/{}", json_field_text(&before, "ID"))).body(body);
            client.send_expecting_200(call).map_err(failed)?;
            continue;
        }
        client.send_expecting_200(Call::new("POST", INTENTIONS_PATH).body(body)).map_err(failed)?;
        run.print_line(&format!("Created: {}", describe_intention(&one)));
    }
    Ok(())
}

fn check(run: &mut Invocation) -> Result<(), Failure> {
    let [source, destination] = run.args() else {
        let message = "Error: command requires exactly two arguments: src and dst".to_owned();
        return Err(Failure { message, code: 2 });
    };
    let call =
        Call::new("GET", format!("{INTENTIONS_PATH}/check")).with("source", source).with("destination", destination);
    let answer = run.client()?.fetch_json(call);
    let answer =
        answer.map_err(|error| Failure { message: format!("Error checking the connection: {error}"), code: 2 })?;
    let allowed = answer["Allowed"] == true;
    match run.wants_json().map_err(|failure| Failure { code: 2, ..failure })? {
        true => run.print_json(&answer)?,
        false => run.print_line(if allowed { "Allowed" } else { "Denied" }),
    }
    if allowed { Ok(()) } else { Err(Failure::new("")) }
}

fn match_intentions(run: &mut Invocation) -> Result<(), Failure> {
    let [service] = run.args() else {
        return Err(Failure::new("Error: command requires exactly one argument: src or dst"));
    };
    if run.flags.bool("source") && run.flags.bool("destination") {
        return Err(Failure::new("Error: only one of -source and -destination may be specified"));
    }
    let by = if run.flags.bool("source") { "source" } else { "destination" };
    let service = service.clone();
    let call = Call::new("GET", format!("{INTENTIONS_PATH}/match")).with("by", by).with("name", service.as_str());
    let found = run
        .client()?
        .fetch_json(call)
        .map_err(|error| Failure::new(format!("Error matching the connection: {error}")))?;
    if run.wants_json()? {
        return run.print_json(&json_array_items(&found[&service]));
    }
    for one in json_array_items(&found[&service]) {
        run.print_line(&describe_intention(one));
    }
    Ok(())
}

fn fetch_all_intentions(client: &Client) -> Result<Value, Failure> {
    client.fetch_json(Call::new("GET", INTENTIONS_PATH)).map_err(|error| Failure::new(format!("Error: {error}")))
}

fn find_intention(client: &Client, source: &str, destination: &str) -> Result<Option<Value>, Failure> {
    let is_it = |one: &&Value| {
        json_field_text(one, "SourceName") == source && json_field_text(one, "DestinationName") == destination
    };
    Ok(json_array_items(&fetch_all_intentions(client)?).iter().find(is_it).cloned())
}

/// Looks up the intention that the arguments select, by source and destination or by ID.
fn selected_intention(run: &Invocation, client: &Client) -> Result<Value, Failure> {
    match run.args() {
        [id] => {
            let found = client.send(Call::new("GET", format!("{INTENTIONS_PATH}/{}", escape_path(id))));
            let found = found.map_err(|error| Failure::new(format!("Error reading the intention: {error}")))?;
            match found.status {
                200 => found.json().map_err(Failure::new),
                status => {
                    let said = String::from_utf8_lossy(&found.body).trim_end().to_owned();
                    Err(Failure::new(format!("Error reading the intention: Unexpected response {status}: {said}")))
                }
            }
        }
        [source, destination] => find_intention(client, source, destination)?.ok_or_else(|| {
            Failure::new(format!("Error: Intention with source {source:?} and destination {destination:?} not found."))
        }),
        _ => Err(Failure::new("Error: command requires exactly 1 or 2 arguments")),
    }
}

fn get(run: &mut Invocation) -> Result<(), Failure> {
    let one = selected_intention(run, &run.client()?)?;
    if run.wants_json()? {
        return run.print_json(&one);
    }
    let mut row = |name: &str, value: &str| run.print_line(&format!("{name:<14}{value}"));
    for (name, member) in
        [("Source:", "SourceName"), ("Destination:", "DestinationName"), ("Action:", "Action"), ("ID:", "ID")]
    {
        row(name, &json_field_text(&one, member));
    }
    if !json_field_text(&one, "Description").is_empty() {
        row("Description:", &json_field_text(&one, "Description"));
    }
    for (key, _) in one["Meta"].as_object().into_iter().flatten() {
        row(&format!("Meta[{key}]:"), &json_field_text(&one["Meta"], key));
    }
    row("Created At:", &format_time(parse_time(&json_field_text(&one, "CreatedAt")), "Monday, 02-Jan-06 15:04:05 MST"));
    Ok(())
}

fn list_intentions(run: &mut Invocation) -> Result<(), Failure> {
    run.reject_positional_args()?;
    let found = fetch_all_intentions(&run.client()?)?;
    if run.wants_json()? {
        return run.print_json(&json_array_items(&found));
    }
    if json_array_items(&found).is_empty() {
        run.print_line("There are no intentions.");
        return Ok(());
    }
    let members = ["ID", "SourceName", "Action", "DestinationName", "Precedence"];
    let heads = ["ID", "Source", "Action", "Destination", "Precedence"].map(str::to_owned).to_vec();
    let cell = |one: &Value, member: &str| {
        let shown = json_field_text(one, member);
        let peer = json_field_text(one, "SourcePeer");
        if member == "SourceName" && !peer.is_empty() { format!("{shown} (peer {peer})") } else { shown }
    };
    let rows = json_array_items(&found).iter().map(|one| members.map(|member| cell(one, member)).to_vec());
    run.print_line(&format_columns(&[heads].into_iter().chain(rows).collect::<Vec<_>>()));
    Ok(())
}

fn delete(run: &mut Invocation) -> Result<(), Failure> {
    let client = run.client()?;
    let id = match run.args() {
        [id] => id.clone(),
        _ => json_field_text(&selected_intention(run, &client)?, "ID"),
    };
    let gone = client.send_expecting_200(Call::new("DELETE", format!("{INTENTIONS_PATH}/{}", escape_path(&id))));
    gone.map_err(|error| Failure::new(format!("Error reading the intention: {error}")))?;
    run.print_line("Intention deleted.");
    Ok(())
}

//! `event`: fires a user event.

use agent_compat::go::{self, escape_path};
use agent_compat::goflag::FlagSpec;

use super::client::Call;
use super::command::{COMMAND_DEFAULTS, Command, Failure, Invocation, json_field_text};
use super::options::RequestScope;

/// This module's entries in the command table.
pub const COMMANDS: &[Command] = &[Command {
    name: "event",
    synopsis: "Fire a user event",
    arguments: "[options] [payload]",
    about: "Fires a user event. Every agent in the datacenter receives it once and passes it to its\n\
        watches. Filters limit it to matching agents.",
    examples: &["event -name=deploy -service=web 1.2.3"],
    http: RequestScope::Servers,
    flags: &[
        FlagSpec::value("name", "string", "Name of the event."),
        FlagSpec::value(
            "node",
            "string",
            "Deliver the event only to nodes whose name matches this regular expression.",
        ),
        FlagSpec::value(
            "service",
            "string",
            "Deliver the event only to nodes with a service that matches this regular expression.",
        ),
        FlagSpec::value(
            "tag",
            "string",
            "Deliver the event only if a tag of the service matches this regular expression. \
                 Requires -service.",
        ),
    ],
    run: Some(fire_event),
    ..COMMAND_DEFAULTS
}];

fn fire_event(run: &mut Invocation) -> Result<(), Failure> {
    let flag = |name: &str| run.flags.last(name).unwrap_or_default().to_owned();
    let name = flag("name");
    let payload = match run.args() {
        [] => String::new(),
        [payload] => payload.clone(),
        _ => return Err(Failure::new(format!("Too many command line arguments.\n\n{}", run.help))),
    };
    if name.is_empty() {
        return Err(Failure::new(format!("Event name must be specified\n\n{}", run.help)));
    }
    for what in ["node", "service", "tag"] {
        let pattern = flag(what);
        go::regex(&pattern).map_err(|reason| {
            Failure::new(format!("Failed to compile {what} filter regexp: error parsing regexp: {reason}: `{pattern}`"))
        })?;
    }
    if !flag("tag").is_empty() && flag("service").is_empty() {
        return Err(Failure::new("Cannot provide tag filter without service filter."));
    }
    let mut call = Call::new("PUT", format!("/v1/event/fire/{}", escape_path(&name))).body(payload.into_bytes());
    for what in ["node", "service", "tag"] {
        let pattern = flag(what);
        if !pattern.is_empty() {
            call = call.with(what, pattern);
        }
    }
    let client = run.client()?;
    client
        .fetch_json(Call::new("GET", "/v1/agent/self"))
        .map_err(|error| Failure::new(format!("Error querying Consul agent: {error}")))?;
    let fired = client.fetch_json(call).map_err(|error| Failure::new(format!("Error firing event: {error}")))?;
    run.print_line(&format!("Event ID: {}", json_field_text(&fired, "ID")));
    Ok(())
}

//! `notify`: shows the status of the notifiers, and sends test messages.

use agent_compat::go::format_time;
use agent_compat::goflag::FlagSpec;
use agent_monitor_rules::alert::status::{NotifierStatus, TestMessageResult};
use agent_node_rules::plugin::notification::Severity;
use serde::de::DeserializeOwned;

use crate::client::Call;
use crate::command::{
    COMMAND_DEFAULTS, COMMAND_GROUP_DEFAULTS, Command, Failure, Invocation, too_many_arguments_error,
};
use crate::options::RequestScope;
use crate::{table, terminal};

const NO_NOTIFIERS_MESSAGE: &str =
    "No notifiers are configured. Add a notify block to the configuration of every server.";

/// The rows of the command table.
pub const COMMANDS: &[Command] = &[
    Command {
        name: "notify",
        synopsis: "Inspect and test alert notifiers",
        about: "A notify block in the servers' configuration sends alerts about failing health checks\n\
            through a plugin. These commands show the status of the notifiers and test them.",
        examples: &["notify status", "notify test"],
        ..COMMAND_GROUP_DEFAULTS
    },
    Command {
        name: "notify status",
        synopsis: "Show open alerts and queued messages",
        about: "Shows each notifier's open alerts, queue length and last delivery error, as reported by\n\
            the leader.\n\n\
            With ACLs enabled, this requires operator:read. An alert is listed only if the token can\n\
            also read its node and service.",
        examples: &["notify status", "notify status -format=json"],
        http: RequestScope::Servers,
        flags: &[FlagSpec::value("format", "string", "Output format: pretty or json. The default is pretty.")],
        run: Some(status),
        ..COMMAND_DEFAULTS
    },
    Command {
        name: "notify test",
        synopsis: "Send a test message",
        arguments: "[options] [NAME]",
        about: "Sends a sample message with the notifier NAME, or with every notifier, and prints the\n\
            results. The server that receives the request sends the sample once, without using the\n\
            queue. Exits with 1 if a sample was not delivered.\n\n\
            With ACLs enabled, this requires operator:write.",
        examples: &["notify test", "notify test ops"],
        http: RequestScope::Servers,
        run: Some(test),
        ..COMMAND_DEFAULTS
    },
];

fn request_json<T: DeserializeOwned>(run: &Invocation, call: Call, action: &str) -> Result<T, Failure> {
    let failure = |cause: String| Failure::new(format!("Error {action}: {cause}"));
    let response = run.client()?.send(call).map_err(failure)?;
    response.json().map_err(|error| failure(error.to_string()))
}

fn status(run: &mut Invocation) -> Result<(), Failure> {
    run.reject_positional_args()?;
    let is_json = match run.flags.last("format").unwrap_or("pretty") {
        "pretty" => false,
        "json" => true,
        other => return Err(Failure::new(format!("Invalid format {other:?}: expected pretty or json"))),
    };
    let statuses: Vec<NotifierStatus> =
        request_json(run, Call::get("/v1/notify/status"), "reading the notifier status")?;
    let output = match is_json {
        true => serde_json::to_string_pretty(&statuses).map_err(Failure::new)?,
        false if statuses.is_empty() => NO_NOTIFIERS_MESSAGE.to_owned(),
        false => format_notifier_statuses(&statuses),
    };
    run.print_line(&output);
    Ok(())
}

fn format_notifier_statuses(statuses: &[NotifierStatus]) -> String {
    let row = |cells: &[&str]| cells.iter().map(|cell| (*cell).to_owned()).collect::<Vec<_>>();
    let mut notifiers = vec![row(&["Notifier", "Plugin", "Alerts", "Queued", "Dropped", "Last error"])];
    let mut alerts = vec![row(&["Notifier", "Severity", "Since", "Alert"])];
    for status in statuses {
        let error = match status.last_error.as_str() {
            _ if status.plugin.is_none() => "the leader has no notify block with this name",
            "" => "-",
            error => error,
        };
        let counts = [status.open_alerts as u64, status.queued, status.dropped].map(|count| count.to_string());
        let plugin = status.plugin.as_deref().unwrap_or("-");
        notifiers.push(row(&[&status.name, plugin, &counts[0], &counts[1], &counts[2], error]));
        for alert in &status.alerts {
            let severity = if alert.severity == Severity::Critical { "critical" } else { "warning" };
            let since = format_time(alert.started_at_ms.cast_signed(), "2006-01-02T15:04:05Z07:00");
            alerts.push(row(&[&status.name, severity, &since, &alert.subject]));
        }
    }
    match alerts.len() {
        1 => table::format_columns(&notifiers),
        _ => format!("{}\n\n{}", table::format_columns(&notifiers), table::format_columns(&alerts)),
    }
}

fn test(run: &mut Invocation) -> Result<(), Failure> {
    let call = match run.args() {
        [] => Call::new("PUT", "/v1/notify/test"),
        [name] => Call::new("PUT", "/v1/notify/test").with("name", name),
        more => return Err(too_many_arguments_error(1, more.len())),
    };
    let results: Vec<TestMessageResult> = request_json(run, call, "sending the test message")?;
    if results.is_empty() {
        return Err(Failure::new(NO_NOTIFIERS_MESSAGE));
    }
    for TestMessageResult { name, server, error } in &results {
        run.print_line(&terminal::escape_list_item(&match error {
            None => format!("{name}: server {server} delivered the test message"),
            Some(error) => format!("{name}: server {server} could not deliver the test message: {error}"),
        }));
    }
    if results.iter().all(|result| result.error.is_none()) { Ok(()) } else { Err(Failure::new("")) }
}

//! `watch`: prints the watched data, or runs a command whenever it changes.
//!
//! Retries while the agent is unavailable, and exits successfully on a shutdown signal.

use std::collections::BTreeMap;
use std::time::Duration;

use agent_api::watch::{Fields, Kind, Plan, Script, ScriptResult, WatchState, feed};
use agent_api::{BlockingQuery, Event, Events};
use agent_compat::duration;
use agent_compat::go::{StrconvError, parse_bool, strconv_error};
use agent_compat::goflag::FlagSpec;
use agent_runtime::env::{Clock, SystemClock};
use agent_runtime::telemetry::{Level, log};
use serde_json::Value;

use super::client::Client;
use super::command::{COMMAND_DEFAULTS, Command, Failure, Invocation, json_field_text};
use super::options::RequestScope;
use super::process_tree;
use super::signals::{Signals, forward};

/// This module's entries in the command table.
pub const COMMANDS: &[Command] = &[Command {
    name: "watch",
    synopsis: "Run a command when data changes",
    arguments: "[options] [child...]",
    about: "Watches keys, services, nodes, checks, events or sites. Without a command, prints the current\n\
        data and exits. Otherwise runs the command on every change, with the data as JSON on\n\
        standard input and the index in CONSUL_INDEX.",
    examples: &["watch -type=key -key=app/color", "watch -type=service -service=web ./reload-proxy"],
    http: RequestScope::Servers,
    flags: &[
        FlagSpec::bool("failing", "Watch only sites that are failing. Only for type sites."),
        FlagSpec::value(
            "filter",
            "string",
            "Watch only the records that match this filter expression. For types services, nodes, service, checks and sites.",
        ),
        FlagSpec::value("key", "string", "The key to watch. Only for type key."),
        FlagSpec::value("name", "string", "The name of events to watch. Only for type event."),
        FlagSpec::value(
            "passingonly",
            "[true|false]",
            "Watch only instances whose checks pass. Only for type service.",
        ),
        FlagSpec::value("prefix", "string", "Prefix of the keys to watch. Only for type keyprefix."),
        FlagSpec::value(
            "service",
            "string",
            "The service to watch. For types service, checks, connect_leaf and sites.",
        ),
        FlagSpec::value("service-id", "string", "ID of the local service to watch. Only for type agent_service."),
        FlagSpec::bool("shell", "Run the command in a shell. The default is true."),
        FlagSpec::value("state", "string", "The state of checks to watch. Only for type checks."),
        FlagSpec::value(
            "tag",
            "value",
            "Watch only service instances that have this tag. Only for type service. May be given several times.",
        )
        .repeated(),
        FlagSpec::value(
            "type",
            "string",
            "Type of data to watch: key, keyprefix, services, nodes, service, checks, event, agent_service, \
             connect_roots, connect_leaf or sites.",
        ),
    ],
    run: Some(watch),
    ..COMMAND_DEFAULTS
}];

/// The flags whose values are copied unchanged to the watch definition's fields of the same name.
const STRING_FLAGS: [&str; 8] = ["type", "key", "prefix", "service", "state", "name", "filter", "token"];

fn watch(run: &mut Invocation) -> Result<(), Failure> {
    let plan = plan_from_flags(run)?;
    let script = Script { args: run.args().to_vec(), shell: run.flags.last("shell") != Some("false") };
    let client = run.client()?;
    client.block_on(async {
        let mut signals = Signals::listen()?;
        run_watch(run, &client, &plan, &script, &mut signals).await
    })
}

fn plan_from_flags(run: &Invocation) -> Result<Plan, Failure> {
    let mut fields = Fields::default();
    for name in STRING_FLAGS {
        if let Some(text) = run.flags.last(name).filter(|text| !text.is_empty()) {
            fields.set(name, text);
        }
    }
    if run.flags.last("type").unwrap_or_default().is_empty() {
        return Err(Failure::new(format!("Watch type must be specified\n\n{}", run.help)));
    }
    if let Some(id) = run.flags.last("service-id") {
        fields.set("service_id", id);
    }
    if run.flags.bool("failing") {
        fields.set("failing", true);
    }
    let tags = run.flags.all("tag");
    if !tags.is_empty() {
        fields.set("tag", tags.to_vec());
    }
    if let Some(text) = run.flags.last("passingonly").filter(|text| !text.is_empty()) {
        let passing = parse_bool(text).ok_or_else(|| {
            let reason = strconv_error("ParseBool", text, StrconvError::Syntax);
            Failure::new(format!("Failed to parse passingonly flag: {reason}"))
        })?;
        fields.set("passingonly", passing);
    }
    let plan = Plan::take(&mut fields).map_err(Failure::new)?;
    fields.reject_unknown().map_err(Failure::new)?;
    Ok(plan)
}

/// Prints the current data, or runs the handler on every change until the handler fails. Stops on a shutdown signal.
async fn run_watch(
    run: &mut Invocation<'_>,
    client: &Client,
    plan: &Plan,
    script: &Script,
    signals: &mut Signals,
) -> Result<(), Failure> {
    let Ok(greeted) = signals.run_until_shutdown(check_agent_reachable(client)).await else { return Ok(()) };
    greeted?;
    let kind = run.flags.last("type").unwrap_or_default().to_owned();
    let mut progress = WatchState::default();
    // Without a handler, the result is printed only once, so no stream is needed.
    let mut source = WatchResults::new(client, plan, !script.args.is_empty() && plan.supports_streaming());
    loop {
        let Ok(answer) = signals.run_until_shutdown(source.next(progress.index())).await else { return Ok(()) };
        if std::mem::take(&mut source.must_report_fallback) {
            run.eprint_line("This server does not support streaming; using blocking queries instead.");
        }
        match answer {
            Ok((index, value)) => {
                let Some(news) = progress.record(index, value) else { continue };
                if script.args.is_empty() {
                    run.print_line(&pretty_json(news));
                    return Ok(());
                }
                if !run_handler(script, index, news, signals).await? {
                    return Ok(());
                }
            }
            Err(error) => {
                let retry = progress.failed();
                run.eprint_line(error_log_line(&kind, error, retry).trim_end());
                if signals.run_until_shutdown(tokio::time::sleep(retry)).await.is_err() {
                    return Ok(());
                }
            }
        }
    }
}

/// Checks that the agent is reachable.
async fn check_agent_reachable(client: &Client) -> Result<(), Failure> {
    let answer = client.api().agent().info().await;
    answer.map(drop).map_err(|error| Failure::new(format!("Error querying Consul agent: {error}")))
}

/// The source of results: a stream, or blocking queries if the server does not support streaming.
struct WatchResults<'a> {
    client: &'a Client,
    plan: &'a Plan,
    can_push: bool,
    /// Whether the user must be told about a fallback to blocking queries. Set when the server turns out not to support
    /// streaming.
    must_report_fallback: bool,
    events: Option<Events>,
    query: BlockingQuery<Value>,
    /// The current entries of a prefix watch, by key. They are stored here because the stream sends only changes.
    entries: BTreeMap<String, Value>,
}

impl<'a> WatchResults<'a> {
    fn new(client: &'a Client, plan: &'a Plan, can_push: bool) -> Self {
        let query = plan.query(client.api());
        WatchResults {
            client,
            plan,
            query,
            can_push,
            must_report_fallback: false,
            events: None,
            entries: BTreeMap::new(),
        }
    }

    /// Returns the next result and its index. `seen` is the index of the previous result, or zero if there is none.
    async fn next(&mut self, seen: u64) -> Result<(u64, Value), String> {
        if self.can_push && (seen == 0 || self.events.is_none()) {
            self.events = self.client.open_event_stream(self.plan.call()).await?;
            self.can_push = self.events.is_some();
            self.must_report_fallback = !self.can_push;
        }
        let Some(events) = &mut self.events else {
            let response = self.query.next().await?;
            return Ok((response.index, self.plan.handler_input(seen, response.value)));
        };
        let Some(Event { index, data }) = events.next().await? else {
            self.events = None;
            return Err("the watch was interrupted because the server closed the stream".to_owned());
        };
        let answer = serde_json::from_str(&data)
            .map_err(|error| format!("the agent's response to the watch is not valid JSON: {error}"))?;
        let answer = if matches!(self.plan.kind, Kind::KeyPrefix(_)) { self.apply_key_changes(answer) } else { answer };
        Ok((index, self.plan.handler_input(seen, answer)))
    }

    /// Applies the changes, and returns all entries under the watched prefix. Returns null if there are no entries, as
    /// a watch of a missing key does.
    fn apply_key_changes(&mut self, mut changes: Value) -> Value {
        if changes["Reset"] == true {
            self.entries.clear();
        }
        for gone in changes["Deleted"].as_array().into_iter().flatten().filter_map(Value::as_str) {
            self.entries.remove(gone);
        }
        if let Value::Array(changed) = changes["Changed"].take() {
            self.entries.extend(changed.into_iter().map(|entry| (json_field_text(&entry, "Key"), entry)));
        }
        if self.entries.is_empty() { Value::Null } else { self.entries.values().cloned().collect() }
    }
}

/// Formats a watch error as Consul logs it.
fn error_log_line(kind: &str, error: String, retry: Duration) -> String {
    let retry_ms = u64::try_from(retry.as_millis()).unwrap_or(u64::MAX);
    let pairs = vec![("type", kind.to_owned()), ("error", error), ("retry", duration::format_ms(retry_ms))];
    log::format_log_line(SystemClock.wall_ms(), Level::Error, "watch.watch", "Watch errored", pairs)
}

fn pretty_json(value: &Value) -> String {
    let mut text = Vec::new();
    let formatter = serde_json::ser::PrettyFormatter::with_indent(b"    ");
    let written = serde::Serialize::serialize(value, &mut serde_json::Serializer::with_formatter(&mut text, formatter));
    written.expect("a JSON value is serializable");
    String::from_utf8_lossy(&text).into_owned()
}

/// Runs the handler with the result on standard input. If a shutdown signal arrives first, forwards it to the handler
/// and its descendants, and returns false without waiting for them.
async fn run_handler(script: &Script, index: u64, news: &Value, signals: &mut Signals) -> Result<bool, Failure> {
    let input = format!("{news}\n");
    let mut command = script.command();
    process_tree::configure_process_group(&mut command);
    let mut child =
        script.start(command, Some(index)).map_err(|error| Failure::new(format!("Error starting handler: {error}")))?;
    let status = match signals.run_until_shutdown(feed(&mut child, input.as_bytes())).await {
        Ok(status) => status,
        Err(signal) => {
            forward(&child, signal);
            return Ok(false);
        }
    };
    let failed = |error: String| Failure::new(format!("Error executing handler: {error}"));
    let code = status.map_err(|error| failed(error.to_string()))?.code();
    ScriptResult { code, output: String::new() }.result().map_err(failed)?;
    Ok(true)
}

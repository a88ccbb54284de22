//! What the commands that list, read or remove a named resource have in common.

use agent_compat::go::escape_path;
use agent_core::labels::Labels;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::client::Call;
use crate::command::{Failure, Invocation};

/// Sends a request and decodes its response. `action` names the operation in error messages, as in "Error approving the
/// device".
pub(crate) fn request_json<T: DeserializeOwned>(run: &Invocation, action: &str, call: Call) -> Result<T, Failure> {
    let decoded =
        run.client()?.fetch_json(call).and_then(|body| serde_json::from_value(body).map_err(|error| error.to_string()));
    decoded.map_err(|error| Failure::new(format!("Error {action}: {error}")))
}

/// Prints `value` in the format that the `-format` flag selects.
pub(crate) fn print_in_selected_format<T: Serialize>(
    run: &mut Invocation,
    value: &T,
    pretty: impl FnOnce(&T) -> String,
) -> Result<(), Failure> {
    let text = match run.flags.last("format").unwrap_or("pretty") {
        "pretty" => pretty(value),
        "json" => serde_json::to_string_pretty(value).map_err(Failure::new)?,
        other => return Err(Failure::new(format!("Unknown -format {other:?}: use pretty or json"))),
    };
    run.print_line(text.trim_end());
    Ok(())
}

/// Returns the command's only positional argument.
pub(crate) fn only_positional_argument(run: &Invocation, what: &str) -> Result<String, Failure> {
    match run.args() {
        [only] if !only.is_empty() => Ok(only.clone()),
        _ => Err(Failure::new(format!("Exactly one {what} must be specified.\n\n{}", run.help))),
    }
}

/// The `key=value` pairs of a repeated flag.
pub(crate) fn parse_label_flag(run: &Invocation, flag: &str) -> Result<Labels, Failure> {
    let mut labels = Labels::new();
    for (key, value) in run.flags.pairs(flag) {
        if labels.insert(key.to_owned(), value.to_owned()).is_some() {
            return Err(Failure::new(format!("-{flag} has the key {key:?} twice: specify each key only once")));
        }
    }
    Ok(labels)
}

pub(crate) fn format_labels(labels: &Labels) -> String {
    labels.iter().map(|(key, value)| format!("{key}={value}")).collect::<Vec<_>>().join(",")
}

pub(crate) fn build_call_with_name(method: &'static str, prefix: &str, name: &str) -> Call {
    Call::new(method, format!("{prefix}/{}", escape_path(name)))
}

pub(crate) fn add_flag_to_query(run: &Invocation, call: Call, flag: &'static str) -> Call {
    run.flags.last(flag).into_iter().fold(call, |call, value| call.with(flag, value))
}

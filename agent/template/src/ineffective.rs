//! Finds the consul-template settings that are accepted but have no effect, so that each causes a warning.

use serde_json::{Map, Value};

/// The ignored settings as dotted paths, each with the reason.
const IGNORED: [(&str, &str); 9] = [
    ("consul.transport", "connections are not tunable"),
    ("vault.transport", "connections are not tunable"),
    ("vault.grace", "set vault.lease_renewal_threshold instead"),
    ("err_on_failed_lookup", "set the number of attempts in consul.retry instead"),
    ("exec.timeout", "the supervised process has no time limit"),
    ("template.exec.splay", ONLY_WHEN_SUPERVISED),
    ("template.exec.reload_signal", ONLY_WHEN_SUPERVISED),
    ("template.exec.kill_signal", ONLY_WHEN_SUPERVISED),
    ("template.exec.kill_timeout", ONLY_WHEN_SUPERVISED),
];

const ONLY_WHEN_SUPERVISED: &str = "it applies only to the top-level exec block";
const RETRIES_FOREVER: &str = "an agent retries without limit";

/// The settings that only an agent ignores.
const IGNORED_BY_AGENT: [(&str, &str); 3] = [
    ("consul.retry.attempts", RETRIES_FOREVER),
    ("vault.retry.attempts", RETRIES_FOREVER),
    ("template.error_fatal", "a template's error never stops an agent"),
];

/// Returns the warnings for any configuration.
pub(crate) fn warnings(keys: &Map<String, Value>) -> Vec<String> {
    warnings_for(keys, &IGNORED, is_set)
}

/// Returns the further warnings for an agent's configuration.
pub(crate) fn agent_warnings(keys: &Map<String, Value>) -> Vec<String> {
    let switches = [("consul.retry.enabled", RETRIES_FOREVER), ("vault.retry.enabled", RETRIES_FOREVER)];
    let is_off = |value: &Value| *value == false || value == "false";
    [warnings_for(keys, &IGNORED_BY_AGENT, is_set), warnings_for(keys, &switches, is_off)].concat()
}

fn is_set(value: &Value) -> bool {
    !(value.is_null() || *value == false || *value == 0 || ["", "0", "0s", "false"].iter().any(|zero| value == zero))
}

fn warnings_for(keys: &Map<String, Value>, settings: &[(&str, &str)], applies: fn(&Value) -> bool) -> Vec<String> {
    let found = settings.iter().filter(|(path, _)| any_at_path(keys, path, applies));
    found.map(|(path, reason)| format!("{path} has no effect: {reason}")).collect()
}

fn any_at_path(keys: &Map<String, Value>, path: &str, applies: fn(&Value) -> bool) -> bool {
    let Some((name, rest)) = path.split_once('.') else { return keys.get(path).is_some_and(applies) };
    let blocks = keys.get(name).map_or(&[][..], super::config_block::block_occurrences);
    blocks.iter().filter_map(Value::as_object).any(|block| any_at_path(block, rest, applies))
}

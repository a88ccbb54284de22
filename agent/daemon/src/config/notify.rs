//! The `notify` blocks. No error quotes a value from `config`, which may contain secrets.

use std::time::Duration;

use agent_api::definition::{DecodeError, Fields, PLUGIN_TLS_KEYS, Source, decode_plugin_tls};
use agent_compat::duration;
use agent_core::state::plugin::check_name;
use agent_local::plugin::PluginDeclarations;
use agent_monitor_rules::alert::settings::{
    AlertPolicy, AlertSources, CheckFilter, NotifierDeclarations, NotifierSettings, SensitivePluginConfig,
};
use serde_json::Value;

use super::build::SettingsReader;

pub(super) const KEYS: [&str; 9] =
    ["plugin", "config", "sources", "filter", "for", "flap_window", "offline_after", "queue_size", "traffic_budget_mb"];
const NOTIFIERS_MAX: usize = 64;
const QUEUE_SIZE_MAX: u64 = 100_000;

const MISSING_NAME_ERROR: &str = "a notify block needs a name, such as notify \"ops\" { plugin = \"webhook\" }";

/// Reads the `notify` blocks. Errors are collected in `reader`.
pub(super) fn read_notify_blocks(
    reader: &mut SettingsReader<'_>,
    plugins: &PluginDeclarations,
) -> NotifierDeclarations {
    let blocks = reader.document.definitions("notify");
    if !blocks.is_empty() && reader.document.bool("server") != Some(true) {
        reader.mistakes.push("notify requires server = true: move the notify blocks to the servers".to_owned());
    }
    parse_notify_blocks(&blocks, plugins).unwrap_or_else(|error| {
        reader.mistakes.push(error);
        NotifierDeclarations::new()
    })
}

fn parse_notify_blocks(blocks: &[Value], plugins: &PluginDeclarations) -> Result<NotifierDeclarations, String> {
    let mut declared = NotifierDeclarations::new();
    for block in blocks {
        let named = block.as_object().filter(|named| !named.is_empty()).ok_or(MISSING_NAME_ERROR)?;
        if named.values().any(|body| !body.is_object() && !body.is_array()) {
            return Err(MISSING_NAME_ERROR.to_owned());
        }
        for (name, body) in named {
            let explain = |reason: &str| format!("notify {name:?}: {reason}");
            check_name(name).map_err(|reason| explain(&reason.to_string().replace("plugin name", "notifier name")))?;
            let is_repeated = body.as_array().is_some_and(|bodies| bodies.len() > 1);
            if is_repeated || declared.contains_key(name) {
                return Err(explain("declared twice: give each notify block its own name"));
            }
            declared.insert(name.clone(), parse_notifier_settings(body, plugins).map_err(|reason| explain(&reason))?);
        }
    }
    if declared.len() > NOTIFIERS_MAX {
        return Err(format!("more than {NOTIFIERS_MAX} notifiers are declared: remove some notify blocks"));
    }
    Ok(declared)
}

fn parse_notifier_settings(body: &Value, plugins: &PluginDeclarations) -> Result<NotifierSettings, String> {
    let keys = [&KEYS[..], PLUGIN_TLS_KEYS].concat();
    let describe = |error| match error {
        DecodeError::UnknownKey(key) => format!("unknown key {key}; valid keys are {}", keys.join(", ")),
        other => other.to_string(),
    };
    let fields = Fields::open(body, &keys, Source::File, "object").map_err(describe)?;
    let plugin = fields.string("plugin").map_err(describe)?;
    if plugin.is_empty() {
        return Err("plugin is required: set it to the name of a plugin block".to_owned());
    }
    if !plugins.contains_key(&plugin) {
        return Err(format!("plugin {plugin:?} is not declared: add a plugin block with that name"));
    }
    let config = fields.map("config", "object").map_err(describe)?.map(|(key, value)| (key.clone(), value.clone()));
    let filter = fields.string("filter").map_err(describe)?;
    let default = AlertPolicy::default();
    let queue_size = fields.get("queue_size").map_or(Some(default.queue_size), Value::as_u64);
    let policy = AlertPolicy {
        delay: read_duration_field(&fields, "for", default.delay)?,
        flap_window: read_duration_field(&fields, "flap_window", default.flap_window)?,
        offline_after: read_duration_field(&fields, "offline_after", default.offline_after)?,
        queue_size: queue_size
            .filter(|size| (1..=QUEUE_SIZE_MAX).contains(size))
            .ok_or_else(|| format!("queue_size must be a number from 1 to {QUEUE_SIZE_MAX}"))?,
    };
    let names = match fields.get("sources") {
        None => vec!["checks".to_owned()],
        Some(_) => fields.strings("sources").map_err(describe)?,
    };
    let sources = AlertSources::parse(&names, read_traffic_budget(&fields)?).map_err(|error| error.to_string())?;
    if !sources.checks && !filter.is_empty() {
        return Err("filter selects health checks only: add \"checks\" to sources, or remove filter".to_owned());
    }
    let filter = CheckFilter::compile(&filter).map_err(|error| format!("filter: {error}"))?;
    let tls = decode_plugin_tls(&fields).map_err(describe)?;
    Ok(NotifierSettings { plugin, config: SensitivePluginConfig::new(config.collect()), tls, sources, filter, policy })
}

fn read_traffic_budget(fields: &Fields<'_>) -> Result<Option<u64>, String> {
    let Some(value) = fields.get("traffic_budget_mb") else { return Ok(None) };
    match value.as_u64() {
        Some(megabytes @ 1..) => Ok(Some(megabytes)),
        _ => Err(format!("traffic_budget_mb must be a positive whole number of megabytes, such as 50, not {value}")),
    }
}

fn read_duration_field(fields: &Fields<'_>, key: &str, default: Duration) -> Result<Duration, String> {
    let Some(value) = fields.get(key) else { return Ok(default) };
    let nanoseconds = value.as_str().and_then(|text| u64::try_from(duration::parse(text).ok()?).ok());
    nanoseconds
        .map(Duration::from_nanos)
        .ok_or_else(|| format!("{key} must be a duration with a unit, such as \"0s\", \"30s\" or \"5m\", not {value}"))
}

#[cfg(test)]
mod tests {
    use super::super::{Format, LoadedConfig, build_loaded_config, decode};
    use super::*;

    fn load(text: &str) -> Result<LoadedConfig, String> {
        let text = format!("data_dir = \"/x\"\nbind_addr = \"127.0.0.1\"\nplugin \"hook\" {{}}\n{text}");
        let document = decode("test.hcl", &text, Format::Hcl).map_err(|error| error.to_string())?;
        build_loaded_config(&document, false, &[], Vec::new()).map_err(|error| error.to_string())
    }

    #[test]
    fn notify_blocks_are_parsed_with_defaults_for_omitted_keys() {
        let loaded = load(
            r#"server = true
            notify "a" { plugin = "hook" }
            notify "b" {
              plugin = "hook" for = "0s" flap_window = "5m" queue_size = 7
              sources = ["offline-sites", "rollouts"] offline_after = "10m"
              config = { url = "https://example.com/secret", labels = { team = "ops" } }
            }"#,
        )
        .unwrap();
        let a = &loaded.config.notifiers["a"];
        let b = &loaded.config.notifiers["b"];
        assert_eq!((a.policy, a.config.to_unredacted_json().as_str()), (AlertPolicy::default(), "{}"));
        assert_eq!(
            b.policy,
            AlertPolicy {
                delay: Duration::ZERO,
                flap_window: Duration::from_secs(300),
                queue_size: 7,
                offline_after: Duration::from_secs(600)
            }
        );
        assert_eq!(a.sources, AlertSources::default());
        assert_eq!(
            b.sources,
            AlertSources {
                checks: false,
                offline_sites: true,
                site_warnings: false,
                missing_nodes: false,
                unhealthy_sites: false,
                rollouts: true,
                ..AlertSources::default()
            }
        );
        let config: Value = serde_json::from_str(&b.config.to_unredacted_json()).unwrap();
        assert_eq!(config, serde_json::json!({"url": "https://example.com/secret", "labels": {"team": "ops"}}));
        assert!(!format!("{loaded:?}").contains("example.com"));
    }

    #[test]
    fn an_invalid_notify_block_is_rejected_with_a_specific_error() {
        for (block, expected) in [
            (r#"notify { plugin = "hook" }"#, "a notify block needs a name"),
            (r#"notify "Ops" { plugin = "hook" }"#, r#""Ops" is not a notifier name"#),
            (r#"notify "a" {}"#, r#"notify "a": plugin is required"#),
            (r#"notify "a" { plugin = "other" }"#, r#"plugin "other" is not declared"#),
            (r#"notify "a" { plugin = "hook" after = "1s" }"#, "unknown key after; valid keys are plugin, config"),
            (r#"notify "a" { plugin = "hook" sources = ["sites"] }"#, "sources must list one or more of checks"),
            (r#"notify "a" { plugin = "hook" sources = ["site-traffic"] }"#, "set both or neither"),
            (r#"notify "a" { plugin = "hook" traffic_budget_mb = 50 }"#, "set both or neither"),
            (r#"notify "a" { plugin = "hook" traffic_budget_mb = "50MB" }"#, "traffic_budget_mb must be a positive"),
            (r#"notify "a" { plugin = "hook" sources = [] }"#, "sources must list one or more of checks"),
            (r#"notify "a" { plugin = "hook" sources = ["rollouts"] filter = "Node == x" }"#, "filter selects health"),
            (r#"notify "a" { plugin = "hook" for = 30 }"#, "for must be a duration with a unit"),
            (r#"notify "a" { plugin = "hook" flap_window = "-1s" }"#, "flap_window must be a duration"),
            (r#"notify "a" { plugin = "hook" queue_size = 0 }"#, "queue_size must be a number from 1 to"),
            (r#"notify "a" { plugin = "hook" filter = "Service == x" }"#, r#"Selector "Service" is not valid"#),
            (r#"notify "a" { plugin = "hook" config = "https://x/hunter2" }"#, "'config' expected type 'object'"),
            (r#"notify "a" { plugin = "hook" } notify "a" { plugin = "hook" }"#, "declared twice"),
        ] {
            let error = load(&format!("server = true\n{block}")).unwrap_err();
            assert!(error.contains(expected) && !error.contains("hunter2"), "{block}: {error}");
        }
        assert!(load(r#"notify "a" { plugin = "hook" }"#).unwrap_err().contains("notify requires server = true"));
    }
}

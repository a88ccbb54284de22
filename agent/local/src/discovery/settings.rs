//! Parses and validates `discover` blocks.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use agent_api::definition::{
    DecodeError, Defaults, Fields, PLUGIN_TLS_KEYS, Source, decode_checks, decode_plugin_tls, lacks_unit,
};
use agent_cluster::acl::Secret;
use agent_core::state::plugin::check_name;
use agent_node_rules::discovery::{AddressRule, CheckTemplate, Policy};
use agent_node_rules::health::spec::{CheckKind, CheckSpec};
use agent_node_rules::plugin::tls::PluginTls;
use serde_json::Value;

use crate::plugin::PluginDeclarations;

/// The keys of the `allow` block of a discoverer.
pub const ALLOW_BLOCK_KEYS: &[&str] = &["services", "addresses"];

/// The keys of a `discover` block, without its TLS settings.
pub const DISCOVER_BLOCK_KEYS: &[&str] =
    &["plugin", "config", "interval", "grace_period", "max_services", "allow", "tags", "token", "check", "checks"];

/// The check fields that a `discover` block cannot set, because the discoverer names the checks and decides when a
/// service is removed.
const RESERVED_CHECK_KEYS: [&str; 5] = ["id", "check_id", "service_id", "token", "deregister_critical_service_after"];

const INTERVAL_DEFAULT: Duration = Duration::from_secs(60);
const INTERVAL_MIN: Duration = Duration::from_secs(1);
const GRACE_PERIOD_DEFAULT: Duration = Duration::from_secs(300);
const SERVICE_LIMIT_DEFAULT: i64 = 256;

/// The maximum number of services that one run can return.
const SERVICES_MAX: i64 = 1024;
const CHECKS_MAX: usize = 8;
const DISCOVERERS_MAX: usize = 64;

/// One `discover` block.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DiscoverSettings {
    /// The plugin's name.
    pub plugin: String,
    /// The plugin's config, as a JSON object.
    pub config: String,
    /// The TLS settings of the plugin's connections; `None` for the defaults.
    pub tls: Option<Arc<PluginTls>>,
    /// The time between the end of a run and the start of the next.
    pub interval: Duration,
    /// The ACL token for the registrations; empty for the default token.
    pub token: Secret,
    /// The rules for validating and registering the services that the plugin discovers.
    pub policy: Policy,
}

/// The `discover` blocks of an agent, by name.
pub type DiscovererDeclarations = BTreeMap<String, DiscoverSettings>;

/// Why the `discover` blocks of an agent are invalid.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the message documents the fields")]
pub enum DeclarationError {
    /// A block has no name.
    #[error("a discover block needs a name, such as discover \"lan\" {{ plugin = \"mdns\" }}")]
    MissingName,
    /// The name of a block is invalid.
    #[error("discover {name:?}: the name must have 1 to 64 lowercase letters, digits and hyphens")]
    InvalidName { name: String },
    /// The body of a block is invalid.
    #[error("discover {name:?}: {cause}")]
    InvalidSettings { name: String, cause: DecodeError },
    /// Two blocks have the same name.
    #[error("discover {name:?}: declared twice")]
    DuplicateName { name: String },
    /// There are too many `discover` blocks.
    #[error("an agent can have at most {DISCOVERERS_MAX} discover blocks")]
    TooMany,
}

/// Parses the `discover` blocks. Each block is an object that maps names to settings.
///
/// # Errors
/// A setting is invalid. The error describes the first such setting, and names its block and key.
pub fn parse_discover_blocks(
    blocks: &[Value],
    plugins: &PluginDeclarations,
) -> Result<DiscovererDeclarations, DeclarationError> {
    let mut declared = DiscovererDeclarations::new();
    for block in blocks {
        let is_named = |named: &&serde_json::Map<String, Value>| {
            !named.is_empty() && named.values().all(|body| body.is_object() || body.is_array())
        };
        for (name, body) in block.as_object().filter(is_named).ok_or(DeclarationError::MissingName)? {
            check_name(name).map_err(|_| DeclarationError::InvalidName { name: name.clone() })?;
            let settings = parse_discover_settings(name, body, plugins)
                .map_err(|cause| DeclarationError::InvalidSettings { name: name.clone(), cause })?;
            if declared.insert(name.clone(), settings).is_some() {
                return Err(DeclarationError::DuplicateName { name: name.clone() });
            }
        }
    }
    if declared.len() > DISCOVERERS_MAX {
        return Err(DeclarationError::TooMany);
    }
    Ok(declared)
}

fn parse_discover_settings(
    name: &str,
    body: &Value,
    plugins: &PluginDeclarations,
) -> Result<DiscoverSettings, DecodeError> {
    let fields = parse_block_fields(body, &[DISCOVER_BLOCK_KEYS, PLUGIN_TLS_KEYS].concat(), "")?;
    let plugin = fields.string("plugin")?;
    if plugin.is_empty() {
        return Err(invalid_setting_error("plugin is required: set it to the name of a plugin block"));
    }
    let policy = parse_discovery_policy(name, &fields)?;
    let used = policy.checks.iter().filter_map(CheckTemplate::plugin).chain([plugin.as_str()]);
    if let Some(missing) = used.into_iter().find(|plugin| !plugins.contains_key(*plugin)) {
        return Err(invalid_setting_error(format!("plugin {missing:?} is not declared: add a plugin block for it")));
    }
    let interval = parse_duration_field(&fields, "interval", INTERVAL_DEFAULT)?;
    if interval < INTERVAL_MIN {
        return Err(invalid_setting_error("interval must be at least 1s"));
    }
    let config = fields.map("config", "object")?.map(|(key, value)| (key.clone(), value.clone())).collect();
    let token = Secret(fields.string("token")?);
    let tls = decode_plugin_tls(&fields)?;
    Ok(DiscoverSettings { plugin, config: Value::Object(config).to_string(), tls, interval, token, policy })
}

fn parse_discovery_policy(name: &str, fields: &Fields<'_>) -> Result<Policy, DecodeError> {
    let allow = parse_block_fields(fields.get("allow").unwrap_or(&Value::Null), ALLOW_BLOCK_KEYS, "allow.")?;
    let services_max =
        fields.get("max_services").map_or(Ok(SERVICE_LIMIT_DEFAULT), |_| fields.integer("max_services"))?;
    if !(1..=SERVICES_MAX).contains(&services_max) {
        return Err(invalid_setting_error(format!("max_services must be 1 to {SERVICES_MAX}")));
    }
    let checks = fields.list("checks", "[]check")?.iter().chain(fields.list("check", "[]check")?);
    let checks = checks
        .map(|block| parse_check_templates(block).map_err(|error| invalid_setting_error(format!("check: {error}"))));
    let checks = checks.collect::<Result<Vec<_>, _>>()?;
    if checks.len() > CHECKS_MAX {
        return Err(invalid_setting_error(format!("at most {CHECKS_MAX} checks are allowed")));
    }
    let checks = checks.concat();
    Ok(Policy {
        name: name.to_owned(),
        services: parse_allow_list(
            &allow,
            "services",
            parse_name_pattern,
            "a service name or a pattern such as \"camera-*\"",
        )?,
        addresses: parse_allow_list(
            &allow,
            "addresses",
            AddressRule::parse,
            "an IP address, CIDR range, host name or *.DOMAIN",
        )?,
        tags: fields.strings("tags")?,
        checks,
        grace_period: parse_duration_field(fields, "grace_period", GRACE_PERIOD_DEFAULT)?,
        services_max: services_max as usize,
    })
}

/// Parses the list named `key` in the `allow` block. Returns `None` if the list is missing. A missing list differs from
/// an empty list, which allows nothing.
fn parse_allow_list<T>(
    allow: &Fields<'_>,
    key: &str,
    parse: fn(&str) -> Option<T>,
    expected: &str,
) -> Result<Option<Vec<T>>, DecodeError> {
    let rule = |text: &String| {
        parse(text).ok_or_else(|| invalid_setting_error(format!("allow.{key}: {text:?} is not {expected}")))
    };
    allow.get(key).map(|_| allow.strings(key)?.iter().map(rule).collect()).transpose()
}

fn parse_name_pattern(text: &str) -> Option<String> {
    let is_valid = !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-*".contains(&byte));
    is_valid.then(|| text.to_ascii_lowercase())
}

/// Returns a check for each target of a `check` block.
fn parse_check_templates(block: &Value) -> Result<Vec<CheckTemplate>, DecodeError> {
    let fields = Fields::open_any(block, Source::File, "object")?;
    if let Some(key) = RESERVED_CHECK_KEYS.iter().find(|key| fields.get(key).is_some()) {
        return Err(invalid_setting_error(format!("{key} is not supported in a discover block: remove it")));
    }
    // The decoder requires an ID or a name, so use a placeholder ID. This check is a template: each discovered service
    // gets a copy with its own ID.
    let mut named = block.as_object().cloned().unwrap_or_default();
    named.insert("id".to_owned(), "template".into());
    let to_template = |mut spec: CheckSpec| {
        // Disable redirects by default: a device could redirect the agent to an address that the block does not allow.
        if let CheckKind::Http { disable_redirects, .. } = &mut spec.kind {
            *disable_redirects = fields.flag("disable_redirects")?.unwrap_or(true);
        }
        CheckTemplate::new(spec).map_err(|error| invalid_setting_error(error.to_string()))
    };
    decode_checks(&Value::Object(named), &Defaults::file())?.into_iter().map(to_template).collect()
}

fn parse_duration_field(fields: &Fields<'_>, key: &str, default: Duration) -> Result<Duration, DecodeError> {
    let Some(value) = fields.get(key) else { return Ok(default) };
    if lacks_unit(value) {
        return Err(invalid_setting_error(format!("{key}: {value} has no unit: write \"{value}s\"")));
    }
    let nanoseconds = u64::try_from(fields.duration(key)?)
        .map_err(|_| invalid_setting_error(format!("{key} must not be negative")))?;
    Ok(Duration::from_nanos(nanoseconds))
}

fn parse_block_fields<'a>(block: &'a Value, known: &[&str], prefix: &str) -> Result<Fields<'a>, DecodeError> {
    Fields::open(block, known, Source::File, "object").map_err(|error| match error {
        DecodeError::UnknownKey(key) => {
            invalid_setting_error(format!("unknown key {prefix}{key}; valid keys are {}", known.join(", ")))
        }
        _ => invalid_setting_error(format!(
            "expected one block with the keys {prefix}{}",
            known.join(&format!(", {prefix}"))
        )),
    })
}

fn invalid_setting_error(reason: impl Into<String>) -> DecodeError {
    DecodeError::Invalid(reason.into())
}

#[cfg(test)]
mod tests {
    use agent_compat::hcl;
    use serde_json::json;

    use super::*;

    fn parse_hcl_blocks(text: &str) -> Result<DiscovererDeclarations, DeclarationError> {
        let plugins = crate::plugin::settings::parse_declarations(&[json!({"p": {}})]).unwrap();
        match &hcl::parse(text).unwrap()["discover"] {
            Value::Array(blocks) => parse_discover_blocks(blocks, &plugins),
            block => parse_discover_blocks(std::slice::from_ref(block), &plugins),
        }
    }

    #[test]
    fn an_empty_allow_list_is_distinguished_from_an_omitted_list() {
        let declared = parse_hcl_blocks(
            r#"discover "a" { plugin = "p" }
            discover "b" { plugin = "p" grace_period = "0s" allow { services = [] addresses = [] } token = "s3cret" }"#,
        )
        .unwrap();
        let a = &declared["a"];
        let b = &declared["b"];
        assert_eq!(
            (a.interval, a.policy.grace_period, a.config.as_str()),
            (INTERVAL_DEFAULT, GRACE_PERIOD_DEFAULT, "{}")
        );
        assert_eq!((&a.policy.services, &a.policy.addresses), (&None, &None));
        assert_eq!((&b.policy.services, &b.policy.addresses), (&Some(vec![]), &Some(vec![])));
        assert_eq!(b.policy.grace_period, Duration::ZERO);
        assert!(!format!("{b:?}").contains("s3cret"));
    }

    #[test]
    fn http_checks_follow_redirects_only_if_disable_redirects_is_false() {
        let checks = |setting: &str| {
            let check = format!(r#"check {{ http = "http://${{address}}/" interval = "5s" {setting} }}"#);
            parse_hcl_blocks(&format!(r#"discover "a" {{ plugin = "p" {check} }}"#)).unwrap()["a"].policy.checks.clone()
        };
        assert_eq!(checks(""), checks("disable_redirects = true"));
        assert_ne!(checks(""), checks("disable_redirects = false"));
    }

    #[test]
    fn each_target_of_a_check_block_is_checked() {
        let check = r#"check { http = "http://${address}/" tcp = "${address}:22" interval = "5s" }"#;
        let declared = parse_hcl_blocks(&format!(r#"discover "a" {{ plugin = "p" {check} }}"#)).unwrap();
        assert_eq!(declared["a"].policy.checks.len(), 2);
    }

    #[test]
    fn an_invalid_discover_block_is_rejected_with_the_block_name_and_key() {
        for (body, expected) in [
            ("intervall = 1", "unknown key intervall; valid keys are plugin, config"),
            ("interval = 30", r#"interval: 30 has no unit: write "30s""#),
            (r#"interval = "10ms""#, "interval must be at least 1s"),
            (r#"grace_period = "-1s""#, "grace_period must not be negative"),
            ("max_services = 0", "max_services must be 1 to 1024"),
            (r#"allow { network = [] }"#, "unknown key allow.network"),
            (r#"allow { services = [] } allow { addresses = [] }"#, "expected one block with the keys allow.services"),
            (r#"allow { addresses = ["10.0.0.0/33"] }"#, r#"allow.addresses: "10.0.0.0/33" is not an IP address"#),
            (r#"allow { services = ["a b"] }"#, r#"allow.services: "a b" is not a service name"#),
            (r#"check { args = ["x"] interval = "1s" }"#, "check: set one of http, tcp"),
            (r#"check { tcp = "${ip}" interval = "1s" }"#, "check: unknown variable ${ip}"),
            (r#"check { tcp = "x" interval = "1s" service_id = "web" }"#, "check: service_id is not supported"),
            (r#"check { plugin = "ping" interval = "1s" }"#, r#"plugin "ping" is not declared"#),
        ] {
            let error =
                parse_hcl_blocks(&format!(r#"discover "a" {{ plugin = "p" {body} }}"#)).unwrap_err().to_string();
            assert!(error.starts_with(r#"discover "a": "#) && error.contains(expected), "{body}: {error}");
        }
        for (text, expected) in [
            (r#"discover { plugin = "p" }"#, "a discover block needs a name"),
            (r#"discover "a:b" { plugin = "p" }"#, "the name must have"),
            (r#"discover "a" {}"#, "plugin is required"),
            (r#"discover "a" { plugin = "p" } discover "a" { plugin = "p" }"#, "declared twice"),
        ] {
            assert!(parse_hcl_blocks(text).unwrap_err().to_string().contains(expected), "{text}");
        }
    }
}

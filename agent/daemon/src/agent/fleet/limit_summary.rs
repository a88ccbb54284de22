//! Converts between a site's limits and the summary that the site reports. `fleet plan` rebuilds the limits from a
//! summary, so that it can validate a revision with the same code as the site.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use agent_fleet_records::applied::NamedDefinition;
use agent_fleet_records::applied::limits::{HubPermissions, SiteLimits};
use agent_fleet_records::report::ReportedLimits;
use agent_local::plugin::settings::{Grants, parse_grants, parse_plugin_settings};
use serde_json::Value;

use super::decode::decode;
use crate::config::FleetLimits;

/// Summarizes a `fleet` block. The summary covers the settings that can make the site reject a definition from the hub.
pub(super) fn summarize_fleet_block(limits: &FleetLimits) -> ReportedLimits {
    let FleetLimits {
        template_directories,
        commands,
        plugin_allow,
        plugin_allow_block,
        http_methods,
        allow_proxies,
        // The summary omits the fields below, because only the nodes enforce them.
        hub: _,
        usable_plugins: _,
        forward: _,
        replaceable_plugins: _,
        allow_agent_api: _,
        allow_diagnostics: _,
        allow_repair: _,
        invitation: _,
        dns_policy: _,
    } = limits;
    let mut grants = plugin_allow_block.clone();
    grants.retain(|key, _| !key.to_ascii_lowercase().contains("url"));
    ReportedLimits {
        directories: Some(template_directories.iter().map(|path| path.display().to_string()).collect()),
        commands: Some(commands.keys().cloned().collect()),
        methods: Some(http_methods.iter().cloned().collect()),
        proxies: Some(*allow_proxies),
        grants: Some(Value::Object(grants).to_string()),
        grants_urls: !plugin_allow.urls.is_empty(),
        ..ReportedLimits::default()
    }
}

/// Rebuilds a site's limits from the summary that the site reported. The result accepts everything that the site
/// accepts, and possibly more.
pub fn limits_from_summary(summary: &Arc<ReportedLimits>) -> SiteLimits {
    let reported = Arc::clone(summary);
    SiteLimits {
        hub: None,
        permissions: HubPermissions::new(summary.hub_policy.as_deref()),
        plugin_trust: summary.plugin_trust.clone(),
        kv_value_bytes_max: summary.value_bytes_max.unwrap_or(u64::MAX),
        replaceable_plugins: Default::default(),
        definitions: Arc::new(move |named, hub| {
            decode(named, &fleet_limits_from_summary(&reported, named), hub).map(drop)
        }),
        summary: Arc::clone(summary),
    }
}

/// Rebuilds a site's `fleet` block from its summary, so that one definition (`named`) can be validated against it.
///
/// A limit may be missing from the summary. It is then filled in from the definition itself, so that the definition
/// passes. For example, if the list of commands is missing, any command in the definition is allowed.
fn fleet_limits_from_summary(summary: &ReportedLimits, named: &NamedDefinition) -> FleetLimits {
    let body = &named.definition.body;
    let or_requested = |part: &Option<Vec<String>>| part.clone().unwrap_or_else(|| strings_in(body));
    let template_directories = match &summary.directories {
        Some(directories) => directories.iter().map(PathBuf::from).collect(),
        None => Path::new(&named.name).parent().map(Path::to_owned).into_iter().collect(),
    };
    let methods = or_requested(&summary.methods).into_iter().flat_map(|method| [method.to_ascii_uppercase(), method]);
    FleetLimits {
        template_directories,
        commands: or_requested(&summary.commands).into_iter().map(|name| (name.clone(), vec![name])).collect(),
        http_methods: methods.collect(),
        allow_proxies: summary.proxies.unwrap_or(true),
        plugin_allow: plugin_grants_from_summary(summary, body),
        ..FleetLimits::default()
    }
}

fn plugin_grants_from_summary(summary: &ReportedLimits, body: &Value) -> Grants {
    let requested = parse_plugin_settings(body).map(|settings| settings.grants).unwrap_or_default();
    match summary.grants.as_ref().and_then(|json| parse_grants(&serde_json::from_str(json).ok()?).ok()) {
        Some(grants) if summary.grants_urls => Grants { urls: requested.urls, ..grants },
        Some(grants) => grants,
        None => requested,
    }
}

fn strings_in(value: &Value) -> Vec<String> {
    match value {
        Value::String(text) => vec![text.clone()],
        Value::Array(items) => items.iter().flat_map(strings_in).collect(),
        Value::Object(fields) => fields.values().flat_map(strings_in).collect(),
        Value::Null | Value::Bool(_) | Value::Number(_) => Vec::new(),
    }
}

#[cfg(test)]
mod tests {
    use agent_fleet_records::desired::{Definition, ItemKind};
    use serde_json::json;

    use super::*;

    fn is_accepted(summary: &ReportedLimits, kind: ItemKind, body: &Value) -> bool {
        let definition = Definition { body: body.clone(), ..Definition::default() };
        let limits = limits_from_summary(&Arc::new(summary.clone()));
        let named = NamedDefinition { kind, name: "/etc/till/a".to_owned(), definition };
        (limits.definitions)(&named, &limits.permissions).is_ok()
    }

    #[test]
    fn limits_that_a_site_did_not_report_are_not_checked() {
        let empty = summarize_fleet_block(&FleetLimits::default());
        for (kind, body) in [
            (ItemKind::Template, json!({"contents": "x", "destination": "/etc/till/a", "command": "a", "check": "b"})),
            (ItemKind::Check, json!({"name": "a", "interval": "1s", "args": ["test"]})),
            (ItemKind::Check, json!({"name": "a", "interval": "1s", "http": "http://a/", "method": "POST"})),
            (ItemKind::Plugin, json!({"allow": {"network": ["10.0.0.1:80"], "urls": ["http://a/v1"]}})),
            (ItemKind::Service, json!({"name": "a", "port": 1, "connect": {"sidecar_service": {}}})),
        ] {
            assert!(
                is_accepted(&ReportedLimits::default(), kind, &body) && !is_accepted(&empty, kind, &body),
                "{body}"
            );
        }
    }

    #[test]
    fn the_limits_that_a_site_reports_contain_no_command_lines_or_urls() {
        let allow = json!({"network": ["10.0.0.0/8:80"], "urls": ["https://chat/hunter2"]});
        let summary = summarize_fleet_block(&FleetLimits {
            commands: [("reload".to_owned(), vec!["login hunter2".to_owned()])].into(),
            plugin_allow: parse_grants(&allow).unwrap(),
            plugin_allow_block: allow.as_object().unwrap().clone(),
            ..FleetLimits::default()
        });
        assert!(!format!("{summary:?}").contains("hunter2"), "{summary:?}");
        assert!(is_accepted(&summary, ItemKind::Plugin, &json!({"allow": allow})));
        assert!(!is_accepted(&summary, ItemKind::Plugin, &json!({"allow": {"network": ["10.0.0.1:81"]}})));
    }
}

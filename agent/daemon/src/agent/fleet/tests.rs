//! Tests of the limits on definitions from the hub.

use agent_core::acl::rules::{RuleSyntax, parse};
use agent_core::state::blob::BlobRef;
use agent_fleet_records::applied::limits::HubPermissions;
use agent_fleet_records::applied::{NamedDefinition, NodeDefinitions};
use agent_fleet_records::desired::Definition;
use agent_fleet_records::desired::ItemKind::{self, Check, Plugin, Service, Template};
use agent_local::plugin::settings::{parse_grants, parse_plugin_settings};
use agent_node_rules::health::spec::CheckKind;
use serde_json::{Value, json};

use super::decode::{DecodedDefinition, decode};
use super::plan::{NodeConfig, NodePlan};
use crate::config::FleetLimits;

fn limits() -> FleetLimits {
    let allow = json!({"network": ["10.0.0.0/8:80-90"], "urls": ["http://a/v1"], "directories": ["/srv"]});
    FleetLimits {
        template_directories: vec!["/etc/till/".into()],
        commands: [("test".to_owned(), vec!["tillctl".to_owned(), "it's {{.src}}".to_owned()])].into(),
        plugin_allow: parse_grants(&allow).unwrap(),
        ..FleetLimits::default()
    }
}

fn named_definition(kind: ItemKind, name: &str, body: Value) -> NamedDefinition {
    NamedDefinition { kind, name: name.to_owned(), definition: Definition { body, ..Definition::default() } }
}

/// Returns a valid definition of the given kind, with `fields` added.
fn valid_definition_with_fields(kind: ItemKind, fields: Value) -> NamedDefinition {
    let mut body = match kind {
        Template => json!({"contents": "x", "destination": "/etc/till/till.conf"}),
        Check => json!({"name": "x", "interval": "1s"}),
        Service => json!({"name": "till"}),
        _ => json!({}),
    };
    body.as_object_mut().unwrap().extend(fields.as_object().unwrap().clone());
    named_definition(kind, "x", body)
}

fn rejection_message(definition: &NamedDefinition, limits: &FleetLimits) -> String {
    decode(definition, limits, &HubPermissions::default()).err().map(|error| error.reason).unwrap_or_default()
}

#[test]
fn a_definition_is_accepted_with_the_setting_that_its_rejection_names() {
    let allow = json!([{"urls": ["http://a/v1"], "network": ["10.0.0.1:80"], "system": true}]);
    for (kind, fields) in [
        (ItemKind::Plugin, json!({"allow": allow})),
        (Template, json!({})),
        (Check, json!({"args": ["test-printer"]})),
        (Check, json!({"http": "http://a", "method": "POST"})),
        (Service, json!({"port": 80, "connect": {"sidecar_service": {}}})),
    ] {
        let definition = valid_definition_with_fields(kind, fields);
        let rejection = decode(&definition, &FleetLimits::default(), &HubPermissions::default()).err().unwrap();
        let words = ["-dev".to_owned(), format!("-hcl=fleet {{ {} }}", rejection.missing_setting.unwrap())];
        let flags = agent_compat::goflag::parse(&crate::config::agent_flags(), &words).unwrap();
        let limits = crate::config::load(&flags).unwrap().config.fleet;
        assert_eq!(rejection_message(&definition, &limits), "");
    }
}

#[test]
fn by_default_a_hub_cannot_write_files_run_commands_or_grant_permissions_to_plugins() {
    for (kind, fields, setting) in [
        (Template, json!({}), "fleet.template_directories"),
        (Check, json!({"args": ["test"]}), "fleet.commands"),
        (Service, json!({"checks": [{"ScriptArgs": ["test"], "interval": "1s"}]}), "fleet.commands"),
        (Plugin, json!({"allow": {"network": ["10.1.0.0/16:85"], "urls": ["http://a/v1/b"]}}), "fleet.plugin_allow"),
    ] {
        let definition = valid_definition_with_fields(kind, fields);
        assert!(rejection_message(&definition, &FleetLimits::default()).contains(setting), "{definition:?}");
        assert_eq!(rejection_message(&definition, &limits()), "");
    }
}

#[test]
fn a_hub_definition_cannot_exceed_the_fleet_limits_of_the_site() {
    let nested = r#"{{ define "t" }}{{ plugin "true" }}{{ end }}{{ executeTemplate "t" }}"#;
    for (kind, fields, expected) in [
        (Template, json!({"destination": "/etc/tillage"}), "fleet.template_directories"),
        (Template, json!({"destination": "/etc/till/../other"}), "must not start with a dot"),
        (Template, json!({"destination": "/etc/till/a b"}), "letters, digits"),
        (Template, json!({"perms": "4755"}), "setuid"),
        (Template, json!({"user": "root"}), "user is not allowed"),
        (Template, json!({"sandbox_path": "/"}), "sandbox_path is not allowed"),
        (Template, json!({"contents": "", "source": "/etc/till/own"}), "source is not allowed"),
        (Template, json!({"command": "true"}), "fleet.commands"),
        (Template, json!({"command": ["test", "more"]}), "fleet.commands"),
        (Template, json!({"check": "true"}), "fleet.commands"),
        (Template, json!({"exec": {"command": "test", "env": {"custom": ["A=b"]}}}), "exec is not allowed"),
        (Template, json!({"command": "test", "command_timeout": 0}), "command_timeout"),
        (Template, json!({"contents": r#"{{ env "HOME" }}"#}), "\"env\" not defined"),
        (Template, json!({"contents": r#"{{ file "own" }}"#}), "\"file\" not defined"),
        (Template, json!({"contents": nested}), "\"plugin\" not defined"),
        (Template, json!({"future": true}), "not a known setting"),
        (Check, json!({"args": ["test", "more"]}), "fleet.commands"),
        (Check, json!({"args": ["test"], "docker_container_id": "c"}), "docker_container_id"),
        (Check, json!({"http": "http://a", "method": "PUT"}), "fleet.http_methods"),
        (Check, json!({"tcp": "a:1", "token": "t"}), "token"),
        (Check, json!({"tcp": "a:1", "id": "serfHealth"}), "reserved"),
        (Check, json!({"tcp": "a:1", "future": true}), "invalid config key future"),
        (Service, json!({"connect": {"sidecar_service": {}}}), "fleet.allow_proxies"),
        (Plugin, json!({"path": "/own.wasm"}), "path is not allowed"),
        (Plugin, json!({"allow": {"network": ["10.0.0.0/7:80"]}}), "allow.network"),
        (Plugin, json!({"allow": {"network": ["10.0.0.1:*"]}}), "allow.network"),
        (Plugin, json!({"allow": {"urls": ["http://a/v10"]}}), "allow.urls"),
        (Plugin, json!({"allow": {"directories": ["/srv/link"]}}), "allow.directories"),
        (Plugin, json!({"allow": {"state": true}}), "allow.state"),
    ] {
        let definition = valid_definition_with_fields(kind, fields);
        let error = rejection_message(&definition, &limits());
        assert!(error.contains(expected), "{definition:?}: {error}");
    }
}

#[test]
fn a_command_name_from_the_hub_is_replaced_by_the_command_line_in_the_fleet_block() {
    let decoded =
        |kind, fields| decode(&valid_definition_with_fields(kind, fields), &limits(), &HubPermissions::default());
    let Ok(DecodedDefinition::Template(template)) = decoded(Template, json!({"check": "test", "command": "test"}))
    else {
        panic!()
    };
    assert_eq!(template.check.unwrap(), r"'tillctl' 'it'\''s {{.src}}'");
    assert_eq!(template.exec.unwrap().command, limits().commands["test"]);
    let Ok(DecodedDefinition::Check(check)) = decoded(Check, json!({"args": ["test"]})) else { panic!() };
    assert_eq!(check[0].kind, CheckKind::Script { args: limits().commands["test"].clone() });
}

#[test]
fn a_definition_is_rejected_if_wan_hub_policy_does_not_allow_it() {
    let rules = parse(r#"service "till" { policy = "write" }"#, RuleSyntax::Current).unwrap();
    let is_allowed = |kind, fields| {
        decode(&valid_definition_with_fields(kind, fields), &limits(), &HubPermissions::new(Some(&rules))).is_ok()
    };
    assert!(is_allowed(Service, json!({"check": {"ttl": "1m"}})));
    assert!(!is_allowed(Service, json!({"name": "vault"})));
    assert!(!is_allowed(Check, json!({"tcp": "a:1"})) && !is_allowed(Template, json!({})));
}

#[test]
fn a_hub_can_use_or_replace_a_local_plugin_only_if_the_site_allows_it() {
    let own = parse_plugin_settings(&json!({"allow": {"environment": ["PASSWORD"]}})).unwrap();
    let mut config = NodeConfig { plugins: [("redis".to_owned(), own.clone())].into(), ..NodeConfig::default() };
    let received = NodeDefinitions {
        definitions: vec![
            named_definition(Plugin, "redis", json!({})),
            valid_definition_with_fields(Check, json!({"plugin": "redis"})),
        ],
        plugin_files: [("redis".to_owned(), BlobRef::of(b"file"))].into(),
        ..NodeDefinitions::default()
    };
    let outcome = |config: &NodeConfig| {
        let plan = NodePlan::build_without_tokens(config, &received);
        assert_eq!(plan.plugins["redis"].grants, own.grants);
        (plan.plugins["redis"].origin.is_hub(), plan.definitions.checks.len(), plan.unusable.len())
    };
    assert_eq!(outcome(&config), (false, 0, 2));
    config.limits.usable_plugins.insert("redis".to_owned());
    assert_eq!(outcome(&config), (false, 1, 1));
    config.limits.replaceable_plugins.insert("redis".to_owned());
    assert_eq!(outcome(&config), (true, 1, 0));
}

//! Tests for registration, rejection, re-registration and loading from configuration files.

use std::sync::Arc;

use super::*;
use crate::local::PluginSchemas;
use crate::plugin::Schema;

#[test]
fn registration_and_deregistration_are_synced_immediately() {
    let mut world = World::new();
    world.add_service("web", vec![ttl_check_spec("service:web", 10)]);
    assert_eq!(world.catalog_services(), ["web"]);
    assert_eq!(world.catalog_check("service:web"), Some((Critical, String::new())));
    assert_eq!(world.writes.len(), 2, "one write for the node, one for the service with its check");

    world.step(Input::RemoveService { id: "web".into() });

    assert_eq!(world.catalog_services(), [""; 0]);
    assert_eq!(world.catalog_check("service:web"), None);
    assert_eq!(world.writes.len(), 3);
    assert_eq!(world.persisted, ["+service web", "+check service:web", "-check service:web", "-service web"]);
}

#[test]
fn error_messages_match_consul() {
    let script = CheckSpec::new("s", CheckKind::Script { args: vec!["true".into()] });
    let orphan = CheckSpec { service_id: "nope".into(), ..ttl_check_spec("c", 1) };
    let add_check = |spec: &CheckSpec, source| Input::AddCheck { spec: Box::new(spec.clone()), source };
    let cases = [
        (
            Input::TtlUpdate { id: "x".into(), status: Passing, output: String::new() },
            "CheckID \"x\" does not have associated TTL",
        ),
        (
            Input::TtlUpdate { id: "tcp".into(), status: Passing, output: String::new() },
            "CheckID \"tcp\" does not have associated TTL",
        ),
        (
            Input::ServiceMaintenance { id: "x".into(), enable: true, reason: String::new() },
            "No service registered with ID \"x\"",
        ),
        (add_check(&orphan, DefinitionSource::Api), "ServiceID \"nope\" does not exist"),
        (
            add_check(&script, DefinitionSource::Api),
            "Scripts are disabled on this agent from remote calls; to enable, configure 'enable_script_checks' to true",
        ),
        (
            add_check(&script, DefinitionSource::Config),
            "Scripts are disabled on this agent; to enable, configure 'enable_script_checks' or \
             'enable_local_script_checks' to true",
        ),
    ];
    let mut world = World::new();
    world.add_check(tcp_check_spec("tcp"));
    for (input, text) in cases {
        let reply = world.step(input).expect("it replies");
        assert_eq!(reply.unwrap_err().to_string(), text);
    }
    assert_eq!(world.local.view().checks.len(), 1);
}

#[test]
fn enable_local_script_checks_allows_scripts_only_from_config_files() {
    let mut world = World::with_settings(|s| Arc::make_mut(&mut s.policy).scripts.from_config = true);
    let script = CheckSpec::new("s", CheckKind::Script { args: vec!["true".into()] });
    let from = |source| Input::AddCheck { spec: Box::new(script.clone()), source };
    assert_eq!(world.step(from(DefinitionSource::Config)), Some(Ok(())));
    assert_eq!(world.step(from(DefinitionSource::Api)), Some(Err(Refusal::ScriptsDisabled(DefinitionSource::Api))));
}

#[test]
fn reregistering_a_check_keeps_its_status() {
    let mut world = World::new();
    world.add_service("web", vec![ttl_check_spec("service:web", 10)]);
    world.update_ttl_check("service:web", Passing, "abc");
    let again = CheckSpec { initial_status: Some(Critical), name: "other".into(), ..ttl_check_spec("service:web", 20) };
    world.step(add_service_input("web", &["new"], vec![again]));
    assert_eq!(world.status_and_output_of_check("service:web"), (Passing, "abc".into()));
    let check = &world.local.view().checks["service:web"].check;
    assert_eq!((check.name.as_str(), check.service_tags.as_slice()), ("other", ["new".to_owned()].as_slice()));
}

#[test]
fn reregistering_a_service_removes_omitted_checks_only_if_replace_existing_checks_is_set() {
    let mut world = World::new();
    world.add_service("web", vec![ttl_check_spec("a", 10), ttl_check_spec("b", 10)]);
    world.step(Input::ServiceMaintenance { id: "web".into(), enable: true, reason: String::new() });
    world.add_service("web", vec![ttl_check_spec("b", 10)]);
    assert!(world.local.view().checks.contains_key("a"));
    let spec = Box::new(ServiceSpec::new(service("web", &[]), vec![ttl_check_spec("b", 10)]));
    world.step(Input::AddService { spec, source: DefinitionSource::Api, replace_existing_checks: true });
    let left: Vec<_> = world.local.view().checks.keys().cloned().collect();
    assert_eq!(left, ["_service_maintenance:web", "b"]);
    assert_eq!(world.catalog_check("a"), None);
}

#[test]
fn config_files_override_the_persisted_state_at_startup() {
    let mut world = World::new();
    let spec = |id: &str, tag: &str| ServiceSpec::new(service(id, &[tag]), vec![]);
    let of = |service_id: &str, check: CheckSpec| CheckSpec { service_id: service_id.into(), ..check };
    let config = Definitions { services: vec![spec("web", "file")], checks: vec![of("web", ttl_check_spec("w", 100))] };
    let state = TtlCheckUpdate { status: Passing, output: "kept".into() };
    let persisted = PersistedState {
        damaged_checks: Vec::new(),
        services: vec![spec("db", "api"), spec("web", "api")],
        checks: vec![
            CheckSpec { initial_status: Some(Passing), ..of("db", tcp_check_spec("d")) },
            of("web", tcp_check_spec("w")),
            of("gone", tcp_check_spec("orphan")),
        ],
        ttl: BTreeMap::from([("w".to_owned(), state)]),
    };
    assert_eq!(world.step(Input::Load { config, persisted }), Some(Ok(())));
    let view = world.local.view();
    assert_eq!(*view.services["web"].service.tags, ["file"]);
    assert_eq!(
        (view.services["web"].source, view.services["db"].source),
        (DefinitionSource::Config, DefinitionSource::Api)
    );
    assert_eq!(world.status_and_output_of_check("w"), (Passing, "kept".into()));
    assert_eq!(
        world.status_and_output_of_check("d"),
        (Critical, String::new()),
        "what was healthy before may not be so now"
    );
    let forgotten: Vec<_> = world.persisted.iter().filter(|p| p.starts_with('-')).collect();
    assert_eq!(forgotten, ["-service web", "-check w", "-check orphan"]);
}

#[test]
fn an_invalid_definition_fails_startup_only_if_it_comes_from_a_config_file() {
    let orphan = || CheckSpec { service_id: "nope".into(), name: "orphan".into(), ..ttl_check_spec("o", 100) };
    let script = CheckSpec::new("s", CheckKind::Script { args: vec!["true".into()] });
    let service = ServiceSpec::new(service("web", &[]), vec![script.clone()]);
    let from_files = |services, checks| Input::Load {
        config: Definitions { services, checks },
        persisted: PersistedState { checks: vec![script.clone()], ..PersistedState::default() },
    };
    let refusal = |input| World::new().step(input).expect("it replies").map_err(|refusal| refusal.to_string());
    let disabled = "Failed to register service \"web\": Scripts are disabled on this agent; to enable, configure \
        'enable_script_checks' or 'enable_local_script_checks' to true";
    assert_eq!(refusal(from_files(vec![service], vec![orphan()])), Err(disabled.to_owned()), "services come first");
    let missing = "Failed to register check 'orphan': ServiceID \"nope\" does not exist";
    assert_eq!(refusal(from_files(Vec::new(), vec![orphan()])), Err(missing.to_owned()));
    assert_eq!(refusal(from_files(Vec::new(), Vec::new())), Ok(()));
}

#[test]
fn a_reload_replaces_only_definitions_from_config_files() {
    let mut world = World::new();
    let spec = |id: &str, checks| ServiceSpec::new(service(id, &[]), checks);
    let before = Definitions {
        services: vec![
            spec("old", vec![ttl_check_spec("o", 100)]),
            spec("web", vec![ttl_check_spec("w1", 100), ttl_check_spec("w2", 100)]),
        ],
        checks: vec![ttl_check_spec("node", 100)],
    };
    world.step(Input::Load { config: before, persisted: PersistedState::default() });
    world.add_service("api", vec![]);
    world.update_ttl_check("w1", Passing, "fine");
    let after = Definitions { services: vec![spec("web", vec![ttl_check_spec("w1", 100)])], checks: vec![] };
    assert_eq!(world.step(Input::Reload(after)), Some(Ok(())));
    assert_eq!(world.catalog_services(), ["api", "web"]);
    let checks: Vec<_> = world.local.view().checks.keys().cloned().collect();
    assert_eq!(checks, ["w1"]);
    assert_eq!(world.status_and_output_of_check("w1"), (Passing, "fine".into()));
}

#[test]
fn a_plugin_check_requires_a_declared_plugin_and_a_valid_config() {
    let schema = Schema::parse(r#"{"properties": {"port": {"type": "integer"}}, "required": ["port"]}"#).unwrap();
    let plugins = PluginSchemas::from([("redis".to_owned(), Some(Arc::new(schema))), ("loading".to_owned(), None)]);
    let mut world = World::with_settings(|s| s.plugins = plugins);
    let mut register = |plugin: &str, config: &str| {
        let kind = CheckKind::Plugin { plugin: plugin.to_owned(), config: config.to_owned() };
        let spec = CheckSpec { interval_ms: 1_000, ..CheckSpec::new("cache", kind) };
        world.step(Input::AddCheck { spec: Box::new(spec), source: DefinitionSource::Api }).expect("it replies")
    };
    assert_eq!(register("redis", r#"{"port": 1}"#), Ok(()));
    assert_eq!(register("loading", "{}"), Ok(()), "it is judged when it runs");
    assert!(
        matches!(register("redis", "{}"), Err(Refusal::PluginConfig { mistakes, .. }) if mistakes[0].contains("port"))
    );
    assert_eq!(register("postgres", "{}"), Err(Refusal::UnknownPlugin("postgres".to_owned())));
    assert_eq!(world.step(Input::Plugins(PluginSchemas::new())), Some(Ok(())));
    assert_eq!(world.local.view().checks.len(), 1, "what is registered stays");
}

#[test]
fn a_new_proxy_is_not_assigned_a_port_that_a_persisted_proxy_uses() {
    let proxy = |id: &str, port: u16| {
        let kind = crate::local::sidecar::PROXY_SERVICE_KIND.to_owned();
        let service = Service { id: id.to_owned(), name: id.to_owned(), port, kind, ..Service::default() };
        ServiceSpec::new(service, Vec::new())
    };
    let mut world = World::new();
    let config = Definitions { services: vec![proxy("new", 0), proxy("web", 0)], ..Definitions::default() };
    let persisted =
        PersistedState { services: vec![proxy("api", 21_000), proxy("web", 21_001)], ..PersistedState::default() };
    world.step(Input::Load { config, persisted });
    let ports = world.local.view().services.iter().map(|(id, known)| (id.as_str(), known.service.port));
    assert_eq!(ports.collect::<Vec<_>>(), [("api", 21_000), ("new", 21_002), ("web", 21_001)]);
}

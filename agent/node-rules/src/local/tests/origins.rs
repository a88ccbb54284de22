//! Tests that `origin::OriginPolicy`, which limits what a definition may do, also applies to checks that are already
//! registered. `agent/api/src/definition/origin_tests.rs` tests which actions each origin may cause.

use std::sync::Arc;

use super::*;
use crate::origin::{Origin, OriginPolicy, PluginUsagePolicy};

fn plugin_check() -> CheckSpec {
    let kind = CheckKind::Plugin { plugin: "db".into(), config: "{}".into() };
    CheckSpec { interval_ms: 1_000, initial_status: Some(Passing), ..CheckSpec::new("query", kind) }
}

fn world_with_db_plugin(is_api_open: bool) -> World {
    World::with_settings(|settings| {
        (settings.policy, settings.plugins) = (policy_with_db_plugin(is_api_open), [("db".to_owned(), None)].into())
    })
}

fn policy_with_db_plugin(is_api_open: bool) -> Arc<OriginPolicy> {
    let plugins = [("db".to_owned(), PluginUsagePolicy { has_grants: true, ..PluginUsagePolicy::default() })].into();
    Arc::new(OriginPolicy { is_api_open, plugins, ..OriginPolicy::default() })
}

fn assert_check_fails_without_running(world: &mut World) {
    world.advance_time(Duration::from_secs(2));
    let (status, output) = world.status_and_output_of_check("query");
    assert!(world.runs.is_empty() && status == Critical && output.contains("usable_by"), "{output}");
}

#[test]
fn a_plugin_check_stops_running_when_it_is_no_longer_allowed_to_use_the_plugin() {
    let mut world = world_with_db_plugin(true);
    assert_eq!(world.add_check(plugin_check()), Some(Ok(())));
    world.step(Input::Policy(policy_with_db_plugin(false)));
    assert_check_fails_without_running(&mut world);

    world.step(Input::Policy(policy_with_db_plugin(true)));
    world.advance_time(Duration::from_secs(1));
    assert_eq!(world.runs.len(), 1);
}

#[test]
fn a_restored_check_with_a_forbidden_plugin_fails_without_running() {
    let mut world = world_with_db_plugin(false);
    assert!(matches!(world.add_check(plugin_check()), Some(Err(Refusal::NotPermitted(_)))));
    let persisted = PersistedState { checks: vec![plugin_check()], ..PersistedState::default() };
    world.step(Input::Load { config: Definitions::default(), persisted });
    assert_check_fails_without_running(&mut world);
}

#[test]
fn a_container_cannot_replace_a_service_registered_through_the_api() {
    let mut world = World::new();
    world.add_service("db", Vec::new());
    let mut register = |id: &str| {
        let mut spec = ServiceSpec { origin: Origin::Container, ..ServiceSpec::new(service(id, &[]), Vec::new()) };
        ExternalServiceSource::CONTAINERS.set_owner_in_meta(&mut spec.service.meta, "0123");
        world.step(Input::AddService {
            spec: Box::new(spec),
            source: DefinitionSource::Api,
            replace_existing_checks: true,
        })
    };
    assert_eq!(register("DB"), Some(Err(Refusal::NotOfContainer("DB".into()))));
    assert_eq!([register("web"), register("web")], [Some(Ok(())), Some(Ok(()))]);
}

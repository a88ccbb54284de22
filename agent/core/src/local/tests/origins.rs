//! Tests that the origin policy applies to checks that are already registered. `agent-api` has the table of origins and
//! effects.

use std::sync::Arc;

use super::*;
use crate::origin::{Origin, PluginAccess, Policy};

fn plugin_check() -> CheckSpec {
    let kind = CheckKind::Plugin { plugin: "db".into(), config: "{}".into() };
    CheckSpec { interval_ms: 1_000, initial_status: Some(Passing), ..CheckSpec::new("query", kind) }
}

fn world_with_db_plugin(is_api_open: bool) -> World {
    World::with_settings(|settings| {
        (settings.policy, settings.plugins) = (policy_with_db_plugin(is_api_open), [("db".to_owned(), None)].into())
    })
}

fn policy_with_db_plugin(is_api_open: bool) -> Arc<Policy> {
    let plugins = [("db".to_owned(), PluginAccess { has_grants: true, ..PluginAccess::default() })].into();
    Arc::new(Policy { is_api_open, plugins, ..Policy::default() })
}

fn assert_fails_without_running(world: &mut World) {
    world.advance_time(Duration::from_secs(2));
    let (status, output) = world.check_status_and_output("query");
    assert!(world.runs.is_empty() && status == Critical && output.contains("usable_by"), "{output}");
}

#[test]
fn a_check_stops_running_when_its_permission_is_withdrawn() {
    let mut world = world_with_db_plugin(true);
    assert_eq!(world.add_check(plugin_check()), Some(Ok(())));
    world.step(Input::Policy(policy_with_db_plugin(false)));
    assert_fails_without_running(&mut world);

    world.step(Input::Policy(policy_with_db_plugin(true)));
    world.advance_time(Duration::from_secs(1));
    assert_eq!(world.runs.len(), 1);
}

#[test]
fn a_persisted_check_stays_registered_but_fails_if_the_policy_forbids_it() {
    let mut world = world_with_db_plugin(false);
    assert!(matches!(world.add_check(plugin_check()), Some(Err(Refusal::NotPermitted(_)))));
    let persisted = PersistedState { checks: vec![plugin_check()], ..PersistedState::default() };
    world.step(Input::Load { config: Definitions::default(), persisted });
    assert_fails_without_running(&mut world);
}

#[test]
fn a_container_cannot_replace_a_service_that_belongs_to_no_container() {
    let mut world = World::new();
    world.add_service("db", Vec::new());
    let mut register = |id: &str| {
        let mut spec = ServiceSpec { origin: Origin::Container, ..ServiceSpec::new(service(id, &[]), Vec::new()) };
        ExternalSource::CONTAINERS.record_owner(&mut spec.service.meta, "0123");
        world.step(Input::AddService { spec: Box::new(spec), source: Source::Api, replace_existing_checks: true })
    };
    assert_eq!(register("DB"), Some(Err(Refusal::NotOfContainer("DB".into()))));
    assert_eq!([register("web"), register("web")], [Some(Ok(())), Some(Ok(()))]);
}

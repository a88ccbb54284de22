//! Checks that set a tag.

use super::*;

fn role(check: CheckSpec) -> CheckSpec {
    CheckSpec { sets_tag: Some("primary".into()), ..check }
}

fn tags(world: &World) -> Vec<String> {
    world.catalog.services.values().flat_map(|service| service.tags.to_vec()).collect()
}

/// Returns an agent whose service has the tag, by a TTL check of ten minutes.
fn primary(change: impl FnOnce(&mut ServiceSpec)) -> World {
    let mut spec = Box::new(ServiceSpec::new(service("db", &["v1"]), vec![role(ttl_check_spec("role", 600))]));
    change(&mut spec);
    let mut world = World::new();
    world.step(Input::AddService { spec, source: DefinitionSource::Api, replace_existing_checks: false });
    assert_eq!(tags(&world), ["v1"]);
    world.update_ttl_check("role", Passing, "");
    world.advance_time(300 * SECOND);
    assert_eq!(tags(&world), ["v1", "primary"]);
    world
}

#[test]
fn anything_but_a_current_passing_result_removes_the_tag_and_leaves_the_service_healthy() {
    let events: [fn(&mut World); 5] = [
        |world| _ = world.update_ttl_check("role", Critical, ""),
        |world| _ = world.update_ttl_check("role", Warning, ""),
        |world| _ = world.step(Input::RemoveCheck { id: "role".into() }),
        |world| _ = world.add_check(CheckSpec { service_id: "db".into(), ..role(ttl_check_spec("role", 900)) }),
        |world| {
            world.step(add_service_input("db", &["v1", "primary"], vec![role(ttl_check_spec("role", 600))]));
            world.advance_time(301 * SECOND);
        },
    ];
    for (event, overrides) in events.into_iter().flat_map(|event| [(event, false), (event, true)]) {
        let mut world = primary(|spec| spec.service.enable_tag_override = overrides);
        event(&mut world);
        assert_eq!(tags(&world), ["v1"]);
        assert!(world.catalog.checks.values().all(|check| check.status == Passing));
    }
}

#[test]
fn a_restart_removes_the_tag_until_the_check_has_passed_but_keeps_the_service_healthy() {
    for enable_tag_override in [false, true] {
        let checks =
            vec![tcp_check_spec("port"), CheckSpec { initial_status: Some(Passing), ..role(tcp_check_spec("role")) }];
        let services = vec![ServiceSpec::new(Service { enable_tag_override, ..service("db", &[]) }, checks)];
        let mut catalog = State::default();
        for status_of_port in [Critical, Passing] {
            let mut world = World { catalog, ..World::new() };
            let config = Definitions { services: services.clone(), checks: Vec::new() };
            world.step(Input::Load { config, persisted: PersistedState::default() });
            world.advance_time(2 * SECOND);
            assert_eq!((tags(&world).len(), world.catalog_check("port").unwrap().0), (0, status_of_port));
            world.finish_run(Passing, "");
            world.finish_run(Passing, "");
            assert_eq!(tags(&world), ["primary"]);
            catalog = world.catalog;
        }
    }
}

#[test]
fn a_service_is_withdrawn_when_acls_deny_removing_its_tag() {
    let mut world = primary(|spec| spec.token = "old".into());
    world.denied_tokens.push("old");
    world.update_ttl_check("role", Critical, "");
    assert_eq!(world.catalog_services(), [""; 0]);
}

#[test]
fn an_alias_sets_its_tag_only_once_its_target_has_a_result() {
    let mut world = World::new();
    world.add_service("target", vec![CheckSpec { initial_status: Some(Passing), ..ttl_check_spec("beat", 600) }]);
    world.add_service("db", vec![role(alias_check_spec("role", "", "target"))]);
    assert_eq!(tags(&world), [""; 0]);
    world.update_ttl_check("beat", Passing, "");
    assert_eq!(tags(&world), ["primary"]);
}

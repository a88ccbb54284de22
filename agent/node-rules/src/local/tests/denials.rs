//! Catalog updates that ACLs deny.

use super::*;

const HOUR: Duration = Duration::from_secs(3600);

fn register(world: &mut World, id: &str, token: &str, checks: Vec<CheckSpec>) {
    let spec = Box::new(ServiceSpec { token: token.into(), ..ServiceSpec::new(service(id, &[]), checks) });
    world.step(Input::AddService { spec, source: DefinitionSource::Api, replace_existing_checks: false });
}

/// Returns an agent with the service `web`. The service's check `beat` has `status`, both locally and in the catalog.
/// ACLs deny all further writes with the service's token.
fn world_with_deleted_token(status: Status) -> World {
    let mut world = World::new();
    register(&mut world, "web", "old", vec![ttl_check_spec("beat", 100_000)]);
    world.update_ttl_check("beat", status, "");
    world.advance_time(HOUR);
    world.denied_tokens.push("old");
    world.writes.clear();
    world
}

#[test]
fn a_service_is_withdrawn_when_acls_deny_reporting_its_failure() {
    let mut world = world_with_deleted_token(Passing);
    for status in [Critical, Passing, Critical] {
        world.update_ttl_check("beat", status, "");
        assert_eq!(world.catalog_services(), [""; 0]);
        world.advance_time(HOUR);
    }
    assert_eq!(world.writes.len(), 1);

    world.denied_tokens.clear();
    world.advance_time(120 * SECOND);
    assert_eq!(world.catalog_check("beat"), Some((Critical, String::new())));
    assert!(world.local.view().denied.is_empty() && world.local.view().withdrawn.is_empty());
}

#[test]
fn a_denied_warning_withdraws_a_service_unless_the_catalog_shows_a_warning() {
    for (listed, expected) in [(Passing, &[][..]), (Warning, &["web"])] {
        let mut world = world_with_deleted_token(listed);
        world.update_ttl_check("beat", Warning, "slow");
        world.advance_time(HOUR);
        assert_eq!(world.catalog_services(), expected);
    }
}

#[test]
fn a_service_removed_after_an_acl_denial_returns_to_the_catalog_with_its_checks() {
    let mut world = world_with_deleted_token(Passing);
    world.step(Input::ServiceMaintenance { id: "web".into(), enable: true, reason: String::new() });
    assert_eq!(world.catalog_services(), [""; 0]);
    register(&mut world, "web", "new", Vec::new());
    let Some(Command::Register(sent)) = world.writes.get(1) else { panic!("{:?}", world.writes) };
    assert_eq!((sent.service.is_some(), sent.checks.len(), world.writes.len()), (true, 2, 2));
}

#[test]
fn an_acl_denial_leaves_an_already_critical_service_in_the_catalog() {
    let mut world = world_with_deleted_token(Critical);
    world.update_ttl_check("beat", Critical, "another cause");
    world.advance_time(HOUR);
    assert!(world.writes.is_empty() && !world.local.view().denied.is_empty());
}

#[test]
fn a_service_is_not_removed_from_the_catalog_before_its_first_check_result() {
    let mut world = world_with_deleted_token(Passing);
    world.denied_tokens.clear();
    register(&mut world, "proxy", "old", vec![alias_check_spec("alias", "", "web")]);
    world.denied_tokens.push("old");
    world.add_check(CheckSpec { service_id: "web".into(), ..tcp_check_spec("port") });
    world.advance_time(HOUR);
    assert_eq!(world.catalog_services(), ["proxy", "web"]);
    world.finish_run(Critical, "refused");
    world.advance_time(120 * SECOND);
    assert_eq!(world.catalog_services(), [""; 0]);
}

#[test]
fn the_next_full_sync_retries_a_denied_service_removal() {
    let mut world = world_with_deleted_token(Passing);
    world.denied_tokens.push("");
    world.update_ttl_check("beat", Critical, "");
    assert_eq!(world.catalog_services(), ["web"]);
    world.denied_tokens.pop();
    world.advance_time(120 * SECOND);
    assert_eq!(world.catalog_services(), [""; 0]);
}

#[test]
fn the_agent_token_is_used_to_update_existing_node_checks_but_not_to_create_new_checks() {
    let mut world = World::new();
    let with_token = |id| CheckSpec { token: "old".into(), ..ttl_check_spec(id, 100_000) };
    world.add_check(with_token("disk"));
    world.advance_time(HOUR);
    world.denied_tokens.push("old");
    world.writes.clear();
    world.add_check(with_token("new"));
    world.update_ttl_check("new", Critical, "");
    for status in [Passing, Critical, Passing] {
        world.update_ttl_check("disk", status, "");
        assert_eq!(world.catalog_check("disk"), Some((status, String::new())));
        world.advance_time(HOUR);
    }
    assert_eq!((world.catalog_check("new"), world.writes.len()), (None, 3));
}

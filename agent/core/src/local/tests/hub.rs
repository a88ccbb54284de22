//! Tests for services and checks from a hub.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::*;

fn hub_definitions(checks: Vec<CheckSpec>) -> Arc<Definitions> {
    let till = ServiceSpec::new(service("till", &["hub"]), checks);
    Arc::new(Definitions { services: vec![till], checks: Vec::new() })
}

fn rerun_checks(world: &mut World) {
    world.step(Input::Recheck(BTreeSet::new()));
    world.advance_time(Duration::from_secs(1));
}

fn is_settled(world: &World) -> bool {
    world.local.view().hub.is_settled
}

#[test]
fn a_hub_revision_is_fully_applied_only_after_the_catalog_has_a_new_check_result() {
    let mut world = World::new();
    let check = CheckSpec { failures_before_warning: 1, failures_before_critical: 2, ..tcp_check_spec("port") };
    world.step(Input::Hub(hub_definitions(vec![check.clone()])));
    rerun_checks(&mut world);
    assert!(!is_settled(&world));
    world.finish_run(Status::Passing, "open");
    assert!(is_settled(&world));

    // The agent ignores the result of a check run that was already in flight when the hub sent a new revision, because
    // that run used the previous plugin or files.
    world.advance_time(Duration::from_secs(11));
    let (id, run) = world.runs.pop().unwrap();
    world.step(Input::Hub(hub_definitions(vec![check])));
    rerun_checks(&mut world);
    world.step(Input::ProbeDone { id, run, outcome: Outcome { status: Status::Passing, output: "old".into() } });
    assert_eq!((world.check_status_and_output("port"), is_settled(&world)), ((Status::Passing, "open".into()), false));
    world.finish_run(Status::Critical, "closed");
    assert_eq!((world.check_status_and_output("port").0, is_settled(&world)), (Status::Warning, false));
    world.advance_time(Duration::from_secs(11));
    world.is_reachable = false;
    world.finish_run(Status::Critical, "closed");
    assert!(!is_settled(&world));
    world.is_reachable = true;
    world.advance_time(Duration::from_secs(120));
    assert_eq!((world.catalog_check("port").unwrap().0, is_settled(&world)), (Status::Critical, true));
}

#[test]
fn a_hub_revision_is_fully_applied_only_after_its_changed_ttl_check_is_updated() {
    let mut world = World::new();
    for seconds in [100, 200] {
        world.step(Input::Hub(hub_definitions(vec![ttl_check_spec("beat", seconds)])));
        rerun_checks(&mut world);
        assert!(!is_settled(&world));
        world.update_ttl_check("beat", Status::Passing, "");
        assert!(is_settled(&world));
    }
    world.step(Input::Hub(hub_definitions(vec![ttl_check_spec("beat", 200)])));
    rerun_checks(&mut world);
    assert!(is_settled(&world));
}

#[test]
fn a_local_definition_overrides_the_hub_definition_until_it_is_removed() {
    let mut world = World::with_settings(|settings| settings.hub = hub_definitions(vec![ttl_check_spec("beat", 100)]));
    world.step(Input::Load { config: Definitions::default(), persisted: Default::default() });
    world.step(Input::Reload(Definitions::default()));
    let source = |world: &World| world.local.view().services["till"].source;
    assert_eq!((source(&world), world.local.view().checks.len(), world.persisted.len()), (Source::Hub, 1, 0));

    world.add_service("till", Vec::new());
    world.step(Input::Hub(hub_definitions(vec![ttl_check_spec("beat", 100)])));
    assert_eq!((source(&world), world.local.view().checks.len()), (Source::Api, 0));
    assert_eq!(world.local.view().hub.refused, [("till".to_owned(), Refusal::DefinedLocally)]);

    world.step(Input::RemoveService { id: "till".into() });
    assert_eq!((source(&world), world.local.view().hub.refused.len()), (Source::Hub, 0));
    world.step(Input::Hub(Arc::default()));
    assert!(world.local.view().services.is_empty() && world.local.view().checks.is_empty());
}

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

fn is_hub_revision_fully_applied(world: &World) -> bool {
    world.local.view().hub.is_settled
}

#[test]
fn applying_a_hub_revision_waits_for_fresh_check_results_in_the_catalog() {
    let mut world = World::new();
    let check = CheckSpec { failures_before_warning: 1, failures_before_critical: 2, ..tcp_check_spec("port") };
    world.step(Input::Hub(hub_definitions(vec![check.clone()])));
    rerun_checks(&mut world);
    assert!(!is_hub_revision_fully_applied(&world));
    world.finish_run(Status::Passing, "open");
    assert!(is_hub_revision_fully_applied(&world));

    // The agent ignores the result of a check run that was already in flight when the hub sent a new revision, because
    // that run used the previous plugin or files.
    world.advance_time(Duration::from_secs(11));
    let (id, run) = world.runs.pop().unwrap();
    world.step(Input::Hub(hub_definitions(vec![check])));
    rerun_checks(&mut world);
    world.step(Input::ProbeDone { id, run, outcome: CheckOutcome::new(Status::Passing, "old".into()) });
    assert_eq!(
        (world.status_and_output_of_check("port"), is_hub_revision_fully_applied(&world)),
        ((Status::Passing, "open".into()), false)
    );
    world.finish_run(Status::Critical, "closed");
    assert_eq!(
        (world.status_and_output_of_check("port").0, is_hub_revision_fully_applied(&world)),
        (Status::Warning, false)
    );
    world.advance_time(Duration::from_secs(11));
    world.is_reachable = false;
    world.finish_run(Status::Critical, "closed");
    assert!(!is_hub_revision_fully_applied(&world));
    world.is_reachable = true;
    world.advance_time(Duration::from_secs(120));
    assert_eq!(
        (world.catalog_check("port").unwrap().0, is_hub_revision_fully_applied(&world)),
        (Status::Critical, true)
    );
}

#[test]
fn applying_a_hub_revision_waits_for_updates_of_changed_ttl_checks() {
    let mut world = World::new();
    for seconds in [100, 200] {
        world.step(Input::Hub(hub_definitions(vec![ttl_check_spec("beat", seconds)])));
        rerun_checks(&mut world);
        assert!(!is_hub_revision_fully_applied(&world));
        world.update_ttl_check("beat", Status::Passing, "");
        assert!(is_hub_revision_fully_applied(&world));
    }
    world.step(Input::Hub(hub_definitions(vec![ttl_check_spec("beat", 200)])));
    rerun_checks(&mut world);
    assert!(is_hub_revision_fully_applied(&world));
}

#[test]
fn a_hub_service_is_overridden_while_a_local_service_has_the_same_id() {
    let mut world = World::with_settings(|settings| settings.hub = hub_definitions(vec![ttl_check_spec("beat", 100)]));
    world.step(Input::Load { config: Definitions::default(), persisted: Default::default() });
    world.step(Input::Reload(Definitions::default()));
    let source = |world: &World| world.local.view().services["till"].source;
    assert_eq!((source(&world), world.local.view().checks.len(), world.persisted.len()), (DefinitionSource::Hub, 1, 0));

    world.add_service("till", Vec::new());
    world.step(Input::Hub(hub_definitions(vec![ttl_check_spec("beat", 100)])));
    assert_eq!((source(&world), world.local.view().checks.len()), (DefinitionSource::Api, 0));
    assert_eq!(world.local.view().hub.refused, [("till".to_owned(), Refusal::DefinedLocally)]);

    world.step(Input::RemoveService { id: "till".into() });
    assert_eq!((source(&world), world.local.view().hub.refused.len()), (DefinitionSource::Hub, 0));
    world.step(Input::Hub(Arc::default()));
    assert!(world.local.view().services.is_empty() && world.local.view().checks.is_empty());
}

//! Tests that a check without a current result is critical.

use super::*;
use crate::local::damaged_checks::{DamagedCheck, file_name};

fn web_check(id: &str) -> CheckSpec {
    CheckSpec { service_id: "web".into(), ..tcp_check_spec(id) }
}

fn load(persisted: PersistedState) -> World {
    let mut world = World::new();
    let services = vec![ServiceSpec::new(service("web", &[]), Vec::new())];
    world.step(Input::Load { config: Definitions::default(), persisted: PersistedState { services, ..persisted } });
    world.advance_time(Duration::from_secs(60));
    world
}

#[test]
fn a_damaged_check_is_critical_until_it_is_registered_again() {
    let cases =
        [("service:web:2", None, "web"), ("own", Some("web"), "web"), ("own", Some("wdb"), ""), ("own", None, "")];
    for (id, service_in_file, owner) in cases {
        let ids = service_in_file.map(|service| (id.to_owned(), service.to_owned()));
        let mut world = load(PersistedState {
            damaged_checks: vec![DamagedCheck { file_name: file_name(id), ids }],
            ..PersistedState::default()
        });
        let checks = world.read_catalog().unwrap().checks;
        assert_eq!(
            Vec::from_iter(checks.values().map(|check| (&*check.service_id, check.status))),
            [(owner, Status::Critical)]
        );

        world.add_check(web_check(id));
        assert_eq!(Vec::from_iter(world.read_catalog().unwrap().checks.into_keys()), [id]);
        assert!(!world.persisted.iter().any(|change| change.contains("_damaged")), "{:?}", world.persisted);
    }
}

#[test]
fn a_stored_script_check_is_critical_after_scripts_are_disabled() {
    let script = CheckSpec { kind: CheckKind::Script { args: vec!["true".into()] }, ..web_check("script") };
    let world = load(PersistedState { checks: vec![script], ..PersistedState::default() });
    assert_eq!((world.catalog_check("script").unwrap().0, world.runs.len()), (Status::Critical, 0));
}

#[test]
fn an_expired_status_ignores_thresholds_and_does_not_deregister_the_service() {
    let check =
        CheckSpec { failures_before_critical: 9, deregister_critical_service_after_ms: 600_000, ..web_check("tcp") };
    let mut world = load(PersistedState { checks: vec![check], ..PersistedState::default() });
    world.finish_run(Status::Passing, "");
    world.advance_time(Duration::from_secs(60));
    world.step(Input::ProbeOverdue { id: "tcp".into(), run: world.runs[0].1, output: "no descriptors".into() });
    world.advance_time(Duration::from_secs(3_600));
    assert_eq!(world.catalog_check("tcp"), Some((Status::Critical, "no descriptors".into())));
    world.finish_run(Status::Passing, "");
    assert_eq!(world.catalog_check("tcp").unwrap().0, Status::Passing);
}

#[test]
fn an_id_that_only_starts_like_that_of_a_damaged_check_is_not_reserved() {
    let mut world = load(PersistedState::default());
    world.add_check(web_check("_damaged_check:disk"));
    assert!(world.persisted.iter().any(|change| change.contains("_damaged_check:disk")), "{:?}", world.persisted);
}

//! Tests for check status: TTLs, scheduling, output, maintenance mode and aliases.

use agent_core::state::catalog::NODE_MAINTENANCE_ID;

use super::*;
use crate::origin::OriginPolicy;

#[test]
fn a_ttl_check_keeps_its_status_until_the_ttl_expires() {
    let mut world = World::new();
    world.add_check(ttl_check_spec("c", 10));
    assert_eq!(world.update_ttl_check("c", Passing, "hello"), Some(Ok(())));
    world.advance_time(9 * SECOND);
    assert_eq!(world.catalog_check("c"), Some((Passing, "hello".into())));
    world.update_ttl_check("c", Warning, "hm");
    world.advance_time(10 * SECOND);
    let expired = (Critical, "TTL expired (last output before timeout follows): hm".to_owned());
    assert_eq!(world.catalog_check("c"), Some(expired));
}

#[test]
fn the_ttl_expiry_message_quotes_no_output_if_the_check_was_never_updated() {
    let mut world = World::new();
    world.add_check(CheckSpec { initial_status: Some(Passing), ..ttl_check_spec("c", 2) });
    world.advance_time(2 * SECOND);
    assert_eq!(world.status_and_output_of_check("c"), (Critical, "TTL expired".into()));
}

#[test]
fn a_long_note_in_a_ttl_update_is_truncated() {
    let mut world = World::new();
    world.add_check(ttl_check_spec("c", 10));
    world.update_ttl_check("c", Passing, &"x".repeat(5000));
    let (_, output) = world.status_and_output_of_check("c");
    assert_eq!(output.len(), 4130);
    assert!(output.ends_with("x ... (captured 4096 of 5000 bytes)"));
}

#[test]
fn a_check_is_first_run_within_one_interval_and_is_rerun_one_interval_after_each_result() {
    let mut world = World::new();
    world.add_check(tcp_check_spec("c"));
    world.advance_time(10 * SECOND);
    assert_eq!(world.runs.len(), 1, "the first run was spread over the interval");
    world.advance_time(30 * SECOND);
    assert_eq!(world.runs.len(), 1, "one run at a time");
    world.finish_run(Passing, "fine");
    assert_eq!(world.catalog_check("c"), Some((Passing, "fine".into())));
    world.advance_time(9 * SECOND);
    assert_eq!(world.runs.len(), 0);
    world.advance_time(SECOND);
    assert_eq!(world.runs.len(), 1);
}

#[test]
fn the_output_of_the_first_failed_probe_is_synced_immediately() {
    let mut world = World::new();
    world.add_check(tcp_check_spec("c"));
    world.advance_time(10 * SECOND);
    world.finish_run(Critical, "connection refused");
    assert_eq!(world.catalog_check("c"), Some((Critical, "connection refused".into())));
    world.advance_time(10 * SECOND);
    world.finish_run(Critical, "timed out");
    assert_eq!(world.catalog_check("c"), Some((Critical, "connection refused".into())));
}

#[test]
fn redefining_a_check_cancels_its_running_probe() {
    let mut world = World::new();
    world.add_check(tcp_check_spec("c"));
    world.advance_time(10 * SECOND);
    let (_, run) = world.runs[0].clone();
    world.add_check(CheckSpec { notes: "changed".into(), ..tcp_check_spec("c") });
    assert_eq!(world.cancelled, [run]);
    world.finish_run(Passing, "late");
    assert_eq!(world.status_and_output_of_check("c"), (Critical, String::new()));
}

#[test]
fn reregistering_an_unchanged_check_keeps_its_schedule() {
    let mut world = World::new();
    for _ in 0..20 {
        world.add_check(tcp_check_spec("c"));
        world.advance_time(SECOND);
    }
    assert_eq!((world.runs.len(), world.cancelled.len()), (1, 0));
}

#[test]
fn a_change_in_check_output_is_synced_after_a_delay_unless_the_status_also_changes() {
    let mut world = World::new();
    world.add_check(ttl_check_spec("c", 10_000));
    world.update_ttl_check("c", Passing, "one");
    let writes = world.writes.len();
    world.update_ttl_check("c", Passing, "two");
    world.advance_time(149 * SECOND);
    assert_eq!(world.writes.len(), writes, "full comparisons leave a deferred output alone");
    assert_eq!(world.status_and_output_of_check("c"), (Passing, "two".into()));
    world.advance_time(301 * SECOND);
    assert_eq!(world.catalog_check("c"), Some((Passing, "two".into())));
    world.update_ttl_check("c", Passing, "three");
    world.update_ttl_check("c", Critical, "four");
    assert_eq!(world.catalog_check("c"), Some((Critical, "four".into())));
    assert_eq!(world.writes.len(), writes + 2);
}

#[test]
fn check_output_is_dropped_when_discard_check_output_is_set() {
    let mut world = World::with_settings(|s| s.discard_check_output = true);
    world.add_check(ttl_check_spec("c", 10));
    world.update_ttl_check("c", Passing, "secret");
    assert_eq!(world.catalog_check("c"), Some((Passing, String::new())));
}

#[test]
fn the_discard_check_output_setting_can_be_enabled_at_runtime() {
    let mut world = World::new();
    world.add_check(ttl_check_spec("c", 10));
    world.update_ttl_check("c", Passing, "kept");
    world.step(Input::Adjust { node_meta: BTreeMap::new(), discard_check_output: true });
    assert_eq!(world.status_and_output_of_check("c"), (Passing, "kept".into()));
    world.update_ttl_check("c", Warning, "secret");
    assert_eq!(world.status_and_output_of_check("c"), (Warning, String::new()));
}

#[test]
fn a_service_is_deregistered_when_it_stays_critical_for_too_long() {
    let mut world = World::new();
    let check = CheckSpec { deregister_critical_service_after_ms: 90_000, ..ttl_check_spec("c", 10_000) };
    world.add_service("web", vec![check]);
    world.advance_time(200 * SECOND);
    assert!(world.local.view().services.contains_key("web"), "never having run is not being critical");
    world.update_ttl_check("c", Critical, "down");
    world.advance_time(80 * SECOND);
    world.update_ttl_check("c", Passing, "up");
    world.update_ttl_check("c", Critical, "down again");
    world.advance_time(89 * SECOND);
    assert_eq!(world.catalog_services(), ["web"]);
    world.advance_time(31 * SECOND);
    assert_eq!(world.catalog_services(), [""; 0]);
}

#[test]
fn maintenance_mode_adds_a_critical_check_with_the_reason_in_its_notes() {
    let mut world = World::new();
    world.add_service("web", vec![]);
    world.step(Input::NodeMaintenance { enable: true, reason: String::new() });
    world.step(Input::NodeMaintenance { enable: true, reason: "too late".into() });
    world.step(Input::ServiceMaintenance { id: "web".into(), enable: true, reason: "why".into() });
    let view = world.local.view().clone();
    let node = &view.checks[NODE_MAINTENANCE_ID].check;
    let expected = "Maintenance mode is enabled for this node, but no reason was provided. This is a default message.";
    assert_eq!((node.notes.as_str(), node.kind.as_str(), node.status), (expected, "maintenance", Critical));
    let of_service = &view.checks["_service_maintenance:web"].check;
    assert_eq!((of_service.notes.as_str(), of_service.name.as_str()), ("why", "Service Maintenance Mode"));

    world.step(Input::NodeMaintenance { enable: false, reason: String::new() });
    world.step(Input::ServiceMaintenance { id: "web".into(), enable: false, reason: String::new() });
    assert_eq!((world.local.view().checks.len(), world.catalog.checks.len()), (0, 0));
}

/// Returns a world without ACLs, so that an alias check shows the output of the check that it mirrors. With ACLs, only
/// alias checks from an administrator or a configuration file may do that.
fn world_without_acls() -> World {
    World::with_settings(|settings| {
        settings.policy = OriginPolicy { is_api_open: true, ..OriginPolicy::default() }.into()
    })
}

#[test]
fn an_alias_tracks_its_target_through_another_alias() {
    let mut world = world_without_acls();
    world.add_service("web", vec![ttl_check_spec("w", 1000)]);
    world.add_service("side", vec![alias_check_spec("s", "", "web")]);
    world.add_service("car", vec![alias_check_spec("a", "", "side")]);
    assert_eq!(world.status_and_output_of_check("s"), (Critical, "Aliased check \"w\" failing: ".into()));
    world.update_ttl_check("w", Passing, "");
    assert_eq!(world.status_and_output_of_check("s"), (Passing, "All checks passing.".into()));
    assert_eq!(world.catalog_check("a"), Some((Passing, "All checks passing.".into())));
    world.step(Input::RemoveService { id: "web".into() });
    assert_eq!(world.status_and_output_of_check("s"), (Critical, "Service web could not be found on node ".into()));
}

#[test]
fn the_output_of_alias_checks_that_refer_to_each_other_stays_bounded() {
    let mut world = World::new();
    world.add_service("a", vec![]);
    world.add_service("b", vec![]);
    world.add_check(CheckSpec { service_id: "a".into(), ..alias_check_spec("ca", "", "b") });
    world.add_check(CheckSpec { service_id: "b".into(), ..alias_check_spec("cb", "", "a") });
    for round in 0..200 {
        world.step(Input::NodeMaintenance { enable: round % 2 == 0, reason: String::new() });
    }
    assert!(world.status_and_output_of_check("ca").1.len() < 4200);
}

#[test]
fn an_alias_check_for_a_remote_service_is_evaluated_when_catalog_data_is_received() {
    let mut world = world_without_acls();
    world.add_check(alias_check_spec("a", "n2", "db"));
    assert_eq!(world.watched, ["n2"]);
    assert_eq!(world.status_and_output_of_check("a"), (Critical, String::new()));
    let db = Check { id: "d".into(), name: "d".into(), service_id: "db".into(), status: Warning, ..Check::default() };
    let remote = CatalogNodeRecords {
        node: None,
        services: BTreeMap::from([("db".into(), service("db", &[]).into())]),
        checks: BTreeMap::from([("d".into(), db.into())]),
    };
    world.step(Input::AliasNode { node: "n2".into(), remote: Box::new(remote) });
    assert_eq!(world.status_and_output_of_check("a"), (Warning, "Aliased check \"d\" failing: ".into()));
    world.step(Input::AliasNode { node: "n2".into(), remote: Box::default() });
    assert_eq!(world.status_and_output_of_check("a").1, "Service db could not be found on node n2");
    world.step(Input::RemoveCheck { id: "a".into() });
    assert_eq!(world.watched, [""; 0]);
}

#[test]
fn the_first_failure_after_a_plugin_has_loaded_reaches_the_catalog_at_once() {
    let loading = crate::health::text::PLUGIN_LOADING_OUTPUT;
    for (is_discarded, failure) in [(false, "refused"), (true, "")] {
        let mut world = World::with_settings(|settings| settings.discard_check_output = is_discarded);
        world.add_check(tcp_check_spec("c"));
        world.advance_time(10 * SECOND);
        world.finish_run(Critical, loading);
        assert_eq!(world.catalog_check("c"), Some((Critical, loading.into())));
        world.advance_time(3 * SECOND);
        world.finish_run(Critical, "refused");
        assert_eq!(world.catalog_check("c"), Some((Critical, failure.into())));
    }
}

#[test]
fn an_alias_of_a_node_that_is_missing_or_unknown_is_critical() {
    let mut world = world_without_acls();
    world.add_check(alias_check_spec("a", "n2", ""));
    let present = || Box::new(CatalogNodeRecords { node: Some(Default::default()), ..CatalogNodeRecords::default() });
    for absent in
        [Input::AliasNode { node: "n2".into(), remote: Box::default() }, Input::AliasNodeUnreadable("n2".into())]
    {
        world.step(Input::AliasNode { node: "n2".into(), remote: present() });
        assert_eq!(world.status_and_output_of_check("a").0, Passing);
        world.step(absent);
        assert_eq!(world.status_and_output_of_check("a").0, Critical);
    }
}

#[test]
fn a_new_or_corrected_hourly_check_runs_within_seconds() {
    let mut world = world_without_acls();
    for (timeout_ms, result) in [(1, Critical), (5_000, Passing)] {
        world.add_check(CheckSpec { interval_ms: 3_600_000, timeout_ms, ..tcp_check_spec("c") });
        world.advance_time(3 * SECOND);
        world.finish_run(result, "ran");
        assert_eq!(world.status_and_output_of_check("c"), (result, "ran".into()));
    }
}

#[test]
fn an_outage_of_the_servers_deregisters_no_service_through_its_alias() {
    let mut world = world_without_acls();
    let check = CheckSpec { deregister_critical_service_after_ms: 60_000, ..alias_check_spec("a", "n2", "") };
    let spec = Box::new(crate::health::spec::ServiceSpec::new(service("web", &[]), vec![check]));
    world.step(Input::AddService { spec, source: DefinitionSource::Api, replace_existing_checks: false });
    world.step(Input::AliasNodeUnreadable("n2".into()));
    world.advance_time(600 * SECOND);
    assert_eq!(world.status_and_output_of_check("a").0, Critical);
}

#[test]
fn an_extra_check_leaves_with_its_target() {
    let mut world = world_without_acls();
    for ids in [&["c", "c:also-tcp"][..], &["c"]] {
        let checks = ids.iter().map(|id| tcp_check_spec(id)).collect();
        let spec = Box::new(crate::health::spec::ServiceSpec::new(service("web", &[]), checks));
        world.step(Input::AddService { spec, source: DefinitionSource::Api, replace_existing_checks: false });
        assert_eq!(Vec::from_iter(world.local.view().checks.keys()), ids);
    }
}

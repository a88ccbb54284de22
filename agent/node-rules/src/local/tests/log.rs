//! Tests for log messages about the local state. The messages match Consul 1.8.7.

use super::*;

#[test]
fn each_synced_change_is_logged_once() {
    let mut world = World::new();
    world.step(Input::ServersChanged);
    world.advance_time(120 * SECOND);
    assert_eq!(world.take_log(), ["Info Synced node info"]);
    world.add_service("web", vec![ttl_check_spec("service:web", 10)]);
    assert_eq!(world.take_log(), ["Info Synced service: service=web"]);
    world.update_ttl_check("service:web", Passing, "fine");
    assert_eq!(world.take_log(), ["Info Synced check: check=service:web"]);
    world.step(Input::ServiceMaintenance { id: "web".into(), enable: true, reason: String::new() });
    let expected =
        ["Info Service entered maintenance mode: service=web", "Info Synced check: check=_service_maintenance:web"];
    assert_eq!(world.take_log(), expected);
    world.step(Input::RemoveService { id: "web".into() });
    assert_eq!(world.take_log(), ["Info Deregistered service: service=web"]);
}

#[test]
fn a_probe_is_logged_only_when_its_status_changes() {
    let mut world = World::new();
    world.add_check(tcp_check_spec("db"));
    world.take_log();
    let mut lines = Vec::new();
    for status in [Critical, Critical, Passing, Critical, Warning] {
        world.advance_time(10 * SECOND);
        world.finish_run(status, "");
        lines.extend(world.take_log().into_iter().filter(|line| line.starts_with("Warn")));
    }
    let critical = "Warn Check is now critical: check=db";
    assert_eq!(lines, [critical, critical, "Warn Check is now warning: check=db"]);
}

#[test]
fn a_failing_check_logs_its_cause_unless_output_is_discarded() {
    for (is_discarded, expected) in [
        (false, "Warn Check is now critical: check=db error=connection refused"),
        (true, "Warn Check is now critical: check=db"),
    ] {
        let mut world = World::with_settings(|settings| settings.discard_check_output = is_discarded);
        world.add_check(tcp_check_spec("db"));
        world.advance_time(10 * SECOND);
        world.take_log();
        world.finish_run_with(CheckOutcome::new(Critical, "secret".into()).with_loggable_cause("connection refused"));
        assert_eq!(world.take_log()[0], expected);
    }
}

#[test]
fn an_expired_ttl_check_is_logged() {
    let mut world = World::new();
    world.add_check(ttl_check_spec("beat", 10));
    world.take_log();
    world.advance_time(11 * SECOND);
    assert_eq!(world.take_log()[0], "Warn Check missed TTL, is now critical: check=beat");
}

impl World {
    /// Returns the lines logged since the last call, excluding debug lines.
    fn take_log(&mut self) -> Vec<String> {
        std::mem::take(&mut self.log)
    }
}

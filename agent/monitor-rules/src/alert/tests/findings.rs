//! Alerts about the findings of agents.

use super::*;
use crate::doctor::findings::ReportedFinding;
use crate::doctor::{self, Problem};

fn shared_finding() -> SharedFinding {
    let [check, message, remedy] = ["dns", "Recursor is down.", "Start it."].map(str::to_owned);
    let problem = Problem { check, severity: doctor::Severity::Warning, message, remedy, identity: Default::default() };
    SharedFinding { finding: ReportedFinding { id: problem.finding_id(), problem }, node: "c1".into(), other_nodes: 2 }
}

/// Reports the findings every 10 seconds, as the leader does. Returns the titles of the new messages.
fn titles_after(world: &mut NotifierHarness, seconds: u64, findings: &[SharedFinding]) -> Vec<String> {
    for _ in 0..seconds / 10 {
        world.notifier.set_findings(findings.to_vec());
        world.run_until_idle();
        world.now = world.now + Duration::from_secs(10);
    }
    world.received.drain(..).map(|message| message.title).collect()
}

#[test]
fn a_new_leader_ends_the_alert_of_a_finding_only_after_the_nodes_could_report() {
    let mut world = NotifierHarness::with_default_settings();
    (world.settings.sources.findings, world.settings.policy.flap_window) = (true, Duration::from_secs(5));
    world.elect_new_leader();
    assert_eq!(titles_after(&mut world, 60, &[shared_finding()]), ["WARNING: node c1 and 2 more: Recursor is down."]);

    world.elect_new_leader();
    assert_eq!(titles_after(&mut world, 50, &[]), [""; 0]);
    assert_eq!(titles_after(&mut world, 300, &[shared_finding()]), [""; 0]);

    world.elect_new_leader();
    assert_eq!(titles_after(&mut world, 90, &[]), ["RESOLVED: node c1 and 2 more: Recursor is down."]);
}

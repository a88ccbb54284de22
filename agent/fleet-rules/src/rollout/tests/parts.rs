//! Rollouts whose first stage tests only a part of the revision.

use agent_fleet_records::desired::RevisionRecords;
use agent_fleet_records::evidence::{NodeLabels, NotTestedReason};

use super::*;

impl SimulatedSite {
    fn set_kiosk_running(&mut self, is_running: bool) {
        self.details.node_labels = Some(Arc::new(NodeLabels::of([("kiosk", &kiosk_selector())].into_iter())));
        self.details.idle_selectors = Vec::from_iter((!is_running).then(kiosk_selector));
        self.details.untested =
            (!is_running).then(|| NotTestedReason { selector: "role=kiosk".into(), are_nodes_absent: true });
        self.details.has_absent_nodes = !is_running;
    }
}

fn kiosk_selector() -> Labels {
    Labels::from([("role".into(), "kiosk".into())])
}

/// Starts a rollout to 8 sites: first to `ring=0`, and then to the rest. The revision contains one change for all
/// sites, and one for nodes with `role=kiosk`. Only the sites in `with_kiosks` have kiosk nodes. `prepare` is called on
/// each of those sites.
fn start_rollout_with_kiosk_nodes(with_kiosks: &[&str], prepare: fn(&mut SimulatedSite)) -> SimulatedHub {
    let mut hub = SimulatedHub::new(8);
    hub.devices.values_mut().for_each(|site| site.details.idle_selectors = vec![kiosk_selector()]);
    for name in with_kiosks {
        hub.site(name).set_kiosk_running(true);
        prepare(hub.site(name));
    }
    hub.run_for_seconds(1);
    hub.start(1, "ring=0", SHORT_WAIT_POLICY);
    hub
}

fn stage_names(hub: &SimulatedHub) -> Vec<String> {
    (0..hub.rollout().stages.len()).map(|position| hub.rollout().stage_name(position)).collect()
}

#[test]
fn a_change_that_the_first_stage_cannot_test_is_tried_at_one_site_in_an_extra_stage() {
    let mut hub = start_rollout_with_kiosk_nodes(&["s5", "s6", "s7"], |site| site.breaks_on = Some(1));
    hub.run_for_seconds(60);
    assert_eq!((hub.phase_and_stage(), hub.sites_that_ran(1)), ((Phase::Undone, 1), 3));
    assert_eq!(stage_names(&hub), ["ring=0", "1 site with role=kiosk nodes", "100%"]);
    assert_eq!(hub.rollout().describe_stage(1), "stage 2 (1 site with role=kiosk nodes)");
}

#[test]
fn a_rollout_adds_no_unnecessary_stage_for_kiosk_nodes() {
    for with_kiosks in [&[][..], &["s7"], &["s0", "s6", "s7"]] {
        let mut hub = start_rollout_with_kiosk_nodes(with_kiosks, |_| {});
        hub.run_for_seconds(30);
        assert_eq!((hub.phase_and_stage(), hub.sites_that_ran(1)), ((Phase::Complete, 1), 8), "{with_kiosks:?}");
    }
}

#[test]
fn a_stage_added_to_test_kiosk_nodes_waits_for_a_kiosk_to_be_switched_on() {
    let with_kiosks = ["s0", "s6", "s7"];
    let mut hub = start_rollout_with_kiosk_nodes(&with_kiosks, |site| site.set_kiosk_running(false));
    hub.run_for_seconds(500);
    assert_eq!((hub.phase_and_stage(), hub.sites_that_ran(1)), ((Phase::Running, 1), 3));
    with_kiosks.into_iter().for_each(|name| hub.site(name).set_kiosk_running(true));
    hub.run_for_seconds(30);
    assert_eq!(hub.phase_and_stage(), (Phase::Complete, 2));
}

#[test]
fn a_stage_added_to_test_kiosk_nodes_is_skipped_once_no_site_has_kiosks() {
    let mut hub = start_rollout_with_kiosk_nodes(&["s6", "s7"], |site| site.is_outside_window = true);
    hub.run_for_seconds(20);
    assert_eq!((hub.phase_and_stage(), hub.sites_that_ran(1)), ((Phase::Running, 1), 2));
    hub.devices.retain(|_, site| !site.is_outside_window);
    hub.run_for_seconds(300);
    assert_eq!(hub.phase_and_stage(), (Phase::Complete, 2));
}

#[test]
fn a_rollout_adds_a_stage_to_test_a_change_that_the_first_stage_missed() {
    let mut hub = SimulatedHub::new(8);
    let assignments = [1, 2].into_iter().flat_map(|id| hub.state.revision(id).unwrap().assignments);
    let named = assignments.zip(["all", "ring"]).map(|(it, name)| Assignment { name: name.into(), ..it });
    let documents = Revision::new(3, named.collect()).documents();
    assert!(hub.write(documents.into_iter().map(|it| DocumentOp::Put { document: Box::new(it), cas: None }).collect()));
    hub.start(3, "ring=0", SHORT_WAIT_POLICY);
    hub.run_for_seconds(15);
    assert_eq!(hub.sites_that_ran(3), 3);
    hub.run_for_seconds(30);
    assert_eq!(hub.rollout().phase, Phase::Complete);
    assert_eq!(stage_names(&hub), ["ring=0", "1 site with ring=1", "100%"]);
}

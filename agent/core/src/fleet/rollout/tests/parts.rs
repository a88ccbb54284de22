//! Rollouts whose first stage tests only a part of the revision.

use super::*;
use crate::fleet::evidence::{NodeLabels, Untested};

impl SimulatedSite {
    fn set_kiosk_running(&mut self, is_running: bool) {
        self.details.node_labels = Some(Arc::new(NodeLabels::of([("kiosk", &kiosks())].into_iter())));
        self.details.idle_selectors = Vec::from_iter((!is_running).then(kiosks));
        self.details.untested =
            (!is_running).then(|| Untested { selector: "role=kiosk".into(), are_nodes_absent: true });
        self.details.has_absent_nodes = !is_running;
    }
}

fn kiosks() -> Labels {
    Labels::from([("role".into(), "kiosk".into())])
}

/// Starts to roll out a change to tills and kiosks to `ring=0` and then to the rest of 8 sites. The `with_kiosks` sites
/// have kiosks, which `prepare` can change.
fn start_kiosk_change(with_kiosks: &[&str], prepare: fn(&mut SimulatedSite)) -> SimulatedHub {
    let mut hub = SimulatedHub::new(8);
    hub.devices.values_mut().for_each(|site| site.details.idle_selectors = vec![kiosks()]);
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
fn a_change_that_breaks_nodes_which_the_first_stage_lacks_reaches_only_one_site_with_such_nodes() {
    let mut hub = start_kiosk_change(&["s5", "s6", "s7"], |site| site.breaks_on = Some(1));
    hub.run_for_seconds(60);
    assert_eq!((hub.phase_and_stage(), hub.sites_that_ran(1)), ((Phase::Undone, 1), 3));
    assert_eq!(stage_names(&hub), ["ring=0", "1 site with role=kiosk nodes", "100%"]);
}

#[test]
fn no_stage_is_added_for_a_change_that_is_tested_or_that_reaches_at_most_one_site() {
    for with_kiosks in [&[][..], &["s7"], &["s0", "s6", "s7"]] {
        let mut hub = start_kiosk_change(with_kiosks, |_| {});
        hub.run_for_seconds(30);
        assert_eq!((hub.phase_and_stage(), hub.sites_that_ran(1)), ((Phase::Complete, 1), 8), "{with_kiosks:?}");
    }
}

#[test]
fn an_added_stage_waits_for_absent_nodes_although_the_first_stage_has_such_nodes_too() {
    let with_kiosks = ["s0", "s6", "s7"];
    let mut hub = start_kiosk_change(&with_kiosks, |site| site.set_kiosk_running(false));
    hub.run_for_seconds(500);
    assert_eq!((hub.phase_and_stage(), hub.sites_that_ran(1)), ((Phase::Running, 1), 3));
    with_kiosks.into_iter().for_each(|name| hub.site(name).set_kiosk_running(true));
    hub.run_for_seconds(30);
    assert_eq!(hub.phase_and_stage(), (Phase::Complete, 2));
}

#[test]
fn an_added_stage_is_skipped_if_its_sites_are_removed() {
    let mut hub = start_kiosk_change(&["s6", "s7"], |site| site.is_outside_window = true);
    hub.run_for_seconds(20);
    assert_eq!((hub.phase_and_stage(), hub.sites_that_ran(1)), ((Phase::Running, 1), 2));
    hub.devices.retain(|_, site| !site.is_outside_window);
    hub.run_for_seconds(300);
    assert_eq!(hub.phase_and_stage(), (Phase::Complete, 2));
}

#[test]
fn a_changed_assignment_that_selects_no_site_of_the_first_stage_gets_a_stage_of_its_own() {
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

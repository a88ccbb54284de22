//! Tests of rollouts against the replicated state, with simulated sites that apply their target revisions.

mod evidence;
mod parts;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use agent_core::Instant;
use agent_core::labels::Labels;
use agent_core::state::blob::BlobRef;
use agent_core::state::bundle::RevisionId;
use agent_core::state::tables::DocumentOp;
use agent_core::state::{Command, Proposal, Reply, State, apply};
use agent_fleet_records::desired::{Assignment, Item, ItemKind, Revision};
use agent_fleet_records::registry::Site;
use agent_fleet_records::report::{Report, SiteReportDetails, StoredReport};
use agent_fleet_records::rollout::{
    Activity, Counts, Phase, PolicyText, Rollout, RolloutRecords, StageScope, TargetRevisions,
};
use agent_monitor_rules::node_status::problem::{Problem, ProblemKind, RejectedRevision};

use super::operations::{Action, RolloutError, StartRequest, change_latest_rollout, start};
use super::{Controller, SiteFacts, Sites};

/// A simulated site. It applies its target revision within a second.
#[derive(Default)]
struct SimulatedSite {
    labels: Labels,
    applied: RevisionId,
    is_offline: bool,
    /// Whether the site has stopped responding while the hub still has its connection and its last report.
    is_frozen: bool,
    never_converges: bool,
    rejects: Option<RevisionId>,
    /// The revision that makes the site's check fail.
    breaks_on: Option<RevisionId>,
    old_problems: Vec<&'static str>,
    /// The details to include in the site's reports. The report also gets one "node has failed" problem for each node
    /// in `details.failed_nodes.total`.
    details: SiteReportDetails,
    is_outside_window: bool,
    history: BTreeSet<RevisionId>,
}

impl SimulatedSite {
    fn report(&self) -> Report {
        let broken = (self.breaks_on == Some(self.applied)).then_some("till");
        let problem = |name: &str| Problem {
            kind: ProblemKind::Check,
            node: "box".into(),
            service: String::new(),
            name: name.into(),
            detail: "\"refused\" ".repeat(100),
        };
        let failed_node = |number| Problem { kind: ProblemKind::Node, node: format!("till-{number}"), ..problem("") };
        let mut problems: Vec<Problem> = (0..self.details.failed_nodes.total).map(failed_node).collect();
        problems.extend(self.old_problems.iter().copied().chain(broken).map(problem));
        Report {
            applied: self.applied,
            converged: !self.never_converges || self.applied == 0,
            rejected: self.rejects.map(|revision| RejectedRevision { revision, error: "no command \"x\"".into() }),
            problem_count: problems.len().try_into().unwrap(),
            problems,
            details: self.details.clone(),
            ..Report::default()
        }
    }
}

struct SimulatedHub {
    state: State,
    controller: Controller,
    now: Instant,
    devices: BTreeMap<String, SimulatedSite>,
    reports: BTreeMap<String, StoredReport>,
}

impl SimulatedHub {
    /// Creates a hub with `sites` sites. Sites `s0` and `s1` have the label `ring=0`, and the others `ring=1`. Revision
    /// 1 changes all sites, and revision 2 changes the sites with `ring=1`.
    fn new(sites: usize) -> SimulatedHub {
        let ring = |ring: u8| Labels::from([("ring".into(), ring.to_string())]);
        let device = |number| {
            (format!("s{number}"), SimulatedSite { labels: ring((number > 1).into()), ..SimulatedSite::default() })
        };
        let (state, controller, now, reports) = Default::default();
        let mut hub = SimulatedHub { state, controller, now, reports, devices: (0..sites).map(device).collect() };
        for (id, sites) in [(1, Labels::new()), (2, ring(1))] {
            let items = vec![Item { kind: ItemKind::Key, name: "k".into(), content: BlobRef::of(b"v") }];
            let documents = Revision::new(id, vec![Assignment { sites, items, ..Assignment::default() }]).documents();
            let put = |document| DocumentOp::Put { document: Box::new(document), cas: None };
            assert!(hub.write(documents.into_iter().map(put).collect()));
        }
        hub.run_for_seconds(1);
        hub
    }

    fn write(&mut self, ops: Vec<DocumentOp>) -> bool {
        let index = self.state.index + 1;
        match apply(&mut self.state, index, &Proposal { id: index.into(), now_ms: 1, command: Command::Documents(ops) })
            .reply
        {
            Reply::Bool(is_written) => is_written,
            other => panic!("{other:?}"),
        }
    }

    fn site(&mut self, name: &str) -> &mut SimulatedSite {
        self.devices.get_mut(name).unwrap()
    }

    fn sites(&self) -> Sites {
        let facts = |(name, device): (&String, &SimulatedSite)| {
            let record = Arc::new(Site { labels: device.labels.clone(), ..Site::default() });
            let StoredReport { report, attribution, .. } = self.reports.get(name).cloned().unwrap_or_default();
            let report = (self.reports.contains_key(name) && !device.is_offline).then_some(report);
            (
                name.clone(),
                SiteFacts {
                    record,
                    report,
                    attribution,
                    is_outside_window: device.is_outside_window,
                    window_opens_ms: None,
                },
            )
        };
        self.devices.iter().map(facts).collect()
    }

    fn ops_to_start(
        &self,
        revision: RevisionId,
        stages: &str,
        text: PolicyText<'_>,
    ) -> Result<Vec<DocumentOp>, RolloutError> {
        self.ops_to_start_with_base_revision(0, revision, stages, text)
    }

    fn ops_to_start_with_base_revision(
        &self,
        base: RevisionId,
        revision: RevisionId,
        stages: &str,
        text: PolicyText<'_>,
    ) -> Result<Vec<DocumentOp>, RolloutError> {
        let stages: Vec<String> = stages.split_terminator(',').map(String::from).collect();
        let (stages, policy) = PolicyText { stages: &stages, ..text }.parse().unwrap();
        start(&self.state, &StartRequest { revision, base, stages, policy, is_emergency: false }, &self.sites(), 0)
    }

    fn start(&mut self, revision: RevisionId, stages: &str, text: PolicyText<'_>) {
        assert!(self.write(self.ops_to_start(revision, stages, text).unwrap()));
    }

    fn apply_operator_action(&mut self, action: Action) {
        assert!(self.write(change_latest_rollout(&self.state, action, None, 0).unwrap()));
    }

    fn run_for_seconds(&mut self, seconds: u64) {
        for _ in 0..seconds {
            self.now = self.now + Duration::from_secs(1);
            let targets = TargetRevisions::load(&self.state);
            for (name, device) in self.devices.iter_mut().filter(|(_, site)| !site.is_offline && !site.is_frozen) {
                let target = targets.as_ref().map_or(0, |targets| targets.revision(name));
                if device.rejects != Some(target) {
                    device.applied = target;
                    device.history.insert(target);
                }
                let now_ms = self.now.saturating_since(Instant::default()).as_secs() * 1000;
                let stored = StoredReport::new(self.reports.get(name), Arc::new(device.report()), 0, now_ms);
                self.reports.insert(name.clone(), stored);
            }
            while self.step() {}
        }
    }

    fn step(&mut self) -> bool {
        let sites = self.sites();
        let step = self.controller.step(self.now, 0, &self.state, || sites);
        assert!(step.deadline.is_none_or(|at| at > self.now), "a deadline that has passed makes the leader spin");
        for probe in &step.probes {
            let device = Some(&self.devices[&probe.site]).filter(|device| !device.is_offline && !device.is_frozen);
            self.controller.record_requested_report(self.now, probe, device.map(SimulatedSite::report).as_ref());
        }
        !step.ops.is_empty() && self.write(step.ops)
    }

    fn rollout(&self) -> Rollout {
        self.state.rollout_head().unwrap().rollout
    }

    fn phase_and_stage(&self) -> (Phase, usize) {
        (self.rollout().phase, self.rollout().stage)
    }

    /// The number of sites that have ever run a revision.
    fn sites_that_ran(&self, revision: RevisionId) -> usize {
        self.devices.values().filter(|device| device.history.contains(&revision)).count()
    }
}

const DEFAULT_POLICY: PolicyText<'static> =
    PolicyText { stages: &[], wait: "", timeout: "", failures: "", on_failure: "" };
const SHORT_WAIT_POLICY: PolicyText<'static> = PolicyText { wait: "10s", ..DEFAULT_POLICY };

#[test]
fn a_staged_rollout_reaches_offline_sites_only_once_the_revision_is_stable() {
    let mut hub = SimulatedHub::new(20);
    hub.site("s19").is_offline = true;
    hub.start(1, "ring=0,50%", SHORT_WAIT_POLICY);
    for (seconds, reached) in [(11, 2), (11, 10), (11, 19)] {
        hub.run_for_seconds(seconds);
        assert_eq!((hub.rollout().phase, hub.sites_that_ran(1)), (Phase::Running, reached));
    }
    hub.run_for_seconds(5);
    hub.site("s19").is_offline = false;
    hub.run_for_seconds(1);
    assert_eq!(
        (hub.rollout().phase, hub.state.rollout_head().unwrap().stable, hub.sites_that_ran(1)),
        (Phase::Complete, 1, 20)
    );
    let index = hub.state.index;
    hub.run_for_seconds(100);
    assert_eq!(hub.state.index, index, "an idle hub writes nothing");
}

#[test]
fn every_kind_of_failure_undoes_the_rollout_in_its_first_stage() {
    type Fault = fn(&mut SimulatedSite);
    let faults: [(Fault, &str); 5] = [
        (|site| site.breaks_on = Some(1), "s1: check till is critical on node box: \"refused\""),
        (|site| site.rejects = Some(1), "s1: rejected the revision: no command"),
        (|site| site.is_offline = true, "s1: stopped responding after it applied"),
        (|site| site.is_frozen = true, "s1: stopped responding after it applied"),
        (|site| site.never_converges = true, "s1: did not run the revision on all nodes within 10m"),
    ];
    for (fault, reason) in faults {
        let mut hub = SimulatedHub::new(10);
        hub.start(1, "ring=0", SHORT_WAIT_POLICY);
        hub.run_for_seconds(3);
        fault(hub.site("s1"));
        hub.run_for_seconds(700);
        let failure = hub.rollout().failure.unwrap();
        assert!(failure.contains(reason), "{failure}");
        assert_eq!((hub.phase_and_stage(), hub.sites_that_ran(1), hub.site("s0").applied), ((Phase::Undone, 0), 2, 0));
        hub.apply_operator_action(Action::Undo);
        assert_eq!((hub.rollout().phase, hub.rollout().failure), (Phase::Undone, None));
    }
}

#[test]
fn each_kind_of_site_failure_undoes_the_rollout_after_its_own_timeout() {
    type Fault = fn(&mut SimulatedSite);
    let faults: [(Fault, &str, u64); 5] = [
        (|site| site.rejects = Some(1), "", 0),
        (|site| site.breaks_on = Some(1), "", 60),
        (|site| site.is_offline = true, "", 120),
        (|site| site.is_offline = true, "30s", 30),
        (|site| site.never_converges = true, "", 600),
    ];
    for (fault, timeout, limit_seconds) in faults {
        let mut hub = SimulatedHub::new(3);
        hub.start(1, "ring=0", PolicyText { wait: "1h", timeout, ..DEFAULT_POLICY });
        hub.run_for_seconds(40);
        fault(hub.site("s1"));
        // The hub needs 1 second to notice the fault, and only then starts the timeout. So the rollout is still running
        // after `limit_seconds`, and is undone 1 second later.
        hub.run_for_seconds(limit_seconds);
        assert_eq!(hub.rollout().phase, Phase::Running, "{limit_seconds}");
        hub.run_for_seconds(1);
        assert_eq!(hub.rollout().phase, Phase::Undone, "{limit_seconds}");
    }
}

#[test]
fn a_site_is_not_reported_as_updated_if_it_goes_offline_before_the_update() {
    let mut hub = SimulatedHub::new(3);
    hub.start(1, "ring=0", SHORT_WAIT_POLICY);
    hub.run_for_seconds(1);
    hub.site("s1").is_offline = true;
    hub.run_for_seconds(121);
    let failure = hub.rollout().failure.unwrap();
    assert!(failure.ends_with("s1: stopped responding after it was sent the revision"), "{failure}");
}

#[test]
fn a_rollout_is_undone_only_if_more_sites_fail_than_its_failure_limit_allows() {
    for (failures, broken, expected) in [
        ("", 1, Phase::Undone),
        ("2", 2, Phase::Complete),
        ("2", 3, Phase::Undone),
        ("14.9%", 3, Phase::Undone),
        ("15%", 3, Phase::Complete),
        ("100%", 19, Phase::Complete),
        ("100%", 20, Phase::Undone),
    ] {
        let mut hub = SimulatedHub::new(20);
        hub.devices.values_mut().take(broken).for_each(|device| device.breaks_on = Some(1));
        hub.start(1, "100%", PolicyText { failures, ..SHORT_WAIT_POLICY });
        hub.run_for_seconds(20);
        assert_eq!(hub.rollout().phase, expected, "{broken} of 20 sites failed with the limit {failures:?}");
    }
}

#[test]
fn the_wait_time_of_a_stage_starts_when_its_last_site_has_updated() {
    let mut hub = SimulatedHub::new(3);
    hub.site("s1").never_converges = true;
    hub.start(1, "ring=0", SHORT_WAIT_POLICY);
    hub.run_for_seconds(30);
    assert_eq!(hub.rollout().activity, Some(Activity::Updates));
    hub.site("s1").never_converges = false;
    hub.run_for_seconds(10);
    assert_eq!((hub.rollout().activity, hub.rollout().wait_until_ms), (Some(Activity::Wait), Some(10_000)));
    hub.run_for_seconds(1);
    assert_eq!(hub.phase_and_stage(), (Phase::Running, 1));
}

#[test]
fn the_controller_asks_to_run_again_when_the_next_timer_expires() {
    let mut hub = SimulatedHub::new(3);
    hub.start(1, "ring=0", SHORT_WAIT_POLICY);
    hub.run_for_seconds(2);
    hub.site("s1").is_frozen = true;
    let updated = hub.now;
    for (seconds, deadline_seconds) in [(1, 10), (10, 15)] {
        hub.run_for_seconds(seconds);
        let sites = hub.sites();
        let deadline = hub.controller.step(hub.now, 0, &hub.state, || sites).deadline;
        assert_eq!(deadline, Some(updated + Duration::from_secs(deadline_seconds)));
    }
}

#[test]
fn a_site_problem_fails_a_rollout_only_if_it_is_new_and_persistent() {
    let mut hub = SimulatedHub::new(4);
    hub.site("s0").old_problems = vec!["printer"];
    hub.site("s1").breaks_on = Some(1);
    hub.run_for_seconds(1);
    hub.start(1, "ring=0", DEFAULT_POLICY);
    hub.run_for_seconds(50);
    hub.site("s1").breaks_on = None;
    hub.run_for_seconds(300);
    assert_eq!(hub.phase_and_stage(), (Phase::Running, 1));
    // Give `s0` a problem that it did not have before the rollout. (`old_problems` is simply a list of problems for the
    // site to report.) The stage of `s0` has already passed its gate, but the new problem still fails the rollout.
    hub.site("s0").old_problems = vec!["scanner"];
    hub.run_for_seconds(62);
    assert_eq!(hub.phase_and_stage(), (Phase::Undone, 1));
}

#[test]
fn the_wait_time_of_a_stage_restarts_after_a_leader_change_or_a_rollout_pause() {
    let mut hub = SimulatedHub::new(4);
    hub.start(1, "1", SHORT_WAIT_POLICY);
    hub.run_for_seconds(9);
    hub.controller = Controller::default();
    hub.run_for_seconds(9);
    hub.apply_operator_action(Action::Pause);
    hub.run_for_seconds(100);
    hub.apply_operator_action(Action::Resume);
    hub.run_for_seconds(9);
    assert_eq!((hub.phase_and_stage(), hub.sites_that_ran(1)), ((Phase::Running, 0), 1));
    hub.run_for_seconds(5);
    assert_eq!(hub.phase_and_stage(), (Phase::Running, 1));
}

#[test]
fn a_new_leader_honors_a_site_failure_that_the_old_leader_recorded() {
    let mut hub = SimulatedHub::new(3);
    hub.start(1, "ring=0", PolicyText { failures: "1", ..SHORT_WAIT_POLICY });
    hub.run_for_seconds(1);
    hub.site("s1").is_offline = true;
    hub.run_for_seconds(120);
    let mut previous = std::mem::take(&mut hub.controller);
    let sites = hub.sites();
    hub.run_for_seconds(1);
    // Apply the previous leader's write, which marks `s1` as failed, while the new leader is already waiting for `s1`.
    let failure = previous.step(hub.now, 0, &hub.state, || sites).ops;
    assert!(hub.write(failure));
    hub.run_for_seconds(12);
    assert_eq!(hub.phase_and_stage(), (Phase::Running, 1));
}

#[test]
fn a_stage_waits_for_sites_that_are_reconnecting() {
    let mut hub = SimulatedHub::new(6);
    hub.start(1, "ring=0,50%", SHORT_WAIT_POLICY);
    let others =
        |hub: &mut SimulatedHub, is_offline| (2..6).for_each(|at| hub.site(&format!("s{at}")).is_offline = is_offline);
    others(&mut hub, true);
    hub.run_for_seconds(100);
    assert_eq!((hub.phase_and_stage(), hub.rollout().activity), ((Phase::Running, 1), Some(Activity::Sites)));
    others(&mut hub, false);
    hub.run_for_seconds(5);
    assert_eq!(hub.sites_that_ran(1), 3);
}

#[test]
fn a_stage_completes_only_if_a_site_has_tested_the_revision() {
    let mut hub = SimulatedHub::new(4);
    ["s0", "s1"].into_iter().for_each(|name| hub.site(name).is_offline = true);
    hub.start(1, "ring=0", SHORT_WAIT_POLICY);
    hub.run_for_seconds(1000);
    assert_eq!((hub.phase_and_stage(), hub.sites_that_ran(1)), ((Phase::Running, 0), 0));

    let mut hub = SimulatedHub::new(4);
    hub.devices.values_mut().for_each(|device| device.breaks_on = Some(2));
    hub.start(2, "ring=0", PolicyText { failures: "5", ..SHORT_WAIT_POLICY });
    hub.run_for_seconds(100);
    // The first stage (`ring=0`) is empty, because revision 2 affects none of its sites. The rollout therefore adds a
    // canary stage with one site. That site fails, so the revision reaches only one of `s2` and `s3`.
    let updated = ["s2", "s3"].into_iter().filter(|name| hub.devices[*name].history.contains(&2)).count();
    assert_eq!((hub.phase_and_stage(), updated), ((Phase::Undone, 1), 1));
}

#[test]
fn a_halted_rollout_can_be_resumed_and_then_undone() {
    let mut hub = SimulatedHub::new(10);
    hub.site("s0").breaks_on = Some(1);
    hub.site("s5").breaks_on = Some(1);
    hub.start(1, "ring=0", PolicyText { failures: "10%", on_failure: "halt", ..SHORT_WAIT_POLICY });
    hub.run_for_seconds(100);
    assert_eq!((hub.phase_and_stage(), hub.site("s0").applied), ((Phase::Halted, 0), 1));
    assert_eq!(hub.ops_to_start(2, "", DEFAULT_POLICY), Err(RolloutError::Active { to: 1, phase: Phase::Halted }));
    hub.apply_operator_action(Action::Resume);
    hub.run_for_seconds(100);
    assert_eq!((hub.rollout().phase, hub.rollout().failure), (Phase::Complete, None));
    assert_eq!(change_latest_rollout(&hub.state, Action::Undo, Some(7), 0), Err(RolloutError::Superseded(7)));
    hub.apply_operator_action(Action::Undo);
    hub.run_for_seconds(1);
    assert!(hub.devices.values().all(|device| device.applied == 0));
}

#[test]
fn concurrent_rollout_changes_cannot_overwrite_each_other() {
    let mut hub = SimulatedHub::new(4);
    let first = hub.ops_to_start(1, "", DEFAULT_POLICY).unwrap();
    let second = hub.ops_to_start(2, "", DEFAULT_POLICY).unwrap();
    assert_eq!((hub.write(first), hub.write(second)), (true, false));
    assert_eq!(hub.ops_to_start(2, "", DEFAULT_POLICY), Err(RolloutError::BaseChanged { base: 0, stable: 1 }));
    hub.apply_operator_action(Action::Undo);
    assert_eq!(hub.ops_to_start(3, "", DEFAULT_POLICY), Err(RolloutError::UnknownRevision(3)));
    assert!(matches!(hub.ops_to_start(1, "rnig=0", SHORT_WAIT_POLICY), Err(RolloutError::EmptyStage(_))));

    hub.start(1, "1", SHORT_WAIT_POLICY);
    let sites = hub.sites();
    let admission = hub.controller.step(hub.now, 0, &hub.state, || sites).ops;
    hub.apply_operator_action(Action::Pause);
    assert!(!hub.write(admission));
}

#[test]
fn a_rollout_with_thousands_of_failed_sites_stays_within_raft_command_limits() {
    let mut hub = SimulatedHub::new(1500);
    hub.devices.values_mut().for_each(|device| device.breaks_on = Some(1));
    hub.start(1, "100%", PolicyText { wait: "1s", ..DEFAULT_POLICY });
    hub.run_for_seconds(4);
    let failed = hub.state.rollout_members(1).values().filter(|member| member.failure.is_some()).count();
    assert_eq!((hub.rollout().phase, failed), (Phase::Undone, 1500));
    hub.start(2, "", DEFAULT_POLICY);
    hub.run_for_seconds(1);
    assert!(hub.state.rollout_members(1).is_empty());
}

#[test]
fn rollout_stages_and_gate_options_are_validated() {
    let parse = |stages: &str, text: PolicyText<'_>| {
        let stages: Vec<String> = stages.split(',').map(String::from).collect();
        let (stages, _) = PolicyText { stages: &stages, ..text }.parse()?;
        Ok::<_, String>(stages.iter().map(StageScope::to_string).collect::<Vec<_>>().join(","))
    };
    assert_eq!(parse("ring=0+eu=y*, 3,0.5%", DEFAULT_POLICY).unwrap(), "eu=y*+ring=0,3,0.5%,100%");
    for stages in ["", "0", "0%", "101%", "-1", "%", "1.234%", "ring", "ring=", "a=1+a=2", "10%,5%", "100%,a=1", "5,5"]
    {
        assert!(parse(stages, DEFAULT_POLICY).is_err(), "{stages}");
    }
    let invalid = [
        PolicyText { wait: "0s", ..DEFAULT_POLICY },
        PolicyText { timeout: "10", ..DEFAULT_POLICY },
        PolicyText { failures: "some", ..DEFAULT_POLICY },
        PolicyText { on_failure: "retry", ..DEFAULT_POLICY },
    ];
    assert!(invalid.into_iter().all(|text| parse("1", text).is_err()));
    assert!(SHORT_WAIT_POLICY.parse().unwrap_err().contains("need stages"));
}

#[test]
fn a_site_does_not_time_out_while_its_restart_waits_for_the_maintenance_window() {
    let mut hub = hub_with_release();
    hub.site("s0").never_converges = true;
    hub.start(3, "name=s0", PolicyText::default());
    hub.run_for_seconds(5);
    hub.site("s0").is_outside_window = true;
    hub.run_for_seconds(1000);
    let rollout = hub.state.rollout_head().unwrap().rollout;
    assert_eq!((rollout.phase, rollout.window_wait.map(|wait| wait.sites)), (Phase::Running, Some(1)));

    hub.site("s0").is_outside_window = false;
    hub.run_for_seconds(1000);
    assert_eq!(hub.state.rollout_head().unwrap().rollout.phase, Phase::Undone);
}

#[test]
fn a_rollout_waits_for_the_maintenance_window_of_a_site_with_an_unfinished_update() {
    let mut hub = SimulatedHub::new(1);
    hub.start(1, "", DEFAULT_POLICY);
    hub.site("s0").never_converges = true;
    hub.run_for_seconds(5);
    assert!(hub.write(hub.ops_to_start_with_base_revision(1, 2, "1", SHORT_WAIT_POLICY).unwrap()));
    hub.run_for_seconds(130);
    assert_eq!(hub.site("s0").applied, 2);
    hub.site("s0").is_outside_window = true;
    hub.run_for_seconds(1000);
    assert_eq!(hub.rollout().phase, Phase::Running);

    (hub.site("s0").is_outside_window, hub.site("s0").never_converges) = (false, false);
    hub.run_for_seconds(30);
    assert_eq!(hub.rollout().phase, Phase::Complete);
}

/// A hub with four sites, whose revision 3 assigns a release to all of them.
fn hub_with_release() -> SimulatedHub {
    let mut hub = SimulatedHub::new(4);
    let name = agent_fleet_records::release::ReleasePart::Agent.key().to_owned();
    let items = vec![Item { kind: ItemKind::Key, name, content: BlobRef::of(b"{}") }];
    let documents = Revision::new(3, vec![Assignment { items, ..Assignment::default() }]).documents();
    let put = |document| DocumentOp::Put { document: Box::new(document), cas: None };
    assert!(hub.write(documents.into_iter().map(put).collect()));
    hub
}

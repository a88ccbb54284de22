//! Alerts for the causes of unhealthy sites, and for revisions that fail after their rollout.

use std::ops::Range;

use agent_monitor_rules::node_status::problem::{Problem, ProblemKind};

use super::*;
use crate::report::ServiceHealth;

const NO_TITLES: [&str; 0] = [];

struct HubHarness {
    world: NotifierHarness,
    sites: Vec<SiteOverview>,
}

/// Returns a report with one problem for each name. For a name of the form `node:NAME`, the problem is a failed node.
/// For any other name, the problem is a failing check of the service with that name.
fn report_with_problems(applied: u64, names: &[&str]) -> Report {
    let problem = |name: &&str| {
        let (kind, node, service) = match name.strip_prefix("node:") {
            Some(node) => (ProblemKind::Node, node, ""),
            None => (ProblemKind::Check, "n1", *name),
        };
        Problem { kind, node: node.into(), service: service.into(), name: service.into(), detail: "down".into() }
    };
    let problems = names.iter().map(problem).collect();
    Report { applied, converged: true, problems, problem_count: names.len() as u32, ..Report::default() }
}

impl HubHarness {
    fn new(sites: usize) -> HubHarness {
        let world = NotifierHarness::for_hub_with_sites(sites);
        let mut hub = HubHarness { world, sites: site_states(sites, |_| SiteCondition::Healthy) };
        hub.world.run_until_idle();
        hub.wait_and_take_titles(3600);
        hub
    }

    fn receive(&mut self, sites: Range<usize>, report: Report) {
        let report = Arc::new(report);
        let now_ms = self.world.wall_ms;
        for site in &mut self.sites[sites] {
            site.report = Some(StoredReport::new(site.report.as_ref(), Arc::clone(&report), 0, now_ms));
        }
        self.world.notifier.source_mut().set_sites(self.sites.clone());
        self.world.run_until_idle();
    }

    fn report_site_problems(&mut self, sites: Range<usize>, names: &[&str]) {
        self.receive(sites, report_with_problems(0, names));
    }

    /// Elects a new leader, and then reconnects the sites to it gradually: none, then 1, then 5, then all.
    fn elect_leader(&mut self) {
        let world = &mut self.world;
        world.notifier = Notifier::new(NOTIFIER_NAME, "hub", &world.settings, world.trial.index << 32);
        for connected in [0, 1, 5, self.sites.len()] {
            let mut sites = self.sites.clone();
            sites.iter_mut().skip(connected).for_each(|site| site.connection = None);
            world.notifier.source_mut().set_sites(sites);
            world.run_until_idle();
            world.wait(ALERT_DELAY_S + 1);
        }
    }

    fn set_rollout_phase(&mut self, phase: &str) {
        let text = serde_json::json!({"Rollout": {"ID": 7, "From": 41, "To": 42, "Phase": phase}}).to_string();
        let document = Box::new(Document::new(Collection::Rollout, "head", text.into()));
        self.world.write(vec![DocumentOp::Put { document, cas: None }]);
        self.world.run_until_idle();
    }

    fn wait_and_take_titles(&mut self, seconds: u64) -> Vec<String> {
        self.world.wait(seconds);
        self.world.take_message_titles()
    }
}

#[test]
fn each_failing_service_at_a_site_has_its_own_alert() {
    let mut hub = HubHarness::new(1);
    hub.report_site_problems(0..1, &["printer"]);
    assert_eq!(hub.wait_and_take_titles(3600), ["CRITICAL: site s0 is unhealthy: printer is failing"]);
    hub.report_site_problems(0..1, &["printer", "till"]);
    hub.world.wait(ALERT_DELAY_S);
    let labels =
        serde_json::json!({"datacenter": "hub", "source": "unhealthy-sites", "site": "s0", "cause": "service:till"});
    assert_eq!(serde_json::json!(hub.world.received[0].labels), labels);
    assert_eq!(hub.wait_and_take_titles(0), ["CRITICAL: site s0 is unhealthy: till is failing"]);
    hub.elect_leader();
    assert_eq!(hub.wait_and_take_titles(3600), NO_TITLES);
    hub.report_site_problems(0..1, &["printer"]);
    assert_eq!(hub.wait_and_take_titles(3600), ["RESOLVED: site s0 is unhealthy: till is failing"]);
}

#[test]
fn a_failed_node_raises_one_alert_instead_of_one_per_service() {
    let mut hub = HubHarness::new(1);
    hub.report_site_problems(0..1, &["printer"]);
    hub.wait_and_take_titles(3600);
    let critical = |name: &str| ServiceHealth { name: name.into(), critical: 1, ..ServiceHealth::default() };
    let services = ["printer", "till", "scale", "door"].map(critical).to_vec();
    hub.receive(0..1, Report { services, ..report_with_problems(0, &["node:n1"]) });
    assert_eq!(hub.wait_and_take_titles(3600), ["CRITICAL: site s0 is unhealthy: node n1 has failed"]);
    hub.report_site_problems(0..1, &["node:n1", "node:n2"]);
    assert_eq!(hub.wait_and_take_titles(3600), ["CRITICAL: site s0 is unhealthy: node n2 has failed"]);
}

#[test]
fn the_same_failure_at_500_sites_is_reported_in_one_message() {
    let mut hub = HubHarness::new(600);
    for step in 0..10 {
        hub.report_site_problems(step * step * 5..(step + 1) * (step + 1) * 5, &["till"]);
        hub.world.wait(2);
    }
    assert_eq!(hub.wait_and_take_titles(3600), ["CRITICAL: 500 sites are unhealthy: till is failing"]);
    hub.elect_leader();
    assert_eq!(hub.wait_and_take_titles(3600), NO_TITLES);
    hub.report_site_problems(599..600, &["till"]);
    assert_eq!(hub.wait_and_take_titles(3600), ["CRITICAL: site s599 is unhealthy: till is failing"]);
    hub.report_site_problems(0..300, &["till", "door"]);
    assert_eq!(hub.wait_and_take_titles(3600), ["CRITICAL: 300 sites are unhealthy: door is failing"]);
    hub.report_site_problems(0..600, &[]);
    assert_eq!(hub.wait_and_take_titles(3600).len(), 3);
    assert_eq!(
        (Queue::new(&hub.world.trial.state, NOTIFIER_NAME).alert_count(), hub.world.notifier.deadline()),
        (0, None)
    );
}

#[test]
fn a_site_with_constantly_changing_failures_triggers_few_messages() {
    let mut hub = HubHarness::new(2);
    for minute in 0..60 {
        let names: Vec<String> = (0..12).map(|number| format!("service-{minute}-{number}")).collect();
        hub.report_site_problems(0..1, &names.iter().map(String::as_str).collect::<Vec<_>>());
        hub.world.wait(60);
    }
    let titles = hub.wait_and_take_titles(0);
    assert!(titles.len() <= 25 && titles.contains(&"CRITICAL: site s0 is unhealthy".to_owned()), "{titles:?}");
    hub.report_site_problems(1..2, &["till"]);
    assert!(
        hub.wait_and_take_titles(ALERT_DELAY_S).contains(&"CRITICAL: site s1 is unhealthy: till is failing".to_owned())
    );
}

#[test]
fn failures_with_different_causes_are_merged_into_one_alert_if_many_sites_fail() {
    let mut hub = HubHarness::new(200);
    (0..200).for_each(|site| hub.report_site_problems(site..site + 1, &[&format!("service-{site}")]));
    let titles = hub.wait_and_take_titles(3600);
    assert!(titles.len() == 21 && titles.contains(&"CRITICAL: 180 sites are unhealthy".to_owned()), "{titles:?}");
    hub.elect_leader();
    assert_eq!(hub.wait_and_take_titles(3600), NO_TITLES);
}

#[test]
fn a_problem_that_an_alert_without_a_cause_covers_gets_no_second_alert() {
    let mut hub = HubHarness::new(1);
    let mut stored = StoredReport::new(None, Arc::new(report_with_problems(0, &["printer"])), 0, hub.world.wall_ms);
    hub.sites[0].report = Some(stored.clone());
    Arc::make_mut(&mut stored.report).problems.clear();
    hub.world.notifier.source_mut().set_sites(vec![SiteOverview { report: Some(stored), ..hub.sites[0].clone() }]);
    hub.world.run_until_idle();
    assert_eq!(hub.wait_and_take_titles(3600), ["CRITICAL: site s0 is unhealthy"]);
    hub.report_site_problems(0..1, &["printer", "till"]);
    assert_eq!(hub.wait_and_take_titles(3600), ["CRITICAL: site s0 is unhealthy: till is failing"]);
    hub.report_site_problems(0..1, &["till"]);
    assert_eq!(
        hub.wait_and_take_titles(3600),
        ["RESOLVED: site s0 is unhealthy (other alerts cover the remaining problems)"]
    );
}

#[test]
fn undoing_a_rollout_resolves_the_alert_for_its_failing_revision() {
    let mut hub = HubHarness::new(5);
    hub.world.settings.sources.unhealthy_sites = false;
    hub.world.notifier.configure(&hub.world.settings);
    hub.set_rollout_phase("complete");
    hub.receive(0..4, report_with_problems(42, &["till"]));
    hub.world.wait(ALERT_DELAY_S);
    let message = &hub.world.received[0];
    assert_eq!((&*message.labels["source"], &*message.labels["revision"]), ("rollouts", "42"));
    assert!(message.checks[0].output.ends_with("`lictor rollout undo` to return all sites to revision 41."));
    assert_eq!(message.checks[1].output, "till is failing on node n1: down");
    assert_eq!(hub.wait_and_take_titles(0), ["CRITICAL: revision 42 is failing at s0, s1, s2 and 1 more"]);
    hub.elect_leader();
    assert_eq!(hub.wait_and_take_titles(3600), NO_TITLES);
    hub.set_rollout_phase("undone");
    assert_eq!(hub.wait_and_take_titles(3600), ["RESOLVED: revision 42 is failing at s0, s1, s2 and 1 more (undone)"]);
}

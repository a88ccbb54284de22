//! Alerts for the causes of unhealthy sites, and for revisions that fail after their rollout.

use std::ops::Range;

use super::*;
use crate::fleet::report::{Problem, ProblemKind, ServiceHealth};
use crate::level::{SAFE_ROLLOUTS, raise_level_command};

const NO_TITLES: [&str; 0] = [];

struct Hub {
    world: NotifierHarness,
    sites: Vec<SiteState>,
}

/// Returns a report with one problem for each name. For a name of the form `node:NAME`, the problem is a failed node.
/// For any other name, the problem is a failing check of the service with that name.
fn report(applied: u64, names: &[&str]) -> Report {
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

impl Hub {
    /// Returns a hub in which a server still runs version 0.7.
    fn half_upgraded(sites: usize) -> Hub {
        let world = NotifierHarness::hub_harness_with_sites(sites);
        Hub { world, sites: site_states(sites, |_| SiteCondition::Healthy) }
    }

    fn new(sites: usize) -> Hub {
        let mut hub = Hub::half_upgraded(sites);
        hub.finish_upgrade();
        hub.titles_after(3600);
        hub
    }

    fn finish_upgrade(&mut self) {
        let command = raise_level_command(&self.world.trial.state, SAFE_ROLLOUTS);
        self.world.trial.apply(command);
        self.world.run_until_idle();
    }

    fn receive(&mut self, sites: Range<usize>, report: Report) {
        let (report, now_ms) = (Arc::new(report), self.world.wall_ms);
        for site in &mut self.sites[sites] {
            site.report = Some(StoredReport::new(site.report.as_ref(), Arc::clone(&report), 0, now_ms));
        }
        self.world.notifier.set_sites(self.sites.clone());
        self.world.run_until_idle();
    }

    fn fail(&mut self, sites: Range<usize>, names: &[&str]) {
        self.receive(sites, report(0, names));
    }

    /// Elects a new leader, and then reconnects the sites to it in stages.
    fn elect_leader(&mut self) {
        let world = &mut self.world;
        world.notifier = Notifier::new(NOTIFIER_NAME, "hub", &world.settings, world.trial.index << 32);
        for connected in [0, 1, 5, self.sites.len()] {
            let mut sites = self.sites.clone();
            sites.iter_mut().skip(connected).for_each(|site| site.connection = None);
            world.notifier.set_sites(sites);
            world.run_until_idle();
            world.wait(DELAY_S + 1);
        }
    }

    fn set_rollout(&mut self, phase: &str) {
        let text = serde_json::json!({"Rollout": {"ID": 7, "From": 41, "To": 42, "Phase": phase}}).to_string();
        let document = Box::new(Document::new(Collection::Rollout, "head", text.into()));
        self.world.write(vec![DocumentOp::Put { document, cas: None }]);
        self.world.run_until_idle();
    }

    fn titles_after(&mut self, seconds: u64) -> Vec<String> {
        self.world.wait(seconds);
        self.world.new_titles()
    }
}

#[test]
fn each_failing_service_at_a_site_has_its_own_alert() {
    let mut hub = Hub::new(1);
    hub.fail(0..1, &["printer"]);
    assert_eq!(hub.titles_after(3600), ["CRITICAL: site s0 is unhealthy: printer is failing"]);
    hub.fail(0..1, &["printer", "till"]);
    hub.world.wait(DELAY_S);
    let labels =
        serde_json::json!({"datacenter": "hub", "source": "unhealthy-sites", "site": "s0", "cause": "service:till"});
    assert_eq!(serde_json::json!(hub.world.received[0].labels), labels);
    assert_eq!(hub.titles_after(0), ["CRITICAL: site s0 is unhealthy: till is failing"]);
    hub.elect_leader();
    assert_eq!(hub.titles_after(3600), NO_TITLES);
    hub.fail(0..1, &["printer"]);
    assert_eq!(hub.titles_after(3600), ["RESOLVED: site s0 is unhealthy: till is failing"]);
}

#[test]
fn a_node_failure_raises_one_alert_and_does_not_resolve_earlier_alerts() {
    let mut hub = Hub::new(1);
    hub.fail(0..1, &["printer"]);
    hub.titles_after(3600);
    let critical = |name: &str| ServiceHealth { name: name.into(), critical: 1, ..ServiceHealth::default() };
    let services = ["printer", "till", "scale", "door"].map(critical).to_vec();
    hub.receive(0..1, Report { services, ..report(0, &["node:n1"]) });
    assert_eq!(hub.titles_after(3600), ["CRITICAL: site s0 is unhealthy: node n1 has failed"]);
    hub.fail(0..1, &["node:n1", "node:n2"]);
    assert_eq!(hub.titles_after(3600), ["CRITICAL: site s0 is unhealthy: node n2 has failed"]);
}

#[test]
fn the_same_failure_at_500_sites_is_reported_in_one_message() {
    let mut hub = Hub::new(600);
    for step in 0..10 {
        hub.fail(step * step * 5..(step + 1) * (step + 1) * 5, &["till"]);
        hub.world.wait(2);
    }
    assert_eq!(hub.titles_after(3600), ["CRITICAL: 500 sites are unhealthy: till is failing"]);
    hub.elect_leader();
    assert_eq!(hub.titles_after(3600), NO_TITLES);
    hub.fail(599..600, &["till"]);
    assert_eq!(hub.titles_after(3600), ["CRITICAL: site s599 is unhealthy: till is failing"]);
    hub.fail(0..300, &["till", "door"]);
    assert_eq!(hub.titles_after(3600), ["CRITICAL: 300 sites are unhealthy: door is failing"]);
    hub.fail(0..600, &[]);
    assert_eq!(hub.titles_after(3600).len(), 3);
    assert_eq!(
        (Queue::new(&hub.world.trial.state, NOTIFIER_NAME).alert_count(), hub.world.notifier.deadline()),
        (0, None)
    );
}

#[test]
fn a_site_with_constantly_changing_failures_triggers_few_messages() {
    let mut hub = Hub::new(2);
    for minute in 0..60 {
        let names: Vec<String> = (0..12).map(|number| format!("service-{minute}-{number}")).collect();
        hub.fail(0..1, &names.iter().map(String::as_str).collect::<Vec<_>>());
        hub.world.wait(60);
    }
    let titles = hub.titles_after(0);
    assert!(titles.len() <= 25 && titles.contains(&"CRITICAL: site s0 is unhealthy".to_owned()), "{titles:?}");
    hub.fail(1..2, &["till"]);
    assert!(hub.titles_after(DELAY_S).contains(&"CRITICAL: site s1 is unhealthy: till is failing".to_owned()));
}

#[test]
fn failures_with_different_causes_are_merged_into_one_alert_if_many_sites_fail() {
    let mut hub = Hub::new(200);
    (0..200).for_each(|site| hub.fail(site..site + 1, &[&format!("service-{site}")]));
    let titles = hub.titles_after(3600);
    assert!(titles.len() == 21 && titles.contains(&"CRITICAL: 180 sites are unhealthy".to_owned()), "{titles:?}");
    hub.elect_leader();
    assert_eq!(hub.titles_after(3600), NO_TITLES);
}

#[test]
fn an_upgrade_from_0_7_raises_alerts_only_for_unreported_failures() {
    let mut hub = Hub::half_upgraded(1);
    hub.fail(0..1, &["printer"]);
    assert_eq!(hub.titles_after(3600), ["CRITICAL: site s0 is unhealthy"]);
    hub.fail(0..1, &["printer", "till"]);
    assert_eq!(hub.titles_after(3600), NO_TITLES);
    hub.finish_upgrade();
    assert_eq!(hub.titles_after(3600), ["CRITICAL: site s0 is unhealthy: till is failing"]);
    hub.fail(0..1, &["till"]);
    assert_eq!(hub.titles_after(3600), ["RESOLVED: site s0 is unhealthy (other alerts cover the remaining problems)"]);
}

#[test]
fn an_alert_for_a_failing_revision_stays_open_until_the_completed_rollout_is_undone() {
    let mut hub = Hub::new(5);
    hub.world.settings.sources.unhealthy_sites = false;
    hub.world.notifier.configure(&hub.world.settings);
    hub.set_rollout("complete");
    hub.receive(0..4, report(42, &["till"]));
    hub.world.wait(DELAY_S);
    let message = &hub.world.received[0];
    assert_eq!((&*message.labels["source"], &*message.labels["revision"]), ("rollouts", "42"));
    assert!(message.checks[0].output.ends_with("`lictor rollout undo` to return all sites to revision 41."));
    assert_eq!(message.checks[1].output, "till is failing on node n1: down");
    assert_eq!(hub.titles_after(0), ["CRITICAL: revision 42 is failing at s0, s1, s2 and 1 more"]);
    hub.elect_leader();
    assert_eq!(hub.titles_after(3600), NO_TITLES);
    hub.set_rollout("undone");
    assert_eq!(hub.titles_after(3600), ["RESOLVED: revision 42 is failing at s0, s1, s2 and 1 more (undone)"]);
}

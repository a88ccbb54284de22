//! The alerts of a hub, on virtual time.

mod causes;
mod traffic;
mod warnings;

use std::sync::Arc;

use agent_core::ca::pinned::PinnedCa;
use agent_core::state::tables::Status::Critical;
use agent_core::state::tables::{Document, DocumentOp};
use agent_monitor_rules::alert::Notifier;
use agent_monitor_rules::alert::test_harness::{self, ALERT_DELAY_S, FLAP_WINDOW_S, NOTIFIER_NAME};

use crate::alerts::*;
use crate::registry::{Device, Site};
use crate::report::{ConnectionDetails, Report, StoredReport};

type NotifierHarness = test_harness::NotifierHarness<FleetAlertSource>;

/// The seconds until an offline site is reported: the sum of the `offline_after` and `for` settings.
const OFFLINE_ALERT_DELAY_S: u64 = 120 + ALERT_DELAY_S;

#[derive(Clone, Copy, PartialEq)]
enum SiteCondition {
    Healthy,
    Unhealthy,
    Offline,
}

fn site_states(count: usize, condition: impl Fn(usize) -> SiteCondition) -> Vec<SiteOverview> {
    let server = crate::wire::ServerInfo::default();
    let address = ([192, 0, 2, 1], 1).into();
    let device = Device {
        ca: PinnedCa::new(b""),
        external_ca: false,
        invitation: None,
        server: server.clone(),
        address,
        since_ms: 0,
    };
    let record = Arc::new(Site { device: Some(device), ..Site::default() });
    let holder = String::new();
    let presence = ConnectionDetails {
        holder,
        server,
        instance: 0,
        address,
        is_tcp: false,
        since_ms: 0,
        clock_skew_ms: 0,
        duplicate: None,
        fault: Box::default(),
    };
    let site = |number| {
        let report =
            Report { problem_count: u32::from(condition(number) == SiteCondition::Unhealthy), ..Report::default() };
        SiteOverview {
            name: format!("s{number}"),
            record: Arc::clone(&record),
            connection: (condition(number) != SiteCondition::Offline).then(|| Arc::new(presence.clone())),
            report: Some(StoredReport { report: Arc::new(report), ..StoredReport::default() }),
            ..SiteOverview::default()
        }
    };
    (0..count).map(site).collect()
}

/// Drives a notifier that watches sites.
trait SiteScenarios {
    fn for_hub_with_sites(count: usize) -> NotifierHarness;

    fn elect_leader_with_sites(&mut self, count: usize, condition: impl Fn(usize) -> SiteCondition);

    fn set_sites_and_wait(&mut self, count: usize, condition: impl Fn(usize) -> SiteCondition, seconds: u64);

    fn take_message_titles(&mut self) -> Vec<String>;
}

impl SiteScenarios for NotifierHarness {
    fn for_hub_with_sites(count: usize) -> NotifierHarness {
        let mut world = NotifierHarness::with_default_settings();
        world.settings.sources = AlertSources {
            checks: false,
            offline_sites: true,
            unhealthy_sites: true,
            rollouts: true,
            ..AlertSources::default()
        };
        world.elect_leader_with_sites(count, |_| SiteCondition::Healthy);
        world
    }

    fn elect_leader_with_sites(&mut self, count: usize, condition: impl Fn(usize) -> SiteCondition) {
        self.notifier = Notifier::new(NOTIFIER_NAME, "hub", &self.settings, self.trial.index << 32);
        self.set_sites_and_wait(count, condition, 0);
    }

    fn set_sites_and_wait(&mut self, count: usize, condition: impl Fn(usize) -> SiteCondition, seconds: u64) {
        self.notifier.source_mut().set_sites(site_states(count, condition));
        self.run_until_idle();
        self.wait(seconds);
    }

    fn take_message_titles(&mut self) -> Vec<String> {
        self.received.drain(..).map(|message| message.title).collect()
    }
}

#[test]
fn a_failing_site_raises_one_alert_that_survives_leader_elections() {
    let mut world = NotifierHarness::for_hub_with_sites(3);
    world.set_service_status("web", Critical);
    let broken = |number| [SiteCondition::Healthy, SiteCondition::Unhealthy, SiteCondition::Offline][number];
    world.set_sites_and_wait(3, broken, OFFLINE_ALERT_DELAY_S - 1);
    assert_eq!(world.take_message_titles(), ["CRITICAL: site s1 is unhealthy"]);
    world.wait(1);
    assert_eq!(world.take_message_titles(), ["CRITICAL: site s2 is offline"]);

    world.elect_leader_with_sites(3, |_| SiteCondition::Offline);
    world.wait(100);
    world.set_sites_and_wait(3, broken, 3600);
    assert_eq!(world.take_message_titles(), [""; 0]);

    world.set_sites_and_wait(2, |_| SiteCondition::Healthy, FLAP_WINDOW_S);
    assert_eq!(
        world.take_message_titles(),
        ["RESOLVED: site s2 is offline (no longer monitored)", "RESOLVED: site s1 is unhealthy"]
    );
}

#[test]
fn a_site_report_from_before_the_site_reconnected_does_not_raise_an_alert() {
    let mut world = NotifierHarness::for_hub_with_sites(1);
    let mut sites = site_states(1, |_| SiteCondition::Unhealthy);
    Arc::make_mut(sites[0].connection.as_mut().unwrap()).since_ms = 1;
    world.notifier.source_mut().set_sites(sites);
    world.run_until_idle();
    world.wait(3600);
    assert_eq!(world.take_message_titles(), [""; 0]);
}

#[test]
fn a_mass_outage_raises_one_alert_and_does_not_hide_later_failures() {
    let mut world = NotifierHarness::for_hub_with_sites(5000);
    for step in 1..=10 {
        world.set_sites_and_wait(
            5000,
            |number| if number < step * 400 { SiteCondition::Offline } else { SiteCondition::Healthy },
            2,
        );
    }
    world.wait(600);
    assert!(world.received[0].checks[0].output.ends_with(" and 3980 more"));
    assert_eq!(world.take_message_titles(), ["CRITICAL: 4000 sites are offline"]);

    let outage = |number| if number < 4000 || number == 4999 { SiteCondition::Offline } else { SiteCondition::Healthy };
    world.set_sites_and_wait(5000, outage, OFFLINE_ALERT_DELAY_S);
    assert_eq!(world.take_message_titles(), ["CRITICAL: site s4999 is offline"]);
    world.elect_leader_with_sites(5000, outage);
    world.wait(3600);
    assert_eq!(world.take_message_titles(), [""; 0]);

    world.set_sites_and_wait(
        5000,
        |number| if number == 7 || number == 4999 { SiteCondition::Offline } else { SiteCondition::Healthy },
        3600,
    );
    assert_eq!(world.take_message_titles(), ["CRITICAL: site s7 is offline", "RESOLVED: 4000 sites are offline"]);
    assert_eq!(world.notifier.deadline(), None);
}

#[test]
fn alerts_are_batched_when_many_sites_fail_one_after_another() {
    let mut world = NotifierHarness::for_hub_with_sites(300);
    for step in 1..=300 {
        world.set_sites_and_wait(
            300,
            |number| if number < step { SiteCondition::Unhealthy } else { SiteCondition::Healthy },
            1,
        );
    }
    world.wait(3600);
    let titles = world.take_message_titles();
    assert!(titles.len() <= 35, "{titles:?}");
    let group_size =
        |title: &String| title.strip_prefix("CRITICAL: ")?.strip_suffix(" sites are unhealthy")?.parse().ok();
    let groups: Vec<usize> = titles.iter().filter_map(group_size).collect();
    assert!(matches!(groups[..], [10..=99, 100..=300]), "{titles:?}");
    assert!(titles.iter().all(|title| title.starts_with("CRITICAL: ")), "{titles:?}");
}

#[test]
fn an_alert_for_a_stopped_rollout_stays_open_until_an_operator_acts() {
    let mut world = NotifierHarness::for_hub_with_sites(0);
    let mut set = |id: u64, failure: Option<&str>| {
        let text = serde_json::json!({"Rollout": {"ID": id, "To": 40 + id, "Failure": failure}}).to_string();
        let document = Box::new(Document::new(Collection::Rollout, "head", text.into()));
        world.write(vec![DocumentOp::Put { document, cas: None }]);
        world.run_until_idle();
        world.wait(FLAP_WINDOW_S);
        world.elect_leader_with_sites(0, |_| SiteCondition::Healthy);
        world.take_message_titles().join("; ")
    };
    assert_eq!(set(1, None), "");
    assert_eq!(set(1, Some("2 sites failed")), "CRITICAL: the rollout of revision 41 has stopped");
    assert_eq!(set(1, None), "RESOLVED: the rollout of revision 41 has stopped");
    assert_eq!(set(2, Some("1 site failed")), "CRITICAL: the rollout of revision 42 has stopped");
    assert_eq!(set(3, None), "RESOLVED: the rollout of revision 42 has stopped (superseded)");
}

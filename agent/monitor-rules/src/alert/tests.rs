//! Tests of a notifier together with the replicated state and a receiver, on virtual time.

mod findings;
mod receivers;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use agent_core::leader::reconcile;
use agent_core::split_mix::SplitMix64;
use agent_core::state::alerts::alert_documents_after_restore;
use agent_core::state::catalog::{NODE_MAINTENANCE_ID, SERF_HEALTH, SERVICE_MAINTENANCE_PREFIX};
use agent_core::state::tables::Status::{self, Critical, Passing, Warning};
use agent_core::state::tables::{Check, Collection, Document};
use agent_core::state::test_harness::{StateHarness, health_check, node, registration};
use agent_core::state::{Command, Reply};
use agent_node_rules::plugin::notification::Event;
use proptest::prelude::*;

use super::declared_notifiers::{DEPARTED_SERVER_GRACE_PERIOD, UnusedNotifierCleanup, declare_notifiers_op};
use super::settings::CheckFilter;
use super::test_harness::{ALERT_DELAY_S, FLAP_WINDOW_S, NOTIFIER_NAME};
use super::tracker::AlertCondition;
use super::*;

const WEB_CHECK_SUBJECT: &str = "check \"web\" of service web on node n1";

type NotifierHarness = test_harness::NotifierHarness<NoSource>;

struct NoSource;

impl AlertSource for NoSource {
    fn new(_: &str, _: &NotifierSettings) -> Self {
        NoSource
    }

    fn configure(&mut self, _: &NotifierSettings) {}

    fn request_rescan(&mut self) {}

    fn deadline(&self) -> Option<Instant> {
        None
    }

    fn observe(&mut self, _: Instant, _: UnixMs, _: &State, _: &Queue<'_>, _: impl FnMut(String, AlertObservation)) {}
}

impl NotifierHarness {
    fn titles(&self) -> Vec<String> {
        self.received.iter().map(|message| message.title.replace(WEB_CHECK_SUBJECT, "web")).collect()
    }
}

#[test]
fn failure_and_recovery_messages_are_each_sent_after_their_configured_delay() {
    let mut world = NotifierHarness::with_default_settings();
    let started_ms = world.wall_ms;
    world.set_service_status("web", Critical);
    world.wait(ALERT_DELAY_S - 1);
    assert_eq!((world.received.len(), world.writes), (0, 0));
    world.wait(1);
    assert_eq!(world.titles(), ["CRITICAL: web"]);
    world.set_service_status("web", Passing);
    world.wait(FLAP_WINDOW_S - 1);
    assert_eq!(world.received.len(), 1);
    world.wait(1);
    assert_eq!(world.titles(), ["CRITICAL: web", "RESOLVED: web"]);
    let [failure, recovery] = &world.received[..] else { unreachable!() };
    assert_eq!((&failure.alert_id, &failure.labels), (&recovery.alert_id, &recovery.labels));
    assert_ne!(failure.id, recovery.id);
    assert_eq!((recovery.started_at_ms, recovery.occurred_at_ms), (started_ms, started_ms + ALERT_DELAY_S * 1000));
    assert_eq!((world.queue().length(), world.queue().alert_count(), world.notifier.deadline()), (0, 0, None));
}

#[test]
fn brief_or_already_reported_check_failures_cause_no_raft_writes() {
    let mut world = NotifierHarness::with_default_settings();
    for status in [Critical, Passing, Warning, Passing] {
        world.set_service_status("web", status);
        world.wait(ALERT_DELAY_S - 1);
    }
    assert_eq!(world.writes, 0);
    world.set_service_status("web", Critical);
    world.wait(ALERT_DELAY_S);
    let writes = world.writes;
    let changed = Check { output: "another error".into(), ..health_check("web", "web", Critical) };
    world.trial.register_successfully(registration(node("n1"), None, vec![changed]));
    world.elect_new_leader();
    world.wait(86_400);
    assert_eq!((world.writes, world.received.len(), world.notifier.deadline()), (writes, 1, None));
}

#[test]
fn a_change_of_severity_updates_the_alert() {
    let mut world = NotifierHarness::with_default_settings();
    for status in [Warning, Critical, Warning] {
        world.set_service_status("web", status);
        world.wait(FLAP_WINDOW_S);
    }
    assert_eq!(world.titles(), ["WARNING: web", "CRITICAL: web", "WARNING: web"]);
    for pair in world.received.windows(2) {
        assert_eq!((&pair[1].alert_id, pair[1].previous_severity), (&pair[0].alert_id, Some(pair[0].severity)));
    }
}

#[test]
fn an_unreachable_node_raises_one_alert_if_any_check_matches_the_notifier_filter() {
    for (filter, count) in [("", 2), (r#"ServiceName == web and Status == critical"#, 2), ("ServiceName == other", 0)] {
        let mut world = NotifierHarness::new(filter, ALERT_DELAY_S, 1000);
        world.set_service_status("web", Passing);
        world.set_service_status("db", Critical);
        world.set_check(SERF_HEALTH, "", Critical);
        world.wait(3600);
        world.set_service_status("db", Passing);
        world.set_check(SERF_HEALTH, "", Passing);
        world.wait(3600);
        let expected = ["CRITICAL: node n1 is unreachable", "RESOLVED: node n1 is unreachable"];
        assert_eq!(world.titles(), expected[..count], "{filter}");
        assert!(world.received.iter().take(1).all(|failure| failure.checks[0].output.ends_with("web")));
    }
}

#[test]
fn a_reaped_node_stays_in_the_catalog_while_its_alert_is_open_unless_it_is_pruned() {
    let mut world = NotifierHarness::with_default_settings();
    let removals = |world: &NotifierHarness, pruned: &[String]| {
        let unknown = reconcile::UnknownAgents { pruned: pruned.to_vec(), is_discovery_over: true };
        reconcile::plan(&[], "leader", &unknown, &world.trial.state).len()
    };
    world.set_check(SERF_HEALTH, "", Critical);
    assert_eq!(removals(&world, &[]), 1);

    world.wait(ALERT_DELAY_S);

    assert_eq!([removals(&world, &[]), removals(&world, &["N1".to_owned()])], [0, 1]);
}

#[test]
fn maintenance_mode_postpones_failure_and_recovery_messages() {
    for (id, service) in [(NODE_MAINTENANCE_ID.to_owned(), ""), (format!("{SERVICE_MAINTENANCE_PREFIX}web"), "web")] {
        let mut world = NotifierHarness::with_default_settings();
        world.set_service_status("web", Passing);
        for (status, count) in [(Critical, 0), (Passing, 1)] {
            world.set_check(&id, service, Critical);
            world.set_service_status("web", status);
            world.wait(3600);
            world.elect_new_leader();
            world.wait(3600);
            assert_eq!(world.received.len(), count, "{id}");
            world.deregister_check(&id);
            world.wait(FLAP_WINDOW_S);
        }
        assert_eq!(world.titles(), ["CRITICAL: web", "RESOLVED: web"], "{id}");
    }
}

#[test]
fn service_maintenance_does_not_silence_other_services() {
    let mut world = NotifierHarness::with_default_settings();
    world.set_service_status("db", Critical);
    world.set_check(&format!("{SERVICE_MAINTENANCE_PREFIX}db"), "db", Critical);
    world.set_service_status("web", Critical);
    world.wait(3600);
    assert_eq!(world.titles(), ["CRITICAL: web"]);
}

#[test]
fn an_alert_ends_when_its_check_is_deregistered_or_no_longer_matches_the_filter() {
    let mut world = NotifierHarness::new("", 0, 1000);
    world.set_service_status("web", Critical);
    world.deregister_check("web");
    world.elect_new_leader();
    world.wait(FLAP_WINDOW_S);
    world.set_service_status("web", Critical);
    world.settings.filter = CheckFilter::compile("ServiceName == db").unwrap();
    world.notifier.configure(&world.settings);
    world.run_until_idle();
    world.wait(FLAP_WINDOW_S);
    let recoveries: Vec<_> = world.titles().into_iter().skip(1).step_by(2).collect();
    assert_eq!(recoveries, ["RESOLVED: web (deregistered)", "RESOLVED: web (no longer matches the filter)"]);
}

#[test]
fn a_new_leader_delivers_queued_messages_in_order_after_an_outage() {
    let mut world = NotifierHarness::new("", 0, 1000);
    world.is_online = false;
    world.set_service_status("web", Critical);
    let queued = world.queue().oldest().unwrap().notification;
    world.set_service_status("web", Passing);
    world.wait(86_400);
    assert!((300..400).contains(&world.attempts), "{}", world.attempts);
    assert_eq!((world.writes, world.notifier.delivery_progress().last_error.as_str()), (2, "offline"));
    world.is_online = true;
    world.elect_new_leader();
    assert_eq!(world.titles(), ["CRITICAL: web", "RESOLVED: web"]);
    assert_eq!(world.received[0], queued);
}

#[test]
fn a_late_write_from_a_former_leader_does_not_queue_a_message_twice() {
    let mut world = NotifierHarness::new("", 0, 1000);
    world.trial.register_successfully(registration(node("n1"), None, vec![health_check("disk", "", Critical)]));
    let late = world.notifier.plan_alert_updates(world.now, world.wall_ms, &world.trial.state);
    world.elect_new_leader();
    assert_eq!(world.trial.apply(Command::Documents(late)), Reply::Bool(false));
    world.wait(3600);
    assert_eq!(world.titles(), ["CRITICAL: check \"disk\" on node n1"]);
}

#[test]
fn a_full_queue_still_accepts_recovery_messages() {
    let mut world = NotifierHarness::new("", 0, 1);
    world.set_service_status("web", Critical);
    world.is_online = false;
    world.set_service_status("queued", Critical);
    world.set_service_status("waiting", Critical);
    let writes = world.writes;
    for _ in 0..50 {
        world.set_service_status("dropped", Critical);
        world.wait(1);
        world.set_service_status("dropped", Passing);
    }
    world.set_service_status("web", Passing);
    world.wait(FLAP_WINDOW_S);
    assert_eq!((world.queue().length(), world.queue().dropped_message_count(), world.writes - writes), (2, 50, 2));
    assert_eq!(world.notifier.delivery_progress().unsaved_drops, 0);
    world.is_online = true;
    world.wait(60);
    let order: Vec<_> = world.received.iter().map(|message| (message.event, &*message.labels["check"])).collect();
    let failure = |name| (Event::Failure, name);
    assert_eq!(order, [failure("web"), failure("queued"), (Event::Recovery, "web"), failure("waiting")]);
}

#[test]
fn a_wall_clock_jump_does_not_change_the_timing_or_order_of_alert_messages() {
    let mut world = NotifierHarness::with_default_settings();
    world.set_service_status("web", Critical);
    world.wall_ms += 86_400_000;
    world.run_until_idle();
    assert_eq!(world.received.len(), 0);
    world.wait(ALERT_DELAY_S);
    world.set_service_status("web", Passing);
    world.wall_ms = 0;
    world.wait(FLAP_WINDOW_S);
    assert_eq!(world.received[1].occurred_at_ms, world.received[0].started_at_ms);
}

#[test]
fn a_large_burst_of_failing_checks_opens_an_alert_for_each_check() {
    let mut world = NotifierHarness::new("", 0, 1000);
    let huge = "\u{1}".repeat(5000);
    let large = |number| Check { output: huge.clone(), ..health_check(&format!("{number}{huge}"), "", Critical) };
    let small = |number: u32| health_check(&number.to_string(), "", Critical);
    world.trial.register_successfully(registration(
        node("n1"),
        None,
        (0..40).map(large).chain((0..100).map(small)).collect(),
    ));
    world.run_until_idle();
    assert_eq!((world.received.len(), world.queue().alert_count()), (140, 140));
}

#[test]
fn only_changed_checks_are_evaluated_again_for_alerts() {
    let mut trial = StateHarness::new();
    trial.register_successfully(registration(
        node("n1"),
        None,
        (0..500).map(|id| health_check(&id.to_string(), "", Passing)).collect(),
    ));
    let mut source = CheckAlertSource::new("dc1", CheckFilter::compile("").unwrap());
    let mut count = |state: &State| {
        let mut count = 0;
        source.observe(state, |_, _| count += 1);
        count
    };
    assert_eq!((count(&trial.state), count(&trial.state)), (500, 0));
    trial.register_successfully(registration(node("n1"), None, vec![health_check("7", "", Critical)]));
    assert_eq!(count(&trial.state), 1);
}

/// `CheckAlertSource` finds changes by comparing persistent maps, and the comparison skips shared subtrees. If the
/// comparison missed a change, an alert would be lost.
#[test]
fn alerts_track_every_check_change_in_a_large_catalog() {
    let mut trial = StateHarness::new();
    let mut random = SplitMix64::new(1);
    let mut source = CheckAlertSource::new("dc1", CheckFilter::compile("").unwrap());
    let mut failing = BTreeMap::new();
    for round in 0..600 {
        for _ in 0..=random.next_u64() % 40 {
            let id = (random.next_u64() % 3000).to_string();
            let status = [Passing, Critical][random.next_u64() as usize % 2];
            match random.next_u64() % 600 < round {
                true => trial.deregister("n1", None, Some(&id)),
                false => {
                    trial.register_successfully(registration(node("n1"), None, vec![health_check(&id, "", status)]))
                }
            }
        }
        source.observe(&trial.state, |key, observation| match observation.condition {
            AlertCondition::Failing(_) => _ = failing.insert(key, observation.checks[0].id.clone()),
            _ => _ = failing.remove(&key),
        });
        let critical = trial.state.checks.values().filter(|check| check.status == Critical).map(|check| &check.id);
        assert_eq!(failing.values().collect::<BTreeSet<_>>(), critical.collect(), "round {round}");
    }
}

/// Returns a harness with one open alert and one queued message. The servers `s1` and `s2` declare the notifier.
fn harness_with_declared_notifier() -> NotifierHarness {
    let mut world = NotifierHarness::new("", 0, 1000);
    for id in ["s1", "s2"] {
        let op =
            declare_notifiers_op(&world.trial.state, id, id, [(NOTIFIER_NAME.to_owned(), Default::default())].into())
                .unwrap();
        world.write(vec![op]);
        assert_eq!(
            declare_notifiers_op(&world.trial.state, id, id, [(NOTIFIER_NAME.to_owned(), Default::default())].into()),
            None
        );
    }
    world.is_online = false;
    world.set_service_status("web", Critical);
    world
}

#[test]
fn notifier_state_is_deleted_only_when_no_server_declares_the_notifier() {
    let mut world = harness_with_declared_notifier();
    let mut cleanup = UnusedNotifierCleanup::default();
    let mut clean = |world: &mut NotifierHarness, after: Duration, members: &[&str]| {
        let members: BTreeSet<String> = members.iter().map(|id| (*id).to_owned()).collect();
        while let ops @ [_, ..] = &cleanup.plan_next_step(Instant::from_start(after), &world.trial.state, &members)[..]
        {
            world.write(ops.to_vec());
        }
        world.queue().length()
    };
    let op = declare_notifiers_op(&world.trial.state, "s1", "s1", [].into()).unwrap();
    world.write(vec![op]);
    assert_eq!(clean(&mut world, Duration::ZERO, &["s1", "s2"]), 1);
    assert_eq!(clean(&mut world, DEPARTED_SERVER_GRACE_PERIOD * 5, &["s1", "s2"]), 1);
    assert_eq!(clean(&mut world, DEPARTED_SERVER_GRACE_PERIOD * 6, &["s1"]), 1);
    assert_eq!(clean(&mut world, DEPARTED_SERVER_GRACE_PERIOD * 7, &["s1"]), 0);
    assert_eq!(world.trial.state.document_list(Collection::Alert).value, []);
}

#[test]
fn a_restore_keeps_the_alert_queue_of_the_running_cluster() {
    let mut world = harness_with_declared_notifier();
    let saved = world.trial.state.clone();
    world.is_online = true;
    world.wait(60);
    let ids = |documents: Vec<Arc<Document>>| -> BTreeSet<String> {
        documents.iter().map(|document| document.id.clone()).collect()
    };
    let all = |state: &State| ids(state.document_list(Collection::Alert).value);
    assert_ne!(all(&saved), all(&world.trial.state));
    assert_eq!(ids(alert_documents_after_restore(&saved, &world.trial.state)), all(&world.trial.state));
    assert_eq!(ids(alert_documents_after_restore(&saved, &State::default())), all(&saved));
}

fn any_status() -> impl Strategy<Value = Status> {
    prop_oneof![Just(Passing), Just(Warning), Just(Critical)]
}

/// Returns each check's status, as a receiver would infer it from the messages. Panics if the messages are
/// inconsistent.
fn infer_check_statuses(received: &[Notification]) -> BTreeMap<&str, &str> {
    let mut open: BTreeMap<&str, &Notification> = BTreeMap::new();
    for message in received {
        let before = open.remove(&*message.labels["check"]);
        assert_eq!(before.map(|before| before.severity), message.previous_severity);
        assert!(before.map_or(message.event == Event::Failure, |before| before.alert_id == message.alert_id));
        open.extend((message.event == Event::Failure).then_some((&*message.labels["check"], message)));
    }
    open.into_iter().map(|(check, message)| (check, &*message.checks[0].status)).collect()
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(32))]

    #[test]
    fn a_flapping_check_reports_its_final_status_in_at_most_3_messages(
        delay_s in prop_oneof![Just(0), 0..2 * FLAP_WINDOW_S],
        changes in prop::collection::vec((1..3_usize, 0..FLAP_WINDOW_S, 0..40_u8), 400),
    ) {
        let mut world = NotifierHarness::new("", delay_s, 1000);
        let statuses = [Passing, Warning, Critical];
        let mut position = 0;
        for (step, seconds, election) in changes {
            position = (position + step) % statuses.len();
            world.set_service_status("web", statuses[position]);
            world.wait(seconds);
            if election == 0 {
                world.elect_new_leader();
            }
        }
        world.wait(2 * FLAP_WINDOW_S);
        prop_assert!(world.received.len() <= 3 && world.writes <= 6, "{:?}", world.titles());
        let reported = infer_check_statuses(&world.received).get("web").copied().unwrap_or("passing");
        prop_assert_eq!(reported, statuses[position].as_str());
    }

    #[test]
    fn the_receiver_learns_the_final_status_of_every_check_despite_outages(
        steps in prop::collection::vec((0..5_u8, any_status(), 0..200_u64, 0..10_u8), 1..80),
    ) {
        let mut world = NotifierHarness::new("", 10, 2);
        for (name, status, seconds, fault) in steps {
            world.set_service_status(&name.to_string(), status);
            match fault {
                0 => world.elect_new_leader(),
                1 => world.is_online = !world.is_online,
                2 => world.deregister_check(&name.to_string()),
                _ => {}
            }
            world.wait(seconds);
            prop_assert!(world.queue().length() <= 2 + 5);
        }
        world.is_online = true;
        world.wait(3600);
        let failing = world.trial.state.checks.values().filter(|check| check.status != Passing);
        let failing: BTreeMap<&str, &str> = failing.map(|check| (&*check.id, check.status.as_str())).collect();
        prop_assert_eq!(infer_check_statuses(&world.received), failing);
    }
}

#[test]
fn a_check_raises_no_alert_until_its_plugin_has_loaded() {
    let mut world = NotifierHarness::with_default_settings();
    world.set_service_status("web", Critical);
    for (output, alerts) in [(agent_node_rules::health::text::PLUGIN_LOADING_OUTPUT, 0), ("refused", 1)] {
        let check = Check { output: output.into(), ..health_check("web", "web", Critical) };
        world.trial.register_successfully(registration(node("n1"), None, vec![check]));
        world.run_until_idle();
        world.wait(10 * ALERT_DELAY_S);
        assert_eq!(world.received.len(), alerts);
    }
}

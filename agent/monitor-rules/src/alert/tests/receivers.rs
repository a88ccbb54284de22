//! Tests with receivers that reject a message, request a retry delay, or require repeats of open alerts.

use agent_node_rules::plugin::notification::RetryTiming;

use super::*;
use crate::alert::repetition::BATCH_ALERTS_MAX;

const MINUTE: Duration = Duration::from_secs(60);

fn failure(retry: RetryTiming) -> DeliveryError {
    DeliveryError { message: "refused".to_owned(), retry }
}

/// Returns a harness with `count` open alerts, whose failure messages have been delivered. The receiver asks for the
/// open alerts to be sent again every minute.
fn harness_with_repeated_alerts(count: usize) -> NotifierHarness {
    let mut world = NotifierHarness::new("", 0, 1000);
    world.repeat_result = Some(Ok(Some(MINUTE)));
    (0..count).for_each(|number| world.set_service_status(&format!("s{number}"), Critical));
    world.repeated.clear();
    world
}

fn batch_sizes(world: &NotifierHarness) -> Vec<usize> {
    world.repeated.iter().map(Vec::len).collect()
}

#[test]
fn a_message_that_the_receiver_rejects_is_dropped_and_counted_once() {
    let mut world = NotifierHarness::new("", 0, 1000);
    (world.is_online, world.retry) = (false, RetryTiming::Never);
    world.set_service_status("db", Critical);
    assert_eq!((world.attempts, world.queue().length(), world.queue().dropped_message_count()), (1, 0, 1));
    assert_eq!(world.notifier.delivery_progress().last_error, "the last message was dropped: offline");

    world.is_online = true;
    world.set_service_status("web", Critical);
    assert_eq!(world.titles(), ["CRITICAL: web"]);
    assert_eq!(
        (world.notifier.delivery_progress(), world.queue().dropped_message_count()),
        (DeliveryProgress::default(), 1)
    );
}

#[test]
fn an_alert_receiver_can_delay_the_next_delivery_attempt_by_up_to_an_hour() {
    for (requested_s, expected_s) in [(0, 1), (90, 90), (1_000_000, 3600)] {
        let mut world = NotifierHarness::new("", 0, 1000);
        (world.is_online, world.retry) = (false, RetryTiming::After(Duration::from_secs(requested_s)));
        world.set_service_status("web", Critical);
        world.is_online = true;
        world.wait(expected_s - 1);
        assert_eq!(world.attempts, 1, "{requested_s}");
        world.wait(1);
        assert_eq!(world.titles(), ["CRITICAL: web"], "{requested_s}");
    }
}

#[test]
fn open_alerts_are_repeated_in_batches_without_a_raft_write() {
    let mut world = harness_with_repeated_alerts(BATCH_ALERTS_MAX + 1);
    let writes = world.writes;
    world.wait(120);
    assert_eq!(batch_sizes(&world), [BATCH_ALERTS_MAX, 1, BATCH_ALERTS_MAX, 1]);
    let repeated: BTreeSet<_> = world.repeated.iter().flatten().map(|alert| (&alert.alert_id, &alert.title)).collect();
    assert_eq!(repeated, world.received.iter().map(|message| (&message.alert_id, &message.title)).collect());
    assert_eq!(world.writes, writes);
}

#[test]
fn a_new_leader_repeats_the_open_alerts_at_once() {
    let mut world = harness_with_repeated_alerts(2);
    world.elect_new_leader();
    assert_eq!((batch_sizes(&world), world.received.len()), (vec![2], 2));
}

#[test]
fn an_alert_is_not_repeated_while_messages_are_queued_or_after_the_check_recovers() {
    let mut world = harness_with_repeated_alerts(1);
    world.is_online = false;
    world.set_service_status("db", Critical);
    world.set_service_status("db", Passing);
    world.set_service_status("s0", Passing);
    world.wait(600);
    world.is_online = true;
    world.wait(600);
    assert_eq!((world.repeated.len(), world.received.len(), world.notifier.deadline()), (0, 4, None));
}

#[test]
fn a_recovery_message_waits_while_open_alerts_are_being_sent_again() {
    let mut world = harness_with_repeated_alerts(1);
    world.repeat_result = None;
    world.set_service_status("s0", Passing);
    world.now = world.now + MINUTE;
    assert!(world.notifier.start_alert_repetition(world.now, &world.trial.state).is_some());
    world.wait(FLAP_WINDOW_S);
    assert_eq!((world.received.len(), world.queue().length()), (1, 1));
    world.notifier.finish_alert_repetition(world.now, Ok(Some(MINUTE)));
    world.run_until_idle();
    assert_eq!(world.received[1].event, Event::Recovery);
}

#[test]
fn a_failed_batch_of_repeated_alerts_does_not_block_the_other_batches() {
    for (retry, expected) in [
        (RetryTiming::Never, &[BATCH_ALERTS_MAX, 1, BATCH_ALERTS_MAX, 1][..]),
        (RetryTiming::Soon, &[BATCH_ALERTS_MAX, 1]),
    ] {
        let mut world = harness_with_repeated_alerts(BATCH_ALERTS_MAX + 1);
        world.repeat_result = Some(Err(failure(retry)));
        world.wait(120);
        assert_eq!(batch_sizes(&world), expected, "{retry:?}");
        assert_eq!(world.notifier.delivery_progress().last_error, "could not repeat the open alerts: refused");
    }
}

#[test]
fn a_reload_sends_the_open_alerts_again() {
    let mut world = harness_with_repeated_alerts(BATCH_ALERTS_MAX + 1);
    world.repeat_result = Some(Ok(None));
    world.wait(600);
    assert_eq!(world.repeated.len(), 1);
    world.notifier.configure(&world.settings);
    world.run_until_idle();
    assert_eq!(world.repeated.len(), 2);
}

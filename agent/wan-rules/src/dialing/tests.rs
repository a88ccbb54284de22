//! Tests of the dial schedule and its backoff.

use super::*;
use crate::dialing::entry::UNPROVEN_RETRY_DELAY;
use crate::topology::tests::view;

fn instant_at(seconds: u64) -> Instant {
    Instant::from_start(Duration::from_secs(seconds))
}

/// Tells the schedule of the server `1.a` about the datacenter `b`.
fn set_links(schedule: &mut DialSchedule, now: Instant, links: &[&str]) {
    let remote =
        RemoteDatacenter { name: "b".to_owned(), record: DatacenterRecord::default(), links: view("1.a", links) };
    schedule.set_members(now, &BTreeSet::new(), &[remote]);
}

/// A schedule whose first attempt at `hub` is in flight.
fn schedule_with_dial_in_flight(origin: DialReason, seed: u64) -> DialSchedule {
    let mut schedule = DialSchedule::new(Duration::from_secs(30), seed);
    schedule.add_address_or_invitation("hub", origin).unwrap();
    assert_eq!(due_addresses(&mut schedule, instant_at(0), &[]), ["hub"]);
    assert_eq!((due_addresses(&mut schedule, instant_at(0), &[]).len(), schedule.deadline()), (0, None));
    schedule
}

fn due_addresses(schedule: &mut DialSchedule, now: Instant, connected: &[&str]) -> Vec<String> {
    let connected = connected.iter().map(|name| Arc::from(*name)).collect();
    schedule.take_due_targets(now, &connected, &|_| false).iter().map(|step| step.address().to_owned()).collect()
}

fn no_response_outcome() -> DialOutcome {
    DialOutcome::Failed("timed out".to_owned())
}

fn assert_delays(schedule: &mut DialSchedule, mut now: Instant, outcome: &DialOutcome, seconds: &[u64]) {
    for limit in seconds.iter().copied().map(Duration::from_secs) {
        schedule.record_outcome(now, "hub", outcome.clone());
        let next = schedule.deadline().unwrap();
        assert!((limit / 2..=limit).contains(&next.saturating_since(now)), "{limit:?}");
        assert!(due_addresses(schedule, now, &[]).is_empty());
        assert_eq!(due_addresses(schedule, next, &[]), ["hub"]);
        now = next;
    }
}

#[test]
fn the_backoff_is_longer_after_a_rejection_than_after_a_timeout() {
    let mut schedule = schedule_with_dial_in_flight(DialReason::Configured, 0);
    let rejection = DialOutcome::Rejected("removed".to_owned());
    assert_delays(&mut schedule, instant_at(0), &no_response_outcome(), &[1, 2, 4, 8, 16, 30, 30]);
    assert_delays(&mut schedule, instant_at(100), &rejection, &[1, 2, 4, 8, 16, 32, 64, 128, 256, 512]);
    assert_delays(&mut schedule, instant_at(2_000), &rejection, &[900; 40]);
    assert!(!schedule.record_outcome(instant_at(50_000), "hub", rejection), "an error is logged once");
    schedule.retry_now();
    assert_eq!(due_addresses(&mut schedule, instant_at(50_000), &[]), ["hub"]);
    assert!(schedule.record_outcome(instant_at(50_000), "hub", no_response_outcome()));
}

#[test]
fn jitter_makes_servers_retry_at_different_times_after_a_simultaneous_failure() {
    let retry_at = |seed| {
        let mut schedule = schedule_with_dial_in_flight(DialReason::Configured, seed);
        schedule.record_outcome(instant_at(0), "hub", no_response_outcome());
        schedule.deadline()
    };
    assert!((0..40).map(retry_at).collect::<BTreeSet<_>>().len() > 30);
}

#[test]
fn a_lost_connection_is_redialed_at_short_intervals_for_the_first_15_minutes() {
    let mut schedule = schedule_with_dial_in_flight(DialReason::Configured, 0);
    schedule.record_outcome(instant_at(0), "hub", DialOutcome::Connected("s1.hub".into()));
    assert!(
        due_addresses(&mut schedule, instant_at(9), &["s1.hub"]).is_empty()
            && schedule.connected_server("hub").is_some()
    );
    due_addresses(&mut schedule, instant_at(5_000), &[]);
    assert_eq!(due_addresses(&mut schedule, instant_at(5_001), &[]), ["hub"]);
    assert_delays(&mut schedule, instant_at(5_001), &no_response_outcome(), &[1, 2, 2, 2, 2, 2]);
    assert_delays(&mut schedule, instant_at(5_900), &no_response_outcome(), &[30]);
    schedule.record_outcome(instant_at(6_000), "hub", no_response_outcome());
    assert_eq!(schedule.failures(), [("hub".to_owned(), "timed out".to_owned())].into());
    due_addresses(&mut schedule, instant_at(6_001), &["s1.hub"]);
    assert!(schedule.failures().is_empty(), "the other side has connected");
}

#[test]
fn an_excluded_datacenter_is_not_dialed_until_it_is_readmitted() {
    let mut schedule = schedule_with_dial_in_flight(DialReason::Configured, 0);
    schedule.record_outcome(instant_at(0), "hub", DialOutcome::Excluded("dc2".to_owned()));
    assert!(schedule.take_due_targets(instant_at(9), &BTreeSet::new(), &|name| name == "dc2").is_empty());
    assert_eq!(schedule.deadline(), None);
    assert_eq!(due_addresses(&mut schedule, instant_at(9), &[]), ["hub"]);
}

#[test]
fn a_server_dials_a_second_server_of_a_remote_datacenter_for_redundancy() {
    let mut schedule = schedule_with_dial_in_flight(DialReason::Configured, 0);
    schedule.record_outcome(instant_at(0), "hub", DialOutcome::Connected("4.b".into()));
    set_links(&mut schedule, instant_at(0), &["14"]);
    let due = due_addresses(&mut schedule, instant_at(9), &["4.b"]);
    assert!(due == ["10.0.0.5:8302"] || due == ["10.0.0.6:8302"], "{due:?}");

    set_links(&mut schedule, instant_at(10), &["24", "35"]);
    due_addresses(&mut schedule, instant_at(10), &[]);
    assert_eq!(schedule.deadline(), None, "other servers have enough connections");
    schedule.set_members(instant_at(11), &BTreeSet::new(), &[]);
    assert_eq!(schedule.entries.len(), 1, "the configured target stays");
}

#[test]
fn a_datacenter_behind_nat_is_rarely_dialed_until_its_relay_fails() {
    let mut schedule = DialSchedule::new(Duration::from_secs(30), 0);
    let mut attempts = 0;
    let day = instant_at(86_400);
    set_links(&mut schedule, instant_at(0), &["17", "47"]);
    while let Some(now) = schedule.deadline().filter(|now| *now < day) {
        for address in due_addresses(&mut schedule, now, &[]) {
            assert!(!schedule.record_outcome(now, &address, no_response_outcome()), "the failure is not logged");
            attempts += 1;
        }
    }
    assert!((3..=3 * 15).contains(&attempts) && schedule.failures().is_empty(), "{attempts}");

    set_links(&mut schedule, day, &[]);
    assert_eq!(schedule.deadline(), Some(day + UNPROVEN_RETRY_DELAY));
}

#[test]
fn dialing_stops_after_a_failed_manual_join_or_after_reaching_our_own_address() {
    for (origin, outcome) in
        [(DialReason::Operator, no_response_outcome()), (DialReason::Configured, DialOutcome::OwnAddress)]
    {
        let mut schedule = schedule_with_dial_in_flight(origin, 0);
        schedule.record_outcome(instant_at(0), "hub", outcome);
        assert!(schedule.entries.is_empty());
        assert!(
            schedule
                .add_address_or_invitation("lictor-invitation:x", origin)
                .unwrap_err()
                .to_string()
                .contains("truncated")
        );
    }
}

#[test]
fn a_failed_address_gets_a_handshake_when_it_answers_a_knock_or_an_operator_asks() {
    let mut schedule = schedule_with_dial_in_flight(DialReason::Configured, 0);
    let next_step = |schedule: &mut DialSchedule| {
        let now = schedule.deadline().unwrap();
        (now, matches!(schedule.take_due_targets(now, &BTreeSet::new(), &|_| false)[..], [DialStep::Handshake(_)]))
    };
    schedule.record_outcome(instant_at(7), "hub", no_response_outcome());
    for has_answered in [false, false, true] {
        let (now, is_handshake) = next_step(&mut schedule);
        assert!(!is_handshake && !schedule.record_knock(now, "hub", has_answered));
    }
    let (now, is_handshake) = next_step(&mut schedule);
    assert!(is_handshake);

    schedule.record_outcome(now, "hub", no_response_outcome());
    assert!(!next_step(&mut schedule).1);
    schedule.add_address_or_invitation("hub", DialReason::Operator).unwrap();
    assert!(next_step(&mut schedule).1);
}

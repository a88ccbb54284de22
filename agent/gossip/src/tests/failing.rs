//! Tests of failure detection, suspicion and refutation.

use std::time::Duration;

use super::super::*;
use super::pool::{Pool, member_address, member_config};

fn is_member_failed_event(event: &Event) -> bool {
    matches!(event, Event::MemberFailed(_))
}

#[test]
fn a_dead_member_is_marked_as_failed_within_the_expected_detection_time() {
    let mut pool = Pool::with_joined_members(5);
    pool.dead.insert(4);
    let took = pool.run_until(60, |pool| pool.all_peers_report_status(4, Status::Failed)).unwrap();
    // The member is probed within one round, then suspected for at least the minimum timeout.
    assert!((4..15).contains(&took.as_secs()), "{took:?}");
    assert_eq!((0..4).map(|at| pool.count_events(at, is_member_failed_event)).sum::<usize>(), 4);
}

#[test]
fn a_member_behind_a_slow_link_is_marked_as_failed_only_when_it_dies() {
    let mut pool = Pool::with_joined_members(3);
    for seconds in [2, 5] {
        pool.delays.insert(2, Duration::from_secs(seconds));
        pool.run(120);
    }
    assert_eq!((0..3).map(|at| pool.count_events(at, is_member_failed_event)).sum::<usize>(), 0);
    pool.dead.insert(2);
    assert!(pool.run_until(90, |pool| pool.all_peers_report_status(2, Status::Failed)).is_some());
}

#[test]
fn one_member_cannot_make_the_others_wait_for_more_than_the_operating_range_needs() {
    let mut pool = Pool::with_joined_members(3);
    for seconds in [2, 4, 6, 8] {
        pool.delays.insert(2, Duration::from_secs(seconds));
        pool.run(60);
    }
    pool.dead.insert(2);
    assert!(pool.run_until(45, |pool| pool.all_peers_report_status(2, Status::Failed)).is_some());
}

#[test]
fn a_recovered_member_is_reconnected_without_a_join() {
    let mut pool = Pool::with_joined_members(4);
    pool.dead.insert(3);
    pool.run(30);
    assert!(pool.all_peers_report_status(3, Status::Failed));
    pool.dead.remove(&3);
    let took = pool.run_until(300, |pool| pool.all_peers_report_status(3, Status::Alive)).unwrap();
    assert!(took < Duration::from_secs(120), "{took:?}");
}

#[test]
fn a_failed_member_is_reaped_after_the_reconnect_timeout() {
    let mut pool = Pool::default();
    for number in 0..3 {
        pool.add(Config { reconnect_timeout: Duration::from_secs(600), ..member_config(number) });
    }
    (1..3).for_each(|number| pool.join(number, 0));
    pool.run(5);
    pool.dead.insert(2);
    pool.run(590);
    assert!(pool.all_peers_report_status(2, Status::Failed));
    pool.run(60);
    assert_eq!((pool.status_seen_by(2, 0), pool.status_seen_by(2, 1)), (None, None));
    assert_eq!(pool.count_events(0, |event| matches!(event, Event::MemberReaped(_))), 1);
}

#[test]
fn the_reap_timer_of_a_failed_member_is_not_restarted_when_another_member_joins() {
    let mut pool = Pool::default();
    for number in 0..4 {
        pool.add(Config { reconnect_timeout: Duration::from_secs(600), ..member_config(number) });
    }
    (1..3).for_each(|number| pool.join(number, 0));
    pool.run(5);
    pool.dead.insert(2);
    pool.run(500);
    pool.join(3, 0);
    pool.run(5);
    assert_eq!(pool.status_seen_by(2, 3), Some(Status::Failed));
    pool.run(150);
    assert_eq!([0, 1, 3].map(|at| pool.status_seen_by(2, at)), [None; 3]);
    assert_eq!(pool.count_events(3, |event| matches!(event, Event::MemberReaped(_))), 1);
}

#[test]
fn a_member_stays_alive_even_if_its_datagrams_are_blocked() {
    let mut pool = Pool::with_joined_members(5);
    pool.blocked.insert(2);
    pool.run(300);
    assert!((0..5).all(|of| pool.all_peers_report_status(of, Status::Alive)));
    assert_eq!((0..5).map(|at| pool.count_events(at, is_member_failed_event)).sum::<usize>(), 0);
    let blocked = Diagnostic::DatagramsBlocked { name: "m2".to_owned(), address: member_address(2) };
    let said = pool.notes.iter().filter(|(at, note)| *at == 0 && *note == blocked).count();
    assert_eq!(said, 1);
}

#[test]
fn a_member_receives_broadcasts_even_if_its_datagrams_are_blocked() {
    let mut pool = Pool::with_joined_members(5);
    pool.blocked.insert(2);
    pool.dead.insert(4);
    let took = pool.run_until(120, |pool| pool.all_peers_report_status(4, Status::Failed)).unwrap();
    assert!(took < Duration::from_secs(45), "{took:?}");
}

/// A `Suspect` message about `m0`.
fn build_suspect_message(incarnation: u64) -> wire::Message {
    wire::Message::Suspect { name: "m0".into(), incarnation, accuser: "m1".into() }
}

#[test]
fn a_suspicion_with_an_implausibly_high_incarnation_is_ignored() {
    let mut pool = Pool::with_joined_members(3);
    for at in [0, 2] {
        pool.inject_message(at, 1, &build_suspect_message(u64::MAX));
    }
    pool.run(60);
    assert!(pool.all_peers_report_status(0, Status::Alive));
    assert_eq!(pool.members[0].counters().refutations, 0);
}

#[test]
fn a_suspected_member_is_notified_and_refutes_the_suspicion() {
    let mut pool = Pool::with_joined_members(3);
    pool.inject_message(2, 1, &build_suspect_message(1));
    assert!(pool.notes.iter().any(|(at, note)| *at == 2 && *note == Diagnostic::Suspected { name: "m0".to_owned() }));
    pool.run(5);
    assert!(pool.all_peers_report_status(0, Status::Alive));
    assert!(pool.members[2].member("m0").unwrap().incarnation > 1);
    assert_eq!(pool.members[0].counters().refutations, 1);
    assert_eq!(pool.count_events(2, is_member_failed_event), 0);
}

#[test]
fn a_member_refutes_a_suspicion_over_a_stream_if_udp_is_blocked() {
    let mut pool = Pool::with_joined_members(3);
    pool.blocked.insert(0);
    pool.inject_message(2, 1, &build_suspect_message(1));
    pool.run_for(Duration::from_millis(3));
    assert_eq!(pool.status_seen_by(0, 2), Some(Status::Alive), "there and back again");
    assert!(pool.members[2].member("m0").unwrap().incarnation > 1);
}

/// Member 0 refutes a suspicion, and the refutation leaves its broadcast queue. Member 1 then sends the old `Suspect`
/// or `Dead` message, as if it had missed the refutation.
#[test]
fn a_refutation_is_resent_to_a_member_that_missed_it() {
    for old in
        [build_suspect_message(1), wire::Message::Dead { name: "m0".into(), incarnation: 1, accuser: "m1".into() }]
    {
        let mut pool = Pool::with_joined_members(3);
        pool.inject_message(0, 1, &build_suspect_message(1));
        pool.run(30);
        pool.heard.clear();
        pool.inject_message(0, 1, &old);
        let [(to, from, bytes)] = &pool.heard[..] else { panic!("one answer to whoever says so") };
        let objection = wire::Message::Alive { name: "m0".into(), incarnation: 2, revision: 1, profile: None }.encode();
        assert_eq!((*to, *from), (1, member_address(0)));
        assert!(bytes.ends_with(&objection), "{bytes:?}");
    }
}

/// Member 0 hears that member 2 is suspected, stalls, and misses member 2's refutation. When member 0 resumes, the
/// suspicion's timeout has long expired.
#[test]
fn a_stalled_member_marks_no_other_member_as_failed() {
    let mut pool = Pool::with_joined_members(4);
    let suspicion = wire::Message::Suspect { name: "m2".into(), incarnation: 1, accuser: "m1".into() };
    pool.inject_message(0, 1, &suspicion);
    pool.dead.insert(0);
    pool.run(40);
    pool.dead.remove(&0);
    pool.run(60);
    assert_eq!(pool.count_events(0, is_member_failed_event), 0);
    assert!((0..4).all(|of| pool.all_peers_report_status(of, Status::Alive)));
}

#[test]
fn an_idle_pool_sends_only_probes_and_acks() {
    let mut pool = Pool::with_joined_members(10);
    pool.run(60);
    let before = pool.members[3].counters().datagrams_out;
    pool.run(100);
    let sent = pool.members[3].counters().datagrams_out - before;
    // The member sends one ping and about one ack per second.
    assert!((150..250).contains(&sent), "{sent}");
}

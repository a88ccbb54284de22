//! Tests of graceful leave, force-leave and pruning.

use super::super::*;
use super::pool::{Pool, member_config};

fn is_member_left_event(event: &Event) -> bool {
    matches!(event, Event::MemberLeft(_))
}

fn force_leave_input(name: &str, prune: bool) -> Input {
    Input::ForceLeave { name: name.to_owned(), prune }
}

#[test]
fn a_member_is_marked_as_left_rather_than_failed_after_leaving_gracefully() {
    let mut pool = Pool::with_joined_members(4);
    pool.step(2, Input::Leave);
    pool.run(10);
    pool.dead.insert(2);
    pool.run(60);
    assert!(pool.all_peers_report_status(2, Status::Left));
    assert_eq!(pool.count_events(2, |event| *event == Event::LeftPool), 1);
    assert_eq!(pool.count_events(0, is_member_left_event), 1);
    assert_eq!(pool.count_events(0, |event| matches!(event, Event::MemberFailed(_))), 0);
    assert_eq!(pool.members[2].next_timer_deadline(), None);
}

#[test]
fn leaving_takes_about_a_second() {
    let mut pool = Pool::with_joined_members(4);
    pool.step(2, Input::Leave);
    let took = pool.run_until(10, |pool| pool.count_events(2, |event| *event == Event::LeftPool) == 1).unwrap();
    assert!(took.as_millis() < 1500, "{took:?}");
}

#[test]
fn a_lone_member_leaves_at_once() {
    let mut pool = Pool::with_joined_members(1);
    pool.step(0, Input::Leave);
    assert_eq!(pool.count_events(0, |event| *event == Event::LeftPool), 1);
}

#[test]
fn a_member_can_leave_even_if_its_datagrams_are_blocked() {
    let mut pool = Pool::with_joined_members(4);
    pool.blocked.insert(2);
    pool.step(2, Input::Leave);
    pool.run(10);
    assert!(pool.all_peers_report_status(2, Status::Left));
}

#[test]
fn a_member_can_rejoin_after_leaving() {
    let mut pool = Pool::with_joined_members(3);
    pool.step(2, Input::Leave);
    pool.run(10);
    pool.dead.insert(2);
    pool.add(Config { incarnation: 9, ..member_config(2) });
    pool.join(3, 0);
    pool.run(60);
    assert_eq!((pool.status_seen_by(2, 0), pool.status_seen_by(2, 1)), (Some(Status::Alive), Some(Status::Alive)));
}

#[test]
fn force_leave_marks_a_failed_member_as_left_on_all_other_members() {
    let mut pool = Pool::with_joined_members(4);
    pool.dead.insert(3);
    pool.run(30);
    pool.step(1, force_leave_input("m3", false));
    pool.run(5);
    assert!(pool.all_peers_report_status(3, Status::Left));
    assert_eq!((0..3).map(|at| pool.count_events(at, is_member_left_event)).sum::<usize>(), 3);
}

#[test]
fn a_pruned_member_is_removed_everywhere_and_does_not_reappear() {
    let mut pool = Pool::with_joined_members(4);
    pool.dead.insert(3);
    pool.run(30);
    pool.step(1, force_leave_input("m3", true));
    pool.run(200);
    assert_eq!([0, 1, 2].map(|at| pool.status_seen_by(3, at)), [None, None, None]);
}

#[test]
fn a_live_member_refutes_a_force_leave() {
    let mut pool = Pool::with_joined_members(4);
    pool.step(1, force_leave_input("m3", true));
    pool.run(10);
    assert!(pool.all_peers_report_status(3, Status::Alive));
}

//! Tests of joining, discovery and rejoining.

use super::super::*;
use super::pool::{Pool, member_address, member_config};

#[test]
fn a_lone_member_has_no_timers() {
    let mut pool = Pool::default();
    pool.add(member_config(0));
    assert_eq!(pool.members[0].next_timer_deadline(), None);
}

#[test]
fn every_member_discovers_all_others() {
    let pool = Pool::with_joined_members(5);
    for at in 0..5 {
        let names: Vec<String> = pool.members[at].members().map(|member| member.profile.name.to_string()).collect();
        assert_eq!(names, ["m0", "m1", "m2", "m3", "m4"]);
        assert_eq!(pool.count_events(at, |event| matches!(event, Event::MemberUp(_))), 4);
    }
}

#[test]
fn a_join_reports_the_number_of_contacted_members_and_the_addresses_that_failed() {
    let mut pool = Pool::default();
    (0..2).for_each(|number| pool.add(member_config(number)));
    pool.join_via_addresses(1, &[member_address(1), member_address(0), member_address(9)]);
    pool.run(1);
    let joined = Event::Joined {
        ticket: CommandTicket(1),
        contacted: 2,
        failures: vec![(member_address(9), "connection refused".to_owned())],
    };
    assert_eq!(pool.count_events(1, |event| *event == joined), 1);
}

#[test]
fn a_member_that_joins_itself_reports_no_name_conflict() {
    let mut pool = Pool::default();
    pool.add(member_config(0));
    pool.also_at.insert(member_address(7), 0);
    pool.join_via_addresses(0, &[member_address(7)]);
    pool.run(1);
    let joined = Event::Joined { ticket: CommandTicket(1), contacted: 1, failures: Vec::new() };
    assert_eq!(pool.count_events(0, |event| *event == joined), 1);
    assert_eq!((pool.members[0].members().count(), pool.notes.len()), (1, 0));
}

#[test]
fn one_join_merges_two_pools() {
    let mut pool = Pool::default();
    (0..6).for_each(|number| pool.add(member_config(number)));
    for number in [1, 2] {
        pool.join(number, 0);
    }
    for number in [4, 5] {
        pool.join(number, 3);
    }
    pool.run(5);
    assert_eq!(pool.status_seen_by(5, 1), None);
    pool.join(3, 0);
    pool.run(5);
    assert!((0..6).all(|of| pool.all_peers_report_status(of, Status::Alive)));
}

#[test]
fn a_restarted_member_updates_its_tags_without_being_marked_as_failed() {
    let mut pool = Pool::with_joined_members(3);
    pool.dead.insert(2);
    let tags = Tags::new([("build".to_owned(), "2".to_owned())].into()).unwrap();
    pool.add(Config { tags: tags.clone(), incarnation: 50, ..member_config(2) });
    pool.join(3, 0);
    pool.run(5);
    for at in [0, 1] {
        assert_eq!(pool.members[at].member("m2").unwrap().profile.tags, tags);
        assert_eq!(pool.count_events(at, |event| matches!(event, Event::MemberFailed(_))), 0);
        assert_eq!(pool.count_events(at, |event| matches!(event, Event::MemberChanged(_))), 1);
    }
}

#[test]
fn a_restarted_member_is_accepted_even_if_its_incarnation_is_lower_than_before() {
    let mut pool = Pool::default();
    pool.add(member_config(0));
    pool.add(Config { incarnation: 1_000_000, ..member_config(1) });
    pool.join(1, 0);
    pool.run(2);
    pool.dead.insert(1);
    pool.run(60);
    assert_eq!(pool.status_seen_by(1, 0), Some(Status::Failed));
    let tags = Tags::new([("build".to_owned(), "2".to_owned())].into()).unwrap();
    pool.add(Config { tags: tags.clone(), incarnation: 5, ..member_config(1) });
    pool.join(2, 0);
    pool.run(5);
    let member = pool.members[0].member("m1").unwrap();
    assert_eq!((member.status, &member.profile.tags), (Status::Alive, &tags));
    assert!(member.incarnation > 1_000_000);
}

#[test]
fn a_failed_member_can_rejoin_at_a_new_address() {
    let mut pool = Pool::with_joined_members(3);
    pool.dead.insert(2);
    pool.run(10);
    pool.add(Config { address: member_address(7), incarnation: 50, ..member_config(2) });
    pool.join(3, 0);
    pool.run(5);
    for at in [0, 1] {
        let member = pool.members[at].member("m2").unwrap();
        assert_eq!((member.status, member.profile.address), (Status::Alive, member_address(7)));
    }
}

#[test]
fn a_stale_message_with_a_members_old_address_causes_no_name_conflict() {
    let mut pool = Pool::with_joined_members(3);
    let before = pool.members[0].member("m2").unwrap().profile;
    pool.dead.insert(2);
    pool.run(10);
    pool.add(Config { address: member_address(7), incarnation: 50, ..member_config(2) });
    pool.join(3, 0);
    pool.run(5);
    let stale = wire::Message::Alive { name: "m2".into(), incarnation: 1, revision: 1, profile: Some(before) };
    pool.inject_message(0, 1, &stale);
    assert_eq!(pool.members[0].member("m2").unwrap().profile.address, member_address(7));
    assert_eq!(pool.members[0].counters().name_conflicts, 0);
}

#[test]
fn a_new_member_learns_which_members_have_left_or_failed() {
    let mut pool = Pool::with_joined_members(4);
    pool.step(2, Input::Leave);
    pool.dead.insert(3);
    pool.run(60);
    pool.add(member_config(4));
    pool.join(4, 0);
    pool.run(5);
    assert_eq!((pool.status_seen_by(2, 4), pool.status_seen_by(3, 4)), (Some(Status::Left), Some(Status::Failed)));
}

#[test]
fn new_tags_reach_all_members() {
    let mut pool = Pool::with_joined_members(5);
    let tags = Tags::new([("role".to_owned(), "server".to_owned())].into()).unwrap();
    pool.step(1, Input::SetTags(tags.clone()));
    pool.run(3);
    for at in 0..5 {
        assert_eq!(pool.members[at].member("m1").unwrap().profile.tags, tags);
        assert_eq!(pool.count_events(at, |event| matches!(event, Event::MemberChanged(_))), 1);
    }
}

#[test]
fn the_recent_peer_list_contains_only_other_live_members() {
    let mut pool = Pool::with_joined_members(3);
    pool.dead.insert(2);
    pool.run(60);
    assert_eq!(pool.members[0].recent_peers(), [("m1".into(), member_address(1))]);
}

#[test]
fn coordinates_estimate_the_round_trip_time() {
    let mut pool = Pool::with_joined_members(3);
    pool.run(120);
    let ours = pool.members[0].coordinate();
    let theirs = pool.members[0].coordinate_of("m1").unwrap();
    let round_trip = ours.distance(theirs).as_micros();
    assert!((1_500..2_500).contains(&round_trip), "{round_trip} µs");
}

//! Tests of user events and gossip broadcasts.

use super::super::*;
use super::pool::{Pool, member_config};

fn deploy_event(id: u128, payload: usize) -> UserEventContent {
    let [node_filter, service_filter, tag_filter] = [const { String::new() }; 3];
    UserEventContent {
        id,
        name: "deploy".to_owned(),
        payload: vec![7; payload],
        node_filter,
        service_filter,
        tag_filter,
    }
}

fn is_user_event(event: &Event) -> bool {
    matches!(event, Event::UserEvent(_))
}

#[test]
fn every_member_receives_an_event_once() {
    let mut pool = Pool::with_joined_members(8);
    pool.step(3, Input::Fire(deploy_event(1, 500)));
    pool.run(100);
    assert!((0..8).all(|at| pool.count_events(at, is_user_event) == 1));
}

#[test]
fn a_new_member_does_not_receive_earlier_events() {
    let mut pool = Pool::with_joined_members(3);
    pool.step(0, Input::Fire(deploy_event(1, 10)));
    pool.run(5);
    pool.add(member_config(3));
    pool.join(3, 0);
    pool.run(100);
    assert_eq!(pool.count_events(3, is_user_event), 0);
    pool.step(1, Input::Fire(deploy_event(2, 10)));
    pool.run(5);
    assert_eq!(pool.count_events(3, is_user_event), 1);
}

#[test]
fn an_oversized_event_is_dropped() {
    let mut pool = Pool::with_joined_members(2);
    pool.step(0, Input::Fire(deploy_event(1, 507)));
    pool.run(2);
    assert_eq!((pool.count_events(0, is_user_event), pool.count_events(1, is_user_event)), (0, 0));
}

#[test]
fn a_missed_event_arrives_with_the_next_state_sync() {
    let mut pool = Pool::with_joined_members(3);
    pool.blocked.insert(2);
    pool.step(0, Input::Fire(deploy_event(1, 10)));
    pool.run(120);
    assert_eq!(pool.count_events(2, is_user_event), 1);
}

#[test]
fn each_member_retains_only_the_latest_256_user_events() {
    let mut pool = Pool::with_joined_members(2);
    for id in 0..300 {
        pool.step(0, Input::Fire(deploy_event(id, 1)));
    }
    pool.run(60);
    let listed: Vec<u128> = pool.members[0].user_events().map(|event| event.fired.id).collect();
    assert_eq!((listed.len(), listed[0], listed[255]), (256, 44, 299));
    assert_eq!(pool.members[1].user_events().count(), 256);
}

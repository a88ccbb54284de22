//! Tests of agents that return with an empty data directory, a new address or a new name.

use super::super::*;
use super::pool::{Pool, member_address, member_config};

/// Creates a pool of 3 whose second member dies, immediately restarts with `config`, and joins the first member.
fn pool_with_restarted_member(config: Config) -> Pool {
    let mut pool = Pool::with_joined_members(3);
    pool.dead.insert(1);
    pool.add(config);
    pool.join(3, 0);
    pool
}

/// Whether members 0 and 2 list member `number` as alive, with its current profile.
fn is_listed_as_alive(pool: &Pool, number: usize) -> bool {
    let me = pool.members[number].me();
    [0, 2].iter().all(|at| {
        let seen = pool.members[*at].member(&me.profile.name);
        seen.is_some_and(|seen| seen.profile == me.profile && seen.status == Status::Alive)
    })
}

/// Asserts that the member joined on its first attempt, caused no conflict, and stays alive.
fn assert_rejoined_cleanly(mut pool: Pool) -> Pool {
    let joined = |event: &Event| matches!(event, Event::Joined { contacted: 1, .. });
    assert_eq!(pool.count_events(3, joined), 1, "{:?}", pool.events);
    assert!(
        !pool
            .notes
            .iter()
            .any(|(_, note)| matches!(note, Diagnostic::NameConflict { .. } | Diagnostic::IdConflict { .. }))
    );
    pool.run(120);
    assert!(is_listed_as_alive(&pool, 3), "{:?}", pool.members[0].members().collect::<Vec<_>>());
    assert!([0, 2].iter().all(|at| pool.status_seen_by(*at, 3) == Some(Status::Alive)));
    pool
}

#[test]
fn a_member_immediately_regains_its_name_after_a_restart_with_a_new_node_id() {
    let mut pool = pool_with_restarted_member(Config { id: NodeId(7), incarnation: 9, ..member_config(1) });
    assert!(pool.run_until(1, |pool| is_listed_as_alive(pool, 3)).is_some());
    assert_rejoined_cleanly(pool);
}

/// The clock can move backward if a host has no real-time clock and the agent starts before the time is synchronized.
#[test]
fn a_member_with_a_new_node_id_regains_its_name_even_if_its_clock_went_backward() {
    let mut pool = Pool::default();
    (0..3).for_each(|number| pool.add(Config { incarnation: 1000, ..member_config(number) }));
    (1..3).for_each(|number| pool.join(number, 0));
    pool.run(10);
    pool.dead.insert(1);
    pool.add(Config { id: NodeId(7), incarnation: 9, ..member_config(1) });
    pool.join(3, 0);
    assert!(pool.run_until(2, |pool| is_listed_as_alive(pool, 3)).is_some());
    assert_rejoined_cleanly(pool);
}

#[test]
fn other_members_learn_the_new_address_of_a_member_that_moved() {
    let mut pool =
        pool_with_restarted_member(Config { address: member_address(9), incarnation: 9, ..member_config(1) });
    assert!(pool.run_until(3, |pool| is_listed_as_alive(pool, 3)).is_some());
    assert_rejoined_cleanly(pool);
}

#[test]
fn a_new_host_takes_over_a_name_if_the_old_host_does_not_respond() {
    let mut pool = pool_with_restarted_member(Config { name: "m1".into(), incarnation: 9, ..member_config(9) });
    assert!(pool.run_until(3, |pool| is_listed_as_alive(pool, 3)).is_some());
    assert_rejoined_cleanly(pool);
}

#[test]
fn a_new_host_takes_over_a_dead_members_name_despite_a_lower_incarnation_number() {
    let mut pool = Pool::default();
    (0..3).for_each(|number| pool.add(Config { incarnation: 1000, ..member_config(number) }));
    (1..3).for_each(|number| pool.join(number, 0));
    pool.run(10);
    pool.dead.insert(1);
    pool.add(Config { name: "m1".into(), incarnation: 9, ..member_config(9) });
    pool.join(3, 0);
    assert!(pool.run_until(4, |pool| is_listed_as_alive(pool, 3)).is_some());
    assert_rejoined_cleanly(pool);
}

/// A host without a real-time clock can start with the same incarnation as its predecessor. Refuting a suspicion then
/// raises its incarnation, but not the revision of its profile.
#[test]
fn a_member_regains_its_name_if_its_profile_is_no_newer_than_the_old_one() {
    let old = member_config(1);
    let new = member_config(9);
    for (id, address) in [(new.id, new.address), (old.id, new.address), (new.id, old.address)] {
        for refutations in [0, 3] {
            let mut pool = Pool::with_joined_members(3);
            pool.dead.insert(1);
            pool.add(Config { id, address, ..member_config(1) });
            for incarnation in 1..=refutations {
                pool.inject_message(
                    3,
                    0,
                    &wire::Message::Suspect { name: "m1".into(), incarnation, accuser: "m0".into() },
                );
            }
            pool.join(3, 0);
            let joined = pool.run_until(4, |pool| is_listed_as_alive(pool, 3));
            assert!(joined.is_some(), "ID {id} at {address} after {refutations} refutations");
            let pool = assert_rejoined_cleanly(pool);
            let revives_old = |event: &Event| matches!(event, Event::MemberUp(member) if member.profile == pool.members[1].me().profile && member.incarnation > 1);
            assert_eq!(pool.count_events(0, revives_old), 0);
        }
    }
}

/// Member A is offline while member B changes its address. When A reconnects, it first receives an `Alive` message from
/// B that lacks the new address. A must not mark B as failed.
#[test]
fn a_moved_member_is_not_marked_as_failed_by_a_peer_that_missed_the_address_change() {
    for id in [NodeId(1001), NodeId(7)] {
        let mut pool = Pool::with_joined_members(3);
        pool.dead.extend([1, 2]);
        pool.add(Config { id, address: member_address(9), incarnation: 9, ..member_config(1) });
        pool.join(3, 0);
        pool.run(3);
        pool.dead.remove(&2);
        let me = pool.members[3].me();
        let name = me.profile.name.clone();
        let incarnation = me.incarnation;
        let revision = me.profile.revision;
        pool.inject_message(2, 0, &wire::Message::Alive { name, incarnation, revision, profile: None });
        let before = pool.events.len();
        assert!(pool.run_until(120, |pool| is_listed_as_alive(pool, 3)).is_some());
        pool.run(10);
        let is_failure = |event: &Event| matches!(event, Event::MemberFailed(member) if &*member.profile.name == "m1");
        assert!(!pool.events[before..].iter().any(|(_, event)| is_failure(event)), "{:?}", &pool.events[before..]);
    }
}

/// The member's host has both the old and the new address, and the member listens on all interfaces.
#[test]
fn a_member_can_change_its_address_while_still_reachable_at_the_old_one() {
    let mut pool = Pool::with_joined_members(3);
    pool.dead.insert(1);
    pool.also_at.insert(member_address(1), 3);
    pool.add(Config { address: member_address(9), incarnation: 9, ..member_config(1) });
    pool.join(3, 0);
    assert!(pool.run_until(3, |pool| is_listed_as_alive(pool, 3)).is_some());
    assert_rejoined_cleanly(pool);
}

#[test]
fn the_old_name_of_a_renamed_member_is_marked_as_left() {
    for address in [member_address(1), member_address(9)] {
        let mut pool =
            pool_with_restarted_member(Config { name: "new".into(), address, incarnation: 9, ..member_config(1) });
        assert!(pool.run_until(3, |pool| is_listed_as_alive(pool, 3)).is_some());
        let pool = assert_rejoined_cleanly(pool);
        assert_eq!([0, 2].map(|at| pool.status_seen_by(1, at)), [Some(Status::Left); 2]);
    }
}

/// A second node cannot take a live member's name. This holds even if the node joins through a member that has had no
/// recent contact with the name's holder.
#[test]
fn a_conflicting_broadcast_cannot_take_over_the_name_of_a_live_member() {
    let mut pool = Pool::with_joined_members(4);
    let rival = MemberProfile {
        id: NodeId(7),
        address: member_address(9),
        revision: 9,
        ..(*pool.members[1].me().profile).clone()
    };
    let name = rival.name.clone();
    let rumour = wire::Message::Alive { name, incarnation: 9, revision: 9, profile: Some(rival.into()) };
    pool.inject_message(0, 2, &rumour);
    pool.run(10);
    assert!((0..4).all(|at| pool.members[at].member("m1").unwrap().profile.address == member_address(1)));
    assert!(pool.notes.iter().any(|(at, note)| *at == 0 && matches!(note, Diagnostic::NameConflict { .. })));
}

#[test]
fn a_pending_join_ends_when_the_contacted_member_leaves() {
    let mut pool =
        pool_with_restarted_member(Config { address: member_address(9), incarnation: 9, ..member_config(1) });
    pool.run_for(std::time::Duration::from_millis(5));
    pool.step(0, Input::Leave);
    pool.run(20);
    assert_eq!(pool.count_events(3, |event| matches!(event, Event::Joined { .. })), 1);
}

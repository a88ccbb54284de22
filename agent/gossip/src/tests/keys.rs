//! Tests of encrypted pools: key rotation and the rollout of encryption.

use super::super::*;
use super::pool::{Pool, member_address, member_config};

fn key(byte: u8) -> Key {
    Key::new(&[byte; 32]).unwrap()
}

fn keyring_with_keys(bytes: &[u8]) -> KeyRing {
    KeyRing::new(bytes.iter().map(|byte| key(*byte)))
}

fn encrypted_pool(count: usize) -> Pool {
    let mut pool = Pool::default();
    (0..count).for_each(|number| pool.add(Config { keys: keyring_with_keys(&[1]), ..member_config(number) }));
    (1..count).for_each(|number| pool.join(number, 0));
    pool.run(10);
    pool
}

fn run_key_operation(pool: &mut Pool, operation: KeyOperation) -> KeyOperationReport {
    pool.events.clear();
    pool.step(0, Input::Keys { ticket: CommandTicket(7), operation });
    pool.run(10);
    let reports = pool.events.iter().filter_map(|(_, event)| match event {
        Event::KeysAnswered { ticket: CommandTicket(7), report } => Some(report.clone()),
        _ => None,
    });
    let reports: Vec<KeyOperationReport> = reports.collect();
    assert_eq!(reports.len(), 1);
    reports.into_iter().next().unwrap()
}

#[test]
fn a_key_is_rotated_without_disrupting_the_pool() {
    let mut pool = encrypted_pool(5);
    let steps = [KeyOperation::Install(key(2)), KeyOperation::Use(key(2)), KeyOperation::Remove(key(1))];
    for operation in steps {
        let report = run_key_operation(&mut pool, operation);
        assert_eq!((report.members, report.answered, report.errors.len()), (5, 5, 0));
    }
    let report = run_key_operation(&mut pool, KeyOperation::List);
    assert_eq!((report.keys, report.primary_keys), ([(key(2), 5)].into(), [(key(2), 5)].into()));
    pool.run(60);
    assert!((0..5).all(|of| pool.all_peers_report_status(of, Status::Alive)));
    assert_eq!(pool.members.iter().map(|member| member.counters().refused_key).sum::<u64>(), 0);
}

#[test]
fn a_keyring_change_emits_an_event() {
    let mut pool = encrypted_pool(2);
    run_key_operation(&mut pool, KeyOperation::Install(key(2)));
    assert_eq!(pool.count_events(1, |event| *event == Event::KeysChanged(keyring_with_keys(&[1, 2]))), 1);
}

#[test]
fn members_report_their_keyring_errors() {
    let mut pool = encrypted_pool(2);
    let report = run_key_operation(&mut pool, KeyOperation::Remove(key(1)));
    let refused = "Removing the primary key is not allowed".to_owned();
    assert_eq!(report.errors, [("m0".to_owned(), refused.clone()), ("m1".to_owned(), refused)].into());
    let report = run_key_operation(&mut pool, KeyOperation::Use(key(9)));
    assert_eq!(report.errors["m1"], "Requested key is not in the keyring");
}

#[test]
fn listing_keys_fails_in_an_unencrypted_pool() {
    let mut pool = Pool::with_joined_members(2);
    let report = run_key_operation(&mut pool, KeyOperation::List);
    assert_eq!(report.errors["m1"], "Keyring is empty (encryption not enabled)");
}

#[test]
fn the_keyring_report_lists_unresponsive_members() {
    let mut pool = encrypted_pool(3);
    pool.dead.insert(2);
    let report = run_key_operation(&mut pool, KeyOperation::List);
    assert_eq!((report.members, report.answered, report.silent), (3, 2, vec!["m2".to_owned()]));
}

#[test]
fn a_member_with_blocked_udp_is_queried_over_a_stream() {
    let mut pool = encrypted_pool(3);
    pool.blocked.insert(2);
    let report = run_key_operation(&mut pool, KeyOperation::Install(key(2)));
    assert_eq!((report.members, report.answered), (3, 3));
    assert_eq!(pool.members[2].keys(), &keyring_with_keys(&[1, 2]));
}

#[test]
fn a_member_with_the_wrong_key_is_rejected_with_a_reason() {
    let mut pool = encrypted_pool(2);
    pool.add(Config { keys: keyring_with_keys(&[9]), ..member_config(2) });
    pool.join(2, 0);
    pool.run(5);
    assert_eq!(pool.status_seen_by(2, 0), None);
    let reason = "No installed keys could decrypt the message".to_owned();
    let failures = vec![(member_address(0), reason)];
    assert_eq!(
        pool.count_events(2, |event| *event
            == Event::Joined { ticket: CommandTicket(1), contacted: 0, failures: failures.clone() }),
        1
    );
    assert_eq!(pool.members[0].counters().refused_key, 1);
}

#[test]
fn an_unencrypted_member_is_rejected_by_an_encrypted_pool() {
    let mut pool = encrypted_pool(2);
    pool.add(member_config(2));
    pool.join(2, 0);
    pool.run(5);
    assert_eq!(pool.status_seen_by(2, 0), None);
    assert_eq!(pool.members[0].counters().refused_plain, 1);
}

/// Follows Consul's order: install keys, encrypt outbound packets, then verify inbound packets. Members at adjacent
/// stages can communicate.
#[test]
fn encryption_is_rolled_out_without_splitting_the_pool() {
    let plain = member_config(0);
    let accepts =
        Config { keys: keyring_with_keys(&[1]), verify_incoming: false, verify_outgoing: false, ..member_config(1) };
    let seals = Config { keys: keyring_with_keys(&[1]), verify_incoming: false, ..member_config(1) };
    let verifies = Config { keys: keyring_with_keys(&[1]), ..member_config(2) };
    for [first, second] in [[plain, accepts.clone()], [accepts, seals.clone()], [seals, verifies]] {
        let mut pool = Pool::default();
        pool.add(Config { name: "m0".into(), id: NodeId(1), address: member_address(0), ..first });
        pool.add(Config { name: "m1".into(), id: NodeId(2), address: member_address(1), ..second });
        pool.join(1, 0);
        pool.run(60);
        assert_eq!((pool.status_seen_by(1, 0), pool.status_seen_by(0, 1)), (Some(Status::Alive), Some(Status::Alive)));
    }
}

#[test]
fn a_member_that_cannot_fetch_a_hidden_key_does_not_learn_it() {
    let mut pool = encrypted_pool(3);
    assert_eq!(run_key_operation(&mut pool, KeyOperation::Install(key(2)).hidden()).answered, 0);
    pool.step(0, Input::KeyFetched(key(3)));
    (1..3).for_each(|number| pool.step(number, Input::KeyFetched(key(2))));
    assert_eq!(run_key_operation(&mut pool, KeyOperation::List).keys, [(key(1), 3), (key(2).fingerprint(), 2)].into());

    pool.step(0, Input::KeyFetched(key(2)));
    assert_eq!(run_key_operation(&mut pool, KeyOperation::List).keys, [(key(1), 3), (key(2), 3)].into());
    run_key_operation(&mut pool, KeyOperation::Use(key(2)).hidden());
    assert_eq!(run_key_operation(&mut pool, KeyOperation::Remove(key(1)).hidden()).keys, [(key(2), 3)].into());
}

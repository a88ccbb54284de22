//! Tests that outsiders, other pools, duplicate names and IDs, and disallowed networks are rejected.

use agent_compat::cidr::Cidr;
use rand::SeedableRng;
use rand::rngs::StdRng;

use super::super::*;
use super::pool::{Pool, member_address, member_config};

fn join_failure_reason(pool: &Pool, number: usize) -> String {
    let failure = pool.events.iter().find_map(|(at, event)| match event {
        Event::Joined { failures, .. } if *at == number => failures.first().cloned(),
        _ => None,
    });
    failure.unwrap().1
}

#[test]
fn packets_from_another_datacenter_are_rejected_and_reported_only_once() {
    let mut pool = Pool::with_joined_members(2);
    pool.add(Config { label: "lan.dc2".to_owned(), ..member_config(2) });
    for _ in 0..3 {
        pool.join(2, 0);
    }
    pool.run(1);
    assert_eq!((pool.status_seen_by(2, 0), pool.status_seen_by(0, 2)), (None, None));
    assert_eq!(pool.members[0].counters().refused_label, 3);
    assert_eq!(pool.notes.iter().filter(|(at, _)| *at == 0).count(), 1);
    assert_eq!(join_failure_reason(&pool, 2), "the peer belongs to another gossip pool: lan.dc1");
}

#[test]
fn a_second_member_with_the_same_name_is_rejected() {
    let mut pool = Pool::with_joined_members(3);
    pool.add(Config { name: "m1".into(), ..member_config(5) });
    pool.join(3, 0);
    pool.run(60);
    assert_eq!(pool.members[0].member("m1").unwrap().profile.address, member_address(1));
    assert_eq!(join_failure_reason(&pool, 3), "Member 'm1' has conflicting name with the member at 10.0.0.2:8301");
    assert_eq!(pool.members[0].counters().name_conflicts, 1);
}

#[test]
fn a_join_is_rejected_if_the_new_node_has_the_name_of_the_contacted_member() {
    let mut pool = Pool::with_joined_members(2);
    pool.add(Config { name: "m0".into(), ..member_config(5) });
    pool.join(2, 0);
    pool.run(10);
    assert_eq!(pool.status_seen_by(0, 1), Some(Status::Alive));
    assert_eq!(pool.members[1].member("m0").unwrap().profile.address, member_address(0));
    assert_eq!(pool.members[0].counters().name_conflicts, 1);
}

#[test]
fn a_duplicate_node_id_is_rejected_with_consuls_error_message() {
    let mut pool = Pool::with_joined_members(2);
    let id = member_config(1).id;
    pool.add(Config { id, ..member_config(2) });
    pool.join(2, 0);
    pool.run(10);
    assert_eq!(pool.status_seen_by(2, 0), None);
    assert_eq!(join_failure_reason(&pool, 2), format!("Member 'm2' has conflicting node ID '{id}' with member 'm1'"));
}

#[test]
fn an_outdated_member_is_refused_whichever_side_joins() {
    for (joiner, contacted) in [(0, 1), (1, 0)] {
        let mut pool = Pool::default();
        pool.add(Config { refuse_version: |name, _| Some(format!("{name} is too old")), ..member_config(0) });
        pool.add(member_config(1));
        pool.join(joiner, contacted);
        pool.run(60);
        assert_eq!(join_failure_reason(&pool, joiner), "m1 is too old");
        assert_eq!(pool.status_seen_by(1, 0), None);
        let note = Diagnostic::OutdatedMember { name: "m1".to_owned(), reason: "m1 is too old".to_owned() };
        assert!(pool.notes.contains(&(0, note)));
    }
}

#[test]
fn members_outside_the_allowed_cidrs_are_refused() {
    let mut pool = Pool::default();
    let allowed = vec![Cidr::parse("10.0.0.0/30").unwrap()];
    for number in [0, 1, 5] {
        pool.add(Config { allowed: allowed.clone(), ..member_config(number) });
    }
    pool.join(1, 0);
    pool.join(2, 0);
    pool.run(10);
    assert_eq!((pool.status_seen_by(1, 0), pool.status_seen_by(5, 0)), (Some(Status::Alive), None));
    assert!(pool.members[0].counters().refused_network > 0);
}

#[test]
fn malformed_packets_are_counted_and_reported_once_per_sender() {
    let mut pool = Pool::with_joined_members(2);
    for byte in 100..200 {
        pool.inject(0, ([192, 0, 2, 1], byte.into()).into(), &[byte; 50]);
    }
    let broken = Input::StreamBroken { from: ([192, 0, 2, 1], 9).into() };
    pool.step(0, broken);
    assert_eq!(pool.members[0].counters().malformed, 101);
    assert_eq!(pool.notes.iter().filter(|(_, note)| matches!(note, Diagnostic::Malformed { .. })).count(), 1);
}

/// After a failure, a leave, a tag change and a key rotation, replaying all packets changes nothing.
#[test]
fn replayed_packets_change_nothing() {
    let key = |byte| Key::new(&[byte; 16]).unwrap();
    let mut pool = Pool::default();
    (0..5).for_each(|number| pool.add(Config { keys: KeyRing::new([key(1)]), ..member_config(number) }));
    (1..5).for_each(|number| pool.join(number, 0));
    pool.run(5);
    pool.step(1, Input::SetTags(Tags::new([("build".to_owned(), "2".to_owned())].into()).unwrap()));
    pool.step(3, Input::Leave);
    pool.dead.insert(4);
    pool.run(60);
    for operation in [KeyOperation::Install(key(2)), KeyOperation::Remove(key(2)), KeyOperation::Install(key(2))] {
        pool.step(0, Input::Keys { ticket: CommandTicket(1), operation });
        pool.run(30);
    }
    let state = |pool: &Pool| {
        let members: Vec<Member> = pool.members[0].members().collect();
        (members, pool.members[0].keys().clone(), pool.events.len())
    };
    let before = state(&pool);
    for (to, from, bytes) in std::mem::take(&mut pool.heard) {
        if to == 0 {
            pool.inject(to, from, &bytes);
        }
    }
    assert_eq!(state(&pool), before);
}

#[test]
fn the_number_of_diagnostics_about_malformed_packets_is_bounded() {
    let mut pool = Pool::with_joined_members(2);
    for number in 0..5000u16 {
        let [high, low] = number.to_be_bytes();
        pool.inject(0, ([10, 9, high, low], 7).into(), b"x");
    }
    assert_eq!(pool.members[0].counters().malformed, 5000);
    assert_eq!(pool.notes.len(), 1024);
    // The quota for diagnostics about packets is exhausted, but diagnostics about members are still reported.
    pool.add(Config { name: "m1".into(), ..member_config(5) });
    pool.join(2, 0);
    pool.run(1);
    assert!(pool.notes.iter().any(|(at, note)| *at == 0 && matches!(note, Diagnostic::NameConflict { .. })));
}

/// Truncates encrypted and unencrypted packets at every length. A truncated packet is rejected and counted, unless the
/// cut removes only whole messages. It never decodes to a different message.
#[test]
fn truncated_packets_are_refused_and_counted() {
    for keys in [KeyRing::default(), KeyRing::new([Key::new(&[1; 16]).unwrap()])] {
        let mut pool = Pool::default();
        (0..2).for_each(|number| pool.add(Config { keys: keys.clone(), ..member_config(number) }));
        let mut body = Vec::new();
        let suspect = wire::Message::Suspect { name: "m1".into(), incarnation: 1, accuser: "m7".into() };
        wire::append_message(&mut body, &suspect.encode());
        let envelope = envelope::Envelope::new("lan.dc1", keys, true, true);
        let packet = envelope.seal(&body, &mut StdRng::seed_from_u64(1));
        pool.join(1, 0);
        pool.run(1);
        let header = packet.len() - body.len();
        for cut in (0..packet.len()).filter(|cut| *cut != header) {
            pool.inject(0, member_address(7), &packet[..cut]);
        }
        let counters = pool.members[0].counters();
        let refused = counters.malformed + counters.refused_key;
        assert_eq!(refused, packet.len() as u64 - u64::from(header < packet.len()), "{counters:?}");
        assert_eq!(pool.status_seen_by(1, 0), Some(Status::Alive));
        pool.inject(0, member_address(7), &packet);
        assert_eq!(pool.members[0].counters().suspicions, 1);
    }
}

/// Sends packets with a wrong key, and unencrypted packets, from many source ports.
#[test]
fn packets_with_a_wrong_key_or_no_encryption_are_counted_and_reported_only_once() {
    let key = |byte| KeyRing::new([Key::new(&[byte; 32]).unwrap()]);
    let mut pool = Pool::default();
    pool.add(Config { keys: key(1), ..member_config(0) });
    let mut body = Vec::new();
    wire::append_message(&mut body, &wire::Message::Nack { seq: 1 }.encode());
    for ring in [key(2), KeyRing::default()] {
        let packet = envelope::Envelope::new("lan.dc1", ring, true, true).seal(&body, &mut StdRng::seed_from_u64(1));
        for port in 1..=50 {
            pool.inject(0, ([192, 0, 2, 1], port).into(), &packet);
        }
    }
    let counters = pool.members[0].counters();
    assert_eq!((counters.refused_key, counters.refused_plain, pool.notes.len()), (50, 50, 2));
}

#[test]
fn failed_state_syncs_are_counted_and_reported_only_once() {
    let mut pool = Pool::with_joined_members(2);
    pool.silent.insert(1);
    pool.run(200);
    assert!(pool.members[0].counters().streams_failed >= 3, "{:?}", pool.members[0].counters());
    let reason = "connection refused".to_owned();
    assert_eq!(pool.notes, [(0, Diagnostic::ExchangeFailed { address: member_address(1), reason })]);
    assert_eq!(pool.status_seen_by(1, 0), Some(Status::Alive));
}

#[test]
fn without_a_key_only_private_and_known_addresses_are_admitted() {
    let address = "[2a00:1:2:3::1]:8301".parse().unwrap();
    let mut pool = Pool::default();
    pool.add(Config { address, ..member_config(0) });
    pool.join_via_addresses(0, &["11.0.0.1:8301".parse().unwrap()]);
    for (sender, expected) in [
        ("10.9.8.7", true),
        ("::ffff:192.168.1.1", true),
        ("100.64.0.9", true),
        ("169.254.1.1", true),
        ("127.0.0.1", true),
        ("fd00::1", true),
        ("fe80::1", true),
        ("2a00:1:2:3::99", true),
        ("11.0.0.1", true),
        ("::ffff:11.0.0.1", true),
        ("11.0.0.2", false),
        ("::ffff:11.0.0.2", false),
        ("2a00:1:2:4::1", false),
    ] {
        let before = pool.members[0].counters().refused_network;
        pool.inject(0, (sender.parse::<std::net::IpAddr>().unwrap(), 8301).into(), b"x");
        assert_eq!(pool.members[0].counters().refused_network == before, expected, "{sender}");
    }
}

#[test]
fn a_key_admits_a_public_address_to_gossip_but_does_not_make_it_trusted() {
    let keys = || KeyRing::new(Key::new(&[1; 32]).ok());
    let stranger = "11.0.0.2".parse().unwrap();
    for (config, expected) in [
        (Config { keys: keys(), ..member_config(0) }, (true, false)),
        (Config { keys: keys(), verify_incoming: false, ..member_config(0) }, (false, false)),
        (Config { accepts_any_address: true, ..member_config(0) }, (true, true)),
        (Config { allowed: vec![Cidr::parse("11.0.0.0/24").unwrap()], ..member_config(0) }, (true, true)),
        (
            Config {
                allowed: vec![Cidr::parse("12.0.0.0/24").unwrap()],
                accepts_any_address: true,
                ..member_config(0)
            },
            (false, false),
        ),
    ] {
        let mut pool = Pool::default();
        pool.add(config);
        assert_eq!((pool.members[0].admits_sender(stranger), pool.members[0].trusts_address(stranger)), expected);
    }
}

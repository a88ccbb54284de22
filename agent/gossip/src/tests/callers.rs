//! Tests which kinds of caller may send each message to port 8301. The expected results are in `tests/cases/ports.txt`.

use rand::SeedableRng;
use rand::rngs::StdRng;

use super::super::envelope::Envelope;
use super::super::wire::{KeyQuery, KeyResponse, Message, Request, StateSnapshot};
use super::super::*;
use super::pool::{Pool, member_address, member_config};

const PORT_ACCESS_TABLE: &str = include_str!("../../../../tests/cases/ports.txt");

/// The pool label and gossip keys of each kind of caller, in the column order of `ports.txt`: none, client, server,
/// other datacenter, peer.
const CALLER_CREDENTIALS: [(&str, &[u8]); 5] =
    [("lan.dc1", &[]), ("lan.dc1", &[1]), ("lan.dc1", &[1]), ("lan.dc2", &[1]), ("lan.dc1", &[2])];

#[test]
fn each_message_is_accepted_from_exactly_the_callers_listed_in_ports_txt() {
    let rows: Vec<Vec<&str>> = PORT_ACCESS_TABLE
        .lines()
        .filter_map(|line| Some(line.strip_prefix("8301")?.split_whitespace().collect()))
        .collect();
    let listed: Vec<&str> = rows.iter().map(|row| row[0]).collect();
    assert_eq!(listed, [enum_variant_names::<Message>("Datagram."), enum_variant_names::<Request>("Stream.")].concat());
    for row in rows {
        let results =
            CALLER_CREDENTIALS.map(|(label, keys)| if is_message_accepted(row[0], label, keys) { "yes" } else { "no" });
        assert_eq!(results, row[1..], "{}", row[0]);
    }
}

fn is_message_accepted(name: &str, label: &str, keys: &[u8]) -> bool {
    let ring = |keys: &[u8]| KeyRing::new(keys.iter().map(|byte| Key::new(&[*byte; 32]).unwrap()));
    let seal = |body: &[u8]| Envelope::new(label, ring(keys), true, true).seal(body, &mut StdRng::seed_from_u64(1));
    let input = match name.split_once('.').unwrap() {
        ("Stream", name) => Input::StreamRequest {
            request: RequestId(1),
            from: member_address(1),
            bytes: seal(&sample_request(name).encode()),
        },
        (_, name) => {
            let mut body = Vec::new();
            wire::append_message(&mut body, &sample_message(name).encode());
            Input::Datagram { from: member_address(1), bytes: seal(&body) }
        }
    };
    let mut pool = Pool::default();
    pool.add(Config { keys: ring(&[1]), ..member_config(0) });
    let outputs = pool.members[0].step(pool.now, input);
    let counters = pool.members[0].counters();
    assert_eq!(counters.malformed + counters.messages_skipped, 0, "{name} is well formed");
    let is_accepted = counters.refused_plain + counters.refused_label + counters.refused_key == 0;
    let has_effect = counters.datagrams_out > 0 || outputs.iter().any(|output| matches!(output, Output::Event(_)));
    assert!(is_accepted || !has_effect, "{name}: {outputs:?}");
    is_accepted
}

fn sample_message(kind: &str) -> Message {
    let name = "m0".into();
    let sender = "m1".into();
    let time = LamportTime(1);
    match kind {
        "Ping" => Message::Ping { seq: 1, target: name, source: sender },
        "Ack" => Message::Ack { seq: 1, coordinate: None },
        "IndirectPing" => Message::IndirectPing { seq: 1, target: name },
        "Nack" => Message::Nack { seq: 1 },
        "Alive" => Message::Alive { name: sender, incarnation: 1, revision: 1, profile: None },
        "Suspect" => Message::Suspect { name, incarnation: 1, accuser: sender },
        "Dead" => Message::Dead { name, incarnation: 1, accuser: sender },
        "Intent" => Message::Intent { name, time, leaves: true, prune: false },
        "UserEvent" => {
            let [node_filter, service_filter, tag_filter] = <[String; 3]>::default();
            let fired = UserEventContent {
                id: 1,
                name: "deploy".to_owned(),
                payload: Vec::new(),
                node_filter,
                service_filter,
                tag_filter,
            };
            Message::UserEvent(UserEvent { time, fired })
        }
        "KeyQuery" => Message::KeyQuery(KeyQuery {
            time,
            id: 1,
            origin: sender,
            answer_to: member_address(1),
            again: false,
            operation: KeyOperation::List,
        }),
        "KeyAnswer" => Message::KeyAnswer(KeyResponse { id: 1, name: sender, error: None, keys: Vec::new() }),
        other => panic!("add a sample of {other}"),
    }
}

fn sample_request(kind: &str) -> Request {
    let messages = vec![sample_message("UserEvent").encode()];
    match kind {
        "Exchange" => Request::Exchange(StateSnapshot { sender: "m1".into(), ..StateSnapshot::default() }),
        "Ping" => Request::Ping { target: "m0".into(), source: "m1".into(), messages },
        "Deliver" => Request::Deliver { messages },
        other => panic!("add a sample of {other}"),
    }
}

/// Returns the variant names of an enum, taken from serde's error message for an unknown variant.
fn enum_variant_names<'a, T: serde::Deserialize<'a>>(prefix: &str) -> Vec<String> {
    let error = serde_json::from_str::<T>("\"?\"").err().expect("no variant has this name").to_string();
    error.split('`').skip(3).step_by(2).map(|name| format!("{prefix}{name}")).collect()
}

//! Fuzzes gossip packets, stream requests and stream responses. Each input must be processed or rejected, and the local
//! member must stay alive with a valid coordinate.
#![no_main]

use std::net::SocketAddr;
use std::time::Duration;

use agent_core::Instant;
use agent_gossip::{CommandTicket, Config, DATAGRAM_BYTES_MAX, Gossip, Input, NodeId, Output, RequestId, Status};
use libfuzzer_sys::fuzz_target;
use rand::SeedableRng;
use rand::rngs::StdRng;

const ANSWER_DELAY_MAX: Duration = Duration::from_secs(5);

fn member_address(number: u8) -> SocketAddr {
    ([10, 0, 0, number], 8301).into()
}

fn new_gossip_member(number: u8) -> Gossip {
    let config = Config::lan(&format!("m{number}"), NodeId(number.into()), member_address(number), "l");
    Gossip::new(Instant::START, config, StdRng::seed_from_u64(number.into()))
}

fuzz_target!(|bytes: &[u8]| {
    let Some((kind, body)) = bytes.split_first() else { return };
    let bytes = [b"L\x01\x00\x01l", body].concat();
    let mut gossip = new_gossip_member(0);
    let others = [1, 2].map(|number| new_gossip_member(number).me().profile);
    gossip.assume_alive(Instant::START, &others);
    let from = member_address(1);
    let outputs = match kind % 3 {
        0 => gossip.step(Instant::START, Input::Datagram { from, bytes }),
        1 => {
            let request = RequestId(1);
            let mut outputs = gossip.step(Instant::START, Input::StreamRequest { request, from, bytes });
            let is_answer = |output: &Output| matches!(output, Output::Reply { .. } | Output::Close { .. });
            // Loop until the response appears. If a request claims the name of a known member, the response is delayed
            // until that member has been probed.
            while !outputs.iter().any(is_answer) {
                let (at, _) = gossip.next_timer_deadline().expect("an unanswered request has a timer");
                assert!(at.since_start() <= ANSWER_DELAY_MAX, "the request was not answered");
                outputs.extend(gossip.step(at, Input::Tick));
            }
            assert_eq!(outputs.iter().filter(|output| is_answer(output)).count(), 1);
            outputs
        }
        _ => {
            let join = Input::Join { ticket: CommandTicket(1), addresses: vec![from] };
            let stream = gossip.step(Instant::START, join).into_iter().find_map(|output| match output {
                Output::OpenStream { stream, .. } => Some(stream),
                _ => None,
            });
            let stream = stream.expect("a join opens a stream");
            gossip.step(Instant::START, Input::StreamReply { stream, bytes })
        }
    };
    outputs.iter().for_each(assert_datagram_fits);
    for _ in 0..20 {
        let Some((at, _)) = gossip.next_timer_deadline() else { break };
        gossip.step(at, Input::Tick).iter().for_each(assert_datagram_fits);
    }
    assert_eq!(gossip.me().status, Status::Alive);
    assert!(gossip.coordinate().is_valid());
});

fn assert_datagram_fits(output: &Output) {
    if let Output::Datagram { bytes, .. } = output {
        assert!(bytes.len() <= DATAGRAM_BYTES_MAX);
    }
}

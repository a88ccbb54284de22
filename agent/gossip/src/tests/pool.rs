//! A small simulated pool with 1 ms of network latency, stepped manually.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;

use rand::SeedableRng;
use rand::rngs::StdRng;

use super::super::*;
use agent_compat::time::Instant;

const LATENCY: Duration = Duration::from_millis(1);

enum InFlightDelivery {
    Datagram { from: SocketAddr, bytes: Vec<u8> },
    Request { from: usize, stream: StreamId, bytes: Vec<u8> },
    Answer { stream: StreamId, bytes: Vec<u8> },
    Failed { stream: StreamId },
}

/// The members, the packets in flight between them, and their outputs.
#[derive(Default)]
pub(super) struct Pool {
    pub(super) members: Vec<Gossip>,
    pub(super) now: Instant,
    under_way: BTreeMap<(Instant, u64), (usize, InFlightDelivery)>,
    sent: u64,
    waiting: BTreeMap<RequestId, (usize, StreamId)>,
    /// Members that neither send nor receive.
    pub(super) dead: BTreeSet<usize>,
    /// Members whose datagrams are dropped in both directions.
    pub(super) blocked: BTreeSet<usize>,
    /// Members that accept streams but never respond.
    pub(super) silent: BTreeSet<usize>,
    /// The additional delay of everything that is sent to a member.
    pub(super) delays: BTreeMap<usize, Duration>,
    /// Additional addresses at which members are reachable.
    pub(super) also_at: BTreeMap<SocketAddr, usize>,
    /// Every datagram sent so far: recipient, source address and bytes.
    pub(super) heard: Vec<(usize, SocketAddr, Vec<u8>)>,
    pub(super) events: Vec<(usize, Event)>,
    pub(super) notes: Vec<(usize, Diagnostic)>,
}

/// The address of a member.
pub(super) fn member_address(number: usize) -> SocketAddr {
    ([10, 0, 0, number as u8 + 1], 8301).into()
}

/// The configuration of a member.
pub(super) fn member_config(number: usize) -> Config {
    let id = NodeId(1000 + number as u128);
    Config { incarnation: 1, ..Config::lan(&format!("m{number}"), id, member_address(number), "lan.dc1") }
}

impl Pool {
    /// Creates a pool of `count` members that have all joined through the first member.
    pub(super) fn with_joined_members(count: usize) -> Pool {
        let mut pool = Pool::default();
        (0..count).for_each(|number| pool.add(member_config(number)));
        (1..count).for_each(|number| pool.join(number, 0));
        pool.run(10);
        pool
    }

    pub(super) fn add(&mut self, config: Config) {
        let rng = StdRng::seed_from_u64(self.members.len() as u64);
        self.members.push(Gossip::new(self.now, config, rng));
    }

    pub(super) fn join(&mut self, number: usize, through: usize) {
        self.join_via_addresses(number, &[member_address(through)]);
    }

    pub(super) fn join_via_addresses(&mut self, number: usize, addresses: &[SocketAddr]) {
        self.step(number, Input::Join { ticket: CommandTicket(1), addresses: addresses.to_vec() });
    }

    pub(super) fn step(&mut self, number: usize, input: Input) {
        let outputs = self.members[number].step(self.now, input);
        outputs.into_iter().for_each(|output| self.perform_output(number, output));
    }

    pub(super) fn run(&mut self, seconds: u64) {
        self.run_for(Duration::from_secs(seconds));
    }

    pub(super) fn run_for(&mut self, time: Duration) {
        let end = self.now + time;
        while let Some(at) = self.next_event_time().filter(|at| *at <= end) {
            self.now = at;
            self.deliver_due_packets();
            for number in 0..self.members.len() {
                let is_due = self.members[number].next_timer_deadline().is_some_and(|(due, _)| due <= at);
                if is_due && !self.dead.contains(&number) {
                    self.step(number, Input::Tick);
                }
            }
        }
        self.now = end;
    }

    /// Runs for at most `seconds` until a condition holds, and returns the elapsed time.
    pub(super) fn run_until(&mut self, seconds: u64, holds: impl Fn(&Pool) -> bool) -> Option<Duration> {
        let start = self.now;
        for _ in 0..seconds * 100 {
            if holds(self) {
                return Some(self.now.saturating_since(start));
            }
            self.run_for(Duration::from_millis(10));
        }
        None
    }

    /// Returns the status of member `of` as seen by member `at`.
    pub(super) fn status_seen_by(&self, of: usize, at: usize) -> Option<Status> {
        self.members[at].member(&format!("m{of}")).map(|member| member.status)
    }

    /// Whether all other running members see member `of` with this status.
    pub(super) fn all_peers_report_status(&self, of: usize, status: Status) -> bool {
        let others = (0..self.members.len()).filter(|at| *at != of && !self.dead.contains(at));
        others.into_iter().all(|at| self.status_seen_by(of, at) == Some(status))
    }

    /// Delivers a raw datagram from any address.
    pub(super) fn inject(&mut self, to: usize, from: SocketAddr, bytes: &[u8]) {
        self.step(to, Input::Datagram { from, bytes: bytes.to_vec() });
    }

    /// Delivers a message as if member `from` had sent it.
    pub(super) fn inject_message(&mut self, to: usize, from: usize, message: &wire::Message) {
        let mut packet = b"L\x01\x00\x07lan.dc1".to_vec();
        wire::append_message(&mut packet, &message.encode());
        self.inject(to, member_address(from), &packet);
    }

    pub(super) fn count_events(&self, number: usize, wanted: impl Fn(&Event) -> bool) -> usize {
        self.events.iter().filter(|(at, event)| *at == number && wanted(event)).count()
    }

    fn next_event_time(&self) -> Option<Instant> {
        let living = (0..self.members.len()).filter(|number| !self.dead.contains(number));
        let due = living.filter_map(|number| self.members[number].next_timer_deadline()).map(|(at, _)| at).min();
        let arrives = self.under_way.first_key_value().map(|((at, _), _)| *at);
        due.into_iter().chain(arrives).min().map(|at| at.max(self.now))
    }

    fn deliver_due_packets(&mut self) {
        while let Some(entry) = self.under_way.first_entry().filter(|entry| entry.key().0 <= self.now) {
            let (to, delivery) = entry.remove();
            if self.dead.contains(&to) {
                continue;
            }
            match delivery {
                InFlightDelivery::Datagram { from, bytes } => self.step(to, Input::Datagram { from, bytes }),
                InFlightDelivery::Request { from, stream, bytes } => {
                    let request = RequestId(self.sent);
                    self.waiting.insert(request, (from, stream));
                    // Each stream has its own source port.
                    let port = 40_000 + self.sent as u16 % 20_000;
                    let from = ([10, 0, 0, from as u8 + 1], port).into();
                    self.step(to, Input::StreamRequest { request, from, bytes });
                }
                InFlightDelivery::Answer { stream, bytes } => self.step(to, Input::StreamReply { stream, bytes }),
                InFlightDelivery::Failed { stream } => {
                    self.step(to, Input::StreamFailed { stream, reason: "connection refused".to_owned() });
                }
            }
        }
    }

    fn perform_output(&mut self, number: usize, output: Output) {
        match output {
            Output::Datagram { to, bytes } => {
                assert!(bytes.len() <= DATAGRAM_BYTES_MAX, "{} bytes", bytes.len());
                let Some(to) = self.member_number_at(to) else { return };
                self.heard.push((to, member_address(number), bytes.clone()));
                if !self.blocked.contains(&number) && !self.blocked.contains(&to) {
                    self.send(to, InFlightDelivery::Datagram { from: member_address(number), bytes });
                }
            }
            Output::OpenStream { stream, to, bytes, timeout: _ } => {
                let bytes = body_of(&bytes, RESPONSE_FRAME_BYTES_MAX);
                match self.member_number_at(to).filter(|to| !self.dead.contains(to) && !self.silent.contains(to)) {
                    Some(to) => self.send(to, InFlightDelivery::Request { from: number, stream, bytes }),
                    None => self.send(number, InFlightDelivery::Failed { stream }),
                }
            }
            Output::Reply { request, bytes } => {
                let (to, stream) = self.waiting.remove(&request).expect("answered once");
                self.send(to, InFlightDelivery::Answer { stream, bytes: body_of(&bytes, RESPONSE_FRAME_BYTES_MAX) });
            }
            Output::Close { request } => {
                let (to, stream) = self.waiting.remove(&request).expect("answered once");
                self.send(to, InFlightDelivery::Failed { stream });
            }
            Output::Event(event) => self.events.push((number, event)),
            Output::Note(note) => self.notes.push((number, note)),
            Output::RepeatedNote(_) => {}
        }
    }

    fn send(&mut self, to: usize, delivery: InFlightDelivery) {
        self.sent += 1;
        self.under_way.insert(
            (self.now + LATENCY + self.delays.get(&to).copied().unwrap_or_default(), self.sent),
            (to, delivery),
        );
    }

    /// Returns the newest member with this address, since a restarted agent takes the address over.
    fn member_number_at(&self, to: SocketAddr) -> Option<usize> {
        let theirs = |number: &usize| self.members[*number].me().profile.address == to;
        self.also_at.get(&to).copied().or_else(|| (0..self.members.len()).rev().find(theirs))
    }
}

/// Strips the frame header, as the driver does.
pub(super) fn body_of(frame: &[u8], bytes_max: usize) -> Vec<u8> {
    let (header, body) = frame.split_first_chunk::<FRAME_HEADER_BYTES>().unwrap();
    assert_eq!(frame_length(*header, bytes_max), Ok(body.len()));
    body.to_vec()
}

//! The simulated pool: its members, in-flight messages and recorded events.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, BinaryHeap};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use agent_core::Instant;
use agent_gossip::{
    Config, Diagnostic, Event, FRAME_HEADER_BYTES, Gossip, Input, MemberProfile, NodeId, Output,
    RESPONSE_FRAME_BYTES_MAX, RequestId, Status, StreamId, Tags, frame_length,
};
use rand::SeedableRng;
use rand::rngs::StdRng;

use super::NetworkConditions;

/// A message or timer event for one member.
#[derive(Debug)]
enum MemberInput {
    Wake,
    Datagram { from: SocketAddr, bytes: Vec<u8> },
    Request { from: usize, stream: StreamId, bytes: Vec<u8> },
    Answer { stream: StreamId, bytes: Vec<u8> },
    Failed { stream: StreamId },
}

/// A pool under simulation.
pub struct World {
    members: Vec<Gossip>,
    down: BTreeSet<usize>,
    /// Virtual time.
    pub now: Instant,
    /// The network conditions.
    pub weather: NetworkConditions,
    queue: BinaryHeap<Reverse<(Instant, u64, usize)>>,
    arrivals: BTreeMap<u64, MemberInput>,
    next: u64,
    /// The time of each member's next scheduled wake-up.
    wakes: Vec<Option<Instant>>,
    requests: BTreeMap<RequestId, (usize, StreamId)>,
    /// The response deadline of each open stream, keyed by the member that opened the stream and the stream ID.
    streams: BTreeMap<(usize, StreamId), Instant>,
    events: Vec<(Instant, usize, Event)>,
    notes: Vec<(usize, Diagnostic)>,
    digest: u64,
    steps: u64,
}

/// The address of a member.
pub fn member_address(number: usize) -> SocketAddr {
    let [_, _, high, low] = (number as u32).to_be_bytes();
    ([10, 0, high, low], 8301).into()
}

/// The configuration of a member.
pub fn member_config(number: usize) -> Config {
    let id = NodeId(1 + number as u128);
    Config::lan(&format!("m{number:05}"), id, member_address(number), "lan.dc1")
}

impl World {
    /// Creates an empty pool.
    pub fn new(weather: NetworkConditions) -> World {
        World {
            members: Vec::new(),
            down: BTreeSet::new(),
            now: Instant::START,
            weather,
            queue: BinaryHeap::new(),
            arrivals: BTreeMap::new(),
            next: 0,
            wakes: Vec::new(),
            requests: BTreeMap::new(),
            streams: BTreeMap::new(),
            events: Vec::new(),
            notes: Vec::new(),
            digest: 0xcbf2_9ce4_8422_2325,
            steps: 0,
        }
    }

    /// Creates a pool of `count` members that already know each other.
    pub fn new_converged(count: usize, weather: NetworkConditions) -> World {
        World::new_converged_with_config(count, weather, member_config)
    }

    /// Creates a pool of `count` members that already know each other, with a custom configuration for each member.
    pub fn new_converged_with_config(
        count: usize,
        weather: NetworkConditions,
        config: impl Fn(usize) -> Config,
    ) -> World {
        let mut world = World::new(weather);
        (0..count).for_each(|number| world.add_member(config(number)));
        let profiles: Vec<Arc<MemberProfile>> = world.members.iter().map(|member| member.me().profile).collect();
        for number in 0..count {
            world.members[number].assume_alive(Instant::START, &profiles);
            world.schedule_next_wakeup(number);
        }
        world
    }

    /// Adds a member that has not joined the pool.
    pub fn add_member(&mut self, config: Config) {
        let rng = StdRng::seed_from_u64(0x5eed ^ self.members.len() as u64);
        self.members.push(Gossip::new(self.now, config, rng));
        self.wakes.push(None);
    }

    /// Returns a member's gossip state.
    pub fn member(&self, number: usize) -> &Gossip {
        &self.members[number]
    }

    /// Returns the members that were not killed.
    pub fn running_members(&self) -> impl Iterator<Item = usize> {
        (0..self.members.len()).filter(|number| !self.down.contains(number))
    }

    /// Kills a member without a graceful leave.
    pub fn kill(&mut self, number: usize) {
        self.down.insert(number);
    }

    /// Feeds an input to a member at the current time.
    pub fn feed_input(&mut self, number: usize, input: Input) {
        self.step(number, input);
    }

    /// Runs the simulation for `time`.
    pub fn run(&mut self, time: Duration) {
        let end = self.now + time;
        while let Some(Reverse((at, _, _))) = self.queue.peek()
            && *at <= end
        {
            self.process_next_event();
        }
        self.now = end;
    }

    /// Runs until `holds` is true for at least the fraction `share` of the running members. Returns the elapsed time,
    /// or `None` on timeout.
    pub fn run_until(&mut self, share: f64, time_max: Duration, holds: impl Fn(&Gossip) -> bool) -> Option<Duration> {
        const POLL_INTERVAL: Duration = Duration::from_millis(20);
        let start = self.now;
        while self.now.saturating_since(start) < time_max {
            let up = self.running_members().count();
            let count = self.running_members().filter(|number| holds(&self.members[*number])).count();
            if count as f64 >= share * up as f64 {
                return Some(self.now.saturating_since(start));
            }
            self.run(POLL_INTERVAL);
        }
        None
    }

    /// Returns the live members that were marked as failed since `since`, and the number of such events.
    pub fn false_positives_since(&self, since: Instant) -> (BTreeSet<usize>, usize) {
        let mut accused = BTreeSet::new();
        let mut opinions = 0;
        for (at, _, event) in &self.events {
            if let Event::MemberFailed(member) = event
                && *at >= since
            {
                let number = self.member_number_at(member.profile.address);
                if let Some(number) = number.filter(|number| !self.down.contains(number)) {
                    accused.insert(number);
                    opinions += 1;
                }
            }
        }
        (accused, opinions)
    }

    /// Returns the status of member `of` as seen by member `at`.
    pub fn status_as_seen_by(&self, of: usize, at: usize) -> Option<Status> {
        let profile = self.members[of].me().profile;
        self.members[at].member(&profile.name).map(|member| member.status)
    }

    /// Returns the events that a member has emitted.
    pub fn events_of(&self, number: usize) -> impl Iterator<Item = &Event> {
        self.events.iter().filter(move |(_, at, _)| *at == number).map(|(_, _, event)| event)
    }

    /// Returns the diagnostics that the members have reported, each with the member's number.
    pub fn diagnostics(&self) -> &[(usize, Diagnostic)] {
        &self.notes
    }

    /// Returns a digest of the run, and the number of inputs processed.
    pub fn digest_and_input_count(&self) -> (u64, u64) {
        (self.digest, self.steps)
    }

    fn process_next_event(&mut self) {
        let Some(Reverse((at, id, member))) = self.queue.pop() else { return };
        self.now = at;
        let Some(arrival) = self.arrivals.remove(&id) else { return };
        let is_stale = matches!(arrival, MemberInput::Wake) && self.wakes[member] != Some(at);
        if self.down.contains(&member) || is_stale {
            return;
        }
        let awake = self.weather.next_runnable_at(member, at);
        if awake > at {
            if matches!(arrival, MemberInput::Wake) {
                self.wakes[member] = Some(awake);
            }
            return self.schedule_arrival(awake, member, arrival);
        }
        match arrival {
            MemberInput::Wake => {
                self.wakes[member] = None;
                self.step(member, Input::Tick);
            }
            MemberInput::Datagram { from, bytes } => self.step(member, Input::Datagram { from, bytes }),
            MemberInput::Request { from, stream, bytes } => {
                let request = RequestId(id);
                self.requests.insert(request, (from, stream));
                let from = SocketAddr::new(member_address(from).ip(), 40_000);
                self.step(member, Input::StreamRequest { request, from, bytes });
            }
            MemberInput::Answer { stream, bytes } => self.step(member, Input::StreamReply { stream, bytes }),
            MemberInput::Failed { stream } => {
                self.step(member, Input::StreamFailed { stream, reason: "connection refused".to_owned() });
            }
        }
    }

    fn step(&mut self, number: usize, input: Input) {
        self.steps += 1;
        let outputs = self.members[number].step(self.now, input);
        self.add_to_digest(number as u64, self.now.since_start().as_nanos() as u64);
        outputs.into_iter().for_each(|output| self.handle_output(number, output));
        self.schedule_next_wakeup(number);
    }

    fn handle_output(&mut self, number: usize, output: Output) {
        match output {
            Output::Datagram { to, bytes } => {
                self.add_to_digest(1, bytes.len() as u64);
                let Some(to) = self.member_number_at(to) else { return };
                if !self.weather.loses_datagram(number, to) {
                    let from = self.members[number].me().profile.address;
                    self.send(to, MemberInput::Datagram { from, bytes });
                }
            }
            Output::OpenStream { stream, to, bytes, timeout } => {
                self.add_to_digest(2, bytes.len() as u64);
                match self
                    .member_number_at(to)
                    .filter(|to| !self.down.contains(to) && self.weather.are_connected(number, *to))
                {
                    Some(to) => {
                        self.streams.insert((number, stream), self.now + timeout);
                        let request = MemberInput::Request { from: number, stream, bytes: body_of(&bytes) };
                        self.send_stream_message((number, stream), to, request, true);
                    }
                    None => self.send(number, MemberInput::Failed { stream }),
                }
            }
            Output::Reply { request, bytes } => {
                if let Some((to, stream)) = self.requests.remove(&request) {
                    let answer = MemberInput::Answer { stream, bytes: body_of(&bytes) };
                    self.send_stream_message((to, stream), to, answer, false);
                }
            }
            Output::Close { request } => {
                if let Some((to, stream)) = self.requests.remove(&request) {
                    self.streams.remove(&(to, stream));
                    self.send(to, MemberInput::Failed { stream });
                }
            }
            Output::Event(event) => {
                self.add_to_digest(3, self.events.len() as u64);
                self.events.push((self.now, number, event));
            }
            Output::Note(note) => self.notes.push((number, note)),
            Output::RepeatedNote(_) => {}
        }
    }

    fn send(&mut self, to: usize, arrival: MemberInput) {
        let at = self.now + self.weather.latency(to);
        self.schedule_arrival(at, to, arrival);
    }

    /// Sends a stream message, unless the stream would time out before the message arrives.
    fn send_stream_message(&mut self, opened: (usize, StreamId), to: usize, arrival: MemberInput, connects: bool) {
        let Some(deadline) = self.streams.get(&opened).copied() else { return };
        let at = self.now + self.weather.retransmission_delay(connects) + self.weather.latency(to);
        let is_late = at > deadline;
        if is_late || !connects {
            self.streams.remove(&opened);
        }
        if is_late {
            let (opener, stream) = opened;
            return self.schedule_arrival(deadline, opener, MemberInput::Failed { stream });
        }
        self.schedule_arrival(at, to, arrival);
    }

    fn schedule_arrival(&mut self, at: Instant, member: usize, arrival: MemberInput) {
        self.next += 1;
        self.arrivals.insert(self.next, arrival);
        self.queue.push(Reverse((at, self.next, member)));
    }

    fn schedule_next_wakeup(&mut self, number: usize) {
        let due = self.members[number].next_timer_deadline().map(|(at, _)| at.max(self.now));
        if due != self.wakes[number] {
            self.wakes[number] = due;
            if let Some(at) = due {
                self.schedule_arrival(at, number, MemberInput::Wake);
            }
        }
    }

    fn member_number_at(&self, address: SocketAddr) -> Option<usize> {
        let SocketAddr::V4(address) = address else { return None };
        let [_, _, high, low] = address.ip().octets();
        let number = usize::from(u16::from_be_bytes([high, low]));
        (number < self.members.len()).then_some(number)
    }

    /// Adds an event to the FNV-1a digest.
    fn add_to_digest(&mut self, kind: u64, what: u64) {
        for word in [kind, what] {
            self.digest = (self.digest ^ word).wrapping_mul(0x0100_0000_01b3);
        }
    }
}

/// Returns gossip tags whose only entry is `build` = `value`. Tests change `value` to tell a member's new tags from its
/// old ones.
pub fn build_tags(value: &str) -> Tags {
    Tags::new([("build".to_owned(), value.to_owned())].into()).expect("a short tag is within bounds")
}

/// Returns the body of a frame, as the I/O loop would read it.
fn body_of(frame: &[u8]) -> Vec<u8> {
    let (header, body) = frame.split_first_chunk::<FRAME_HEADER_BYTES>().expect("every frame has a header");
    assert_eq!(frame_length(*header, RESPONSE_FRAME_BYTES_MAX), Ok(body.len()));
    body.to_vec()
}

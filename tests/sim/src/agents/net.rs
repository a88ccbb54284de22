//! The simulated network: hosts, partitions and in-flight traffic.
//!
//! One network carries all traffic, so a partition affects gossip, Raft and requests alike. Datagrams can be delayed,
//! lost, duplicated and reordered. Stream bytes ([`super::streams`]) are delayed but ordered; they stall during a
//! partition, and the stream breaks if the partition lasts. The network does not interpret payloads.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::Waker;

use tokio::sync::{mpsc, oneshot};

use super::clock::Clock;
use super::nat::Nats;
use super::slow_links::{LinkConditions, SlowLinks};
use super::streams::{Connection, SimStream};
use crate::environment::SimRandom;
use crate::trace::Trace;

/// The timeout for an unanswered connection attempt, in microseconds.
const DIAL_TIMEOUT_US: u64 = 3_000_000;

/// The retry interval for traffic blocked by a partition, in microseconds.
const PARTITION_RETRY_INTERVAL_US: u64 = 100_000;

/// The extra delay of a lost and retransmitted stream segment, in microseconds.
const RETRANSMIT_DELAY_US: u64 = 200_000;

/// The first ephemeral port.
const FIRST_EPHEMERAL_PORT: u16 = 20_000;

/// The minimum and maximum time that a stream survives a partition before the stream breaks, in microseconds.
const STALL_TIMEOUT_US: (u64, u64) = (1_000_000, 5_000_000);

/// Network conditions: latency, loss and duplication.
#[derive(Clone, Copy, Debug)]
pub struct NetworkConditions {
    /// The minimum one-way delay, in microseconds.
    pub delay_us_min: u64,
    /// The maximum one-way delay outside spikes, in microseconds.
    pub delay_us_max: u64,
    /// The probability of a delay spike of 20 to 80 ms, per 1,000.
    pub spikes: u64,
    /// The probability that a datagram or stream segment is lost, per 1,000.
    pub lost: u64,
    /// The probability that a datagram is duplicated, per 1,000.
    pub twice: u64,
}

impl NetworkConditions {
    /// A reliable network within one rack.
    pub const RELIABLE: NetworkConditions =
        NetworkConditions { delay_us_min: 100, delay_us_max: 1_000, spikes: 0, lost: 0, twice: 0 };
    /// A slow and lossy network.
    pub const LOSSY: NetworkConditions =
        NetworkConditions { delay_us_min: 300, delay_us_max: 8_000, spikes: 20, lost: 20, twice: 20 };
}

/// An incoming connection and its peer address.
pub(super) type IncomingConnection = (SimStream, SocketAddr);

/// A datagram and its source address.
pub(super) type Datagram = (Vec<u8>, SocketAddr);

/// A scheduled network event.
pub(super) enum Event {
    Letter {
        from: SocketAddr,
        to: SocketAddr,
        bytes: Vec<u8>,
    },
    Dial(Dial),
    /// The next segment of a stream arrives. `to` is the index of the receiving end of the connection.
    Piece {
        connection: u64,
        to: usize,
    },
    /// The host's kernel resets a connection of a process that has died.
    Reset {
        connection: u64,
        to: usize,
    },
}

pub(super) struct Dial {
    from: SocketAddr,
    to: SocketAddr,
    since: u64,
    answer: oneshot::Sender<io::Result<SimStream>>,
}

/// Actions that are deferred until the network's lock is released. An action may wake a task or drop a value, and
/// either can call back into the network.
#[derive(Default)]
pub(super) struct DeferredActions {
    pub wake: Vec<Waker>,
    accept: Option<(mpsc::Sender<IncomingConnection>, IncomingConnection)>,
    answer: Option<(oneshot::Sender<io::Result<SimStream>>, io::Result<SimStream>)>,
    letter: Option<(mpsc::Sender<Datagram>, Datagram)>,
    over: Option<Connection>,
}

impl DeferredActions {
    pub(super) fn perform(self) {
        let DeferredActions { wake, accept, answer, letter, over } = self;
        if let Some((listener, stream)) = accept {
            // A listener with a full backlog drops the connection, as a kernel does.
            let _ = listener.try_send(stream);
        }
        if let Some((answer, stream)) = answer {
            // If the dialer has given up, the stream is dropped.
            let _ = answer.send(stream);
        }
        if let Some((socket, letter)) = letter {
            // A full socket drops the datagram.
            let _ = socket.try_send(letter);
        }
        wake.into_iter().for_each(Waker::wake);
        drop(over);
    }
}

/// The simulated network. Cheap to clone.
#[derive(Clone)]
pub struct Net {
    pub(super) clock: Clock,
    random: SimRandom,
    trace: Trace,
    inner: Arc<Mutex<Inner>>,
}

pub(super) struct Inner {
    weather: NetworkConditions,
    pub(super) patience_us: (u64, u64),
    /// Whether [`Net::forbid_reconnects`] has been called, which injects a bug that prevents WAN reconnections.
    pub(super) forbids_reconnects: bool,
    /// The blocked directions, as (from, to).
    cut: BTreeSet<(IpAddr, IpAddr)>,
    pub(super) has_jumbo_frames: bool,
    /// The host from and to which large segments of streams vanish.
    pub(super) mtu_black_hole: Option<IpAddr>,
    pub(super) nats: Nats,
    pub(super) slow_links: SlowLinks,
    /// The hosts that are up, each with the number of its current boot.
    pub(super) up: BTreeMap<IpAddr, u64>,
    /// The addresses of host names.
    pub(super) names: BTreeMap<String, Vec<IpAddr>>,
    pub(super) events: BTreeMap<(u64, u64), Event>,
    numbers: u64,
    pub(super) listeners: BTreeMap<SocketAddr, mpsc::Sender<IncomingConnection>>,
    pub(super) sockets: BTreeMap<SocketAddr, mpsc::Sender<Datagram>>,
    pub(super) connections: BTreeMap<u64, Connection>,
}

impl Inner {
    fn next_sequence_number(&mut self) -> u64 {
        self.numbers += 1;
        self.numbers
    }

    fn schedule_event(&mut self, us: u64, event: Event) {
        let number = self.next_sequence_number();
        self.events.insert((us, number), event);
    }

    fn is_cut(&self, from: IpAddr, to: IpAddr) -> bool {
        self.cut.contains(&(from, to))
    }

    fn boot_number(&self, host: IpAddr) -> Option<u64> {
        self.up.get(&host).copied()
    }
}

impl Net {
    /// Creates a reliable network with no hosts.
    pub fn new(clock: &Clock, random: &SimRandom, trace: &Trace) -> Self {
        agent_tls::signature_length::fix_signature_length();
        let inner = Inner {
            weather: NetworkConditions::RELIABLE,
            patience_us: STALL_TIMEOUT_US,
            forbids_reconnects: false,
            has_jumbo_frames: true,
            mtu_black_hole: None,
            cut: BTreeSet::new(),
            nats: Nats::default(),
            slow_links: SlowLinks::default(),
            up: BTreeMap::new(),
            names: BTreeMap::new(),
            events: BTreeMap::new(),
            numbers: 0,
            listeners: BTreeMap::new(),
            sockets: BTreeMap::new(),
            connections: BTreeMap::new(),
        };
        let inner = Arc::new(Mutex::new(inner));
        Net { clock: clock.clone(), random: random.clone(), trace: trace.clone(), inner }
    }

    pub(super) fn inner(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Sets the network conditions for all subsequent traffic.
    pub fn set_conditions(&self, weather: NetworkConditions) {
        self.inner().weather = weather;
    }

    /// Sends all traffic between two groups of hosts over one link, instead of any earlier one. [`Net::heal`] keeps it.
    pub fn set_link(&self, left: &[IpAddr], right: &[IpAddr], conditions: LinkConditions) {
        self.inner().slow_links.connect(left, right, conditions);
    }

    /// Drops the large stream segments from and to `host`. Such a segment holds up its stream for good.
    pub fn set_mtu_black_hole(&self, host: IpAddr) {
        self.inner().mtu_black_hole = Some(host);
    }

    /// Blocks exactly those directions for which `is_cut` returns true.
    pub fn set_partitions(&self, hosts: &[IpAddr], is_cut: impl Fn(IpAddr, IpAddr) -> bool) {
        let pairs = hosts.iter().flat_map(|from| hosts.iter().map(move |to| (*from, *to)));
        self.inner().cut = pairs.filter(|(from, to)| from != to && is_cut(*from, *to)).collect();
    }

    /// Removes all partitions and restores reliable conditions.
    pub fn heal(&self) {
        let mut inner = self.inner();
        inner.cut.clear();
        inner.weather = NetworkConditions::RELIABLE;
    }

    /// Marks a host as up.
    pub fn boot(&self, host: IpAddr) {
        let mut inner = self.inner();
        let life = inner.next_sequence_number();
        inner.up.insert(host, life);
    }

    /// Marks a host as down. If only the process died, the host's kernel resets the process's connections. After a
    /// power failure, peers get no reset until the host is up again.
    pub fn crash(&self, host: IpAddr, power_failed: bool) {
        let late = self.random_latency_us();
        let mut inner = self.inner();
        inner.up.remove(&host);
        inner.listeners.retain(|address, _| address.ip() != host);
        inner.sockets.retain(|address, _| address.ip() != host);
        let mut resets = Vec::new();
        for (number, connection) in &mut inner.connections {
            for (side, end) in connection.ends.iter_mut().enumerate() {
                if end.host == host && !end.is_gone {
                    end.is_gone = true;
                    resets.push(Event::Reset { connection: *number, to: 1 - side });
                }
            }
        }
        if !power_failed {
            let at = self.clock.elapsed_us() + late;
            resets.into_iter().for_each(|reset| inner.schedule_event(at, reset));
        }
    }

    fn random_latency_us(&self) -> u64 {
        let weather = self.inner().weather;
        match self.random.chance_per_mille(weather.spikes) {
            true => 20_000 + self.random.below(60_000),
            false => weather.delay_us_min + self.random.below(weather.delay_us_max - weather.delay_us_min + 1),
        }
    }

    /// Processes all events that are due.
    pub fn deliver_due_events(&self) {
        loop {
            let (event, number) = {
                let mut inner = self.inner();
                let Some(first) = inner.events.first_entry().filter(|first| first.key().0 <= self.clock.elapsed_us())
                else {
                    return;
                };
                let number = first.key().1;
                (first.remove(), number)
            };
            self.trace.add_to_hash(self.clock.elapsed_us() ^ (number << 40));
            match event {
                Event::Letter { from, to, bytes } => self.deliver_datagram(from, to, bytes),
                Event::Dial(dial) => self.deliver_dial(dial),
                Event::Piece { connection, to } => self.deliver_segment(connection, to),
                Event::Reset { connection, to } => {
                    let effects = {
                        let mut inner = self.inner();
                        let way =
                            inner.connections.get(&connection).map(|open| (open.ends[1 - to].host, open.ends[to].host));
                        match way.filter(|(from, to)| !inner.is_cut(*from, *to)) {
                            Some(_) => break_connection(&mut inner, connection),
                            None => DeferredActions::default(),
                        }
                    };
                    effects.perform();
                }
            }
        }
    }

    /// Sends a datagram.
    pub(super) fn send_datagram(&self, from: SocketAddr, to: SocketAddr, bytes: &[u8]) {
        self.trace.add_to_hash(bytes.len() as u64);
        self.send_datagram_untraced(from, to, bytes);
    }

    /// Sends a datagram without recording it in the trace. Use this when the length varies between runs of the same
    /// seed.
    pub(super) fn send_datagram_untraced(&self, from: SocketAddr, to: SocketAddr, bytes: &[u8]) {
        let weather = self.inner().weather;
        let copies = match (self.random.chance_per_mille(weather.lost), self.random.chance_per_mille(weather.twice)) {
            (true, _) => 0,
            (false, true) => 2,
            (false, false) => 1,
        };
        for _ in 0..copies {
            let at = self.clock.elapsed_us() + self.random_latency_us();
            let mut inner = self.inner();
            let receiver = inner.nats.host_ip_behind_nat(to.ip());
            let delay = match inner.slow_links.between(from.ip(), receiver) {
                Some(link) => link.send_datagram(self.clock.elapsed_us(), bytes.len(), &self.random),
                None => Some(0),
            };
            if let Some(delay) = delay {
                inner.schedule_event(at + delay, Event::Letter { from, to, bytes: bytes.to_vec() });
            }
        }
    }

    fn deliver_datagram(&self, from: SocketAddr, to: SocketAddr, bytes: Vec<u8>) {
        let mut inner = self.inner();
        if inner.is_cut(from.ip(), inner.nats.host_ip_behind_nat(to.ip())) {
            return;
        }
        let Some((from, to)) = inner.nats.translate(from, to, &bytes, self.clock.elapsed_us()) else { return };
        let letter = inner.sockets.get(&to).cloned().map(|socket| (socket, (bytes, from)));
        drop(inner);
        DeferredActions { letter, ..DeferredActions::default() }.perform();
    }

    /// Opens a stream from a host.
    pub(super) fn dial(&self, from: IpAddr, to: SocketAddr) -> oneshot::Receiver<io::Result<SimStream>> {
        let (answer, answered) = oneshot::channel();
        let there_and_back = self.random_latency_us() + self.random_latency_us();
        let there_and_back =
            there_and_back + self.link_delay_us(from, to.ip(), 0) + self.link_delay_us(to.ip(), from, 0);
        let mut inner = self.inner();
        let port = FIRST_EPHEMERAL_PORT + u16::try_from(inner.next_sequence_number() % 40_000).expect("below 40,000");
        let since = self.clock.elapsed_us();
        let from = SocketAddr::new(from, port);
        inner.schedule_event(since + there_and_back, Event::Dial(Dial { from, to, since, answer }));
        answered
    }

    fn deliver_dial(&self, dial: Dial) {
        if dial.answer.is_closed() {
            return;
        }
        let now = self.clock.elapsed_us();
        let mut inner = self.inner();
        let from = dial.from.ip();
        let to = dial.to.ip();
        let lives = inner.boot_number(from).zip(inner.boot_number(to)).filter(|_| !inner.nats.is_behind_nat(to, from));
        let Some((of_caller, of_called)) = lives.filter(|_| !inner.is_cut(from, to) && !inner.is_cut(to, from)) else {
            if now - dial.since < DIAL_TIMEOUT_US {
                inner.schedule_event(now + PARTITION_RETRY_INTERVAL_US, Event::Dial(dial));
                return;
            }
            drop(inner);
            let answer = Some((dial.answer, Err(io::ErrorKind::TimedOut.into())));
            return DeferredActions { answer, ..DeferredActions::default() }.perform();
        };
        let is_forbidden = inner.forbids_reconnects && dial.to.port() == agent_cluster::wan::PORT;
        let listener = inner.listeners.get(&dial.to).filter(|listener| !listener.is_closed() && !is_forbidden);
        let Some(listener) = listener.cloned() else {
            drop(inner);
            let answer = Some((dial.answer, Err(io::ErrorKind::ConnectionRefused.into())));
            return DeferredActions { answer, ..DeferredActions::default() }.perform();
        };
        let number = inner.next_sequence_number();
        let (least, most) = inner.patience_us;
        let breaks_after = least + self.random.below(most - least);
        inner.connections.insert(number, Connection::new([(from, of_caller), (to, of_called)], breaks_after));
        drop(inner);
        let stream = |side| SimStream::new(self.clone(), number, side);
        let accept = Some((listener, (stream(1), dial.from)));
        DeferredActions { accept, answer: Some((dial.answer, Ok(stream(0)))), ..DeferredActions::default() }.perform();
    }

    /// Returns the earliest arrival time of a segment sent now. An earlier segment may delay it further.
    pub(super) fn segment_arrival_time(&self) -> u64 {
        let lost = self.inner().weather.lost;
        let again = if self.random.chance_per_mille(lost) { RETRANSMIT_DELAY_US } else { 0 };
        self.clock.elapsed_us() + self.random_latency_us() + again
    }

    /// Queues a segment on the slow link between two hosts, if there is one, and returns the additional delay.
    pub(super) fn link_delay_us(&self, from: IpAddr, to: IpAddr, bytes: usize) -> u64 {
        let now = self.clock.elapsed_us();
        let mut inner = self.inner();
        inner.slow_links.between(from, to).map_or(0, |link| link.send_segment(now, bytes, &self.random))
    }

    pub(super) fn schedule_segment(inner: &mut Inner, connection: u64, to: usize, at: u64) {
        inner.schedule_event(at, Event::Piece { connection, to });
    }

    fn deliver_segment(&self, connection: u64, to: usize) {
        let now = self.clock.elapsed_us();
        let effects = {
            let mut inner = self.inner();
            let Some(open) = inner.connections.get(&connection) else { return };
            let sender = &open.ends[1 - to];
            let receiver = &open.ends[to];
            let is_up = inner.boot_number(receiver.host);
            // A host can change its IP address while it runs. It cannot send from its old address, so the segment then
            // stalls.
            //
            // Each address maps to the boot number of the host that runs there. If the sender has not closed the
            // connection, but its boot number is no longer found at its address, the sender must have moved.
            let has_moved = !sender.is_gone && inner.boot_number(sender.host) != Some(sender.life);
            if inner.is_cut(sender.host, receiver.host) || has_moved || open.is_unmapped || is_up.is_none() {
                let open = inner.connections.get_mut(&connection).expect("it was there");
                if open.has_stalled_too_long(to, now) {
                    break_connection(&mut inner, connection)
                } else {
                    inner.schedule_event(now + PARTITION_RETRY_INTERVAL_US, Event::Piece { connection, to });
                    DeferredActions::default()
                }
            } else if is_up != Some(receiver.life)
                || receiver.is_gone && (sender.is_gone || !open.is_direction_closing(to))
            {
                break_connection(&mut inner, connection)
            } else {
                let open = inner.connections.get_mut(&connection).expect("it was there");
                let (wake, next) = open.deliver_due_segments(to, now);
                if let Some(at) = next {
                    inner.schedule_event(at.max(now), Event::Piece { connection, to });
                }
                DeferredActions { wake: wake.into_iter().collect(), ..DeferredActions::default() }
            }
        };
        effects.perform();
    }
}

/// Breaks a connection and wakes both ends. The connection is removed once both ends are gone.
pub(super) fn break_connection(inner: &mut Inner, connection: u64) -> DeferredActions {
    let Some(open) = inner.connections.get_mut(&connection) else { return DeferredActions::default() };
    let wake = open.abort();
    let is_over = open.ends.iter().all(|end| end.is_gone);
    let over = if is_over { inner.connections.remove(&connection) } else { None };
    DeferredActions { wake, over, ..DeferredActions::default() }
}

//! Links with a long round trip, limited bandwidth and loss, between groups of hosts.
//!
//! Each direction has one queue, which all streams and datagrams share, so bulk data delays everything else. A stream
//! sends no faster than TCP does at the link's loss rate, and repeats a lost segment after a timeout that doubles.

use std::collections::BTreeMap;
use std::net::IpAddr;

use crate::environment::SimRandom;

/// The payload of a full TCP segment.
pub(super) const SEGMENT_BYTES: usize = 1_448;

const HEADER_BYTES: u64 = 52;

/// Sizes are rounded up to this, so that a small change of a message rarely changes a seed's timing.
const SIZE_STEP_BYTES: u64 = 125;

/// The capacity of a direction's queue. Further datagrams are dropped.
const QUEUE_BYTES: u64 = 64 << 10;

/// The time that Linux adds to the round trip before it retransmits, in microseconds.
const RETRANSMIT_MARGIN_US: u64 = 200_000;

/// The properties of a link, which are the same in both directions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LinkConditions {
    /// The round-trip time of the idle link, in milliseconds.
    pub round_trip_ms: u64,
    /// The bandwidth.
    pub kbit_per_second: u64,
    /// The probability that a packet is lost, per 1,000.
    pub lost: u64,
}

impl LinkConditions {
    /// The limit of the operating range between servers.
    pub const WORST_BETWEEN_SERVERS: Self = LinkConditions { round_trip_ms: 300, kbit_per_second: 1_000, lost: 50 };
    /// The limit of the operating range for client agents, federated datacenters and sites.
    pub const WORST_UPLINK: Self = LinkConditions { round_trip_ms: 2_000, kbit_per_second: 64, lost: 100 };

    /// Draws conditions that are no worse than these. Each property is at its limit in half of the draws.
    pub fn draw_up_to(self, random: &SimRandom) -> Self {
        let percent = || (1 + random.below(200)).min(100);
        LinkConditions {
            round_trip_ms: self.round_trip_ms * percent() / 100,
            kbit_per_second: self.kbit_per_second * 100 / percent(),
            lost: self.lost * percent() / 100,
        }
    }

    fn transmission_us(self, bytes: u64) -> u64 {
        bytes * 8_000 / self.kbit_per_second
    }
}

/// One direction of a link.
pub(super) struct Direction {
    conditions: LinkConditions,
    /// When the queue is empty again, in microseconds.
    free_at: u64,
}

impl Direction {
    /// Queues a datagram. Returns its delay in microseconds, or `None` if it is lost.
    pub(super) fn send_datagram(&mut self, now: u64, bytes: usize, random: &SimRandom) -> Option<u64> {
        let has_capacity = self.free_at <= now + self.conditions.transmission_us(QUEUE_BYTES);
        has_capacity.then(|| self.enqueue(now, bytes)).filter(|_| !random.chance_per_mille(self.conditions.lost))
    }

    /// Queues a segment of a stream. Returns its delay in microseconds, including retransmissions.
    pub(super) fn send_segment(&mut self, now: u64, bytes: usize, random: &SimRandom) -> u64 {
        let mut waited = 0;
        let mut timeout = self.conditions.round_trip_ms * 1_000 + RETRANSMIT_MARGIN_US;
        while random.chance_per_mille(self.conditions.lost) {
            self.enqueue(now, bytes);
            (waited, timeout) = (waited + timeout, 2 * timeout);
        }
        waited + self.enqueue(now, bytes)
    }

    /// TCP's average congestion window, which is the square root of 1.5 / loss rate, in segments (Mathis et al., 1997).
    pub(super) fn window_bytes(&self) -> usize {
        usize::try_from((1_500 / self.conditions.lost.max(1)).isqrt()).expect("below 40") * SEGMENT_BYTES
    }

    fn enqueue(&mut self, now: u64, bytes: usize) -> u64 {
        let size = (bytes as u64 + HEADER_BYTES).next_multiple_of(SIZE_STEP_BYTES);
        self.free_at = self.free_at.max(now) + self.conditions.transmission_us(size);
        self.free_at - now + self.conditions.round_trip_ms * 500
    }
}

/// The slow links of a network.
#[derive(Default)]
pub(super) struct SlowLinks {
    directions: Vec<Direction>,
    routes: BTreeMap<(IpAddr, IpAddr), usize>,
}

impl SlowLinks {
    pub(super) fn connect(&mut self, left: &[IpAddr], right: &[IpAddr], conditions: LinkConditions) {
        for (senders, receivers) in [(left, right), (right, left)] {
            let pairs = senders.iter().flat_map(|from| receivers.iter().map(move |to| (*from, *to)));
            self.routes.extend(pairs.map(|pair| (pair, self.directions.len())));
            self.directions.push(Direction { conditions, free_at: 0 });
        }
    }

    pub(super) fn between(&mut self, from: IpAddr, to: IpAddr) -> Option<&mut Direction> {
        self.directions.get_mut(*self.routes.get(&(from, to))?)
    }
}

//! A model of packet loss, latency, partitions and slow hosts.

use std::collections::BTreeSet;
use std::time::Duration;

use agent_core::Instant;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

/// The time limit on TCP retransmissions. It exceeds every gossip stream timeout.
const TCP_RETRANSMIT_LIMIT: Duration = Duration::from_secs(60);

/// The conditions of a network and its hosts.
#[derive(Debug)]
pub struct NetworkConditions {
    /// The random number generator.
    pub rng: StdRng,
    /// The packet loss rate. Lost datagrams are gone; lost stream packets are retransmitted.
    pub loss: f64,
    /// The minimum latency.
    pub latency_min: Duration,
    /// The maximum latency.
    pub latency_max: Duration,
    /// Members whose datagrams are dropped in both directions.
    pub blocked: BTreeSet<usize>,
    /// The index at which the pool is partitioned: members below this index are cut off from all other members.
    pub split: Option<usize>,
    /// Members that receive all messages late, while their timers run on time.
    pub late: BTreeSet<usize>,
    /// The extra delay of messages to the members in the set `late`.
    pub lag: Duration,
    /// Members on hosts that are stalled most of the time.
    pub slow: BTreeSet<usize>,
    /// The duration of each stall of a slow host.
    pub stall: Duration,
    /// The time that a slow host runs between stalls.
    pub run: Duration,
}

impl NetworkConditions {
    /// Returns good conditions: 0.2 to 1 ms latency, no loss and no slow hosts.
    pub fn reliable(seed: u64) -> NetworkConditions {
        NetworkConditions {
            rng: StdRng::seed_from_u64(seed),
            loss: 0.0,
            latency_min: Duration::from_micros(200),
            latency_max: Duration::from_millis(1),
            blocked: BTreeSet::new(),
            split: None,
            late: BTreeSet::new(),
            lag: Duration::from_secs(2),
            slow: BTreeSet::new(),
            stall: Duration::from_secs(3),
            run: Duration::from_millis(300),
        }
    }

    /// Decides whether a datagram from one member to another is lost.
    pub fn loses_datagram(&mut self, from: usize, to: usize) -> bool {
        let is_unlucky = self.loss > 0.0 && self.rng.random::<f64>() < self.loss;
        is_unlucky || !self.are_connected(from, to) || self.blocked.contains(&from) || self.blocked.contains(&to)
    }

    /// Returns the retransmission delay of a stream message, including the handshake if `connects` is set.
    ///
    /// As in TCP, a lost SYN is retransmitted after 1 second and lost data after 200 ms, with exponential backoff.
    pub fn retransmission_delay(&mut self, connects: bool) -> Duration {
        const SYN_RETRANSMIT_TIMEOUT: Duration = Duration::from_secs(1);
        const DATA_RETRANSMIT_TIMEOUT: Duration = Duration::from_millis(200);
        // The handshake needs a round trip, so 2 packets must arrive. Data needs only 1 packet, because its delivery
        // does not wait for the acknowledgment.
        let opened = if connects { self.total_retransmit_delay(SYN_RETRANSMIT_TIMEOUT, 2) } else { Duration::ZERO };
        opened + self.total_retransmit_delay(DATA_RETRANSMIT_TIMEOUT, 1)
    }

    /// Simulates TCP retransmissions, and returns the total time spent waiting for them. An attempt succeeds if none of
    /// its `packets` packets is lost. The wait after a failed attempt starts at `first` and doubles each time.
    fn total_retransmit_delay(&mut self, first: Duration, packets: i32) -> Duration {
        let mut waited = Duration::ZERO;
        let mut wait = first;
        while self.loss > 0.0
            && waited < TCP_RETRANSMIT_LIMIT
            && self.rng.random::<f64>() >= (1.0 - self.loss).powi(packets)
        {
            waited += wait;
            wait *= 2;
        }
        waited
    }

    /// Returns whether two members are on the same side of the partition.
    pub fn are_connected(&self, from: usize, to: usize) -> bool {
        self.split.is_none_or(|at| (from < at) == (to < at))
    }

    /// Returns the latency of a message to this member.
    pub fn latency(&mut self, to: usize) -> Duration {
        let min = self.latency_min.as_nanos() as u64;
        let max = self.latency_max.as_nanos() as u64;
        let lag = if self.late.contains(&to) { self.lag } else { Duration::ZERO };
        lag + Duration::from_nanos(self.rng.random_range(min..=max))
    }

    /// Returns the next time that a member can run: now, or when its host's stall ends.
    pub fn next_runnable_at(&self, member: usize, now: Instant) -> Instant {
        if !self.slow.contains(&member) {
            return now;
        }
        // Stagger the stalls of slow hosts.
        let phase = Duration::from_millis(137 * member as u64);
        let cycle = self.stall + self.run;
        let into = (now.since_start() + phase).as_nanos() % cycle.as_nanos();
        let into = Duration::from_nanos(into as u64);
        if into < self.stall { now + (self.stall - into) } else { now }
    }
}

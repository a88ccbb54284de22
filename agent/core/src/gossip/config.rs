//! Gossip pool configuration: the local identity, timing and admission rules.
//!
//! Defines the timing profiles and the formulas that scale them with the pool size. The values are those that Consul
//! documents for its LAN and WAN pools; the formulas are memberlist's.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use agent_compat::cidr::Cidr;

use super::keyring::KeyRing;
use super::member::{NodeId, Tags};

/// The size of the largest datagram sent, in bytes, everything included.
pub const DATAGRAM_BYTES_MAX: usize = 1400;

/// The longest label of a pool, in bytes.
pub const LABEL_BYTES_MAX: usize = 64;

/// The largest user event (name, payload and filters together) in bytes, unless configured.
pub const EVENT_BYTES_DEFAULT: usize = 512;

/// The largest limit of a user event that still fits a datagram beside everything else.
pub const EVENT_BYTES_LIMIT: usize = 1000;

/// How long failed and left members are remembered, unless configured: 72 hours, as Consul documents.
pub const RECONNECT_TIMEOUT: Duration = Duration::from_secs(72 * 3600);

/// Everything [`Gossip`](super::Gossip) needs at start.
#[derive(Clone, Debug)]
pub struct Config {
    /// Our node name: unique in the pool.
    pub name: Arc<str>,
    /// Our node id.
    pub id: NodeId,
    /// The address others reach us at, by datagram and by stream.
    pub address: SocketAddr,
    /// What we say about ourselves.
    pub tags: Tags,
    /// Where our incarnation starts: the wall clock in milliseconds, so that a restarted agent outbids what the
    /// pool remembers of it. A clock that went back costs one refutation.
    pub incarnation: u64,
    /// The pool: packets with another label are refused. At most [`LABEL_BYTES_MAX`] bytes. For example `lan.dc1`.
    pub label: String,
    /// How fast the pool runs.
    pub timing: Timing,
    /// Networks members may come from; empty lets everyone in.
    pub allowed: Vec<Cidr>,
    /// The keys; empty sends and accepts plain packets.
    pub keys: KeyRing,
    /// Refuses packets that are not encrypted while there are keys. Off only while encryption is rolled out.
    pub verify_incoming: bool,
    /// Encrypts what is sent while there are keys. Off only while encryption is rolled out.
    pub verify_outgoing: bool,
    /// How long a failed member is remembered and tried again.
    pub reconnect_timeout: Duration,
    /// How long a member that left is remembered.
    pub tombstone_timeout: Duration,
    /// The largest user event in bytes; at most [`EVENT_BYTES_LIMIT`].
    pub event_bytes_max: usize,
}

impl Config {
    /// A member of an open LAN pool with Consul's defaults.
    pub fn lan(name: &str, id: NodeId, address: SocketAddr, label: &str) -> Config {
        Config {
            name: name.into(),
            id,
            address,
            tags: Tags::default(),
            incarnation: 1,
            label: label.to_owned(),
            timing: Timing::LAN,
            allowed: Vec::new(),
            keys: KeyRing::default(),
            verify_incoming: true,
            verify_outgoing: true,
            reconnect_timeout: RECONNECT_TIMEOUT,
            tombstone_timeout: RECONNECT_TIMEOUT,
            event_bytes_max: EVENT_BYTES_DEFAULT,
        }
    }

    /// Whether a member or a sender may have this address.
    pub fn allows(&self, address: IpAddr) -> bool {
        self.allowed.is_empty() || self.allowed.iter().any(|network| network.contains(address))
    }
}

/// How fast a pool runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Timing {
    /// Time between two probes.
    pub probe_interval: Duration,
    /// How long a probe waits before others and a stream are asked to help.
    pub probe_timeout: Duration,
    /// How many others are asked to probe for us.
    pub indirect_probes: usize,
    /// Times the base suspicion time.
    pub suspicion_mult: u32,
    /// A suspicion nobody confirms lasts this many times the shortest one.
    pub suspicion_max_mult: u32,
    /// Times the logarithm of the pool: how often a rumour is passed on.
    pub retransmit_mult: u32,
    /// Time between two rounds of gossip while there are rumours.
    pub gossip_interval: Duration,
    /// How many members hear of a round.
    pub gossip_nodes: usize,
    /// How long a failed member is still told the rumours, so that it can object.
    pub gossip_to_dead: Duration,
    /// Time between two full exchanges in a small pool.
    pub exchange_interval: Duration,
    /// How long a stream may take.
    pub stream_timeout: Duration,
    /// The worst local health: timeouts grow up to this many times.
    pub awareness_max: u32,
    /// Time between two attempts to reach a failed member.
    pub reconnect_interval: Duration,
    /// How long a failed member's name is refused to another node id.
    pub reclaim_after: Duration,
    /// How long the pool is given to hear that we leave.
    pub leave_timeout: Duration,
}

impl Timing {
    /// Consul's LAN pool.
    pub const LAN: Timing = Timing {
        probe_interval: Duration::from_secs(1),
        probe_timeout: Duration::from_millis(500),
        indirect_probes: 3,
        suspicion_mult: 4,
        suspicion_max_mult: 6,
        retransmit_mult: 4,
        gossip_interval: Duration::from_millis(200),
        gossip_nodes: 3,
        gossip_to_dead: Duration::from_secs(30),
        exchange_interval: Duration::from_secs(30),
        stream_timeout: Duration::from_secs(10),
        awareness_max: 8,
        reconnect_interval: Duration::from_secs(30),
        reclaim_after: Duration::from_secs(30),
        leave_timeout: Duration::from_secs(5),
    };

    /// Consul's WAN pool.
    pub const WAN: Timing = Timing {
        probe_interval: Duration::from_secs(5),
        probe_timeout: Duration::from_secs(3),
        suspicion_mult: 6,
        gossip_interval: Duration::from_millis(500),
        gossip_nodes: 4,
        gossip_to_dead: Duration::from_secs(60),
        exchange_interval: Duration::from_secs(60),
        stream_timeout: Duration::from_secs(30),
        ..Timing::LAN
    };

    /// The shortest time from suspicion to failure in a pool of `members`.
    pub fn suspicion_min(&self, members: usize) -> Duration {
        let scale = (members.max(1) as f64).log10().max(1.0);
        self.probe_interval.mul_f64(f64::from(self.suspicion_mult) * scale)
    }

    /// The time a suspicion nobody confirms takes.
    pub fn suspicion_max(&self, members: usize) -> Duration {
        self.suspicion_min(members) * self.suspicion_max_mult
    }

    /// How many confirmations bring a suspicion down to its shortest; none are expected in a tiny pool.
    pub fn confirmations(&self, members: usize) -> u32 {
        let wanted = self.suspicion_mult.saturating_sub(2);
        if members.saturating_sub(2) < wanted as usize { 0 } else { wanted }
    }

    /// How often a rumour is passed on by each member of a pool of `members`.
    ///
    /// More often than memberlist does in a pool so small that a round reaches all others: there they hear it that many
    /// times each, not all together. Few pass it on, and none of them is left out when packets are lost.
    pub fn retransmissions(&self, members: usize) -> u32 {
        let digits = ((members + 1) as f64).log10().ceil() as u32;
        let others = members.saturating_sub(1);
        let listeners = if others <= self.gossip_nodes { others.max(1) as u32 } else { 1 };
        self.retransmit_mult * digits.max(listeners)
    }

    /// The time between two full exchanges in a pool of `members`: longer in large pools.
    pub fn exchange_every(&self, members: usize) -> Duration {
        const UNSCALED: f64 = 32.0;
        let doublings = ((members.max(1) as f64) / UNSCALED).log2().ceil().max(0.0);
        self.exchange_interval.mul_f64(doublings + 1.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn published_suspicion_times() {
        let seconds = |members| {
            let (min, max) = (Timing::LAN.suspicion_min(members), Timing::LAN.suspicion_max(members));
            (min.as_secs_f64().round() as u64, max.as_secs_f64().round() as u64)
        };
        let table = [3, 10, 32, 100, 500, 1000, 5000].map(seconds);
        assert_eq!(table, [(4, 24), (4, 24), (6, 36), (8, 48), (11, 65), (12, 72), (15, 89)]);
        assert_eq!(Timing::WAN.suspicion_min(10), Duration::from_secs(30));
    }

    #[test]
    fn published_counts() {
        assert_eq!([5, 8, 9, 99, 100, 1000].map(|members| Timing::LAN.retransmissions(members)), [4, 4, 4, 8, 12, 16]);
        assert_eq!([1, 3, 4, 100].map(|members| Timing::LAN.confirmations(members)), [0, 0, 2, 2]);
        let every = [32, 33, 64, 65, 1000].map(|members| Timing::LAN.exchange_every(members).as_secs());
        assert_eq!(every, [30, 60, 60, 90, 180]);
    }

    #[test]
    fn a_tiny_pool_hears_everything_four_times_each() {
        assert_eq!([1, 2, 3, 4].map(|members| Timing::LAN.retransmissions(members)), [4, 4, 8, 12]);
    }
}

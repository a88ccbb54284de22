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

/// The maximum size of an outbound datagram in bytes, including the envelope.
pub const DATAGRAM_BYTES_MAX: usize = 1400;

/// The maximum length of a pool label, in bytes.
pub const LABEL_BYTES_MAX: usize = 64;

/// The default size limit of a user event (name, payload and filters together), in bytes.
pub const EVENT_SIZE_LIMIT_BYTES_DEFAULT: usize = 512;

/// The upper bound for the configured user event size limit, in bytes. An event of this size still fits in a datagram.
pub const EVENT_SIZE_LIMIT_BYTES_MAX: usize = 1000;

/// The default retention of failed and left members: 72 hours, as Consul documents.
pub const RECONNECT_TIMEOUT: Duration = Duration::from_secs(72 * 3600);

/// The startup configuration of [`Gossip`](super::Gossip).
#[derive(Clone, Debug)]
pub struct Config {
    /// The local node name, which is unique in the pool.
    pub name: Arc<str>,
    /// The local node ID.
    pub id: NodeId,
    /// The advertised address, for both datagrams and streams.
    pub address: SocketAddr,
    /// The local member's tags.
    pub tags: Tags,
    /// The initial incarnation. The value is the wall-clock time in milliseconds, so that a restarted agent supersedes
    /// its old entry in the pool. If the clock has moved backward, the only cost is that the agent must send one
    /// refutation.
    pub incarnation: u64,
    /// The pool label, such as `lan.dc1`. Packets with another label are rejected. At most [`LABEL_BYTES_MAX`] bytes.
    pub label: String,
    /// The protocol intervals and timeouts.
    pub timing: Timing,
    /// The networks that members may come from. If it is empty, [`crate::admission`] decides.
    pub allowed: Vec<Cidr>,
    /// Whether an empty `allowed` admits the whole internet, even without a key.
    pub accepts_any_address: bool,
    /// Returns why the member with this name and these tags is too old to be admitted, if it is.
    pub refuse_version: fn(&str, &Tags) -> Option<String>,
    /// The gossip keys. If there are none, packets are sent and accepted unencrypted.
    pub keys: KeyRing,
    /// Whether to reject unencrypted packets if there are keys. Off only while encryption is rolled out.
    pub verify_incoming: bool,
    /// Whether to encrypt outbound packets if there are keys. Off only while encryption is rolled out.
    pub verify_outgoing: bool,
    /// How long a failed member is retained and retried.
    pub reconnect_timeout: Duration,
    /// How long a member that left is retained.
    pub tombstone_timeout: Duration,
    /// The size limit of a user event, in bytes; at most [`EVENT_SIZE_LIMIT_BYTES_MAX`].
    pub event_bytes_max: usize,
}

impl Config {
    /// Returns the configuration for an unencrypted LAN pool with Consul's defaults.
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
            accepts_any_address: false,
            refuse_version: |_, _| None,
            keys: KeyRing::default(),
            verify_incoming: true,
            verify_outgoing: true,
            reconnect_timeout: RECONNECT_TIMEOUT,
            tombstone_timeout: RECONNECT_TIMEOUT,
            event_bytes_max: EVENT_SIZE_LIMIT_BYTES_DEFAULT,
        }
    }

    /// Whether a member's or sender's address is in the allowed networks.
    pub fn allows_address(&self, address: IpAddr) -> bool {
        self.allowed.is_empty() || self.allowed.iter().any(|network| network.contains(address))
    }
}

/// The intervals and timeouts of a pool.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Timing {
    /// Time between two probes.
    pub probe_interval: Duration,
    /// How long a probe waits before it falls back to indirect probes and a stream.
    pub probe_timeout: Duration,
    /// The number of members asked to probe indirectly.
    pub indirect_probes: usize,
    /// The multiplier of the base suspicion timeout.
    pub suspicion_mult: u32,
    /// The ratio of an unconfirmed suspicion's timeout to the minimum timeout.
    pub suspicion_max_mult: u32,
    /// The retransmission multiplier. A broadcast's retransmission count is this value times the logarithm of the pool
    /// size.
    pub retransmit_mult: u32,
    /// Time between two gossip rounds while broadcasts are queued.
    pub gossip_interval: Duration,
    /// The number of members contacted per round.
    pub gossip_nodes: usize,
    /// How long a failed member still receives gossip, so that it can refute its failure.
    pub gossip_to_dead: Duration,
    /// Time between two full state syncs in a small pool.
    pub exchange_interval: Duration,
    /// The timeout of a stream.
    pub stream_timeout: Duration,
    /// The maximum factor by which poor local health extends timeouts.
    pub awareness_max: u32,
    /// Time between two attempts to reach a failed member.
    pub reconnect_interval: Duration,
    /// How long a failed member's name is reserved for its node ID.
    pub reclaim_after: Duration,
    /// How long to wait for a leave to propagate.
    pub leave_timeout: Duration,
}

impl Timing {
    /// The timing of Consul's LAN pool.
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

    /// The timing of Consul's WAN pool.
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
    pub fn suspicion_timeout_min(&self, members: usize) -> Duration {
        let scale = (members.max(1) as f64).log10().max(1.0);
        self.probe_interval.mul_f64(f64::from(self.suspicion_mult) * scale)
    }

    /// How long a suspected member has to refute the suspicion if no other member confirms it.
    pub fn suspicion_timeout_max(&self, members: usize) -> Duration {
        self.suspicion_timeout_min(members) * self.suspicion_max_mult
    }

    /// The number of other members that must confirm a suspicion for its timeout to drop to the minimum. Zero if the
    /// pool has too few members for that.
    pub fn expected_confirmations(&self, members: usize) -> u32 {
        let wanted = self.suspicion_mult.saturating_sub(2);
        if members.saturating_sub(2) < wanted as usize { 0 } else { wanted }
    }

    /// The number of times that each member retransmits a broadcast in a pool of size `members`.
    ///
    /// As in memberlist, this is normally `retransmit_mult` times the number of digits in the pool size.
    ///
    /// In a very small pool (at most `gossip_nodes` other members), few members can relay a broadcast, so packet loss
    /// hurts more. Such a pool uses `retransmit_mult` times the number of other members instead.
    pub fn retransmit_limit(&self, members: usize) -> u32 {
        let digits = ((members + 1) as f64).log10().ceil() as u32;
        let others = members.saturating_sub(1);
        let listeners = if others <= self.gossip_nodes { others.max(1) as u32 } else { 1 };
        self.retransmit_mult * digits.max(listeners)
    }

    /// The time between two full state syncs in a pool of size `members`. The interval is longer in large pools.
    pub fn scaled_state_sync_interval(&self, members: usize) -> Duration {
        const UNSCALED_POOL_SIZE_MAX: f64 = 32.0;
        let doublings = ((members.max(1) as f64) / UNSCALED_POOL_SIZE_MAX).log2().ceil().max(0.0);
        self.exchange_interval.mul_f64(doublings + 1.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn suspicion_timeouts_match_consuls_documented_values() {
        let seconds = |members| {
            let min = Timing::LAN.suspicion_timeout_min(members);
            let max = Timing::LAN.suspicion_timeout_max(members);
            (min.as_secs_f64().round() as u64, max.as_secs_f64().round() as u64)
        };
        let table = [3, 10, 32, 100, 500, 1000, 5000].map(seconds);
        assert_eq!(table, [(4, 24), (4, 24), (6, 36), (8, 48), (11, 65), (12, 72), (15, 89)]);
        assert_eq!(Timing::WAN.suspicion_timeout_min(10), Duration::from_secs(30));
    }

    #[test]
    fn gossip_parameters_scale_with_the_cluster_size_as_in_memberlist() {
        assert_eq!([5, 8, 9, 99, 100, 1000].map(|members| Timing::LAN.retransmit_limit(members)), [4, 4, 4, 8, 12, 16]);
        assert_eq!([1, 3, 4, 100].map(|members| Timing::LAN.expected_confirmations(members)), [0, 0, 2, 2]);
        let every = [32, 33, 64, 65, 1000].map(|members| Timing::LAN.scaled_state_sync_interval(members).as_secs());
        assert_eq!(every, [30, 60, 60, 90, 180]);
    }

    #[test]
    fn the_retransmit_limit_of_a_tiny_pool_grows_with_each_peer() {
        assert_eq!([1, 2, 3, 4].map(|members| Timing::LAN.retransmit_limit(members)), [4, 4, 8, 12]);
    }
}

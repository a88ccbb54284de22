//! Measures a connection's traffic on a metered link, and provides methods for adapting the connection's keepalives.

use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;

use crate::config::tcp_keep_alive_interval;
use crate::{Transport, Uplink};

/// The size of an IPv4 header.
const IPV4_HEADER_BYTES: u64 = 20;
const IPV6_HEADER_BYTES: u64 = 40;

const UDP_HEADER_BYTES: u64 = 8;

/// The estimated overhead of a packet in a tunnel, without its IP header: the length prefix (2), the TLS record (22),
/// the TCP header with timestamps (32), and half of a TCP acknowledgment (26).
const TUNNEL_OVERHEAD_BYTES: u64 = 82;

impl Uplink {
    /// Returns the bytes in both directions, including IP headers, that [`Uplink::take_uncounted_bytes`] has not
    /// returned yet. Over TCP the headers are estimated.
    pub fn uncounted_bytes(&self) -> u64 {
        self.total_traffic_bytes().saturating_sub(self.shared.counted_bytes.load(Ordering::Relaxed))
    }

    /// Returns [`Uplink::uncounted_bytes`], and marks those bytes as counted.
    pub fn take_uncounted_bytes(&self) -> u64 {
        let total = self.total_traffic_bytes();
        total.saturating_sub(self.shared.counted_bytes.fetch_max(total, Ordering::Relaxed))
    }

    fn total_traffic_bytes(&self) -> u64 {
        let ip = if self.address().ip().to_canonical().is_ipv4() { IPV4_HEADER_BYTES } else { IPV6_HEADER_BYTES };
        let transport = if self.transport() == Transport::Tcp { TUNNEL_OVERHEAD_BYTES } else { UDP_HEADER_BYTES };
        let counters = self.traffic_counters();
        counters.bytes_sent + counters.bytes_received + counters.datagrams * (ip + transport)
    }

    /// Returns the actual time between a site connection's automatic keepalives. `keep_alive` is the interval requested
    /// when dialing. A connection over TCP uses a longer interval.
    pub fn effective_keep_alive_interval(&self, keep_alive: Duration) -> Duration {
        if self.transport() == Transport::Tcp { tcp_keep_alive_interval(keep_alive) } else { keep_alive }
    }

    /// Sends a keepalive now. The response postpones the next automatic keepalive.
    pub fn send_keep_alive(&self) {
        // Ignore the error: the task that serves the connection notices when the connection closes.
        let _ = self.shared.connection.send_datagram(Bytes::from_static(&[0]));
    }

    /// Returns the number of QUIC path challenges received. The other side sends one whenever it sees this side's
    /// address or port change.
    pub fn path_challenges_received(&self) -> u64 {
        self.shared.connection.stats().frame_rx.path_challenge
    }
}

//! Keeps the queue on the network path short, because a stream's priority has no effect on data that was already sent.
//!
//! CUBIC slows down only when a packet is lost. A modem may queue packets for seconds before it drops one, and a TCP
//! connection never drops one. [`QueueLimit`] therefore caps the congestion window when the round-trip time grows.

use std::time::Duration;

use crate::congestion::CONGESTION_WINDOW_MIN;

/// The time that packets may spend in queues before the window shrinks.
const QUEUE_DELAY_MAX: Duration = Duration::from_millis(300);

/// If packets are still delayed although the congestion window is at its minimum, the cause is probably other traffic
/// or a new route. Once that has lasted this long, the longer round-trip time is accepted as the new base round-trip
/// time.
const BASE_RTT_RESET_DELAY: Duration = Duration::from_secs(10);

/// An upper bound for the congestion window.
#[derive(Clone)]
pub(crate) struct QueueLimit {
    bytes: u64,
    /// The round-trip time without a queue.
    base_rtt: Duration,
    /// Tracks a queuing delay that persists although the congestion window is at its minimum. `None` if there is no
    /// such delay.
    ///
    /// The first value is the connection's age when tracking began. The second is the shortest round-trip time since
    /// then.
    delayed: Option<(Duration, Duration)>,
}

/// The acknowledgment of a packet.
pub(crate) struct PacketAck {
    /// When the acknowledgment arrived, measured from the start of the connection.
    pub time: Duration,
    pub rtt: Duration,
    pub bytes: u64,
    /// Whether the sender had too little data to fill its window.
    pub is_app_limited: bool,
}

impl QueueLimit {
    pub fn new() -> QueueLimit {
        QueueLimit { bytes: u64::MAX, base_rtt: Duration::MAX, delayed: None }
    }

    pub fn max_window_bytes(&self) -> u64 {
        self.bytes
    }

    /// Adjusts the limit for one acknowledgment. Over one round trip, the limit halves if the queuing delay is too
    /// long, and doubles otherwise. `window` is the current congestion window.
    pub fn update(&mut self, ack: &PacketAck, window: u64) {
        self.base_rtt = self.base_rtt.min(ack.rtt);
        if ack.rtt - self.base_rtt <= QUEUE_DELAY_MAX {
            self.delayed = None;
            self.bytes = self.bytes.saturating_add(if ack.is_app_limited { 0 } else { ack.bytes });
            return;
        }
        self.bytes = window.saturating_sub(ack.bytes / 2).max(CONGESTION_WINDOW_MIN);
        if self.bytes == CONGESTION_WINDOW_MIN {
            let (since, shortest) = self.delayed.get_or_insert((ack.time, ack.rtt));
            *shortest = ack.rtt.min(*shortest);
            if ack.time.saturating_sub(*since) >= BASE_RTT_RESET_DELAY {
                self.base_rtt = *shortest;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PACKET_BYTES: u64 = 1_200;

    /// A path that never loses a packet, with a sender that always fills its window.
    struct SimulatedPath {
        limit: QueueLimit,
        /// The congestion window without the `QueueLimit` cap. Each acknowledgment enlarges the window, as in slow
        /// start.
        window: u64,
        time: Duration,
    }

    impl SimulatedPath {
        fn new() -> SimulatedPath {
            SimulatedPath { limit: QueueLimit::new(), window: CONGESTION_WINDOW_MIN, time: Duration::ZERO }
        }

        /// Simulates sending packets for a minute. Returns the longest round-trip time, and the throughput during the
        /// last round trip in bytes per second.
        fn send(&mut self, bytes_per_second: u64, latency: Duration) -> (Duration, u64) {
            let end = self.time + Duration::from_secs(60);
            let mut longest = Duration::ZERO;
            let mut rate = 0;
            while self.time < end {
                let in_flight = self.window.min(self.limit.max_window_bytes());
                let rtt = latency.max(Duration::from_millis(in_flight * 1_000 / bytes_per_second));
                self.time += rtt;
                for _ in 0..in_flight / PACKET_BYTES {
                    self.window += PACKET_BYTES;
                    let ack = PacketAck { time: self.time, rtt, bytes: PACKET_BYTES, is_app_limited: false };
                    self.limit.update(&ack, self.window.min(self.limit.max_window_bytes()));
                }
                (longest, rate) = (longest.max(rtt), in_flight * 1_000 / rtt.as_millis() as u64);
            }
            (longest, rate)
        }
    }

    #[test]
    fn a_slow_lossless_path_reaches_full_throughput_without_a_long_queue() {
        let (longest, rate) = SimulatedPath::new().send(125_000, Duration::from_millis(50));
        assert!(longest < Duration::from_millis(1_200) && rate >= 120_000, "{longest:?} {rate}");
    }

    #[test]
    fn throughput_recovers_after_the_route_latency_increases() {
        let mut path = SimulatedPath::new();
        path.send(1_000_000, Duration::from_millis(20));
        assert!(path.send(1_000_000, Duration::from_millis(700)).1 >= 600_000);
    }
}

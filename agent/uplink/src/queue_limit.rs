//! Keeps the queue on the network path short, because a stream's priority has no effect on data that was already sent.
//!
//! CUBIC slows down only when a packet is lost. A modem may queue packets for seconds before it drops one, and a TCP
//! connection never drops one. [`QueueLimit`] therefore caps the congestion window when the round-trip time grows.

use std::time::Duration;

use crate::congestion::WINDOW_MIN;

/// The time that packets may spend in queues before the window shrinks.
const QUEUE_DELAY_MAX: Duration = Duration::from_millis(300);

/// How long a queuing delay must persist, with the congestion window at its minimum, before the delay is attributed to
/// other traffic or a new route.
const EXTERNAL_DELAY_DETECTION_TIME: Duration = Duration::from_secs(10);

/// An upper bound for the congestion window.
#[derive(Clone)]
pub(crate) struct QueueLimit {
    bytes: u64,
    /// The round-trip time without a queue.
    base_rtt: Duration,
    /// Set while a delay persists although the window is at its minimum. Holds the time at which this state began, and
    /// the shortest round-trip time since then.
    delayed: Option<(Duration, Duration)>,
}

/// The acknowledgment of a packet.
pub(crate) struct Acknowledgment {
    /// The age of the connection.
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

    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Adjusts the limit for one acknowledgment. Over one round trip, the limit halves if the queuing delay is too
    /// long, and doubles otherwise. `window` is the current congestion window.
    pub fn update(&mut self, ack: &Acknowledgment, window: u64) {
        self.base_rtt = self.base_rtt.min(ack.rtt);
        if ack.rtt - self.base_rtt <= QUEUE_DELAY_MAX {
            self.delayed = None;
            self.bytes = self.bytes.saturating_add(if ack.is_app_limited { 0 } else { ack.bytes });
            return;
        }
        self.bytes = window.saturating_sub(ack.bytes / 2).max(WINDOW_MIN);
        if self.bytes == WINDOW_MIN {
            let (since, shortest) = self.delayed.get_or_insert((ack.time, ack.rtt));
            *shortest = ack.rtt.min(*shortest);
            if ack.time.saturating_sub(*since) >= EXTERNAL_DELAY_DETECTION_TIME {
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
    struct Path {
        limit: QueueLimit,
        /// The window of a congestion controller that stays in slow start.
        window: u64,
        time: Duration,
    }

    impl Path {
        fn new() -> Path {
            Path { limit: QueueLimit::new(), window: WINDOW_MIN, time: Duration::ZERO }
        }

        /// Sends for a minute. Returns the longest round-trip time, and the rate of the last round trip in bytes per
        /// second.
        fn send(&mut self, bytes_per_second: u64, latency: Duration) -> (Duration, u64) {
            let (end, mut longest, mut rate) = (self.time + Duration::from_secs(60), Duration::ZERO, 0);
            while self.time < end {
                let in_flight = self.window.min(self.limit.bytes());
                let rtt = latency.max(Duration::from_millis(in_flight * 1_000 / bytes_per_second));
                self.time += rtt;
                for _ in 0..in_flight / PACKET_BYTES {
                    self.window += PACKET_BYTES;
                    let ack = Acknowledgment { time: self.time, rtt, bytes: PACKET_BYTES, is_app_limited: false };
                    self.limit.update(&ack, self.window.min(self.limit.bytes()));
                }
                (longest, rate) = (longest.max(rtt), in_flight * 1_000 / rtt.as_millis() as u64);
            }
            (longest, rate)
        }
    }

    #[test]
    fn a_slow_lossless_path_reaches_full_throughput_without_a_long_queue() {
        let (longest, rate) = Path::new().send(125_000, Duration::from_millis(50));
        assert!(longest < Duration::from_millis(1_200) && rate >= 120_000, "{longest:?} {rate}");
    }

    #[test]
    fn throughput_recovers_after_the_route_latency_increases() {
        let mut path = Path::new();
        path.send(1_000_000, Duration::from_millis(20));
        assert!(path.send(1_000_000, Duration::from_millis(700)).1 >= 600_000);
    }
}

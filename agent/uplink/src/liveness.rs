//! Probes a connection when a request gets no reply, and remembers the result.
//!
//! An unresponsive connection stays open, because it survives a short outage at no cost. Callers prefer other
//! connections until the other side acknowledges a packet.

use std::convert::Infallible;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::time::{Instant, sleep, timeout};

use crate::Uplink;

/// The number of keepalives in a probe. Each follows a pause of a little more than one round trip.
const PROBE_PACKETS: u32 = 3;
const PROBE_PAUSE_MIN: Duration = Duration::from_millis(250);

/// The shortest silence that fails a request, in round trips. It spans two probes, because a lossy path can lose one.
const SILENT_ROUND_TRIPS_MIN: u32 = 8;

/// How often a monitor checks for silence in each keepalive interval.
const CHECKS_PER_KEEP_ALIVE: u32 = 3;

/// A failed probe. It applies until another acknowledgment arrives.
#[derive(Clone, Copy)]
pub(crate) struct Silence {
    acknowledgments: u64,
    since: Instant,
}

impl Uplink {
    fn datagrams_received(&self) -> u64 {
        self.shared.connection.stats().udp_rx.datagrams
    }

    /// When the other side stopped responding, if a probe has failed and nothing was acknowledged since.
    pub fn silent_since(&self) -> Option<Instant> {
        let mut silence = self.shared.silence.lock();
        *silence = silence.filter(|silence| silence.acknowledgments == self.acknowledgments_received());
        silence.map(|silence| silence.since)
    }

    /// Whether the connection is open, and not known to be silent.
    pub fn is_responsive(&self) -> bool {
        !self.has_ended() && self.silent_since().is_none()
    }

    /// Tests whether the other side responds, within about a second. Sends nothing if a pending packet, such as a
    /// request, is acknowledged in time.
    async fn probe(&self) -> bool {
        let since = self.silent_since().unwrap_or_else(Instant::now);
        let acknowledgments = self.acknowledgments_received();
        let stream_frames = || self.shared.connection.stats().frame_rx.stream;
        let mut sent = 0;
        let mut queue_delay = Duration::ZERO;
        while sent <= PROBE_PACKETS {
            let received = stream_frames();
            if sent > 0 {
                self.send_keep_alive();
            }
            let pause = PROBE_PAUSE_MIN.max(self.shared.connection.rtt() * 5 / 4);
            sleep(pause).await;
            if self.acknowledgments_received() != acknowledgments {
                self.shared.round_trip.record(queue_delay);
                return true;
            }
            // While data arrives, the acknowledgment may be queued behind it. A side that receives nothing soon stops
            // sending data.
            if stream_frames() == received {
                sent += 1;
            } else {
                queue_delay += pause;
                self.shared.round_trip.record_waiting(queue_delay);
            }
        }
        *self.shared.silence.lock() = Some(Silence { acknowledgments, since });
        false
    }

    /// Probes at least once, until the other side responds or has been silent for `limit`. Returns whether it
    /// responded. A slow path gets a longer limit.
    pub async fn responds_within(&self, limit: Duration) -> bool {
        while !self.probe().await {
            if self.silent_since().is_some_and(|since| {
                since.elapsed() >= limit.max(self.shared.connection.rtt() * SILENT_ROUND_TRIPS_MIN)
            }) {
                return false;
            }
        }
        true
    }

    /// Makes [`Uplink::monitor`] probe the connection.
    pub fn expect_reply(&self) {
        self.shared.reply_expected.notify_one();
    }

    /// Calls `report` whenever the result of [`Uplink::is_responsive`] changes. Probes after [`Uplink::expect_reply`],
    /// and when nothing has arrived for `keep_alive`.
    pub async fn monitor(&self, keep_alive: Duration, report: impl Fn(bool)) -> Infallible {
        loop {
            let mut received = self.datagrams_received();
            let mut silent_checks = 0;
            while silent_checks < CHECKS_PER_KEEP_ALIVE
                && timeout(keep_alive / CHECKS_PER_KEEP_ALIVE, self.shared.reply_expected.notified()).await.is_err()
            {
                let before = std::mem::replace(&mut received, self.datagrams_received());
                silent_checks = if received == before { silent_checks + 1 } else { 0 };
            }
            if !self.probe().await {
                report(false);
                self.responds_within(Duration::MAX).await;
                report(true);
            }
        }
    }

    /// A counter that grows whenever a stream carries data in either direction, except for gossip.
    pub fn stream_activity(&self) -> u64 {
        self.shared.tunnels.used_bytes.load(Ordering::Relaxed)
    }
}

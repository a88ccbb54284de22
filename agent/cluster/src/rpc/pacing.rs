//! Limits the bulk data that is in transit on an RPC connection.
//!
//! TCP fills the queue in front of a slow link, and then heartbeats and renewals wait in that queue for many seconds, even
//! on their own connections. So the receiver confirms bulk frames, and the sender stays only about one round trip ahead.
//! The window grows with each round trip until the link is full, so it does not limit a fast one.

use std::time::Duration;

use tokio::time::Instant;

use super::wire::{BODY_BYTES_MAX, BULK_FRAME_BYTES_MIN};

/// The window at the start of a transfer: one second of the slowest supported link.
const WINDOW_BYTES_MIN: usize = 2 * BULK_FRAME_BYTES_MIN;

/// The delay that bulk data may add to any link.
const QUEUE_TIME: Duration = Duration::from_millis(250);

const HORIZON_MAX: Duration = Duration::from_secs(3);

pub(super) struct SendWindow {
    sent: u64,
    confirmed: u64,
    /// When the first frame of a transfer was sent. No earlier data delays its receipt, which measures the idle link.
    started_at: Option<Instant>,
    /// The window has room for the data that was confirmed within about this time.
    horizon: Duration,
    /// The amount of that data, and when it was calculated.
    recent: (f64, Instant),
}

impl SendWindow {
    pub fn new(now: Instant) -> SendWindow {
        SendWindow { sent: 0, confirmed: 0, started_at: None, horizon: QUEUE_TIME, recent: (0.0, now) }
    }

    fn recent_bytes(&self, now: Instant) -> f64 {
        let (bytes, at) = self.recent;
        bytes * (-now.saturating_duration_since(at).div_duration_f64(self.horizon)).exp()
    }

    /// The minimum is added only at the start. On top of the longest horizon, it would delay a renewal beyond its timeout.
    fn size_bytes(&self, now: Instant) -> usize {
        let recent = self.recent_bytes(now) as usize;
        recent.max(WINDOW_BYTES_MIN + recent.min(WINDOW_BYTES_MIN))
    }

    /// Whether another frame may be sent. Only a receipt opens a closed window.
    pub fn is_open(&self, now: Instant) -> bool {
        self.sent - self.confirmed < self.size_bytes(now) as u64
    }

    /// The size at which to split a message, so that several frames are in transit.
    pub fn frame_bytes(&self, now: Instant) -> usize {
        (self.size_bytes(now) / 4).clamp(BULK_FRAME_BYTES_MIN, BODY_BYTES_MAX)
    }

    pub fn record_sent(&mut self, now: Instant, bytes: usize) {
        if self.sent == self.confirmed {
            self.started_at = Some(now);
        }
        self.sent += bytes as u64;
    }

    /// Records that `total` bytes have arrived since the connection was opened.
    pub fn record_receipt(&mut self, now: Instant, total: u64) {
        let bytes = total.min(self.sent).saturating_sub(self.confirmed);
        if bytes == 0 {
            return;
        }
        self.confirmed += bytes;
        self.recent = (self.recent_bytes(now) + bytes as f64, now);
        if let Some(started_at) = self.started_at.take() {
            self.horizon = (now.saturating_duration_since(started_at) * 3 / 2 + QUEUE_TIME).min(HORIZON_MAX);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;

    use super::*;

    /// Sends for a minute, on a link that is busy for `busy` first. Returns the share of the link that was used, and the
    /// longest wait in its queue.
    fn transfer(round_trip_ms: u64, bytes_per_second: u32, busy: Duration) -> (f64, Duration) {
        let started = Instant::now();
        let mut window = SendWindow::new(started);
        let mut now = started;
        let mut free_at = started + busy;
        let mut waited = Duration::ZERO;
        let mut receipts = VecDeque::new();
        while now < started + Duration::from_secs(60) {
            while window.is_open(now) {
                let bytes = window.frame_bytes(now);
                window.record_sent(now, bytes);
                free_at = free_at.max(now) + Duration::from_secs(bytes as u64) / bytes_per_second;
                waited = waited.max(free_at - now);
                receipts.push_back((free_at + Duration::from_millis(round_trip_ms), window.sent));
            }
            let total;
            (now, total) = receipts.pop_front().unwrap();
            window.record_receipt(now, total);
        }
        (window.confirmed as f64 / 60.0 / f64::from(bytes_per_second), waited)
    }

    #[test]
    fn a_transfer_fills_the_link_but_not_its_queue() {
        for (round_trip_ms, rate, wait_ms_max) in [
            (1, 12_500_000, 300),
            (40, 125_000, 600),
            (300, 1_250_000, 600),
            (300, 8_000, 3_500),
            (2_000, 8_000, 5_000),
        ] {
            let (used, waited) = transfer(round_trip_ms, rate, Duration::ZERO);
            assert!(used > 0.85 && waited.as_millis() < wait_ms_max, "{round_trip_ms} {rate}: {used} {waited:?}");
        }
    }

    #[test]
    fn other_traffic_at_the_start_leaves_time_for_a_renewal() {
        let (_, waited) = transfer(300, 8_000, Duration::from_secs(2));
        assert!(waited < Duration::from_millis(4_500), "{waited:?}");
    }

    #[test]
    fn a_receipt_for_unsent_data_confirms_only_what_was_sent() {
        let mut window = SendWindow::new(Instant::now());
        window.record_sent(Instant::now(), 10);
        [u64::MAX, 3].into_iter().for_each(|total| window.record_receipt(Instant::now(), total));
        assert_eq!(window.confirmed, 10);
    }
}

//! Tells a slow RPC connection from a dead one, by what arrives on it and by its round-trip time.
//!
//! A sender cannot see its data leave the kernel's buffer, and its pings wait behind that data. So a receiver that is in
//! the middle of a frame sends a receipt every second. `link.rs` supplies the events and sends the frames.

use std::time::Duration;

use agent_runtime::silence::ordinary_pause;
use tokio::time::Instant;

const RECEIPT_INTERVAL: Duration = Duration::from_secs(1);

/// How often a ping accompanies other messages, to measure the round trip.
const MEASUREMENT_INTERVAL: Duration = Duration::from_secs(10);

/// A rise of the round trip by more than this is measured again at once.
const ROUND_TRIP_JUMP: Duration = Duration::from_millis(100);

pub(super) struct Liveness {
    /// When anything last arrived.
    pub heard_at: Instant,
    /// When a bulk frame or part of any frame last arrived at either end.
    moved_at: Instant,
    receipt_at: Instant,
    /// When the oldest unanswered ping was queued.
    pinged_at: Option<Instant>,
    /// When the next measurement is due; `None` before the peer's preamble.
    measure_at: Option<Instant>,
    last_sample: Option<Duration>,
    round_trip: Duration,
}

impl Liveness {
    pub fn new(now: Instant) -> Liveness {
        let (pinged_at, measure_at, last_sample, round_trip) = Default::default();
        Liveness { heard_at: now, moved_at: now, receipt_at: now, pinged_at, measure_at, last_sample, round_trip }
    }

    pub fn round_trip(&self) -> Duration {
        self.round_trip
    }

    /// How long nothing has arrived although a ping is out, beyond the [`Liveness::ordinary_pause`].
    pub fn silence_after_ping(&self, now: Instant) -> Duration {
        let silent_from = self.pinged_at.map_or(now, |at| at.max(self.heard_at) + self.ordinary_pause());
        now.saturating_duration_since(silent_from)
    }

    /// The silence that the round-trip time explains.
    pub fn ordinary_pause(&self) -> Duration {
        ordinary_pause(self.round_trip)
    }

    /// When the silence of a call starts. Any transfer counts as its progress, because the call may be queued behind it.
    /// Pings and small responses do not, unless the caller has asked whether the peer is still working.
    pub fn call_silent_from(&self, sent_at: Instant, round_trip_max: Duration) -> Instant {
        sent_at.max(self.moved_at) + ordinary_pause(self.round_trip.min(round_trip_max))
    }

    /// Takes the wait for the peer's preamble as the round trip, until a ping has measured it.
    pub fn record_preamble(&mut self, now: Instant, waited: Duration) {
        (self.measure_at, self.round_trip) = (Some(now), waited);
    }

    /// Records the arrival of part of a frame. Returns whether a receipt is due.
    pub fn record_partial_frame(&mut self, now: Instant) -> bool {
        (self.heard_at, self.moved_at) = (now, now);
        let is_due = now >= self.receipt_at + RECEIPT_INTERVAL;
        if is_due {
            self.receipt_at = now;
        }
        is_due
    }

    pub fn record_ping(&mut self, now: Instant) {
        self.pinged_at.get_or_insert(now);
    }

    /// Records the arrival of a bulk frame or of a receipt.
    pub fn record_transfer(&mut self, now: Instant) {
        self.moved_at = now;
    }

    pub fn record_pong(&mut self, now: Instant) {
        if let Some(sample) = self.pinged_at.take().map(|at| now.saturating_duration_since(at)) {
            // A single long sample may be a pause of either process.
            self.round_trip = self.last_sample.replace(sample).map_or(sample, |previous| previous.min(sample));
            let has_jumped = sample > 2 * self.round_trip + ROUND_TRIP_JUMP;
            self.measure_at = Some(if has_jumped { now } else { now + MEASUREMENT_INTERVAL });
        }
    }

    pub fn awaits_pong(&self) -> bool {
        self.pinged_at.is_some()
    }

    pub fn is_measurement_due(&self, now: Instant) -> bool {
        !self.awaits_pong() && self.measure_at.is_some_and(|at| at <= now)
    }
}

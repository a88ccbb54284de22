//! Measures how much slower than a LAN the link to each member is. Every wait for that member grows with this delay.
//!
//! An ack counts as a measurement even if its probe has failed, so one round trip is enough to learn of a slow link.
//! Beyond the operating range, a member gets only as much delay as most members need, so a sick one cannot raise its own.

use std::collections::VecDeque;
use std::time::Duration;

use agent_compat::time::Instant;

use super::machine::Gossip;
use super::table::MemberSlot;

/// The round-trip time that the configured timeouts already allow for.
const LAN_ROUND_TRIP: Duration = Duration::from_millis(200);

/// The delay that any member may have, however fast the others are. It covers the operating range.
const LONE_DELAY_MAX: Duration = Duration::from_secs(2);

/// The limit of a delay, and so of the extra time until a failure is detected.
const DELAY_MAX: Duration = Duration::from_secs(8);

/// A later ack was held up by a paused process.
const ACK_AGE_MAX: Duration = Duration::from_secs(40);

const REMEMBERED_PINGS_MAX: usize = 32;

/// The round trips that a probe gets: one and a half for the datagram, and two for the stream.
pub(super) const ROUND_TRIPS_PER_PROBE: u32 = 4;

/// The round trips that a member gets for a response that needs several messages, any of which may be lost.
pub(super) const ROUND_TRIPS_PER_EXCHANGE: u32 = 10;

/// The probes that have no direct ack: their sequence numbers, targets and times.
#[derive(Debug, Default)]
pub(super) struct UnansweredPings(VecDeque<(u32, MemberSlot, Instant)>);

impl UnansweredPings {
    pub(super) fn push(&mut self, seq: u32, slot: MemberSlot, now: Instant) {
        self.0.truncate(REMEMBERED_PINGS_MAX - 1);
        self.0.push_front((seq, slot, now));
    }
}

impl Gossip {
    /// Records a direct ack.
    pub(super) fn measure_delay(&mut self, now: Instant, seq: u32) {
        let position = self.pings.0.iter().position(|(known, ..)| *known == seq);
        let Some((_, slot, sent_at)) = position.and_then(|position| self.pings.0.remove(position)) else { return };
        let round_trip = now.saturating_since(sent_at);
        if let Some(entry) = self.table.get_mut(slot).filter(|_| round_trip <= ACK_AGE_MAX) {
            entry.delay = round_trip.saturating_sub(LAN_ROUND_TRIP).min(DELAY_MAX);
        }
    }

    pub(super) fn delay_of(&self, slot: MemberSlot) -> Duration {
        self.limit_delay(self.table.get(slot).map_or(Duration::ZERO, |entry| entry.delay))
    }

    /// The delay of the slowest live member.
    pub(super) fn longest_delay(&self) -> Duration {
        self.limit_delay(self.live_delays().max().unwrap_or_default())
    }

    /// The delays of the live members, including this one.
    fn live_delays(&self) -> impl Iterator<Item = Duration> {
        self.table.iter().filter(|entry| entry.is_alive_or_suspect()).map(|entry| entry.delay)
    }

    fn limit_delay(&self, delay: Duration) -> Duration {
        let is_common = || 2 * self.live_delays().filter(|other| *other > delay / 2).count() >= self.table.live_count();
        if delay <= LONE_DELAY_MAX || is_common() { delay } else { LONE_DELAY_MAX }
    }
}

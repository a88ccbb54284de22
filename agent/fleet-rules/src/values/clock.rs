//! A site's estimate of the time at its hub. A site's own clock may be wrong, and a batch may be on its way for a
//! minute, so neither the site's time nor the time of arrival can date a value.

use std::time::Duration;

use agent_core::Instant;
use agent_core::state::tables::UnixMs;

/// A smaller error is not corrected, so that a value has the same time whenever it is sent.
pub const CLOCK_ERROR_MS_MAX: u64 = 500;

/// The first time from the hub is uncertain by the duration of its request, and dates all values that have waited for it.
const FIRST_REQUEST_TIME_MAX: Duration = Duration::from_secs(5);

/// How many slower responses are ignored. A link may be that slow all the time.
const IGNORED_RESPONSES_MAX: u8 = 3;

/// Converts the site's monotonic time to the hub's time.
#[derive(Clone, Copy, Debug, Default)]
pub struct HubClock {
    offset_ms: i64,
    /// By how much the first guess was wrong. `None` until the hub has told its time.
    pub(super) first_error_ms: Option<i64>,
    ignored_responses: u8,
}

impl HubClock {
    /// Guesses that the hub's time at `now` is `wall_ms`.
    pub fn guess(wall_ms: UnixMs, now: Instant) -> HubClock {
        HubClock {
            offset_ms: wall_ms.wrapping_sub(HubClock::default().time_at(now)).cast_signed(),
            ..HubClock::default()
        }
    }

    /// The hub's time at `instant`.
    pub fn time_at(&self, instant: Instant) -> UnixMs {
        (instant.since_start().as_millis() as u64).saturating_add_signed(self.offset_ms)
    }

    /// Learns that the hub's clock showed `hub_ms` at some moment between `asked` and `answered`.
    pub fn correct(&mut self, hub_ms: UnixMs, asked: Instant, answered: Instant) {
        let error_ms = self.error_ms(hub_ms, asked, answered);
        self.shift(if error_ms.unsigned_abs() > CLOCK_ERROR_MS_MAX { error_ms } else { 0 });
    }

    /// Like [`HubClock::correct`], but returns `false` instead if the guess is wrong, and the response was too slow to
    /// replace it. The hub must then be asked again.
    pub fn try_correct(&mut self, hub_ms: UnixMs, asked: Instant, answered: Instant) -> bool {
        let is_wrong = !self.is_known() && self.error_ms(hub_ms, asked, answered).unsigned_abs() > CLOCK_ERROR_MS_MAX;
        if is_wrong && answered > asked + FIRST_REQUEST_TIME_MAX && self.ignored_responses < IGNORED_RESPONSES_MAX {
            self.ignored_responses += 1;
            return false;
        }
        self.correct(hub_ms, asked, answered);
        true
    }

    /// Like [`HubClock::correct`], for a node. Its values must never lie in the future of the leader's estimate.
    pub(super) fn follow(&mut self, leader_ms: UnixMs, asked: Instant, answered: Instant) {
        self.shift(self.error_ms(leader_ms, asked, answered));
    }

    /// Whether the time is more than a guess.
    pub fn is_known(&self) -> bool {
        self.first_error_ms.is_some()
    }

    fn error_ms(&self, hub_ms: UnixMs, asked: Instant, answered: Instant) -> i64 {
        hub_ms.wrapping_sub(hub_ms.max(self.time_at(asked)).min(self.time_at(answered))).cast_signed()
    }

    fn shift(&mut self, error_ms: i64) {
        self.offset_ms = self.offset_ms.saturating_add(error_ms);
        self.first_error_ms.get_or_insert(error_ms);
    }
}

//! When and how a WAN address is tried again.
//!
//! An unanswered handshake costs 4 kB. So after a failure, a server *knocks*: it sends one small packet, and starts a
//! handshake only if that is answered. A rare handshake without a knock covers the firewalls that drop knocks.
//!
//! The delay is short during an outage, because an outage usually ends soon. It is longer after a rejection, because an
//! operator usually has to fix the cause and each rejected attempt costs a full handshake.

use std::time::Duration;

use agent_core::Instant;
use agent_core::backoff::Backoff;

/// The first delay, which doubles with each failure.
pub(super) const DELAY_MIN: Duration = Duration::from_secs(1);

/// The longest delay after a rejection.
const DELAY_AFTER_REJECTION_MAX: Duration = Duration::from_secs(15 * 60);

/// For this long after a connection is lost, the delay between dial attempts is at most
/// [`DELAY_DURING_SHORT_OUTAGE_MAX`].
const SHORT_OUTAGE_THRESHOLD: Duration = Duration::from_secs(15 * 60);
const DELAY_DURING_SHORT_OUTAGE_MAX: Duration = Duration::from_secs(2);

/// How long a knock waits for its answer.
pub const KNOCK_TIMEOUT: Duration = Duration::from_secs(4);

/// In a long outage, one of this many knocks also tries TCP, which costs five times as much.
const KNOCKS_PER_TCP_KNOCK: u32 = 8;

/// How to test whether a server listens at an address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Knock {
    /// Whether to repeat the UDP packet until [`KNOCK_TIMEOUT`].
    pub repeats: bool,
    /// Whether to try a TCP connection too.
    pub tries_tcp: bool,
}

/// The delay after a failed attempt to add a route to a reachable datacenter. Such attempts never succeed between two
/// NATs, so they soon become rare. `failing_for` is the time since the first failure.
pub(super) fn optional_delay(failing_for: Duration) -> Duration {
    (failing_for * 3).clamp(DELAY_MIN * 2, Duration::from_secs(12 * 3600))
}

/// The delay after a failure at an address that has never worked, while its datacenter is unreachable.
pub(super) fn unproven_delay(outage: Duration) -> Duration {
    (outage / 4).clamp(DELAY_MIN, Duration::from_secs(3600))
}

/// The delay after a failure at an unreachable datacenter, whose return other servers will announce.
pub(super) fn bystander_delay(failing_for: Duration) -> Duration {
    optional_delay(failing_for).min(Duration::from_secs(600))
}

/// The consecutive failures of one target.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct RedialBackoff {
    failures: u32,
    rejections: u32,
    /// Until this time, a handshake needs an answered knock.
    knocks_until: Option<Instant>,
}

impl RedialBackoff {
    /// Whether the next attempt is a knock.
    pub fn needs_knock(&self, now: Instant) -> bool {
        self.knocks_until.is_some_and(|until| now < until)
    }

    /// Makes the next attempts knocks, after a handshake has failed. `is_watched` says that no other server looks for
    /// the target.
    pub fn start_knocking(&mut self, now: Instant, failing_for: Duration, is_watched: bool) {
        let min = Duration::from_secs(30);
        let max = Duration::from_secs(6 * 3600);
        let hour = Duration::from_secs(3600);
        self.knocks_until = Some(now + if is_watched { (failing_for / 4).clamp(min, max) } else { 7 * 24 * hour });
    }

    /// Returns the next knock. It is a single packet if the outage is long, and knocks are frequent.
    pub fn knock(&self, failing_for: Duration, is_frequent: bool) -> Knock {
        let repeats = !is_frequent || failing_for < SHORT_OUTAGE_THRESHOLD;
        Knock { repeats, tries_tcp: repeats || self.failures.is_multiple_of(KNOCKS_PER_TCP_KNOCK) }
    }

    /// The delay after a rejection. `retry_interval` is the setting `retry_interval_wan`.
    pub fn delay_after_rejection(&mut self, retry_interval: Duration) -> Duration {
        self.knocks_until = None;
        advance_backoff(&mut self.rejections, DELAY_AFTER_REJECTION_MAX.max(retry_interval))
    }

    /// Returns the delay after a failure other than a rejection. `outage` is the time since the last connection was
    /// lost.
    pub fn delay_after_failure(&mut self, retry_interval: Duration, outage: Option<Duration>) -> Duration {
        let delay = advance_backoff(&mut self.failures, retry_interval.max(DELAY_MIN));
        if outage.is_some_and(|outage| outage < SHORT_OUTAGE_THRESHOLD) {
            delay.min(DELAY_DURING_SHORT_OUTAGE_MAX)
        } else {
            delay
        }
    }
}

fn advance_backoff(count: &mut u32, maximum: Duration) -> Duration {
    let delay = Backoff::new(DELAY_MIN, maximum).delay_after_doublings(*count);
    *count = count.saturating_add(1);
    delay
}

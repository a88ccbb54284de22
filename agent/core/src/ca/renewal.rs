//! Decides when an agent renews its certificate.
//!
//! Timers run on the monotonic clock, but validity is in wall time. An agent therefore also renews when its wall clock
//! jumps: a host without a real-time clock boots in 1970, and NTP corrects it later.

use std::time::Duration;

use crate::state::tables::UnixMs;

/// How far the start of a certificate's validity is backdated, to allow for clock skew.
pub const BACKDATING_MS: u64 = 60 * 60 * 1000;

/// The earliest plausible wall clock time (2026-01-01). A clock that shows an earlier time has not been set.
pub const EARLIEST_PLAUSIBLE_TIME_MS: UnixMs = 1_767_225_600_000;

/// How far a plausible clock may be behind. A host without a real-time clock may boot with the date of its disk image.
const CLOCK_LAG_MS_MAX: u64 = 3 * 365 * 24 * 3_600_000;

/// The validity of a certificate from the built-in CA.
#[derive(Clone, Copy, Debug, Default)]
pub struct ValidityPeriod {
    /// The start of the validity. It is `BACKDATING_MS` before the issue time, to allow for clock skew.
    pub from_ms: UnixMs,
    /// The expiry.
    pub until_ms: UnixMs,
}

impl ValidityPeriod {
    /// Whether the certificate is valid at this time.
    pub fn contains(self, now_ms: UnixMs) -> bool {
        (self.from_ms..self.until_ms).contains(&now_ms)
    }

    /// Returns how long to wait after startup before renewing a stored certificate. The renewal is due at about half of
    /// the certificate's lifetime. `random` adds jitter. Returns zero if the certificate is not valid now.
    pub fn renewal_delay_at_startup(self, now_ms: UnixMs, random: u64) -> Duration {
        let age = self.lifetime().saturating_sub(self.remaining(now_ms));
        jittered_half_lifetime(self.lifetime(), random).saturating_sub(age)
    }

    /// Returns the time until a newly issued certificate is due for renewal. The delay is based on the remaining
    /// validity rather than on the certificate's age. If it were based on the age, a client whose clock is ahead of the
    /// server's would renew every new certificate at once.
    pub fn renewal_delay_after_issuance(self, now_ms: UnixMs, random: u64) -> Duration {
        jittered_half_lifetime(self.lifetime().min(self.remaining(now_ms.max(self.from_ms))), random)
    }

    /// The issue time. If `from_ms` is zero, the backdating was clamped at the Unix epoch.
    pub fn issued_ms(self) -> UnixMs {
        if self.from_ms == 0 { 0 } else { self.from_ms.saturating_add(BACKDATING_MS) }
    }

    /// Whether more than half of the lifetime has passed.
    pub fn is_past_half(self, now_ms: UnixMs) -> bool {
        now_ms > self.issued_ms().midpoint(self.until_ms)
    }

    /// Whether a clock that shows `now_ms` has been set back since this certificate was issued. Otherwise it was the
    /// earlier clock that was wrong.
    pub fn shows_slow_clock(self, now_ms: UnixMs) -> bool {
        now_ms < self.from_ms && (now_ms < EARLIEST_PLAUSIBLE_TIME_MS || self.from_ms - now_ms < CLOCK_LAG_MS_MAX)
    }

    fn lifetime(self) -> Duration {
        Duration::from_millis(self.until_ms.saturating_sub(self.issued_ms()))
    }

    fn remaining(self, now_ms: UnixMs) -> Duration {
        if self.contains(now_ms) { Duration::from_millis(self.until_ms - now_ms) } else { Duration::ZERO }
    }
}

/// Returns a random duration between 45% and 55% of `lifetime`, so that agents that started together do not renew
/// together.
pub fn jittered_half_lifetime(lifetime: Duration, random: u64) -> Duration {
    lifetime.mul_f64(0.45 + 0.1 * (random >> 32) as f64 / f64::from(u32::MAX))
}

/// Returns how far the wall clock may jump, forward or backward, before the certificate must be renewed early. After a
/// smaller jump, the certificate stays valid until its scheduled renewal, with a safety margin. `delay` is the time
/// until that renewal.
pub fn clock_jump_tolerance(delay: Duration) -> Duration {
    (delay / 4).min(Duration::from_millis(BACKDATING_MS / 2))
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR_MS: u64 = 3_600_000;

    /// The validity of a certificate that was issued at hour 1000 for 100 hours. Its start is backdated by one hour.
    const PERIOD: ValidityPeriod = ValidityPeriod { from_ms: 999 * HOUR_MS, until_ms: 1100 * HOUR_MS };

    fn as_hours(delay: Duration) -> f64 {
        (delay.as_secs_f64() / 3600.0).round()
    }

    #[test]
    fn a_stored_certificate_is_renewed_near_mid_lifetime_or_immediately_if_it_is_invalid() {
        let delays =
            [0, 999, 1000, 1040, 1060, 2000].map(|hour| as_hours(PERIOD.renewal_delay_at_startup(hour * HOUR_MS, 0)));
        assert_eq!(delays, [0.0, 45.0, 45.0, 5.0, 0.0, 0.0]);
    }

    #[test]
    fn a_wrong_clock_causes_no_renewal_loop() {
        assert_eq!(as_hours(PERIOD.renewal_delay_after_issuance(1000 * HOUR_MS, u64::MAX)), 55.0);
        assert_eq!(as_hours(PERIOD.renewal_delay_after_issuance(1080 * HOUR_MS, 0)), 9.0);
        assert_eq!(as_hours(PERIOD.renewal_delay_after_issuance(0, 0)), 45.0);
        let in_1970 = ValidityPeriod { from_ms: 0, until_ms: 70_000 };
        assert!(in_1970.renewal_delay_after_issuance(10_000, 0) > Duration::from_secs(26));
    }
}

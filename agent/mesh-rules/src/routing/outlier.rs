//! Passive health checks: an instance that fails repeatedly receives no traffic for a while.

use std::time::Duration;

use agent_core::Instant;
use serde_json::Value;

use super::{duration_at, positive_number_at};
use crate::proxy_policy::parse_count;
use crate::shape::values_at_path;

/// The maximum time for which a failing instance is ejected, unless `BaseEjectionTime` is longer.
const EJECTION_DURATION_MAX: Duration = Duration::from_secs(300);

/// The settings that decide when an upstream's failing instances are ejected from load balancing, and for how long.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PassiveHealthCheck {
    /// How quickly an instance's past ejections are forgiven. Each repeated ejection lasts `base_ejection` longer than
    /// the one before. For each full `interval` that the instance has been back in service, one such increase is
    /// undone.
    interval: Duration,
    max_failures: usize,
    /// The probability, in percent, that an instance is ejected once it reaches `max_failures`.
    ejection_chance_percent: usize,
    max_ejection_percent: usize,
    base_ejection: Duration,
}

impl PassiveHealthCheck {
    /// Reads a `PassiveHealthCheck` block, with field names in any spelling. Missing fields have Consul's defaults.
    #[must_use]
    pub fn read(block: &Value) -> PassiveHealthCheck {
        // Do not read the percentages with `positive_number_at`, because it skips zeros. In these fields, zero disables
        // ejection.
        let percent = |name: &str, default: usize| {
            let mut fields = block.as_object().into_iter().flatten();
            let written = fields.find(|(key, _)| key.replace('_', "").eq_ignore_ascii_case(name));
            written.and_then(|(_, value)| parse_count(value)).unwrap_or(default)
        };
        PassiveHealthCheck {
            interval: duration_at(block, "Interval").unwrap_or(Duration::from_secs(10)),
            max_failures: positive_number_at(block, "MaxFailures").unwrap_or(5),
            ejection_chance_percent: percent("EnforcingConsecutive5xx", 100),
            max_ejection_percent: percent("MaxEjectionPercent", 10),
            base_ejection: duration_at(block, "BaseEjectionTime").unwrap_or(Duration::from_secs(30)),
        }
    }

    /// Reads the `PassiveHealthCheck` field of an upstream's settings, if it is set.
    #[must_use]
    pub fn from_upstream_settings(settings: &Value) -> Option<PassiveHealthCheck> {
        values_at_path(settings, "PassiveHealthCheck").into_iter().next().map(PassiveHealthCheck::read)
    }

    /// Whether another instance may be ejected when `ejected` of the `total` instances are already ejected. The first
    /// ejection is always allowed, unless the limit is 0%.
    #[must_use]
    pub fn may_eject(&self, ejected: usize, total: usize) -> bool {
        self.max_ejection_percent > 0
            && (ejected == 0 || (ejected + 1) * 100 <= total * self.max_ejection_percent.min(100))
    }
}

/// The recent results of one instance.
#[derive(Clone, Copy, Debug, Default)]
pub struct InstanceHealth {
    /// The number of consecutive failures.
    failures: usize,
    /// The length of the last ejection, as a multiple of the base ejection time.
    steps: u32,
    ejected_until: Option<Instant>,
}

impl InstanceHealth {
    /// Whether the instance is ejected.
    #[must_use]
    pub fn is_ejected(&self, now: Instant) -> bool {
        self.ejected_until.is_some_and(|until| now < until)
    }

    /// Records the result of an attempt. Returns whether the instance is due for ejection.
    pub fn record_attempt(&mut self, check: &PassiveHealthCheck, failed: bool, now: Instant, random: u64) -> bool {
        self.failures = if failed && !self.is_ejected(now) { self.failures + 1 } else { 0 };
        if self.failures < check.max_failures {
            return false;
        }
        self.failures = 0;
        ((random % 100) as usize) < check.ejection_chance_percent
    }

    /// Ejects the instance, for longer if it was ejected recently. Returns the length of the ejection.
    pub fn eject(&mut self, check: &PassiveHealthCheck, now: Instant) -> Duration {
        let healthy =
            self.ejected_until.map_or(Duration::ZERO, |end| now.since_start().saturating_sub(end.since_start()));
        let forgiven = u32::try_from(healthy.as_nanos() / check.interval.as_nanos()).unwrap_or(u32::MAX);
        self.steps = self.steps.saturating_sub(forgiven).saturating_add(1);
        let length = check.base_ejection.saturating_mul(self.steps).min(EJECTION_DURATION_MAX.max(check.base_ejection));
        self.ejected_until = Some(Instant::from_start(now.since_start() + length));
        length
    }
}

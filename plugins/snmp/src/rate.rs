//! Computes counter rates. The elapsed time comes from the device's uptime, because the uptime reveals restarts and
//! does not jump when NTP sets the clock.

use std::collections::BTreeMap;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher, Hash};

use lictor_plugin::{Result, bail};
use serde::{Deserialize, Serialize};

use crate::value::Value;

/// The OID of `sysUpTime.0`.
pub const UPTIME_OID: &[u32] = &[1, 3, 6, 1, 2, 1, 1, 3, 0];

/// The maximum number of counters. It ensures that a `CounterSample` fits in the 8 KiB that a plugin may save between
/// runs.
pub const COUNTERS_MAX: usize = 128;

/// A 32-bit counter decreases both when it wraps around and when it is reset. This factor tells the two apart.
///
/// The plugin first computes the rate as if the counter had wrapped. If that rate is more than this many times the last
/// known rate, the plugin assumes a reset.
const PLAUSIBLE_RATE_FACTOR_MAX: f64 = 2.0;

/// The counters of one run.
#[derive(Deserialize, Serialize)]
pub struct CounterSample {
    uptime_ticks: u32,
    /// The counters, each keyed by a hash of the `identity` that was passed to
    /// `CounterSample::record_and_compute_rate`.
    counters: BTreeMap<u32, Counter>,
}

#[derive(Clone, Copy, Deserialize, Serialize)]
enum Counter {
    /// The count, and the last known increase per second.
    Bits32(u32, f32),
    Bits64(u64),
}

/// The change of one counter between two samples.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum RateOutcome {
    PerSecond(f64),
    /// There is no earlier sample, or the counter was reset.
    FirstSample,
    ClockStopped,
    NotCounter,
}

impl CounterSample {
    /// Creates a sample without counters. Its timestamp is `uptime`, the value that the device returned for
    /// [`UPTIME_OID`].
    pub fn from_uptime(uptime: Option<Value>) -> Result<CounterSample> {
        let Some(Value::TimeTicks(uptime_ticks)) = uptime else {
            bail!("rates need sysUpTime (1.3.6.1.2.1.1.3.0): add it to the device's SNMP view");
        };
        Ok(CounterSample { uptime_ticks, counters: BTreeMap::new() })
    }

    /// Adds a counter to this sample. Returns the counter's rate since the `earlier` sample, in which the counter is
    /// looked up by `identity`.
    pub fn record_and_compute_rate(
        &mut self,
        identity: impl Hash,
        value: &Value,
        earlier: Option<&CounterSample>,
    ) -> RateOutcome {
        let key = BuildHasherDefault::<DefaultHasher>::default().hash_one(identity) as u32;
        let ticks = earlier.and_then(|earlier| self.uptime_ticks.checked_sub(earlier.uptime_ticks));
        let seconds = f64::from(ticks.unwrap_or_default()) / 100.0;
        let before = earlier.filter(|_| ticks.is_some()).and_then(|earlier| earlier.counters.get(&key));
        let (counter, increase) = match (value, before) {
            (&Value::Counter32(now), Some(&Counter::Bits32(before, last_rate))) => {
                let increase = f64::from(now.wrapping_sub(before));
                let is_real = now >= before || increase <= PLAUSIBLE_RATE_FACTOR_MAX * f64::from(last_rate) * seconds;
                let rate = if is_real && seconds > 0.0 { (increase / seconds) as f32 } else { last_rate };
                (Counter::Bits32(now, rate), is_real.then_some(increase))
            }
            // A 64-bit counter takes years to wrap, so a decrease is a reset.
            (&Value::Counter64(now), Some(&Counter::Bits64(before))) => {
                (Counter::Bits64(now), now.checked_sub(before).map(|increase| increase as f64))
            }
            (&Value::Counter32(now), _) => (Counter::Bits32(now, 0.0), None),
            (&Value::Counter64(now), _) => (Counter::Bits64(now), None),
            _ => return RateOutcome::NotCounter,
        };
        self.counters.insert(key, counter);
        match increase {
            None => RateOutcome::FirstSample,
            Some(_) if ticks == Some(0) => RateOutcome::ClockStopped,
            Some(increase) => RateOutcome::PerSecond(increase / seconds),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::value::Value::{Counter32, Counter64, Missing, Text, TimeTicks};

    /// Returns the counter's rate at the last reading. Each reading is a pair of an uptime in seconds and a counter
    /// value.
    fn last_rate(readings: &[(u32, Value)]) -> RateOutcome {
        let mut earlier = None;
        let mut rate = RateOutcome::FirstSample;
        for (seconds, value) in readings {
            let mut sample = CounterSample::from_uptime(Some(TimeTicks(100 * seconds))).unwrap();
            rate = sample.record_and_compute_rate("counter", value, earlier.as_ref());
            earlier = Some(sample);
        }
        rate
    }

    #[test]
    fn a_rate_needs_two_samples_of_a_counter_without_a_restart_between_them() {
        let cases = [
            (Counter32(100), Counter32(600), 20, RateOutcome::PerSecond(50.0)),
            (Counter64(u64::MAX - 10), Counter64(u64::MAX), 20, RateOutcome::PerSecond(1.0)),
            (Counter64(100), Counter64(10), 20, RateOutcome::FirstSample),
            (Counter32(100), Counter32(600), 5, RateOutcome::FirstSample),
            (Missing, Counter32(10), 20, RateOutcome::FirstSample),
            (Counter32(100), Counter32(600), 10, RateOutcome::ClockStopped),
            (Text("1".into()), Text("2".into()), 20, RateOutcome::NotCounter),
        ];
        for (before, now, uptime, expected) in cases {
            assert_eq!(last_rate(&[(10, before.clone()), (uptime, now.clone())]), expected, "{before} to {now}");
        }
    }

    #[test]
    fn a_32_bit_counter_yields_a_rate_after_a_wraparound_but_not_after_a_reset() {
        let rate =
            |counts: &[u32]| last_rate(&Vec::from_iter((0..).step_by(10).zip(counts.iter().map(|n| Counter32(*n)))));
        assert_eq!(rate(&[u32::MAX - 29, u32::MAX - 9, 10]), RateOutcome::PerSecond(2.0));
        assert_eq!(rate(&[1000, 2000, 10]), RateOutcome::FirstSample);
        assert_eq!(rate(&[2000, 10]), RateOutcome::FirstSample);
        assert_eq!(rate(&[1000, 2000, 10, 510]), RateOutcome::PerSecond(50.0));
    }
}

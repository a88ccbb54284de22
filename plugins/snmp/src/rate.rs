//! Counter rates. Rates are timed by the device's uptime, which reveals restarts and does not jump when NTP sets the
//! time.

use lictor_plugin::{Result, bail};
use serde::{Deserialize, Serialize};

use crate::value::Value;

/// The OID of `sysUpTime.0`.
pub const UPTIME_OID: &[u32] = &[1, 3, 6, 1, 2, 1, 1, 3, 0];

/// The counters of one response.
#[derive(Deserialize, Serialize)]
pub struct Sample {
    uptime_ticks: u32,
    counters: Vec<Option<Counter>>,
}

#[derive(Clone, Copy, Deserialize, Serialize)]
enum Counter {
    Bits32(u32),
    Bits64(u64),
}

/// The change of one counter between two samples.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Rate {
    PerSecond(f64),
    /// There is no earlier sample, or the counter was reset.
    FirstSample,
    ClockStopped,
    NotCounter,
}

impl Sample {
    /// Creates a sample from the values of a response. The last value must be the value of [`UPTIME_OID`].
    pub fn of(values: &[Value]) -> Result<Sample> {
        let [values @ .., Value::TimeTicks(uptime_ticks)] = values else {
            bail!("rates need sysUpTime (1.3.6.1.2.1.1.3.0): add it to the device's SNMP view");
        };
        let counter = |value: &Value| match *value {
            Value::Counter32(count) => Some(Counter::Bits32(count)),
            Value::Counter64(count) => Some(Counter::Bits64(count)),
            _ => None,
        };
        Ok(Sample { uptime_ticks: *uptime_ticks, counters: values.iter().map(counter).collect() })
    }

    /// Returns one rate for each value of this sample, relative to the `earlier` sample.
    pub fn rates_since(&self, earlier: Option<&Sample>) -> Vec<Rate> {
        let ticks = earlier.and_then(|earlier| self.uptime_ticks.checked_sub(earlier.uptime_ticks));
        let rate = |(index, counter): (usize, &Option<Counter>)| {
            let increase = match (*counter, earlier.and_then(|earlier| *earlier.counters.get(index)?)) {
                (None, _) => return Rate::NotCounter,
                (Some(Counter::Bits32(now)), Some(Counter::Bits32(before))) => Some(now.wrapping_sub(before).into()),
                // A 64-bit counter takes years to wrap, so a decrease is a reset.
                (Some(Counter::Bits64(now)), Some(Counter::Bits64(before))) => now.checked_sub(before),
                _ => None,
            };
            match increase.zip(ticks) {
                None => Rate::FirstSample,
                Some((_, 0)) => Rate::ClockStopped,
                Some((increase, ticks)) => Rate::PerSecond(increase as f64 * 100.0 / f64::from(ticks)),
            }
        };
        self.counters.iter().enumerate().map(rate).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::value::Value::{Counter32, Counter64, Missing, Text, TimeTicks};

    #[test]
    fn a_rate_is_computed_across_a_counter_wraparound_but_not_across_a_reset() {
        let cases = [
            (Counter32(100), Counter32(600), 2000, Rate::PerSecond(50.0)),
            (Counter32(u32::MAX - 9), Counter32(10), 2000, Rate::PerSecond(2.0)),
            (Counter64(u64::MAX - 10), Counter64(u64::MAX), 2000, Rate::PerSecond(1.0)),
            (Counter64(100), Counter64(10), 2000, Rate::FirstSample),
            (Counter32(100), Counter32(10), 500, Rate::FirstSample),
            (Missing, Counter32(10), 2000, Rate::FirstSample),
            (Counter32(100), Counter32(600), 1000, Rate::ClockStopped),
            (Text("1".into()), Text("2".into()), 2000, Rate::NotCounter),
        ];
        for (before, now, uptime, expected) in cases {
            let earlier = Sample::of(&[before.clone(), TimeTicks(1000)]).unwrap();
            let sample = Sample::of(&[now.clone(), TimeTicks(uptime)]).unwrap();
            assert_eq!(sample.rates_since(Some(&earlier)), [expected], "{before} to {now} at {uptime}");
        }
    }
}

//! Turns an agent's cumulative counters into facts about the last interval.

use std::time::Duration;

use agent_core::Instant;

/// A shorter interval would show single spikes.
const SAMPLE_INTERVAL_MIN: Duration = Duration::from_secs(10);

/// Threads are starved if they wait this many times longer for a CPU than they run. A merely busy host stays below it.
const STARVED_WAIT_RATIO: u32 = 20;

/// A burst of writes, such as an import, wears nothing out.
const WRITE_DURATION_MIN: Duration = Duration::from_secs(120);

/// Every member is probed about as often as it probes. The margins allow for members with a longer probe interval.
const UNPROBED_DURATION_MIN: Duration = Duration::from_secs(90);
const UNRETURNED_PROBES_MIN: u64 = 10;

/// The time that the threads of this process have run, and have waited for a CPU.
#[derive(Clone, Copy, Debug, Default)]
pub struct CpuTimes {
    /// The time on a CPU.
    pub running: Duration,
    /// The time in a run queue, or throttled by a quota.
    pub waiting: Duration,
}

/// The counters since the agent's start.
#[derive(Clone, Copy, Debug, Default)]
pub struct Totals {
    /// Zero if the system does not report them.
    pub cpu: CpuTimes,
    /// The bytes written to Raft's files.
    pub written_bytes: u64,
    /// This agent's gossip probes that got a response.
    pub probes_answered: u64,
    /// The gossip probes that have reached this agent.
    pub pings_received: u64,
}

/// What the last interval has shown.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RateFacts {
    /// While the agent is starved, how many times longer it waits for a CPU than it runs.
    pub cpu_wait_ratio: Option<u64>,
    /// The bytes written in an hour, while that rate stays above the disk's limit.
    pub excessive_write_rate: Option<u64>,
    /// Whether this agent reaches other members, but none has probed it for a long time.
    pub is_never_probed: bool,
}

/// Compares each sample of the [`Totals`] with the earlier ones.
#[derive(Debug, Default)]
pub struct Rates {
    last: Option<(Instant, Totals)>,
    /// The last sample that ended an interval with a tolerable write rate.
    before_writes: (Instant, u64),
    /// The time and `probes_answered` of the last sample that showed a new ping, or no working probe.
    last_ping: (Instant, u64),
    facts: RateFacts,
}

impl Rates {
    /// Takes a sample, unless the last one is very recent. `write_rate_max` is in bytes an hour.
    pub fn sample(&mut self, now: Instant, totals: Totals, write_rate_max: u64) -> RateFacts {
        let (at, before) = *self.last.get_or_insert_with(|| {
            (self.before_writes, self.last_ping) = ((now, totals.written_bytes), (now, totals.probes_answered));
            (now, totals)
        });
        let interval = now.saturating_since(at);
        if interval < SAMPLE_INTERVAL_MIN {
            return self.facts;
        }
        self.last = Some((now, totals));

        // The sums fall when a thread ends.
        let running = totals.cpu.running.saturating_sub(before.cpu.running);
        let waiting = totals.cpu.waiting.saturating_sub(before.cpu.waiting);
        let is_starved = waiting >= interval / 2 && waiting >= running * STARVED_WAIT_RATIO && !running.is_zero();

        let write_rate_since = |(at, bytes): (Instant, u64)| {
            (totals.written_bytes.saturating_sub(bytes) as f64 * 3600.0 / now.saturating_since(at).as_secs_f64()) as u64
        };
        if write_rate_since((at, before.written_bytes)) <= write_rate_max {
            self.before_writes = (now, totals.written_bytes);
        }
        let has_written_long = now.saturating_since(self.before_writes.0) >= WRITE_DURATION_MIN;

        if totals.pings_received != before.pings_received || totals.probes_answered == before.probes_answered {
            self.last_ping = (now, totals.probes_answered);
        }
        self.facts = RateFacts {
            cpu_wait_ratio: is_starved.then(|| waiting.div_duration_f64(running) as u64),
            excessive_write_rate: has_written_long.then(|| write_rate_since(self.before_writes)),
            is_never_probed: now.saturating_since(self.last_ping.0) >= UNPROBED_DURATION_MIN
                && totals.probes_answered.saturating_sub(self.last_ping.1) >= UNRETURNED_PROBES_MIN,
        };
        self.facts
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the facts after minutes in each of which `change` is applied to the totals.
    fn after_minutes(count: u64, change: impl Fn(u64, &mut Totals)) -> RateFacts {
        let mut rates = Rates::default();
        let mut totals = Totals::default();
        let mut facts = rates.sample(Instant::START, totals, 6_000);
        for minute in 1..=count {
            change(minute, &mut totals);
            facts = rates.sample(Instant::START + Duration::from_secs(60 * minute), totals, 6_000);
        }
        facts
    }

    #[test]
    fn a_busy_host_does_not_count_as_starved() {
        for (running_ms, waiting_ms, expected) in [(500, 50_000, Some(100)), (10_000, 50_000, None), (10, 5_000, None)]
        {
            let cpu =
                CpuTimes { running: Duration::from_millis(running_ms), waiting: Duration::from_millis(waiting_ms) };
            assert_eq!(after_minutes(1, |_, totals| totals.cpu = cpu).cpu_wait_ratio, expected);
        }
    }

    #[test]
    fn only_a_lasting_write_rate_is_excessive() {
        let rate = |minutes, until| {
            let write = |minute, totals: &mut Totals| totals.written_bytes += if minute <= until { 200 } else { 100 };
            after_minutes(minutes, write).excessive_write_rate
        };
        assert_eq!([rate(1, 9), rate(3, 9), rate(4, 3)], [None, Some(12_000), None]);
    }

    #[test]
    fn an_agent_is_never_probed_only_while_its_own_probes_work() {
        for (probes, pings, expected) in [(12, 0, true), (12, 1, false), (0, 0, false)] {
            let facts = after_minutes(2, |_, totals| {
                (totals.probes_answered, totals.pings_received) =
                    (totals.probes_answered + probes, totals.pings_received + pings);
            });
            assert_eq!(facts.is_never_probed, expected);
        }
    }
}

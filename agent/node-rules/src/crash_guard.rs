//! Decides which plugins and templates are quarantined (disabled) at startup, because they were running when the agent
//! crashed.
//!
//! The agent keeps a [`CrashRecord`] in a file, and erases the record on a clean exit. A record that still exists at
//! startup therefore indicates a crash, if it was written since the host last booted. A record from an earlier boot
//! indicates a power cut and is ignored. Times are measured from the host's boot.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use agent_core::digest::Digest;
use serde::{Deserialize, Serialize};

/// The number of crashes that a subject (a plugin or template) must be involved in before it is quarantined. A single
/// crash can be a coincidence.
const CRASHES_BEFORE_QUARANTINE: u32 = 2;

/// How long a plugin or template is disabled the first time that it is quarantined. Each further crash doubles the
/// duration, up to `QUARANTINE_DURATION_MAX`.
const QUARANTINE_DURATION_MIN: Duration = Duration::from_secs(10 * 60);
const QUARANTINE_DURATION_MAX: Duration = Duration::from_secs(24 * 3600);

/// How long a crash is remembered. If the crash got a plugin or template quarantined, this period starts when the
/// quarantine ends.
const CRASH_HISTORY_RETENTION: Duration = Duration::from_secs(3600);

/// The maximum number of plugins and templates whose crashes are counted.
const CRASH_HISTORIES_MAX: usize = 32;

/// Crashes that are further apart than this do not count as repeated.
const CRASH_INTERVAL_MAX: Duration = Duration::from_secs(24 * 3600);

/// The latest series of crashes, whatever their cause.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CrashSeries {
    count: u32,
    /// When the last crash was noticed, in seconds since the boot.
    last_s: u64,
    /// The time between the last two crashes.
    interval_s: u64,
    /// Whether the hub's definitions are new, and their rollout has not completed.
    #[serde(skip)]
    pub is_during_trial: bool,
}

impl CrashSeries {
    /// Counts a crash that is noticed at `now`.
    #[must_use]
    pub fn with_crash(self, now: Duration) -> CrashSeries {
        let interval_s = now.as_secs().saturating_sub(self.last_s);
        let earlier = if interval_s < CRASH_INTERVAL_MAX.as_secs() { self.count } else { 0 };
        CrashSeries { count: earlier.saturating_add(1), last_s: now.as_secs(), interval_s, ..self }
    }

    /// The number of crashes to report as a problem. A single crash is reported only during a trial, so that
    /// the rollout's gate fails.
    pub fn reported_count(self) -> Option<u32> {
        Some(self.count).filter(|count| *count > 1 || *count == 1 && self.is_during_trial)
    }

    /// How long the restarted agent must run to show that the crashes have ended.
    pub fn report_duration(self) -> Duration {
        Duration::from_secs(self.interval_s.saturating_mul(2)).max(CRASH_HISTORY_RETENTION)
    }
}

/// A plugin file or a template. It is identified by its content, so a corrected version is not affected by the
/// quarantine of the faulty version.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct CrashSuspect(u64);

impl From<Digest> for CrashSuspect {
    fn from(digest: Digest) -> CrashSuspect {
        CrashSuspect(u64::from_be_bytes(*digest.as_bytes().first_chunk().expect("a digest has 32 bytes")))
    }
}

/// The agent crashes that happened while one plugin or template was running.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CrashHistory {
    /// The number of crashes.
    pub crashes: u32,
    /// When the last crash was noticed, in seconds since the boot.
    last_s: u64,
}

impl CrashHistory {
    /// Returns how long the plugin or template stays quarantined after the last crash.
    pub fn quarantine_duration(&self) -> Duration {
        let doublings = self.crashes.checked_sub(CRASHES_BEFORE_QUARANTINE);
        doublings.map_or(Duration::ZERO, |doublings| {
            (QUARANTINE_DURATION_MIN * (1 << doublings.min(8))).min(QUARANTINE_DURATION_MAX)
        })
    }

    /// When the plugin or template may run again, as a time since the host's boot.
    pub fn quarantined_until(&self) -> Duration {
        Duration::from_secs(self.last_s).saturating_add(self.quarantine_duration())
    }

    fn remembered_until(&self) -> Duration {
        self.quarantined_until().saturating_add(CRASH_HISTORY_RETENTION)
    }
}

/// The crash record that a running agent keeps on disk, and leaves behind if it crashes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CrashRecord {
    /// The kernel's boot ID.
    pub boot: String,
    /// The plugins and templates that are executing right now. If one is executing on several threads at once, it
    /// appears once for each thread.
    pub running: Vec<CrashSuspect>,
    /// The crash history of each plugin or template that was running during a recent crash.
    pub suspects: BTreeMap<CrashSuspect, CrashHistory>,
    /// How many processes in a row have begun to start the agent, and have not returned from that.
    #[serde(default)]
    pub unfinished_starts: u32,
    /// The crashes since the hub's definitions last changed.
    #[serde(default)]
    pub series: CrashSeries,
}

impl CrashRecord {
    /// Turns the record that a crashed agent left behind into the record for the restarted agent. Counts a crash for
    /// each plugin or template that was running.
    ///
    /// `boot` is the current boot ID. Returns `None` if the record is from an earlier boot, because that indicates a
    /// power cut and not a crash.
    pub fn update_after_crash(mut self, boot: &str, now: Duration) -> Option<CrashRecord> {
        self.series = self.series.with_crash(now);
        self.suspects.retain(|_, suspicion| now < suspicion.remembered_until());
        for subject in BTreeSet::from_iter(std::mem::take(&mut self.running)) {
            if self.suspects.len() < CRASH_HISTORIES_MAX || self.suspects.contains_key(&subject) {
                let suspicion = self.suspects.entry(subject).or_default();
                *suspicion = CrashHistory { crashes: suspicion.crashes.saturating_add(1), last_s: now.as_secs() };
            }
        }
        (self.boot == boot).then_some(self)
    }

    /// Returns the crash history of the plugin or template `subject` if it is quarantined at `now`, or `None` if it may
    /// run.
    pub fn history_if_quarantined(&self, subject: CrashSuspect, now: Duration) -> Option<CrashHistory> {
        self.suspects.get(&subject).copied().filter(|suspicion| now < suspicion.quarantined_until())
    }

    /// Returns the end time of the probation that follows a crash. Until then, the agent records which plugins and
    /// templates are running. `now` is the time at which the agent restarted.
    pub fn probation_end(&self, now: Duration) -> Duration {
        self.suspects.values().map(CrashHistory::remembered_until).fold(now + CRASH_HISTORY_RETENTION, Duration::max)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MINUTE: Duration = Duration::from_secs(60);

    /// Returns the record after a series of crashes. Each element of `crashes` has the time of a crash, in minutes, and
    /// the IDs of the plugins or templates that were running.
    fn build_crash_record(crashes: &[(u32, &[u64])]) -> CrashRecord {
        crashes.iter().fold(CrashRecord::default(), |record, (minute, running)| {
            let running = running.iter().copied().map(CrashSuspect).collect();
            CrashRecord { running, ..record }.update_after_crash("", *minute * MINUTE).expect("the boot is the same")
        })
    }

    fn is_quarantined(record: &CrashRecord, subject: u64, minute: u32) -> bool {
        record.history_if_quarantined(CrashSuspect(subject), minute * MINUTE).is_some()
    }

    #[test]
    fn a_plugin_or_template_is_quarantined_only_if_it_is_involved_in_repeated_crashes() {
        let record = build_crash_record(&[(0, &[1, 2, 2]), (1, &[3]), (2, &[1])]);
        assert_eq!([1, 2, 3].map(|subject| is_quarantined(&record, subject, 2)), [true, false, false]);
        assert!(!is_quarantined(&build_crash_record(&[(0, &[1]), (60, &[1])]), 1, 60), "the first crash is forgotten");
    }

    #[test]
    fn a_crash_does_not_prolong_the_quarantine_of_a_plugin_that_was_not_running() {
        let record = build_crash_record(&[(0, &[1]), (1, &[1]), (9, &[])]);
        assert_eq!([10, 11].map(|minute| is_quarantined(&record, 1, minute)), [true, false]);
    }

    #[test]
    fn each_further_crash_doubles_the_time_that_a_plugin_is_disabled_up_to_a_day() {
        let record = |crashes| build_crash_record(&vec![(0, &[1][..]); crashes]);
        let minutes = |crashes| record(crashes).suspects[&CrashSuspect(1)].quarantine_duration().as_secs() / 60;
        assert_eq!([2, 3, 4, 100].map(minutes), [10, 20, 40, 1440]);
        assert_eq!(record(3).probation_end(MINUTE), 80 * MINUTE);
    }

    #[test]
    fn a_power_cut_does_not_count_as_a_crash() {
        assert_eq!(build_crash_record(&[(0, &[1])]).update_after_crash("another boot", MINUTE), None);
    }
}

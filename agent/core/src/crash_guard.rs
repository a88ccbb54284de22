//! Decides which plugins and templates are disabled at startup, because they were running when the agent crashed.
//!
//! The agent keeps a [`CrashRecord`] in a file, and erases the record on a clean exit. A record that still exists at
//! startup therefore indicates a crash, if it was written since the host last booted. A record from an earlier boot
//! indicates a power cut and is ignored. Times are measured from the host's boot.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::digest::Digest;

/// The number of crashes that a subject (a plugin or template) must be involved in before it is quarantined. A single
/// crash can be a coincidence.
const CRASHES_BEFORE_QUARANTINE: u32 = 2;

/// The duration of the first quarantine. Each further crash doubles the duration, up to the maximum.
const QUARANTINE_MIN: Duration = Duration::from_secs(10 * 60);
const QUARANTINE_MAX: Duration = Duration::from_secs(24 * 3600);

/// How long a crash stays in the record. If the crash caused a quarantine, this period starts when the quarantine ends.
const CRASH_HISTORY_RETENTION: Duration = Duration::from_secs(3600);

/// The maximum number of subjects whose crashes are counted.
const SUSPECTS_MAX: usize = 32;

/// A plugin file or a template. It is identified by its content, so a corrected version is not affected by the
/// quarantine of the faulty version.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct CrashSuspect(u64);

impl From<Digest> for CrashSuspect {
    fn from(digest: Digest) -> CrashSuspect {
        CrashSuspect(u64::from_be_bytes(*digest.as_bytes().first_chunk().expect("a digest has 32 bytes")))
    }
}

/// The crashes that a subject was involved in.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CrashHistory {
    /// The number of crashes.
    pub crashes: u32,
    /// When the last crash was noticed, in seconds since the boot.
    last_s: u64,
}

impl CrashHistory {
    /// Returns how long after the last crash the subject must not run.
    pub fn quarantine_duration(&self) -> Duration {
        let doublings = self.crashes.checked_sub(CRASHES_BEFORE_QUARANTINE);
        doublings.map_or(Duration::ZERO, |doublings| (QUARANTINE_MIN * (1 << doublings.min(8))).min(QUARANTINE_MAX))
    }

    /// When the subject may run again.
    pub fn quarantine_end(&self) -> Duration {
        Duration::from_secs(self.last_s).saturating_add(self.quarantine_duration())
    }

    fn expires_at(&self) -> Duration {
        self.quarantine_end().saturating_add(CRASH_HISTORY_RETENTION)
    }
}

/// The crash record that a running agent keeps on disk, and leaves behind if it crashes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CrashRecord {
    /// The kernel's boot ID.
    pub boot: String,
    /// The subjects that are using a CPU. A subject is listed once for each of its threads.
    pub running: Vec<CrashSuspect>,
    /// The crash history of each subject that was involved in a recent crash.
    pub suspects: BTreeMap<CrashSuspect, CrashHistory>,
}

impl CrashRecord {
    /// Counts a crash for each subject that was running, and returns the initial record for the restarted agent.
    /// Returns `None` if this record's boot ID differs from `boot`, the current boot ID.
    pub fn count_crash(mut self, boot: &str, now: Duration) -> Option<CrashRecord> {
        self.suspects.retain(|_, suspicion| now < suspicion.expires_at());
        for subject in BTreeSet::from_iter(std::mem::take(&mut self.running)) {
            if self.suspects.len() < SUSPECTS_MAX || self.suspects.contains_key(&subject) {
                let suspicion = self.suspects.entry(subject).or_default();
                *suspicion = CrashHistory { crashes: suspicion.crashes.saturating_add(1), last_s: now.as_secs() };
            }
        }
        (self.boot == boot).then_some(self)
    }

    /// Returns the crash history of a subject that is quarantined at `now`, or `None` if the subject may run.
    pub fn history_if_quarantined(&self, subject: CrashSuspect, now: Duration) -> Option<CrashHistory> {
        self.suspects.get(&subject).copied().filter(|suspicion| now < suspicion.quarantine_end())
    }

    /// Returns the time at which the agent can stop recording which subjects are running. `now` is the time at which
    /// the agent restarted after a crash.
    pub fn suspect_tracking_end(&self, now: Duration) -> Duration {
        self.suspects.values().map(CrashHistory::expires_at).fold(now + CRASH_HISTORY_RETENTION, Duration::max)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MINUTE: Duration = Duration::from_secs(60);

    /// Returns the record after a series of crashes. Each element of `crashes` has the time of a crash, in minutes, and
    /// the subjects that were running.
    fn record_after_crashes(crashes: &[(u32, &[u64])]) -> CrashRecord {
        crashes.iter().fold(CrashRecord::default(), |record, (minute, running)| {
            let running = running.iter().copied().map(CrashSuspect).collect();
            CrashRecord { running, ..record }.count_crash("", *minute * MINUTE).expect("the boot is the same")
        })
    }

    fn is_disabled(record: &CrashRecord, subject: u64, minute: u32) -> bool {
        record.history_if_quarantined(CrashSuspect(subject), minute * MINUTE).is_some()
    }

    #[test]
    fn a_plugin_or_template_is_quarantined_only_if_it_is_involved_in_repeated_crashes() {
        let record = record_after_crashes(&[(0, &[1, 2, 2]), (1, &[3]), (2, &[1])]);
        assert_eq!([1, 2, 3].map(|subject| is_disabled(&record, subject, 2)), [true, false, false]);
        assert!(!is_disabled(&record_after_crashes(&[(0, &[1]), (60, &[1])]), 1, 60), "the first crash is forgotten");
    }

    #[test]
    fn unrelated_crashes_do_not_prolong_the_quarantine_of_a_plugin_or_template() {
        let record = record_after_crashes(&[(0, &[1]), (1, &[1]), (9, &[])]);
        assert_eq!([10, 11].map(|minute| is_disabled(&record, 1, minute)), [true, false]);
    }

    #[test]
    fn each_further_crash_doubles_the_quarantine_up_to_a_day() {
        let record = |crashes| record_after_crashes(&vec![(0, &[1][..]); crashes]);
        let minutes = |crashes| record(crashes).suspects[&CrashSuspect(1)].quarantine_duration().as_secs() / 60;
        assert_eq!([2, 3, 4, 100].map(minutes), [10, 20, 40, 1440]);
        assert_eq!(record(3).suspect_tracking_end(MINUTE), 80 * MINUTE);
    }

    #[test]
    fn a_power_cut_does_not_count_as_a_crash() {
        assert_eq!(record_after_crashes(&[(0, &[1])]).count_crash("another boot", MINUTE), None);
    }
}

//! Defines the format of the crash file and the rules for retaining crashes. The file stores the reason and the last
//! log lines of each crash.
//!
//! The file has slots of a fixed size. The first slot describes the running process, and is blank after an orderly
//! stop. The other slots hold earlier crashes. A slot is one line of JSON followed by log lines, so a torn write loses
//! only a part of the slot.

use agent_core::trailer::encode;
use serde::{Deserialize, Serialize};

use super::{Crash, printable_line};

/// The size of one slot of the crash file, in bytes. A slot holds the record of one process.
pub const BYTES_PER_CRASH_RECORD: usize = 8 << 10;

/// The size of the crash file, in bytes.
pub const CRASH_FILE_BYTES: usize = (1 + CRASHES_MAX) * BYTES_PER_CRASH_RECORD;

const CRASHES_MAX: usize = 3;

/// Two consecutive crashes belong to the same series if at most this much time separates them.
const CRASH_SERIES_GAP_MAX_MS: u64 = 3_600_000;

const KILLED_REASON: &str = "the agent was killed, for example by a watchdog or for lack of memory";
const POWER_LOSS_OR_RESET_REASON: &str = "the agent did not stop in an orderly way: the host lost power or was reset";

/// A point in time, as measured by both the uptime and the wall clock of a host.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HostTimestamp {
    /// The kernel's random ID of the boot.
    pub boot: String,
    /// The time since the host booted.
    pub uptime_ms: u64,
    /// The wall clock, which may be wrong.
    pub wall_ms: u64,
}

impl HostTimestamp {
    /// Returns the time elapsed from `self` to `now`. The wall clock is used only if `self` is from an earlier boot. In
    /// that case, the result is at least the current uptime.
    fn age_ms(&self, now: &HostTimestamp) -> u64 {
        match self.boot == now.boot {
            true => now.uptime_ms.saturating_sub(self.uptime_ms),
            false => now.wall_ms.saturating_sub(self.wall_ms).max(now.uptime_ms),
        }
    }
}

/// The record of one running or crashed process. It fills one slot of the crash file.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct CrashFileEntry {
    /// For the running process, the time at which it started. For a crash, the time at which the crash was detected,
    /// which is when the next process started.
    at: HostTimestamp,
    version: String,
    reason: String,
    omitted: u32,
    #[serde(skip)]
    lines: Vec<String>,
}

impl CrashFileEntry {
    /// Describes a running process. `failure` is empty unless the process is about to end because of an error.
    pub fn for_running_process(
        started: HostTimestamp,
        version: &str,
        failure: &str,
        lines: Vec<String>,
    ) -> CrashFileEntry {
        CrashFileEntry { at: started, version: version.to_owned(), reason: printable_line(failure), omitted: 0, lines }
    }

    /// Encodes the record as one slot of the crash file, with as many of the newest log lines as fit.
    pub fn encode(&self) -> Vec<u8> {
        let mut slot = encode(self);
        let mut bytes = slot.len() + 1;
        let fitting = self.lines.iter().rev().take_while(|line| {
            bytes += line.len() + 1;
            bytes <= BYTES_PER_CRASH_RECORD
        });
        let first = self.lines.len() - fitting.count();
        for line in &self.lines[first..] {
            slot.push(b'\n');
            slot.extend(line.as_bytes());
        }
        slot.resize(BYTES_PER_CRASH_RECORD, b'\n');
        slot
    }

    /// Decodes one slot of the crash file. Returns `None` if the slot is blank.
    fn decode(slot: &[u8]) -> Option<CrashFileEntry> {
        let mut lines = slot.split(|byte| matches!(byte, b'\n' | 0)).filter(|line| !line.is_empty());
        let header: CrashFileEntry = serde_json::from_slice(lines.next()?).unwrap_or_default();
        Some(CrashFileEntry {
            lines: lines.map(|line| printable_line(&String::from_utf8_lossy(line))).collect(),
            ..header
        })
    }
}

/// The crashes that a node retains, at most `CRASHES_MAX`.
///
/// An agent can crash again and again. Crashes that follow each other within `CRASH_SERIES_GAP_MAX_MS` are called a
/// *series*. The node does not simply keep the newest crashes, because it would then lose the start of the series. It
/// keeps:
///
/// - the first crash of the latest series
/// - the latest crash
/// - the last crash before the series began; if there was none, the second crash of the series instead
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CrashHistory {
    /// Oldest first.
    crashes: Vec<CrashFileEntry>,
    /// Whether the last entry of `crashes` describes the process that ran directly before this one.
    includes_previous_process: bool,
}

impl CrashHistory {
    /// Reads the file that earlier processes have left. Accepts any bytes.
    pub fn recover(file: &[u8], now: &HostTimestamp) -> CrashHistory {
        let mut slots = file.chunks(BYTES_PER_CRASH_RECORD).map(CrashFileEntry::decode);
        let previous = slots.next().flatten();
        let crashes = slots.take(CRASHES_MAX).flatten().filter(|crash| !crash.reason.is_empty()).collect();
        let mut history = CrashHistory { crashes, includes_previous_process: false };
        if let Some(mut previous) = previous {
            if previous.reason.is_empty() {
                previous.reason =
                    (if previous.at.boot == now.boot { KILLED_REASON } else { POWER_LOSS_OR_RESET_REASON }).to_owned();
            }
            history.add(previous, now);
        }
        history
    }

    /// Records how the previous process ended according to its supervisor, such as "was killed by signal 9".
    pub fn record_previous_exit(&mut self, exit: &str, now: &HostTimestamp) {
        if !self.includes_previous_process {
            // Each process writes an entry for itself when it opens the crash file. The previous process ended before
            // it got that far, so add an entry on its behalf.
            self.add(CrashFileEntry { reason: KILLED_REASON.to_owned(), ..CrashFileEntry::default() }, now);
        }
        if let Some(crash) = self.crashes.last_mut() {
            crash.reason = printable_line(&match crash.reason.as_str() {
                KILLED_REASON => format!("the agent {exit}"),
                known => format!("{known}; the process {exit}"),
            });
        }
    }

    /// Encodes the earlier crashes as slots of the crash file, padded to a fixed size. These bytes belong after the
    /// file's first slot, which describes the running process.
    pub fn encode(&self) -> Vec<u8> {
        let mut slots: Vec<u8> = self.crashes.iter().flat_map(CrashFileEntry::encode).collect();
        slots.resize(CRASHES_MAX * BYTES_PER_CRASH_RECORD, b'\n');
        slots
    }

    /// Returns the crashes that are at most `age_ms_max` old, oldest first.
    pub fn crashes_no_older_than(&self, age_ms_max: u64, now: &HostTimestamp) -> Vec<Crash> {
        let crashes = self.crashes.iter().cloned().map(|CrashFileEntry { at, version, reason, omitted, lines }| {
            Crash { age_ms: at.age_ms(now), version, reason, omitted, lines }
        });
        crashes.filter(|crash| crash.age_ms <= age_ms_max).collect()
    }

    fn add(&mut self, mut crash: CrashFileEntry, now: &HostTimestamp) {
        if self.crashes.last().is_some_and(|last| last.at.age_ms(now) > CRASH_SERIES_GAP_MAX_MS) {
            self.crashes.drain(..self.crashes.len() - 1);
        }
        if self.crashes.len() == CRASHES_MAX
            && let Some(replaced) = self.crashes.pop()
        {
            crash.omitted = replaced.omitted.saturating_add(1);
        }
        self.crashes.push(CrashFileEntry { at: now.clone(), ..crash });
        self.includes_previous_process = true;
    }
}

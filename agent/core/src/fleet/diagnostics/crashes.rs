//! Defines the format of the crash file and the rules for retaining crashes. The file stores the reason and the last
//! log lines of each crash.
//!
//! The file has slots of a fixed size. The first slot describes the running process, and is blank after an orderly
//! stop. The other slots hold earlier crashes. A slot is one line of JSON followed by log lines, so a torn write loses
//! only a part of the slot.

use serde::{Deserialize, Serialize};

use super::{Crash, printable_line};
use crate::fleet::trailer::encode;

/// The size of a slot, in bytes.
pub const SLOT_BYTES: usize = 8 << 10;

/// The size of the file, in bytes.
pub const FILE_BYTES: usize = (1 + CRASHES_MAX) * SLOT_BYTES;

const CRASHES_MAX: usize = 3;

/// Two consecutive crashes belong to the same series if at most this much time separates them.
const CRASH_SERIES_GAP_MAX_MS: u64 = 3_600_000;

const KILLED_REASON: &str = "the agent was killed, for example by a watchdog or for lack of memory";
const HOST_STOPPED_REASON: &str = "the agent did not stop in an orderly way: the host lost power or was reset";

/// A point in time, as measured by both the uptime and the wall clock of a host.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HostTime {
    /// The kernel's random ID of the boot.
    pub boot: String,
    /// The time since that boot.
    pub uptime_ms: u64,
    /// The wall clock, which may be wrong.
    pub wall_ms: u64,
}

impl HostTime {
    /// Returns the time elapsed from `self` to `now`. The wall clock is used only if `self` is from an earlier boot. In
    /// that case, the result is at least the current uptime.
    fn age_ms(&self, now: &HostTime) -> u64 {
        match self.boot == now.boot {
            true => now.uptime_ms.saturating_sub(self.uptime_ms),
            false => now.wall_ms.saturating_sub(self.wall_ms).max(now.uptime_ms),
        }
    }
}

/// The content of one slot.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ProcessRecord {
    /// When the process started. In the record of a crash, this field instead holds the start time of the next process.
    at: HostTime,
    version: String,
    reason: String,
    omitted: u32,
    #[serde(skip)]
    lines: Vec<String>,
}

impl ProcessRecord {
    /// Describes a running process. `failure` is empty unless the process is about to end because of an error.
    pub fn running(started: HostTime, version: &str, failure: &str, lines: Vec<String>) -> ProcessRecord {
        ProcessRecord { at: started, version: version.to_owned(), reason: printable_line(failure), omitted: 0, lines }
    }

    /// Encodes the record as one slot, with as many of the newest lines as fit.
    pub fn encode(&self) -> Vec<u8> {
        let mut slot = encode(self);
        let mut bytes = slot.len() + 1;
        let fitting = self.lines.iter().rev().take_while(|line| {
            bytes += line.len() + 1;
            bytes <= SLOT_BYTES
        });
        let first = self.lines.len() - fitting.count();
        for line in &self.lines[first..] {
            slot.push(b'\n');
            slot.extend(line.as_bytes());
        }
        slot.resize(SLOT_BYTES, b'\n');
        slot
    }

    /// Returns `None` for a blank slot.
    fn decode(slot: &[u8]) -> Option<ProcessRecord> {
        let mut lines = slot.split(|byte| matches!(byte, b'\n' | 0)).filter(|line| !line.is_empty());
        let header: ProcessRecord = serde_json::from_slice(lines.next()?).unwrap_or_default();
        Some(ProcessRecord {
            lines: lines.map(|line| printable_line(&String::from_utf8_lossy(line))).collect(),
            ..header
        })
    }
}

/// The crashes that a node retains: the first and the latest crash of a series, and one more crash.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CrashHistory {
    /// Oldest first.
    crashes: Vec<ProcessRecord>,
    /// Whether the last entry of `crashes` describes the process that ran directly before this one.
    includes_previous_process: bool,
}

impl CrashHistory {
    /// Reads the file that earlier processes have left. Accepts any bytes.
    pub fn recover(file: &[u8], now: &HostTime) -> CrashHistory {
        let mut slots = file.chunks(SLOT_BYTES).map(ProcessRecord::decode);
        let previous = slots.next().flatten();
        let crashes = slots.take(CRASHES_MAX).flatten().filter(|crash| !crash.reason.is_empty()).collect();
        let mut history = CrashHistory { crashes, includes_previous_process: false };
        if let Some(mut previous) = previous {
            if previous.reason.is_empty() {
                previous.reason =
                    (if previous.at.boot == now.boot { KILLED_REASON } else { HOST_STOPPED_REASON }).to_owned();
            }
            history.add(previous, now);
        }
        history
    }

    /// Records how the previous process ended according to its supervisor, such as "was killed by signal 9".
    pub fn record_previous_exit(&mut self, exit: &str, now: &HostTime) {
        if !self.includes_previous_process {
            // The previous process ended before it could open the crash file, so add a record for it.
            self.add(ProcessRecord { reason: KILLED_REASON.to_owned(), ..ProcessRecord::default() }, now);
        }
        if let Some(crash) = self.crashes.last_mut() {
            crash.reason = printable_line(&match crash.reason.as_str() {
                KILLED_REASON => format!("the agent {exit}"),
                known => format!("{known}; the process {exit}"),
            });
        }
    }

    /// Encodes the slots that hold earlier crashes, that is, every slot except the first.
    pub fn encode(&self) -> Vec<u8> {
        let mut slots: Vec<u8> = self.crashes.iter().flat_map(ProcessRecord::encode).collect();
        slots.resize(CRASHES_MAX * SLOT_BYTES, b'\n');
        slots
    }

    /// Returns the crashes that are at most `age_ms_max` old, oldest first.
    pub fn crashes_within(&self, age_ms_max: u64, now: &HostTime) -> Vec<Crash> {
        let crashes = self.crashes.iter().cloned().map(|ProcessRecord { at, version, reason, omitted, lines }| Crash {
            age_ms: at.age_ms(now),
            version,
            reason,
            omitted,
            lines,
        });
        crashes.filter(|crash| crash.age_ms <= age_ms_max).collect()
    }

    fn add(&mut self, mut crash: ProcessRecord, now: &HostTime) {
        if self.crashes.last().is_some_and(|last| last.at.age_ms(now) > CRASH_SERIES_GAP_MAX_MS) {
            self.crashes.drain(..self.crashes.len() - 1);
        }
        if self.crashes.len() == CRASHES_MAX
            && let Some(replaced) = self.crashes.pop()
        {
            crash.omitted = replaced.omitted.saturating_add(1);
        }
        self.crashes.push(ProcessRecord { at: now.clone(), ..crash });
        self.includes_previous_process = true;
    }
}

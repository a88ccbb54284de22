//! The format of the file that keeps the reasons and the last log lines of crashes, and the choice of crashes to keep.
//!
//! The file has slots of a fixed size. The first describes the running process, and is blank after an orderly stop. The
//! others hold earlier crashes. A slot is one line of JSON followed by log lines, so a torn slot loses only a part.

use serde::{Deserialize, Serialize};

use super::{Crash, printable_line};
use crate::fleet::trailer::encode;

/// The size of a slot, in bytes.
pub const SLOT_BYTES: usize = 8 << 10;

/// The size of the file, in bytes.
pub const FILE_BYTES: usize = (1 + CRASHES_MAX) * SLOT_BYTES;

const CRASHES_MAX: usize = 3;

/// A crash that follows another within this time belongs to the same series.
const SERIES_GAP_MS: u64 = 3_600_000;

const KILLED: &str = "the agent was killed, for example by a watchdog or for lack of memory";
const HOST_STOPPED: &str = "the agent did not stop in an orderly way: the host lost power or was reset";

/// A time by both clocks of a host.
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
    /// Only an earlier boot needs the wall clock, and that boot is at least as old as the current one.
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
    /// The start of the process. For a crash, the start of the next process.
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

/// The crashes that a node remembers: the first and the latest of a series, and one more.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CrashHistory {
    /// Oldest first.
    crashes: Vec<ProcessRecord>,
    /// Whether the last crash is that of the previous process.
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
                previous.reason = (if previous.at.boot == now.boot { KILLED } else { HOST_STOPPED }).to_owned();
            }
            history.add(previous, now);
        }
        history
    }

    /// Adds a supervisor's account of the previous process, such as "was killed by signal 9".
    pub fn explain_previous_exit(&mut self, exit: &str, now: &HostTime) {
        if !self.includes_previous_process {
            // The process ended before it could open the file.
            self.add(ProcessRecord { reason: KILLED.to_owned(), ..ProcessRecord::default() }, now);
        }
        if let Some(crash) = self.crashes.last_mut() {
            crash.reason = printable_line(&match crash.reason.as_str() {
                KILLED => format!("the agent {exit}"),
                known => format!("{known}; the process {exit}"),
            });
        }
    }

    /// Encodes the slots that follow the first.
    pub fn encode(&self) -> Vec<u8> {
        let mut slots: Vec<u8> = self.crashes.iter().flat_map(ProcessRecord::encode).collect();
        slots.resize(CRASHES_MAX * SLOT_BYTES, b'\n');
        slots
    }

    /// Returns the crashes up to a maximum age, oldest first.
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
        if self.crashes.last().is_some_and(|last| last.at.age_ms(now) > SERIES_GAP_MS) {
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

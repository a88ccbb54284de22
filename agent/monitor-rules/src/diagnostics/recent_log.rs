//! The bounded buffer of an agent's recent log lines. It also decides when to save the newest lines in case the agent
//! crashes.
//!
//! Buffer space and the rate of saves are limited separately for each log statement in the source code. A statement
//! that floods the log therefore cannot evict the lines of other statements, prevent those lines from being saved, or
//! wear out flash storage.

use std::collections::{BTreeMap, VecDeque};

use agent_core::Instant;
use agent_core::token_bucket::{Rate, TokenBucket};

use super::printable_line;

/// The size limit of the buffer, in bytes.
pub(super) const BUFFER_BYTES_MAX: usize = 128 << 10;

/// The share of the buffer for one log statement, in bytes. All debug and trace statements count as one (see
/// `LineOrigin`).
///
/// A statement may use more while there is free space. Once the buffer is full, the lines of such a statement are
/// evicted first.
const BYTES_PER_LOG_STATEMENT_MAX: usize = BUFFER_BYTES_MAX / 4;

/// The approximate memory that a line needs in addition to its text, in bytes.
const LINE_OVERHEAD_BYTES: usize = 64;

/// The rate limit for saves to the crash file, per log statement: a burst of 10 saves, and then one save every 15
/// minutes.
const SAVE_RATE: Rate = Rate { per_second: 1.0 / 900.0, burst: 10.0 };

/// The origin of a log line.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum LineOrigin {
    /// The line is at the debug or trace level. All such lines count as one origin, and are never saved to the crash
    /// file.
    Verbose,
    /// The line is at the info level or above. The number identifies the log statement in the source code that produced
    /// it.
    Statement(usize),
}

/// The recent log lines of one process.
#[derive(Debug, Default)]
pub struct RecentLog {
    lines: VecDeque<Line>,
    bytes: usize,
    origins: BTreeMap<LineOrigin, LogStatementBudget>,
    /// The time of the newest line that was evicted.
    evicted: Option<Instant>,
}

#[derive(Debug)]
struct Line {
    at: Instant,
    origin: LineOrigin,
    text: Box<str>,
}

#[derive(Debug, Default)]
struct LogStatementBudget {
    bytes: usize,
    saves: TokenBucket,
}

impl RecentLog {
    /// Adds a line. Returns whether the caller should save [`RecentLog::last_lines`] now.
    pub fn push(&mut self, origin: LineOrigin, text: &str, now: Instant) -> bool {
        let text = printable_line(text).into_boxed_str();
        let bytes = text.len() + LINE_OVERHEAD_BYTES;
        let used = self.origins.entry(origin).or_default();
        used.bytes += bytes;
        let should_save = origin != LineOrigin::Verbose && used.saves.try_take(SAVE_RATE, now);
        self.bytes += bytes;
        self.lines.push_back(Line { at: now, origin, text });
        while self.bytes > BUFFER_BYTES_MAX {
            self.evict_line();
        }
        should_save
    }

    /// Returns the lines that are at most `age_ms_max` old, oldest first, and whether any line of that period was
    /// evicted.
    pub fn lines_no_older_than(&self, age_ms_max: u64, now: Instant) -> (Vec<String>, bool) {
        let is_recent = |at: Instant| now.saturating_since(at).as_millis() <= u128::from(age_ms_max);
        let lines = self.lines.iter().filter(|line| is_recent(line.at)).map(|line| line.text.to_string());
        (lines.collect(), self.evicted.is_some_and(is_recent))
    }

    /// Returns the last `count` lines that are not verbose, oldest first.
    pub fn last_lines(&self, count: usize) -> Vec<String> {
        let newest = self.lines.iter().rev().filter(|line| line.origin != LineOrigin::Verbose).take(count);
        let mut lines: Vec<String> = newest.map(|line| line.text.to_string()).collect();
        lines.reverse();
        lines
    }

    fn evict_line(&mut self) {
        let flooding =
            self.origins.iter().find(|(_, used)| used.bytes > BYTES_PER_LOG_STATEMENT_MAX).map(|(origin, _)| *origin);
        let position = flooding.and_then(|origin| self.lines.iter().position(|line| line.origin == origin));
        let Some(line) = self.lines.remove(position.unwrap_or(0)) else { return };
        let bytes = line.text.len() + LINE_OVERHEAD_BYTES;
        self.bytes -= bytes;
        self.origins.entry(line.origin).or_default().bytes -= bytes;
        self.evicted = self.evicted.max(Some(line.at));
    }
}

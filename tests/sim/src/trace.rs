//! An ordered event trace and its hash. Two runs with the same seed must produce the same hash.

use std::fmt;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use crate::agents::clock::Clock;

/// The number of lines retained for failure reports.
const TAIL_LINES: usize = 200;

/// The trace of one simulation. Cheap to clone.
#[derive(Clone)]
pub struct Trace {
    time: TimeSource,
    inner: Arc<Mutex<Inner>>,
}

/// The source of a trace's timestamps.
#[derive(Clone)]
enum TimeSource {
    Runtime(tokio::time::Instant),
    World(Clock),
}

#[derive(Default)]
struct Inner {
    hash: u64,
    lines: u64,
    tail: std::collections::VecDeque<String>,
}

impl Trace {
    /// Creates an empty trace whose timestamps start now.
    pub fn new() -> Self {
        Self::with_time_source(TimeSource::Runtime(tokio::time::Instant::now()))
    }

    /// Creates an empty trace that takes its timestamps from `clock`.
    pub fn with_clock(clock: &Clock) -> Self {
        Self::with_time_source(TimeSource::World(clock.clone()))
    }

    fn with_time_source(time: TimeSource) -> Self {
        let inner = Inner { hash: 0xcbf2_9ce4_8422_2325, ..Inner::default() };
        Trace { time, inner: Arc::new(Mutex::new(inner)) }
    }

    /// Appends an event with its virtual time.
    pub fn note(&self, what: fmt::Arguments<'_>) {
        let us = match &self.time {
            TimeSource::Runtime(started) => started.elapsed().as_micros(),
            TimeSource::World(clock) => u128::from(clock.elapsed_us()),
        };
        let line = format!("{us:>12} µs  {what}");
        let mut inner = self.inner();
        inner.hash_bytes(line.bytes().chain(*b"\n"));
        inner.lines += 1;
        if inner.tail.len() == TAIL_LINES {
            inner.tail.pop_front();
        }
        inner.tail.push_back(line);
    }

    /// Hashes a value without adding a line, for high-frequency events.
    pub fn add_to_hash(&self, what: u64) {
        self.inner().hash_bytes(what.to_le_bytes());
    }

    /// Returns the hash of the trace and its number of lines.
    pub fn digest(&self) -> (u64, u64) {
        let inner = self.inner();
        (inner.hash, inner.lines)
    }

    /// Returns the last lines, for a failure report.
    pub fn tail(&self) -> String {
        self.inner().tail.iter().map(|line| format!("{line}\n")).collect()
    }

    fn inner(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Inner {
    /// Hashes with FNV-1a, which is simple and platform-independent.
    fn hash_bytes(&mut self, bytes: impl IntoIterator<Item = u8>) {
        for byte in bytes {
            self.hash = (self.hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3);
        }
    }
}

impl Default for Trace {
    fn default() -> Self {
        Self::new()
    }
}

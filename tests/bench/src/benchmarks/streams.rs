//! Benchmarks thousands of subscribers to one key prefix: the memory per subscriber, and the time until the last
//! subscriber is notified of a write.
//!
//! lictor sends each subscriber an event stream with only the changes. Consul uses blocking queries, which return
//! everything under the prefix.

use std::io;
use std::time::Duration;

use tokio::time::Instant;

use super::watch::memory_per_watcher;
use crate::options::{Options, SystemKind};
use crate::process_under_test::{LaunchMode, LoadTarget, ProcessUnderTest};
use crate::report::{CONNECTION_COUNT, CPU_PER_REQUEST, Figure, TIME, median};
use crate::watcher_pool::{WatchMethod, WatcherPool};

/// The report label for the agent's memory use while all subscribers are connected. The report calls them "followers".
pub const SUBSCRIBER_MEMORY_LABEL: &str = "followers of one prefix";
/// The report label for the time from sending a write until the last subscriber is notified.
pub const NOTIFICATION_LATENCY_LABEL: &str = "followers of one prefix, last told";

/// The number of keys under the prefix. Each has a 100-byte value.
const KEYS: usize = 10;
/// The number of sequential writes, each of which notifies all subscribers. The median notification time is reported.
const WRITES: usize = 9;
/// The maximum time to wait for the agent to become idle between writes.
const SHORT_IDLE_WAIT_MAX: Duration = Duration::from_secs(1);
/// The maximum time to wait for the agent to become idle before measuring memory.
const LONG_IDLE_WAIT_MAX: Duration = Duration::from_secs(3);

/// Measures one set of subscribers on a fresh process.
pub fn measure_subscribers(options: &Options, kind: SystemKind) -> io::Result<Vec<Figure>> {
    let count = options.subscribers;
    let mut subject = ProcessUnderTest::start_and_wait(options, kind, LaunchMode::FastRaft)?;
    for key in 0..KEYS {
        write_watched_key(&mut subject, key, 0)?;
    }
    subject.wait_until_idle_within(SHORT_IDLE_WAIT_MAX)?;
    let before = subject.usage()?;
    let mut crowd = match kind {
        SystemKind::Lictor => WatcherPool::start_watchers(subject.api(), WatchMethod::Events, count, |_| {
            "/v1/kv/app/?recurse&stream".to_owned()
        })?,
        _ => WatcherPool::start_watchers(subject.api(), WatchMethod::Queries, count, |_| {
            "/v1/kv/app/?recurse".to_owned()
        })?,
    };
    subject.wait_until_idle_within(LONG_IDLE_WAIT_MAX)?;
    let gathered = subject.usage()?;
    let mut times_ms = Vec::new();
    for number in 1..=WRITES {
        let begun = Instant::now();
        write_watched_key(&mut subject, number % KEYS, number)?;
        times_ms.push((crowd.wait_for_all_responses()? - begun).as_secs_f64() * 1e3);
        subject.wait_until_idle_within(SHORT_IDLE_WAIT_MAX)?;
    }
    let cpu = (subject.usage()?.cpu - gathered.cpu).as_secs_f64() * 1e6 / (WRITES * count) as f64;
    let mut figures = memory_per_watcher(SUBSCRIBER_MEMORY_LABEL, count, before, gathered).to_vec();
    figures.extend([
        Figure { line: SUBSCRIBER_MEMORY_LABEL, metric: CONNECTION_COUNT, value: count as f64 },
        Figure { line: NOTIFICATION_LATENCY_LABEL, metric: TIME, value: median(&times_ms) },
        Figure { line: NOTIFICATION_LATENCY_LABEL, metric: CPU_PER_REQUEST, value: cpu },
    ]);
    Ok(figures)
}

/// Writes a key under `app/`, the prefix that the subscribers watch.
fn write_watched_key(subject: &mut ProcessUnderTest, key: usize, number: usize) -> io::Result<()> {
    let value = format!("{number:0100}");
    subject.caller.put(&format!("/v1/kv/app/{key}"), value.as_bytes())?;
    Ok(())
}

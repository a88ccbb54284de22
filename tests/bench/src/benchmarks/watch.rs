//! Benchmarks 10,000 blocking queries: the memory per query, and the time until the last query returns after a write.

use std::io;
use std::time::Duration;

use crate::histogram::Histogram;
use crate::http::send_each_once;
use crate::options::{Options, SystemKind};
use crate::process::ResourceUsage;
use crate::process_under_test::{LaunchMode, LoadTarget, ProcessUnderTest};
use crate::report::{ANONYMOUS_MEMORY_PER_WATCHER, CPU_PER_REQUEST, Figure, MEMORY_PER_ITEM, Metric, TIME};
use crate::watcher_pool::{WatchMethod, WatcherPool};
use crate::wire;

/// The report label for the agent's memory use when all watchers watch the same key.
pub const MEMORY_WITH_ONE_KEY_LABEL: &str = "10 000 watchers of one key";
/// The report label for the time until the last watcher wakes, after a write to the key that they all watch.
pub const WAKEUP_WITH_ONE_KEY_LABEL: &str = "10 000 watchers of one key, last awake";
/// The report label for the agent's memory use when each watcher watches a different key.
pub const MEMORY_WITH_MANY_KEYS_LABEL: &str = "10 000 watchers of 10 000 keys";
/// The report label for the p99 time until a watcher wakes after a write to its key.
pub const WAKEUP_WITH_MANY_KEYS_LABEL: &str = "10 000 watchers of 10 000 keys, the one awake (p99)";
/// The report label for the time until the last watcher wakes after one write deletes all keys.
pub const WAKEUP_AFTER_DELETE_LABEL: &str = "10 000 watchers of 10 000 keys, last awake";

const WATCHERS: usize = 10_000;
/// The number of timed writes to the key that all watchers share. The longest wake-up time is reported.
const SHARED_KEY_WRITES: u32 = 3;
/// The maximum time to wait for the agent to become idle between writes.
const SHORT_IDLE_WAIT_MAX: Duration = Duration::from_secs(1);
/// The maximum time to wait for the agent to become idle before measuring memory.
const LONG_IDLE_WAIT_MAX: Duration = Duration::from_secs(3);
/// The number of writes that wake one watcher each.
const SINGLE_KEY_WRITES: usize = 200;

fn figure(line: &'static str, metric: Metric, value: f64) -> Figure {
    Figure { line, metric, value }
}

/// Runs the single-key and the many-keys scenario, each on a fresh process. The minimal reference server
/// (`SystemKind::Limit`) runs only the single-key scenario.
pub fn measure_watchers(options: &Options, kind: SystemKind) -> io::Result<Vec<Figure>> {
    let mut figures = measure_watchers_of_one_key(options, kind)?;
    if kind != SystemKind::Limit {
        figures.extend(measure_watchers_of_many_keys(options, kind)?);
    }
    Ok(figures)
}

/// Returns the resident and anonymous memory per watcher.
pub fn memory_per_watcher(
    line: &'static str,
    count: usize,
    before: ResourceUsage,
    after: ResourceUsage,
) -> [Figure; 2] {
    let each = |after: u64, before: u64| (after as f64 - before as f64) / 1024.0 / count as f64;
    [
        figure(line, MEMORY_PER_ITEM, each(after.resident, before.resident)),
        figure(line, ANONYMOUS_MEMORY_PER_WATCHER, each(after.anonymous, before.anonymous)),
    ]
}

fn measure_watchers_of_one_key(options: &Options, kind: SystemKind) -> io::Result<Vec<Figure>> {
    let mut subject = ProcessUnderTest::start_and_wait(options, kind, LaunchMode::FastRaft)?;
    subject.caller.put("/v1/kv/watched", b"before")?;
    subject.wait_until_idle_within(SHORT_IDLE_WAIT_MAX)?;
    let before = subject.usage()?;
    let mut crowd =
        WatcherPool::start_watchers(subject.api(), WatchMethod::Queries, WATCHERS, |_| "/v1/kv/watched".to_owned())?;
    subject.wait_until_idle_within(LONG_IDLE_WAIT_MAX)?;
    let gathered = subject.usage()?;
    let mut slowest = 0.0_f64;
    for number in 0..SHARED_KEY_WRITES {
        let begun = tokio::time::Instant::now();
        subject.caller.put("/v1/kv/watched", number.to_string().as_bytes())?;
        slowest = slowest.max((crowd.wait_for_all_responses()? - begun).as_secs_f64() * 1e3);
        subject.wait_until_idle_within(SHORT_IDLE_WAIT_MAX)?;
    }
    let woken = f64::from(SHARED_KEY_WRITES) * WATCHERS as f64;
    let cpu = (subject.usage()?.cpu - gathered.cpu).as_secs_f64() * 1e6 / woken;
    let mut figures = memory_per_watcher(MEMORY_WITH_ONE_KEY_LABEL, WATCHERS, before, gathered).to_vec();
    figures.extend([
        figure(WAKEUP_WITH_ONE_KEY_LABEL, TIME, slowest),
        figure(WAKEUP_WITH_ONE_KEY_LABEL, CPU_PER_REQUEST, cpu),
    ]);
    Ok(figures)
}

fn watched_key_path(number: usize) -> String {
    format!("/v1/kv/watched/{number:05}")
}

fn measure_watchers_of_many_keys(options: &Options, kind: SystemKind) -> io::Result<Vec<Figure>> {
    let mut subject = ProcessUnderTest::start_and_wait(options, kind, LaunchMode::FastRaft)?;
    send_each_once(&subject, 64, WATCHERS as u64, |number, request| {
        wire::encode_put(request, format_args!("{}", watched_key_path(number as usize)), b"0");
    })?;
    subject.wait_until_idle_within(SHORT_IDLE_WAIT_MAX)?;
    let before = subject.usage()?;
    let mut crowd = WatcherPool::start_watchers(subject.api(), WatchMethod::Queries, WATCHERS, watched_key_path)?;
    subject.wait_until_idle_within(LONG_IDLE_WAIT_MAX)?;
    let gathered = subject.usage()?;
    let mut latency = Histogram::new();
    for number in (0..WATCHERS).step_by(WATCHERS / SINGLE_KEY_WRITES) {
        let begun = tokio::time::Instant::now();
        subject.caller.put(&watched_key_path(number), b"1")?;
        latency.record(crowd.wait_for_responses(1)? - begun);
    }
    subject.wait_until_idle_within(SHORT_IDLE_WAIT_MAX)?;
    let begun = tokio::time::Instant::now();
    subject.caller.delete("/v1/kv/watched/?recurse")?;
    let last = crowd.wait_for_all_responses()? - begun;
    let mut figures = memory_per_watcher(MEMORY_WITH_MANY_KEYS_LABEL, WATCHERS, before, gathered).to_vec();
    figures.extend([
        figure(WAKEUP_WITH_MANY_KEYS_LABEL, TIME, latency.quantile(0.99).as_secs_f64() * 1e3),
        figure(WAKEUP_AFTER_DELETE_LABEL, TIME, last.as_secs_f64() * 1e3),
    ]);
    Ok(figures)
}

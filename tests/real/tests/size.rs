//! Regression limits on the agent's memory, when idle and with keys stored. `cross/check` limits the size of the
//! shipped binary.
//!
//! The baselines are in `sizes.txt` next to this file; `sizes.txt` also explains the 10% tolerance. The test measures
//! the test build, because a release build takes minutes, and memory growth in either build also shows in the other.
//!
//! Three precautions prevent flakiness. The test counts only `RssAnon`, which excludes debug information and the C
//! library. It pins the agent to one CPU, because each additional CPU adds a thread and its stacks. It also gives the
//! agent time to release excess memory.

#![expect(clippy::disallowed_types, clippy::disallowed_methods, reason = "a process of its own runs in real time")]

use std::fs;
use std::path::Path;
use std::thread::sleep;
use std::time::{Duration, Instant};

use real::agent::Agent;
use real::http::Connection;

/// The allowed growth over the baseline, in percent.
const GROWTH_PERCENT_MAX: u64 = 10;

/// The time allowed for memory usage to drop below the limit.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(10);

const KEY_COUNT: u64 = 20_000;
/// The maximum number of operations in a transaction.
const TXN_OPS: u64 = 64;

fn read_baseline(name: &str) -> u64 {
    let file = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/sizes.txt");
    let text = fs::read_to_string(file).expect("sizes.txt is beside this file");
    let line = text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(": "));
    let figure = line.and_then(|figure| figure.split(' ').next()?.parse().ok());
    figure.unwrap_or_else(|| panic!("sizes.txt has no line `{name}: NUMBER`"))
}

/// Polls `figure` until it is at most 10% above the baseline.
fn assert_within_baseline(name: &str, mut figure: impl FnMut() -> u64) {
    let limit = read_baseline(name) * (100 + GROWTH_PERCENT_MAX) / 100;
    let began = Instant::now();
    let mut now = figure();
    while now > limit && began.elapsed() < SETTLE_TIMEOUT {
        sleep(Duration::from_millis(100));
        now = figure();
    }
    println!("{name}: {now}");
    assert!(
        now <= limit,
        "{name}: {now}, and at most {limit} are allowed. Find what grew; if it is worth it, record the new figure in \
         tests/real/tests/sizes.txt with the reason in the commit"
    );
}

fn anonymous_memory_kib(agent: &Agent) -> u64 {
    let status = fs::read_to_string(format!("/proc/{}/status", agent.id())).expect("the agent runs");
    let line = status.lines().find_map(|line| line.strip_prefix("RssAnon:")).expect("Linux counts anonymous memory");
    line.trim().trim_end_matches(" kB").parse().expect("it is a number")
}

/// Returns a KV value of 99 bytes, encoded as base64.
fn base64_test_value() -> String {
    "dmFs".repeat(33)
}

#[test]
fn agent_memory_exceeds_the_recorded_baseline_by_at_most_10_percent() {
    let mut agent = Agent::start_on_one_cpu(&["-dev", "-hcl=ports { grpc = -1 }"]);
    agent.wait_for_leadership();
    assert_within_baseline("memory of an idle agent, KiB", || anonymous_memory_kib(&agent));

    let mut connection = Connection::open(agent.address).expect("the agent accepts connections");
    for first in (0..KEY_COUNT).step_by(TXN_OPS as usize) {
        let set =
            |number| format!(r#"{{"KV":{{"Verb":"set","Key":"size/{number:06}","Value":"{}"}}}}"#, base64_test_value());
        let ops: Vec<String> = (first..KEY_COUNT.min(first + TXN_OPS)).map(set).collect();
        let body = format!("[{}]", ops.join(","));
        let answer = connection.request("PUT", "/v1/txn", body.as_bytes()).expect("the agent answers");
        assert_eq!(answer.status, 200, "{}", answer.text());
    }
    assert_within_baseline("memory with 20 000 keys, KiB", || anonymous_memory_kib(&agent));
}

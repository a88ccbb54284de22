//! Benchmarks the KV store: durable writes, default reads and stale reads.

use std::io;
use std::process::Command;
use std::time::Duration;

use crate::http::{RequestId, run_http_load};
use crate::load::{LoadOutcome, LoadPlan};
use crate::options::{Options, SystemKind};
use crate::process_under_test::{LaunchMode, LoadTarget, ProcessUnderTest};
use crate::report::{DISK_BYTES_PER_REQUEST, Figure, P50, P99, RATE, SYNCS_PER_REQUEST};
use crate::{baseline_programs, etcd, wire};

/// The report label for KV writes.
pub const KV_PUT_LABEL: &str = "KV PUT";
/// The report label for writes by a single client.
pub const SINGLE_CLIENT_PUT_LABEL: &str = "KV PUT, one client";
/// The report label for writes by a single client, with `profile = "edge"` for lictor.
pub const SINGLE_CLIENT_EDGE_PUT_LABEL: &str = "KV PUT, one client, profile edge";
/// The report label for reads in the default consistency mode.
pub const KV_GET_LABEL: &str = "KV GET";
/// The report label for stale reads.
pub const STALE_GET_LABEL: &str = "KV GET ?stale";

const CLIENTS: usize = 64;
/// The number of keys that each client cycles through, which bounds the data size.
const KEYS_PER_CLIENT: u64 = 1_000;
/// The number of keys in the read benchmarks.
pub const KEYS_TO_READ: u64 = 1_000;

/// Encodes a write to this client's next key. Each client cycles through `keys_each` keys. The 100-byte value always
/// differs from the key's current value, because a no-op write is cheaper than a real write.
pub fn encode_key_write(turn: RequestId, keys_each: u64, request: &mut Vec<u8>) {
    let client = turn.client;
    let number = turn.turn % keys_each;
    let value = format!("{:0>100}", turn.turn);
    wire::encode_put(request, format_args!("/v1/kv/bench/write/{client:03}/{number:04}"), value.as_bytes());
}

/// Encodes a read of one of the keys that [`populate_keys_to_read`] wrote.
pub fn encode_key_read(turn: RequestId, request: &mut Vec<u8>) {
    wire::encode_get(request, format_args!("/v1/kv/bench/read/{:04}", turn.pick_index_below(KEYS_TO_READ)));
}

/// Writes the keys for the read benchmarks.
///
/// # Errors
/// A write fails.
pub fn populate_keys_to_read(subject: &mut ProcessUnderTest) -> io::Result<()> {
    (0..KEYS_TO_READ)
        .try_for_each(|number| subject.caller.put(&format!("/v1/kv/bench/read/{number:04}"), &[b'v'; 100]).map(drop))
}

/// Runs a write load against any system. Each load on the same data needs its own `load_number`, so that no write
/// repeats a key's previous value.
///
/// For `SystemKind::Limit` with one client, no requests are sent. This function then measures the disk's fsync rate
/// directly.
///
/// # Errors
/// A write fails.
pub fn run_write_load(
    plan: LoadPlan,
    target: &impl LoadTarget,
    kind: SystemKind,
    load_number: u64,
) -> io::Result<LoadOutcome> {
    let render = move |turn: RequestId, request: &mut Vec<u8>| {
        let turn = RequestId { turn: load_number * 1_000 * KEYS_PER_CLIENT + turn.turn, ..turn };
        encode_key_write(turn, KEYS_PER_CLIENT, request);
    };
    let outcome = match kind {
        SystemKind::Etcd => etcd::run_etcd_write_load(plan, target, KEYS_PER_CLIENT),
        SystemKind::Limit if plan.clients == 1 => baseline_programs::run_fsync_loop(plan, target),
        SystemKind::Lictor | SystemKind::Baseline | SystemKind::Consul | SystemKind::Limit => {
            run_http_load(plan, target, render)
        }
    };
    outcome?.require_no_errors()
}

/// Returns the measurements to report for a write load. For `SystemKind::Limit`, which is not a real agent, returns
/// only the rate and the latencies.
pub fn figures_for_write_load(line: &'static str, kind: SystemKind, outcome: &LoadOutcome) -> Vec<Figure> {
    let mut figures = outcome.figures(line);
    figures.push(bytes_written_per_request(line, outcome));
    figures.retain(|figure| kind != SystemKind::Limit || [RATE, P50, P99].contains(&figure.metric));
    figures
}

/// Measures durable writes.
pub fn measure_kv_writes(options: &Options, kind: SystemKind) -> io::Result<Vec<Figure>> {
    let subject = ProcessUnderTest::start_and_wait(options, kind, LaunchMode::FastRaft)?;
    let outcome = run_write_load(LoadPlan::from_options(options, CLIENTS), &subject, kind, 0)?;
    let mut figures = figures_for_write_load(KV_PUT_LABEL, kind, &outcome);
    drop(subject);
    if let Some(value) = syncs_per_write(options, kind)? {
        figures.push(Figure { line: KV_PUT_LABEL, metric: SYNCS_PER_REQUEST, value });
    }
    Ok(figures)
}

/// Measures writes from a single client, so that no two writes share an fsync. The measurement runs twice. In the
/// second run, lictor uses `profile = "edge"`.
pub fn measure_single_client_writes(options: &Options, kind: SystemKind) -> io::Result<Vec<Figure>> {
    // Do not return early if the agent fails to start. Each system is measured on its own thread, and the threads take
    // turns in short time slices. If this thread skipped its turns, the others would wait forever.
    let mut subject = ProcessUnderTest::start_and_wait(options, kind, LaunchMode::FastRaft);
    let outcomes = [SINGLE_CLIENT_PUT_LABEL, SINGLE_CLIENT_EDGE_PUT_LABEL].map(|line| {
        if line == SINGLE_CLIENT_EDGE_PUT_LABEL
            && kind == SystemKind::Lictor
            && let Ok(running) = &mut subject
            && let Err(error) = running.configure(options, "profile = \"edge\"")
        {
            subject = Err(error);
        }
        let outcome = options.relay.run(options.length, |plan, number| {
            let subject = subject.as_ref().map_err(|error| io::Error::other(error.to_string()))?;
            run_write_load(plan, subject, kind, number)
        });
        (line, outcome)
    });
    let mut figures = Vec::new();
    for (line, outcome) in outcomes {
        figures.extend(figures_for_write_load(line, kind, &outcome?));
    }
    Ok(figures)
}

/// Returns the average number of bytes that the agent wrote to disk per request in `outcome`.
pub fn bytes_written_per_request(line: &'static str, outcome: &LoadOutcome) -> Figure {
    let bytes = outcome.after.written - outcome.before.written;
    Figure { line, metric: DISK_BYTES_PER_REQUEST, value: bytes as f64 / outcome.completed_requests() }
}

/// Counts sync calls per write, by running a new agent under strace for a short load. To limit the slowdown, strace
/// intercepts only the sync calls.
fn syncs_per_write(options: &Options, kind: SystemKind) -> io::Result<Option<f64>> {
    if kind == SystemKind::Limit || Command::new("strace").arg("-V").output().is_err() {
        return Ok(None);
    }
    // With `strace -D`, the agent remains our direct child process, and strace exits when the agent exits.
    let tracer = ["strace", "-D", "-f", "-qq", "--seccomp-bpf", "-c", "-e", "trace=fsync,fdatasync,msync"];
    let mut subject = ProcessUnderTest::start_with_wrapper(&tracer, options, kind, LaunchMode::FastRaft)?;
    subject.wait_for_leadership()?;
    let plan = LoadPlan { clients: CLIENTS, warm_up: Duration::ZERO, length: Duration::from_secs(1) };
    let outcome = run_write_load(plan, &subject, kind, 0)?;
    let syncs = sum_strace_calls(&subject.kill()?);
    Ok(Some(syncs as f64 / outcome.completed_requests()))
}

/// Sums the `calls` column of strace's summary table.
fn sum_strace_calls(table: &str) -> u64 {
    let calls = |line: &str| {
        let words: Vec<_> = line.split_ascii_whitespace().collect();
        match words[..] {
            [_, _, _, calls, .., "fsync" | "fdatasync" | "msync"] => calls.parse::<u64>().ok(),
            _ => None,
        }
    };
    table.lines().filter_map(calls).sum()
}

/// Measures KV reads in the default consistency mode.
pub fn measure_default_consistency_reads(options: &Options, kind: SystemKind) -> io::Result<Vec<Figure>> {
    measure_kv_reads(options, kind, KV_GET_LABEL, encode_key_read)
}

/// Measures stale reads.
pub fn measure_stale_reads(options: &Options, kind: SystemKind) -> io::Result<Vec<Figure>> {
    measure_kv_reads(options, kind, STALE_GET_LABEL, |turn, request| {
        wire::encode_get(request, format_args!("/v1/kv/bench/read/{:04}?stale", turn.pick_index_below(KEYS_TO_READ)));
    })
}

fn measure_kv_reads(
    options: &Options,
    kind: SystemKind,
    line: &'static str,
    render: impl Fn(RequestId, &mut Vec<u8>) + Copy + Sync + 'static,
) -> io::Result<Vec<Figure>> {
    let mut subject = ProcessUnderTest::start_and_wait(options, kind, LaunchMode::FastRaft)?;
    let plan = LoadPlan::from_options(options, CLIENTS);
    let outcome = if kind == SystemKind::Etcd {
        etcd::run_etcd_read_load(plan, &subject, KEYS_TO_READ, line == STALE_GET_LABEL)?
    } else {
        populate_keys_to_read(&mut subject)?;
        run_http_load(plan, &subject, render)?
    };
    Ok(outcome.require_no_errors()?.figures(line))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_sync_calls_in_an_strace_summary_are_counted() {
        let table = "% time     seconds  usecs/call     calls    errors syscall
------ ----------- ----------- --------- --------- ----------------
 90.00    0.002491          49        50           fsync
 10.00    0.000100          10        10         2 fdatasync
------ ----------- ----------- --------- --------- ----------------
100.00    0.002591          49        60         2 total";
        assert_eq!(sum_strace_calls(table), 60);
    }
}

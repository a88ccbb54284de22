//! Benchmarks the KV store: durable writes, default reads and stale reads.

use std::io;
use std::process::Command;
use std::time::Duration;

use crate::http::{RequestSequence, run_http_load};
use crate::load::{LoadPlan, Outcome};
use crate::options::{Options, SystemKind};
use crate::report::{Figure, P50, P99, RATE, SYNCS_PER_REQUEST, WRITTEN_PER_REQUEST};
use crate::subject::{Mode, ProcessUnderTest, Target};
use crate::{etcd, limit, wire};

/// The report line for writes.
pub const KV_PUT_LINE: &str = "KV PUT";
/// The report line for writes by a single client.
pub const SINGLE_CLIENT_PUT_LINE: &str = "KV PUT, one client";
/// The report line for writes by a single client, with `profile = "edge"` for lictor.
pub const SINGLE_CLIENT_EDGE_PUT_LINE: &str = "KV PUT, one client, profile edge";
/// The report line for default reads.
pub const KV_GET_LINE: &str = "KV GET";
/// The report line for stale reads.
pub const STALE_GET_LINE: &str = "KV GET ?stale";

const CLIENTS: usize = 64;
/// The number of keys that each client cycles through, which bounds the data size.
const KEYS_PER_CLIENT: u64 = 1_000;
/// The number of keys in the read benchmarks.
pub const READ_KEY_COUNT: u64 = 1_000;

/// Encodes a write to this client's next key. Each client cycles through `keys_each` keys. The 100-byte value always
/// differs from the key's current value, because a no-op write is cheaper than a real write.
pub fn encode_key_write(turn: RequestSequence, keys_each: u64, request: &mut Vec<u8>) {
    let (client, number) = (turn.client, turn.turn % keys_each);
    let value = format!("{:0>100}", turn.turn);
    wire::encode_put(request, format_args!("/v1/kv/bench/write/{client:03}/{number:04}"), value.as_bytes());
}

/// Encodes a read of one of the keys that [`write_keys_for_reads`] wrote.
pub fn encode_key_read(turn: RequestSequence, request: &mut Vec<u8>) {
    wire::encode_get(request, format_args!("/v1/kv/bench/read/{:04}", turn.pick_index_below(READ_KEY_COUNT)));
}

/// Writes the keys for the read benchmarks.
///
/// # Errors
/// A write fails.
pub fn write_keys_for_reads(subject: &mut ProcessUnderTest) -> io::Result<()> {
    (0..READ_KEY_COUNT)
        .try_for_each(|number| subject.caller.put(&format!("/v1/kv/bench/read/{number:04}"), &[b'v'; 100]).map(drop))
}

/// Runs a write load against any system. Each load on the same data needs its own `load_number`, so that no write
/// repeats a key's previous value. With one client, `SystemKind::Limit` measures the disk's sync rate directly.
///
/// # Errors
/// A write fails.
pub fn run_write_load(plan: LoadPlan, target: &impl Target, kind: SystemKind, load_number: u64) -> io::Result<Outcome> {
    let render = move |turn: RequestSequence, request: &mut Vec<u8>| {
        let turn = RequestSequence { turn: load_number * 1_000 * KEYS_PER_CLIENT + turn.turn, ..turn };
        encode_key_write(turn, KEYS_PER_CLIENT, request);
    };
    let outcome = match kind {
        SystemKind::Etcd => etcd::run_etcd_write_load(plan, target, KEYS_PER_CLIENT),
        SystemKind::Limit if plan.clients == 1 => limit::run_sync_loop(plan, target),
        SystemKind::Lictor | SystemKind::Baseline | SystemKind::Consul | SystemKind::Limit => {
            run_http_load(plan, target, render)
        }
    };
    outcome?.require_no_errors()
}

/// Returns the figures of a write load. For `SystemKind::Limit`, returns only the rate and the latencies.
pub fn figures_for_write_load(line: &'static str, kind: SystemKind, outcome: &Outcome) -> Vec<Figure> {
    let mut figures = outcome.figures(line);
    figures.push(bytes_written_figure(line, outcome));
    figures.retain(|figure| kind != SystemKind::Limit || [RATE, P50, P99].contains(&figure.metric));
    figures
}

/// Measures durable writes.
pub fn measure_kv_writes(options: &Options, kind: SystemKind) -> io::Result<Vec<Figure>> {
    let subject = ProcessUnderTest::start_and_wait(options, kind, Mode::Quick)?;
    let outcome = run_write_load(LoadPlan::of(options, CLIENTS), &subject, kind, 0)?;
    let mut figures = figures_for_write_load(KV_PUT_LINE, kind, &outcome);
    drop(subject);
    if let Some(value) = syncs_per_write(options, kind)? {
        figures.push(Figure { line: KV_PUT_LINE, metric: SYNCS_PER_REQUEST, value });
    }
    Ok(figures)
}

/// Measures writes from a single client, where each write waits for its own sync. Also measures the `edge` profile.
pub fn measure_single_client_writes(options: &Options, kind: SystemKind) -> io::Result<Vec<Figure>> {
    // Do not return early if the agent fails to start. The benchmarks of all systems run concurrently and take turns in
    // short time slices. The other benchmarks wait for this benchmark in every slice, so it must keep taking its turns.
    let mut subject = ProcessUnderTest::start_and_wait(options, kind, Mode::Quick);
    let outcomes = [SINGLE_CLIENT_PUT_LINE, SINGLE_CLIENT_EDGE_PUT_LINE].map(|line| {
        if line == SINGLE_CLIENT_EDGE_PUT_LINE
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

/// Returns the bytes written per request of a load.
pub fn bytes_written_figure(line: &'static str, outcome: &Outcome) -> Figure {
    let bytes = outcome.after.written - outcome.before.written;
    Figure { line, metric: WRITTEN_PER_REQUEST, value: bytes as f64 / outcome.completed_requests() }
}

/// Counts syncs per write in a separate short load under strace, which stops the agent only at sync calls.
fn syncs_per_write(options: &Options, kind: SystemKind) -> io::Result<Option<f64>> {
    if kind == SystemKind::Limit || Command::new("strace").arg("-V").output().is_err() {
        return Ok(None);
    }
    // With `strace -D`, the agent remains our direct child process, and strace exits when the agent exits.
    let tracer = ["strace", "-D", "-f", "-qq", "--seccomp-bpf", "-c", "-e", "trace=fsync,fdatasync,msync"];
    let mut subject = ProcessUnderTest::start_with_wrapper(&tracer, options, kind, Mode::Quick)?;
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

/// Measures default reads.
pub fn measure_default_reads(options: &Options, kind: SystemKind) -> io::Result<Vec<Figure>> {
    measure_kv_reads(options, kind, KV_GET_LINE, encode_key_read)
}

/// Measures stale reads.
pub fn measure_stale_reads(options: &Options, kind: SystemKind) -> io::Result<Vec<Figure>> {
    measure_kv_reads(options, kind, STALE_GET_LINE, |turn, request| {
        wire::encode_get(request, format_args!("/v1/kv/bench/read/{:04}?stale", turn.pick_index_below(READ_KEY_COUNT)));
    })
}

fn measure_kv_reads(
    options: &Options,
    kind: SystemKind,
    line: &'static str,
    render: impl Fn(RequestSequence, &mut Vec<u8>) + Copy + Sync + 'static,
) -> io::Result<Vec<Figure>> {
    let mut subject = ProcessUnderTest::start_and_wait(options, kind, Mode::Quick)?;
    let plan = LoadPlan::of(options, CLIENTS);
    let outcome = if kind == SystemKind::Etcd {
        etcd::run_etcd_read_load(plan, &subject, READ_KEY_COUNT, line == STALE_GET_LINE)?
    } else {
        write_keys_for_reads(&mut subject)?;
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

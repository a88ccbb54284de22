//! Benchmarks the restart of a durable server that has data.

use std::io;

use crate::http::send_each_once;
use crate::options::{Options, SystemKind};
use crate::process_under_test::{LaunchMode, LoadTarget, ProcessUnderTest};
use crate::report::{ANONYMOUS_MEMORY, DISK_USAGE, Figure, RESIDENT_MEMORY, TIME, bytes_to_mib};
use crate::wire;

/// The label of this benchmark's line in the report.
pub const RESTART_LABEL: &str = "restart with 100 000 keys";

const KEYS: u64 = 100_000;
const CLIENTS: usize = 64;

/// Writes `KEYS` keys, stops the server with a signal, and restarts it. Measures the time until the server returns the
/// highest-numbered key.
pub fn measure_restart(options: &Options, kind: SystemKind) -> io::Result<Vec<Figure>> {
    let mut subject = ProcessUnderTest::start_and_wait(options, kind, LaunchMode::FastRaft)?;
    send_each_once(&subject, CLIENTS, KEYS, |number, request| {
        wire::encode_put(request, format_args!("/v1/kv/bench/{number:06}"), &[b'v'; 100]);
    })?;
    subject.wait_until_idle()?;
    subject.restart(options)?;
    subject.wait_for_response(&format!("/v1/kv/bench/{:06}", KEYS - 1), |body| !body.is_empty())?;
    let time = subject.started.elapsed();
    subject.wait_until_idle()?;
    let usage = subject.usage()?;
    let figure = |metric, value| Figure { line: RESTART_LABEL, metric, value };
    Ok(vec![
        figure(TIME, time.as_secs_f64() * 1e3),
        figure(RESIDENT_MEMORY, bytes_to_mib(usage.resident)),
        figure(ANONYMOUS_MEMORY, bytes_to_mib(usage.anonymous)),
        figure(DISK_USAGE, bytes_to_mib(subject.size_on_disk()?)),
    ])
}

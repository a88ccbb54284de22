//! Benchmarks saving and restoring a snapshot of a durable server.

use std::io;

use tokio::time::Instant;

use crate::http::send_each_once;
use crate::options::{Options, SystemKind};
use crate::process_under_test::{LaunchMode, ProcessUnderTest};
use crate::report::{Figure, TIME};
use crate::wire;

/// The report label for saving a snapshot.
pub const SNAPSHOT_SAVE_LABEL: &str = "100 000 keys saved";
/// The report label for restoring.
pub const SNAPSHOT_RESTORE_LABEL: &str = "100 000 keys restored";

const KEYS: u64 = 100_000;
const CLIENTS: usize = 64;

/// Measures saving and restoring a snapshot of keys with 100-byte values.
pub fn measure_snapshot(options: &Options, kind: SystemKind) -> io::Result<Vec<Figure>> {
    let mut subject = ProcessUnderTest::start_and_wait(options, kind, LaunchMode::FastRaft)?;
    send_each_once(&subject, CLIENTS, KEYS, |number, request| {
        let value = format!("{:0>100}", number.wrapping_mul(0x9e37_79b9_7f4a_7c15));
        wire::encode_put(request, format_args!("/v1/kv/bench/{number:06}"), value.as_bytes());
    })?;
    subject.wait_until_idle()?;
    let begun = Instant::now();
    let saved = subject.caller.get("/v1/snapshot")?;
    let save = begun.elapsed();
    subject.caller.put("/v1/kv/bench/000007", b"changed")?;
    let begun = Instant::now();
    subject.caller.put("/v1/snapshot", &saved)?;
    let restore = begun.elapsed();
    let value = subject.caller.get("/v1/kv/bench/000007?raw")?;
    if value.len() != 100 {
        return Err(io::Error::other("the snapshot was not restored"));
    }
    let figure = |line, time: std::time::Duration| Figure { line, metric: TIME, value: time.as_secs_f64() * 1e3 };
    Ok(vec![figure(SNAPSHOT_SAVE_LABEL, save), figure(SNAPSHOT_RESTORE_LABEL, restore)])
}

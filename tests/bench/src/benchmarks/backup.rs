//! The memory that a server needs to save and restore 1 GB of incompressible values.

use std::io;
use std::process::Command;

use tokio::time::Instant;

use crate::http::send_each_once;
use crate::options::{Options, SystemKind};
use crate::process::{peak_resident_bytes, reset_peak_resident_bytes};
use crate::process_under_test::{LaunchMode, LoadTarget, ProcessUnderTest, data_folder};
use crate::report::{Figure, Metric, RESIDENT_MEMORY, TIME, bytes_to_mib};
use crate::wire;

/// The report label for saving a snapshot from a server that holds 1 GB of data.
pub const SNAPSHOT_SAVE_LABEL: &str = "1 GB saved";
/// The report label for restoring the snapshot on a server that holds no data.
pub const RESTORE_TO_EMPTY_SERVER_LABEL: &str = "1 GB restored";
/// The report label for restoring the snapshot on a server that already holds 1 GB of data.
pub const RESTORE_OVER_EXISTING_DATA_LABEL: &str = "1 GB restored over 1 GB";
/// The temporary memory that a save or restore needs. It is the server's peak memory, minus its memory beforehand. For
/// a restore, the size of the restored data is subtracted too.
pub const PEAK_MEMORY_OVERHEAD: Metric = Metric { name: "peak beyond the states", unit: "MiB" };

const KEYS: u64 = 100_000;
const VALUE_BYTES: usize = 10_000;
const CLIENTS: usize = 16;

/// Measures the memory that a server needs for `snapshot save` and `snapshot restore`.
pub fn measure_backup_memory(options: &Options, kind: SystemKind) -> io::Result<Vec<Figure>> {
    let directory = tempfile::tempdir_in(data_folder()?)?;
    let mut figures = Vec::new();
    let mut measure = |line, subject: &ProcessUnderTest, verb, new_state_bytes| {
        subject.wait_until_idle()?;
        reset_peak_resident_bytes(subject.id())?;
        let before = subject.usage()?.resident;
        let started = Instant::now();
        let mut command = Command::new(&options.lictor);
        command.args(["snapshot", verb, &format!("-http-addr={}:8500", subject.address)]);
        let output = command.arg(directory.path().join("backup.snap")).output()?;
        if !output.status.success() {
            return Err(io::Error::other(String::from_utf8_lossy(&output.stderr).into_owned()));
        }
        let time_ms = started.elapsed().as_secs_f64() * 1e3;
        subject.wait_until_idle()?;
        let overhead = bytes_to_mib(peak_resident_bytes(subject.id())?) - bytes_to_mib(before + new_state_bytes);
        let values = [
            (TIME, time_ms),
            (PEAK_MEMORY_OVERHEAD, overhead),
            (RESIDENT_MEMORY, bytes_to_mib(subject.usage()?.resident)),
        ];
        figures.extend(values.map(|(metric, value)| Figure { line, metric, value }));
        Ok(())
    };
    let source = ProcessUnderTest::start_and_wait(options, kind, LaunchMode::FastRaft)?;
    let empty_bytes = source.usage()?.resident;
    send_each_once(&source, CLIENTS, KEYS, |key, request| {
        wire::encode_put(request, format_args!("/v1/kv/bench/{key:06}"), &incompressible_value(key))
    })?;
    source.wait_until_idle()?;
    let state_bytes = source.usage()?.resident - empty_bytes;
    measure(SNAPSHOT_SAVE_LABEL, &source, "save", 0)?;
    drop(source);
    let mut target = ProcessUnderTest::start_and_wait(options, kind, LaunchMode::FastRaft)?;
    measure(RESTORE_TO_EMPTY_SERVER_LABEL, &target, "restore", state_bytes)?;
    measure(RESTORE_OVER_EXISTING_DATA_LABEL, &target, "restore", state_bytes)?;
    match target.caller.get(&format!("/v1/kv/bench/{:06}?raw", KEYS - 1))? == incompressible_value(KEYS - 1) {
        true => Ok(figures),
        false => Err(io::Error::other("the snapshot was not restored")),
    }
}

fn incompressible_value(key: u64) -> Vec<u8> {
    let mut value = Vec::with_capacity(VALUE_BYTES);
    let mut state = key;
    while value.len() < VALUE_BYTES {
        state = state.wrapping_mul(0x5851_f42d_4c95_7f2d).wrapping_add(1);
        value.extend_from_slice(&(state ^ state >> 32).to_le_bytes());
    }
    value
}

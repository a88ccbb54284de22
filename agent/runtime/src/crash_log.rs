//! Keeps the process's recent log in memory, and its last lines in a file from which the next process reads a crash.
//!
//! The rules are in [`agent_core::fleet::diagnostics`]. Like the file of [`crate::crash_guard`], the file has a fixed
//! size, is overwritten in place and is never synced. It is written only because of a log line, a start or an exit. A
//! crash concerns the whole process, so the state is global. There is no file unless [`start`] was called.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;
use std::sync::LazyLock;
use std::time::Duration;

use agent_core::Instant;
use agent_core::fleet::diagnostics::NodeDiagnostics;
use agent_core::fleet::diagnostics::crashes::{CrashHistory, FILE_BYTES, HostTime, ProcessRecord, SLOT_BYTES};
use agent_core::fleet::diagnostics::recent_log::{LineOrigin, RecentLog};
use parking_lot::Mutex;
use rustix::time::{ClockId, clock_gettime};

use crate::env::{Clock, SystemClock};

const FILE_NAME: &str = "crash-log";

/// More lines than fit into a slot of the file.
const SAVED_LINES_MAX: usize = 128;

/// How long a panicking thread waits for a lock, which that thread itself may hold.
const PANIC_LOCK_TIMEOUT: Duration = Duration::from_secs(1);

/// Never locked during I/O, so that a disk that hangs blocks no thread that logs. Lock [`FILE`] first.
static MEMORY: LazyLock<Mutex<Memory>> = LazyLock::new(Mutex::default);

static FILE: Mutex<Option<File>> = Mutex::new(None);

#[derive(Default)]
struct Memory {
    log: RecentLog,
    history: CrashHistory,
    started: HostTime,
    /// The error that is ending this process; empty for none.
    failure: String,
    /// The argument of a call of [`set_exit_reason`] that preceded [`start`].
    previous_exit: Option<String>,
}

impl Memory {
    fn process_record(&self) -> ProcessRecord {
        let lines = self.log.last_lines(SAVED_LINES_MAX);
        ProcessRecord::running(self.started.clone(), env!("CARGO_PKG_VERSION"), &self.failure, lines)
    }

    /// The current time. The boot is unknown before [`start`].
    fn now(&self) -> HostTime {
        host_time(self.started.boot.clone())
    }
}

/// Reads the crashes of earlier processes from `data_dir`, and starts to save this process's last lines there. Creates
/// the file only if `may_create` is set. Does nothing if the file is already open. Blocks.
pub fn start(data_dir: &Path, may_create: bool) {
    let mut file = FILE.lock();
    if file.is_some() || !may_create && !data_dir.join(FILE_NAME).exists() {
        return;
    }
    let (opened, history, started) = match open(data_dir) {
        Ok(found) => found,
        Err(error) => {
            tracing::warn!(%error, "could not open the crash log: `lictor site logs` will show no crashes");
            return;
        }
    };
    let mut memory = MEMORY.lock();
    memory.history = history;
    if let Some(exit) = memory.previous_exit.take() {
        memory.history.explain_previous_exit(&exit, &started);
    }
    memory.started = started;
    let content = [memory.process_record().encode(), memory.history.encode()].concat();
    drop(memory);
    write(&opened, &content, 0);
    *file = Some(opened);
    drop(file);
    let print_panic = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |info| {
        save_panic(format!("the agent {info}"));
        print_panic(info);
    }));
}

/// Records how the previous process ended, as a predicate such as "was killed by signal 9". That end counts as a crash,
/// so do not call this after an orderly exit. May precede or follow [`start`]. Blocks.
pub fn set_exit_reason(reason: &str) {
    let (file, mut memory) = (FILE.lock(), MEMORY.lock());
    let Some(file) = &*file else {
        memory.previous_exit = Some(reason.to_owned());
        return;
    };
    let now = memory.now();
    memory.history.explain_previous_exit(reason, &now);
    let crashes = memory.history.encode();
    drop(memory);
    write(file, &crashes, SLOT_BYTES);
}

/// Records the error that is about to end this process, so that [`stop`] saves the exit as a crash.
pub fn set_failure(reason: String) {
    MEMORY.lock().failure = reason;
}

/// Records the exit, and closes the file. Blocks.
pub fn stop() {
    let Some(file) = FILE.lock().take() else { return };
    let memory = MEMORY.lock();
    let slot = if memory.failure.is_empty() { vec![b'\n'; SLOT_BYTES] } else { memory.process_record().encode() };
    drop(memory);
    write(&file, &slot, 0);
}

/// Returns the log lines and the crashes up to a maximum age.
pub fn read(age_ms_max: u64) -> NodeDiagnostics {
    let memory = MEMORY.lock();
    let (lines, truncated) = memory.log.lines_within(age_ms_max, Instant::from_start(uptime()));
    let crashes = memory.history.crashes_within(age_ms_max, &memory.now());
    NodeDiagnostics { lines, truncated, crashes, ..NodeDiagnostics::default() }
}

/// Adds a line to the recent log. Returns whether [`save`] is due.
pub(crate) fn push(origin: LineOrigin, line: &str) -> bool {
    MEMORY.lock().log.push(origin, line, Instant::from_start(uptime()))
}

/// Saves the last lines. Blocks.
pub(crate) fn save() {
    if let Some(file) = &*FILE.lock() {
        let record = MEMORY.lock().process_record();
        write(file, &record.encode(), 0);
    }
}

fn save_panic(reason: String) {
    let file = FILE.try_lock_for(PANIC_LOCK_TIMEOUT);
    let Some(mut memory) = MEMORY.try_lock_for(PANIC_LOCK_TIMEOUT) else { return };
    memory.failure = reason;
    let record = memory.process_record();
    drop(memory);
    if let Some(Some(file)) = file.as_deref() {
        write(file, &record.encode(), 0);
    }
}

fn open(data_dir: &Path) -> io::Result<(File, CrashHistory, HostTime)> {
    let now = host_time(fs::read_to_string("/proc/sys/kernel/random/boot_id")?.trim().to_owned());
    fs::create_dir_all(data_dir)?;
    let path = data_dir.join(FILE_NAME);
    let file = File::options().read(true).write(true).create(true).truncate(false).mode(0o600).open(path)?;
    // Lock the file first: if another agent is still running, its record does not indicate a crash.
    file.try_lock()?;
    let mut bytes = vec![0; FILE_BYTES];
    file.read_at(&mut bytes, 0)?;
    Ok((file, CrashHistory::recover(&bytes, &now), now))
}

fn write(file: &File, bytes: &[u8], offset: usize) {
    // A failure loses only diagnostics, and logging it would cause another write.
    let _ = file.write_all_at(bytes, offset as u64);
}

fn uptime() -> Duration {
    Duration::try_from(clock_gettime(ClockId::Boottime)).unwrap_or_default()
}

fn host_time(boot: String) -> HostTime {
    let uptime_ms = u64::try_from(uptime().as_millis()).unwrap_or(u64::MAX);
    HostTime { boot, uptime_ms, wall_ms: SystemClock.wall_ms() }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[test]
    fn the_next_start_finds_a_panic_and_no_crash_after_an_orderly_stop() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join(FILE_NAME);
        start(directory.path(), false);
        assert!(!path.exists());
        start(directory.path(), true);
        assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
        stop();
        start(directory.path(), false);
        assert_eq!(read(u64::MAX).crashes, []);

        push(LineOrigin::Statement(1), "the last line");
        assert!(std::panic::catch_unwind(|| panic!("planted")).is_err());
        // End the process without `stop`.
        *FILE.lock() = None;
        *MEMORY.lock() = Memory::default();
        set_exit_reason("was killed by signal 6");
        start(directory.path(), false);

        let [crash] = &read(u64::MAX).crashes[..] else { panic!("expected one crash") };
        assert!(crash.reason.starts_with("the agent panicked at"), "{crash:?}");
        assert!(crash.reason.ends_with("planted; the process was killed by signal 6"), "{crash:?}");
        assert!(crash.lines.iter().any(|line| line == "the last line"), "{crash:?}");
    }
}

//! Keeps the process's recent log in memory, and saves the last lines to a file so that the next process can report a
//! crash.
//!
//! The rules are in [`agent_monitor_rules::diagnostics`]. A crash concerns the whole process, so this module's state is
//! global.
//!
//! The file is used only after [`start`] has been called. There are no periodic writes: the file is written only when
//! the process starts, logs a line or exits. Like the file of [`crate::crash_guard`], it has a fixed size, is
//! overwritten in place and is never synced.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;
use std::sync::LazyLock;
use std::time::Duration;

use agent_core::Instant;
use agent_monitor_rules::diagnostics::NodeDiagnostics;
use agent_monitor_rules::diagnostics::crashes::{
    BYTES_PER_CRASH_RECORD, CRASH_FILE_BYTES, CrashFileEntry, CrashHistory, HostTimestamp,
};
use agent_monitor_rules::diagnostics::recent_log::{LineOrigin, RecentLog};
use parking_lot::Mutex;
use rustix::time::{ClockId, clock_gettime};

use crate::env::{Clock, SystemClock};

const FILE_NAME: &str = "crash-log";

/// The maximum number of log lines to save. In practice fewer lines are saved, because the file has a fixed size.
const SAVED_LINES_MAX: usize = 128;

/// How long a panicking thread waits for a lock. The wait is bounded because that thread may already hold the lock.
const LOCK_TIMEOUT_DURING_PANIC: Duration = Duration::from_secs(1);

/// This mutex is never held during I/O, so that a hung disk does not block threads that log. Code that needs both locks
/// must lock [`FILE`] first.
static IN_MEMORY_LOG: LazyLock<Mutex<InMemoryLog>> = LazyLock::new(Mutex::default);

static FILE: Mutex<Option<File>> = Mutex::new(None);

#[derive(Default)]
struct InMemoryLog {
    log: RecentLog,
    history: CrashHistory,
    started: HostTimestamp,
    /// The error that is ending this process; empty for none.
    failure: String,
    /// How the previous process ended. [`set_exit_reason`] stores the reason here if the file is not open yet.
    /// [`start`] then moves it into `history`.
    previous_exit: Option<String>,
}

impl InMemoryLog {
    fn to_crash_file_entry(&self) -> CrashFileEntry {
        let lines = self.log.last_lines(SAVED_LINES_MAX);
        CrashFileEntry::for_running_process(self.started.clone(), env!("CARGO_PKG_VERSION"), &self.failure, lines)
    }

    /// Returns the current time with the host's boot ID. The boot ID is unknown until [`start`] has been called.
    fn now(&self) -> HostTimestamp {
        current_host_time(self.started.boot.clone())
    }
}

/// Opens the crash log file in `data_dir`, and reads the crashes of earlier processes from it. From then on, this
/// process saves its last log lines to that file.
///
/// A missing file is created only if `may_create` is set. Does nothing if the file is already open. Does blocking I/O.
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
    let mut memory = IN_MEMORY_LOG.lock();
    memory.history = history;
    if let Some(exit) = memory.previous_exit.take() {
        memory.history.record_previous_exit(&exit, &started);
    }
    memory.started = started;
    let content = [memory.to_crash_file_entry().encode(), memory.history.encode()].concat();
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

/// Records how the previous process ended. `reason` is a verb phrase such as "was killed by signal 9". The exit is
/// counted as a crash, so do not call this function after an orderly exit. It may be called before or after [`start`].
/// Blocks.
pub fn set_exit_reason(reason: &str) {
    let file = FILE.lock();
    let mut memory = IN_MEMORY_LOG.lock();
    let Some(file) = &*file else {
        memory.previous_exit = Some(reason.to_owned());
        return;
    };
    let now = memory.now();
    memory.history.record_previous_exit(reason, &now);
    let crashes = memory.history.encode();
    drop(memory);
    write(file, &crashes, BYTES_PER_CRASH_RECORD);
}

/// Records the error that is about to end this process, so that [`stop`] saves the exit as a crash.
pub fn set_fatal_error(reason: String) {
    IN_MEMORY_LOG.lock().failure = reason;
}

/// Records the exit, and closes the file. Blocks.
pub fn stop() {
    let Some(file) = FILE.lock().take() else { return };
    let memory = IN_MEMORY_LOG.lock();
    let slot = if memory.failure.is_empty() {
        vec![b'\n'; BYTES_PER_CRASH_RECORD]
    } else {
        memory.to_crash_file_entry().encode()
    };
    drop(memory);
    write(&file, &slot, 0);
}

/// Returns the log lines and the crashes that are at most `age_ms_max` milliseconds old.
pub fn recent_diagnostics(age_ms_max: u64) -> NodeDiagnostics {
    let memory = IN_MEMORY_LOG.lock();
    let (lines, truncated) = memory.log.lines_no_older_than(age_ms_max, Instant::from_start(uptime()));
    let crashes = memory.history.crashes_no_older_than(age_ms_max, &memory.now());
    NodeDiagnostics { lines, truncated, crashes, ..NodeDiagnostics::default() }
}

/// Adds a line to the recent log. Returns whether the caller should call [`save`].
pub(crate) fn push(origin: LineOrigin, line: &str) -> bool {
    IN_MEMORY_LOG.lock().log.push(origin, line, Instant::from_start(uptime()))
}

/// Saves the most recent log lines to the crash log file. Does blocking I/O.
pub(crate) fn save() {
    if let Some(file) = &*FILE.lock() {
        let record = IN_MEMORY_LOG.lock().to_crash_file_entry();
        write(file, &record.encode(), 0);
    }
}

fn save_panic(reason: String) {
    let file = FILE.try_lock_for(LOCK_TIMEOUT_DURING_PANIC);
    let Some(mut memory) = IN_MEMORY_LOG.try_lock_for(LOCK_TIMEOUT_DURING_PANIC) else { return };
    memory.failure = reason;
    let record = memory.to_crash_file_entry();
    drop(memory);
    if let Some(Some(file)) = file.as_deref() {
        write(file, &record.encode(), 0);
    }
}

fn open(data_dir: &Path) -> io::Result<(File, CrashHistory, HostTimestamp)> {
    let now = current_host_time(fs::read_to_string("/proc/sys/kernel/random/boot_id")?.trim().to_owned());
    fs::create_dir_all(data_dir)?;
    let path = data_dir.join(FILE_NAME);
    let file = File::options().read(true).write(true).create(true).truncate(false).mode(0o600).open(path)?;
    // Lock the file before reading it. If another agent is still running, the file holds that agent's record, which
    // must not be mistaken for a crash.
    file.try_lock()?;
    let mut bytes = vec![0; CRASH_FILE_BYTES];
    file.read_at(&mut bytes, 0)?;
    Ok((file, CrashHistory::recover(&bytes, &now), now))
}

fn write(file: &File, bytes: &[u8], offset: usize) {
    // Ignore a failed write: only diagnostics are lost, and logging the failure would cause another write.
    let _ = file.write_all_at(bytes, offset as u64);
}

fn uptime() -> Duration {
    Duration::try_from(clock_gettime(ClockId::Boottime)).unwrap_or_default()
}

fn current_host_time(boot: String) -> HostTimestamp {
    let uptime_ms = u64::try_from(uptime().as_millis()).unwrap_or(u64::MAX);
    HostTimestamp { boot, uptime_ms, wall_ms: SystemClock.wall_ms() }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[test]
    fn a_panic_is_reported_as_a_crash_but_an_orderly_stop_is_not() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join(FILE_NAME);
        start(directory.path(), false);
        assert!(!path.exists());
        start(directory.path(), true);
        assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
        stop();
        start(directory.path(), false);
        assert_eq!(recent_diagnostics(u64::MAX).crashes, []);

        push(LineOrigin::Statement(1), "the last line");
        assert!(std::panic::catch_unwind(|| panic!("planted")).is_err());
        // Simulate a process that ends without calling `stop`.
        *FILE.lock() = None;
        *IN_MEMORY_LOG.lock() = InMemoryLog::default();
        set_exit_reason("was killed by signal 6");
        start(directory.path(), false);

        let [crash] = &recent_diagnostics(u64::MAX).crashes[..] else { panic!("expected one crash") };
        assert!(crash.reason.starts_with("the agent panicked at"), "{crash:?}");
        assert!(crash.reason.ends_with("planted; the process was killed by signal 6"), "{crash:?}");
        assert!(crash.lines.iter().any(|line| line == "the last line"), "{crash:?}");
    }
}

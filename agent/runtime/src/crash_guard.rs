//! Records which plugin or template is running, so that the next start knows which one crashed the process.
//!
//! The rules are in [`agent_node_rules::crash_guard`]. The guard's record file is written at startup and at exit. While the
//! agent runs, the file is written only during the probation period that follows a crash. The file is never synced,
//! because the page cache outlives the process. It is overwritten in place, which works on a full disk. A crash
//! concerns the whole process, so the guard is global. This module's functions do nothing unless [`start`] was called.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;
use std::sync::OnceLock;
use std::time::Duration;

use agent_core::digest::Digest;
use agent_node_rules::crash_guard::{CrashRecord, CrashSeries, CrashSuspect};
use parking_lot::{Mutex, MutexGuard};
use rustix::time::{ClockId, clock_gettime};
use tokio::time::Instant;

const RECORD_FILE_BYTES: usize = 4096;

static GUARD: OnceLock<Mutex<CrashGuard>> = OnceLock::new();

struct CrashGuard {
    file: File,
    record: CrashRecord,
    /// The host uptime at which the probation ends. During the probation, which follows a crash, the guard records the
    /// running plugins and templates. `None` if no crash preceded this start, or if the probation has ended.
    probation_end: Option<Duration>,
}

impl CrashGuard {
    fn open(data_dir: &Path) -> io::Result<CrashGuard> {
        let boot = fs::read_to_string("/proc/sys/kernel/random/boot_id")?.trim().to_owned();
        let path = data_dir.join("crash-guard");
        let file = File::options().read(true).write(true).create(true).truncate(false).mode(0o600).open(path)?;
        // Lock the file before reading it. If another agent is still running, the lock fails. Without the lock, that
        // agent's record would look like the record of a crashed process.
        file.try_lock()?;
        let mut bytes = [b' '; RECORD_FILE_BYTES];
        file.read_at(&mut bytes, 0)?;
        let now = uptime();
        let crashed =
            serde_json::from_slice::<CrashRecord>(&bytes).ok().and_then(|left| left.update_after_crash(&boot, now));
        let probation_end = crashed.as_ref().map(|record| record.probation_end(now));
        Ok(CrashGuard {
            file,
            record: crashed.unwrap_or(CrashRecord { boot, ..CrashRecord::default() }),
            probation_end,
        })
    }

    fn overwrite_file(&self, mut content: Vec<u8>) {
        content.resize(RECORD_FILE_BYTES, b' ');
        // If the write fails, the only consequence is that a crash is not counted.
        let _ = self.file.write_all_at(&content, 0);
    }

    fn save_record(&self) {
        self.overwrite_file(serde_json::to_vec(&self.record).unwrap_or_default());
    }
}

fn uptime() -> Duration {
    Duration::try_from(clock_gettime(ClockId::Monotonic)).unwrap_or_default()
}

fn lock_crash_guard() -> Option<MutexGuard<'static, CrashGuard>> {
    Some(GUARD.get()?.lock())
}

/// Starts the crash guard, which keeps its record file in `data_dir`. Returns false if another agent is running
/// there. The directory must exist, so call this again after creating it. Does blocking I/O.
pub fn start(data_dir: &Path) -> bool {
    if GUARD.get().is_some() {
        return true;
    }
    match CrashGuard::open(data_dir) {
        Ok(guard) => {
            if guard.probation_end.is_some() {
                tracing::warn!("the previous agent process crashed or was killed");
            }
            guard.save_record();
            GUARD.get_or_init(|| Mutex::new(guard));
        }
        Err(error) if error.kind() == io::ErrorKind::WouldBlock => return false,
        Err(error) => tracing::debug!(%error, "crashes of this agent process will not be counted"),
    }
    true
}

/// How many processes in a row have crashed while they started the agent.
pub fn crashed_starts() -> u32 {
    lock_crash_guard().map_or(0, |guard| guard.record.unfinished_starts)
}

/// The crashes that preceded this process.
pub fn crash_series() -> CrashSeries {
    lock_crash_guard().map(|guard| guard.record.series).unwrap_or_default()
}

/// Ends the series of crashes, so that the next crash counts as the first.
pub fn end_crash_series() {
    if let Some(mut guard) = lock_crash_guard()
        && std::mem::take(&mut guard.record.series) != CrashSeries::default()
    {
        guard.save_record();
    }
}

/// Records the beginning or the end of an attempt to start the agent.
pub fn set_starting(is_starting: bool) {
    if let Some(mut guard) = lock_crash_guard() {
        guard.record.unfinished_starts = if is_starting { guard.record.unfinished_starts.saturating_add(1) } else { 0 };
        guard.save_record();
    }
}

/// Records an orderly exit by erasing the record file. This also enables all plugins and templates that were disabled
/// after crashes. Does blocking I/O.
pub fn record_orderly_exit() {
    if let Some(mut guard) = lock_crash_guard() {
        guard.probation_end = None;
        guard.overwrite_file(Vec::new());
    }
}

/// The error for a plugin or template that is temporarily disabled, because it was running when the agent crashed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "disabled for {minutes} minutes because it was running during {crashes} crashes of the agent: replace it, give \
     the agent more memory, or restart the agent to try it again now"
)]
pub struct Quarantine {
    crashes: u32,
    minutes: u64,
    /// The time at which the plugin or template may run again.
    pub until: Instant,
}

/// Checks that the plugin file or template with this digest may run.
///
/// # Errors
/// Returns a [`Quarantine`] if the plugin or template is disabled because it was running during earlier crashes.
pub fn check_not_quarantined(digest: Digest) -> Result<(), Quarantine> {
    let now = uptime();
    let Some(suspicion) = lock_crash_guard().and_then(|guard| guard.record.history_if_quarantined(digest.into(), now))
    else {
        return Ok(());
    };
    let minutes = suspicion.quarantine_duration().as_secs() / 60;
    let until = Instant::now() + (suspicion.quarantined_until() - now);
    Err(Quarantine { crashes: suspicion.crashes, minutes, until })
}

/// Marks a plugin or template as a suspect for any crash until this guard is dropped. Hold the guard only while the
/// plugin or template is loading or running, and not while it waits.
#[must_use]
pub struct CrashSuspectGuard(Option<CrashSuspect>);

/// Records that this thread begins to load or run the plugin file or template with this digest.
pub fn attribute_crashes_to(digest: Digest) -> CrashSuspectGuard {
    let Some(mut guard) = lock_crash_guard() else { return CrashSuspectGuard(None) };
    let Some(end) = guard.probation_end else { return CrashSuspectGuard(None) };
    let subject = (uptime() < end).then(|| CrashSuspect::from(digest));
    match subject {
        Some(subject) => guard.record.running.push(subject),
        None => {
            guard.probation_end = None;
            guard.record.running.clear();
        }
    }
    guard.save_record();
    CrashSuspectGuard(subject)
}

impl Drop for CrashSuspectGuard {
    fn drop(&mut self) {
        if let Some(subject) = self.0
            && let Some(mut guard) = lock_crash_guard().filter(|guard| guard.probation_end.is_some())
            && let Some(position) = guard.record.running.iter().position(|running| *running == subject)
        {
            guard.record.running.swap_remove(position);
            guard.save_record();
        }
    }
}

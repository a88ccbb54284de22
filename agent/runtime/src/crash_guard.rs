//! Records which plugin or template is running, so that the next start knows which one crashed the process.
//!
//! The rules are in [`agent_core::crash_guard`]. The guard's record file is written at startup and at exit. While the
//! agent runs, the file is written only during the probation period that follows a crash. The file is never synced,
//! because the page cache outlives the process. It is overwritten in place, which works on a full disk. A crash
//! concerns the whole process, so the guard is global. This module's functions do nothing unless [`start`] was called.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;
use std::sync::OnceLock;
use std::time::Duration;

use agent_core::crash_guard::{CrashRecord, CrashSuspect};
use agent_core::digest::Digest;
use parking_lot::{Mutex, MutexGuard};
use rustix::time::{ClockId, clock_gettime};
use tokio::time::Instant;

const RECORD_FILE_BYTES: usize = 4096;

static GUARD: OnceLock<Mutex<Guard>> = OnceLock::new();

struct Guard {
    file: File,
    record: CrashRecord,
    /// The end of the probation; `None` if no crash preceded this start, or if the probation has ended.
    probation_end: Option<Duration>,
}

impl Guard {
    fn open(data_dir: &Path) -> io::Result<Guard> {
        let boot = fs::read_to_string("/proc/sys/kernel/random/boot_id")?.trim().to_owned();
        let path = data_dir.join("crash-guard");
        let file = File::options().read(true).write(true).create(true).truncate(false).mode(0o600).open(path)?;
        // Lock the file before reading it. If another agent is still running, the file holds that agent's record, which
        // must not be mistaken for a crash.
        file.try_lock()?;
        let mut bytes = [b' '; RECORD_FILE_BYTES];
        file.read_at(&mut bytes, 0)?;
        let now = uptime();
        let crashed = serde_json::from_slice::<CrashRecord>(&bytes).ok().and_then(|left| left.count_crash(&boot, now));
        let probation_end = crashed.as_ref().map(|record| record.suspect_tracking_end(now));
        Ok(Guard { file, record: crashed.unwrap_or(CrashRecord { boot, ..CrashRecord::default() }), probation_end })
    }

    fn write(&self, mut content: Vec<u8>) {
        content.resize(RECORD_FILE_BYTES, b' ');
        // If the write fails, the only consequence is that a crash is not counted.
        let _ = self.file.write_all_at(&content, 0);
    }

    fn save(&self) {
        self.write(serde_json::to_vec(&self.record).unwrap_or_default());
    }
}

fn uptime() -> Duration {
    Duration::try_from(clock_gettime(ClockId::Monotonic)).unwrap_or_default()
}

fn lock_guard() -> Option<MutexGuard<'static, Guard>> {
    Some(GUARD.get()?.lock())
}

/// Starts the guard with the record in `data_dir`. Blocks.
pub fn start(data_dir: &Path) {
    match Guard::open(data_dir) {
        Ok(guard) => {
            if guard.probation_end.is_some() {
                tracing::warn!("the previous agent process crashed or was killed");
            }
            guard.save();
            GUARD.get_or_init(|| Mutex::new(guard));
        }
        Err(error) => tracing::debug!(%error, "crashes of this agent process will not be counted"),
    }
}

/// Records an orderly exit, which also ends every quarantine. Blocks.
pub fn stop() {
    if let Some(mut guard) = lock_guard() {
        guard.probation_end = None;
        guard.write(Vec::new());
    }
}

/// Why a plugin or template must not run yet.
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
    let Some(suspicion) = lock_guard().and_then(|guard| guard.record.history_if_quarantined(digest.into(), now)) else {
        return Ok(());
    };
    let (minutes, until) =
        (suspicion.quarantine_duration().as_secs() / 60, Instant::now() + (suspicion.quarantine_end() - now));
    Err(Quarantine { crashes: suspicion.crashes, minutes, until })
}

/// A guard that attributes any crash to a plugin or template until the guard is dropped. Do not hold the guard while
/// waiting.
#[must_use]
pub struct CrashAttributionGuard(Option<CrashSuspect>);

/// Records that this thread begins to load or run the plugin file or template with this digest.
pub fn attribute_crashes_to(digest: Digest) -> CrashAttributionGuard {
    let Some(mut guard) = lock_guard() else { return CrashAttributionGuard(None) };
    let Some(end) = guard.probation_end else { return CrashAttributionGuard(None) };
    let subject = (uptime() < end).then(|| CrashSuspect::from(digest));
    match subject {
        Some(subject) => guard.record.running.push(subject),
        None => {
            guard.probation_end = None;
            guard.record.running.clear();
        }
    }
    guard.save();
    CrashAttributionGuard(subject)
}

impl Drop for CrashAttributionGuard {
    fn drop(&mut self) {
        if let Some(subject) = self.0
            && let Some(mut guard) = lock_guard().filter(|guard| guard.probation_end.is_some())
            && let Some(position) = guard.record.running.iter().position(|running| *running == subject)
        {
            guard.record.running.swap_remove(position);
            guard.save();
        }
    }
}

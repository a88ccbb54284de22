//! Reads the file that the `file` function names, and notices when it changes.

use std::fs;
use std::future::pending;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::Path;
use std::time::Duration;

use agent_compat::go::format_io_error;
use agent_runtime::file_watch::FileWatch;
use agent_runtime::unit_sandbox::explain_failed_read;
use agent_runtime::{bounded_file, isolated};

use super::files::resolve_in_sandbox;

const FILE_BYTES_MAX: u64 = 64 << 20;

/// inotify reports neither a new mount nor another host's write, and may be out of watches.
const POLL_INTERVAL: Duration = Duration::from_secs(10);

/// The device, inode, size and modification time.
type Fingerprint = (u64, u64, u64, i64, i64);

/// A file as it was before it was read.
pub(crate) struct WatchedFile {
    watch: Option<FileWatch>,
    fingerprint: Option<Fingerprint>,
}

impl WatchedFile {
    pub async fn start(path: &Path) -> WatchedFile {
        WatchedFile { watch: FileWatch::of_file(path).await.ok(), fingerprint: fingerprint(path).await }
    }

    pub async fn wait_for_change(&self, path: &Path) {
        let notified = async {
            match &self.watch {
                Some(watch) => watch.changed().await,
                None => pending().await,
            }
        };
        let polled = async {
            tokio::time::sleep(POLL_INTERVAL).await;
            while fingerprint(path).await == self.fingerprint {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        };
        tokio::select! {
            biased;
            () = notified => {}
            () = polled => {}
        }
    }
}

async fn fingerprint(path: &Path) -> Option<Fingerprint> {
    let owned = path.to_owned();
    let found = isolated::run(path, move || fs::metadata(owned)).await.ok()?.ok()?;
    found.is_file().then(|| (found.dev(), found.ino(), found.len(), found.mtime(), found.mtime_nsec()))
}

/// Returns the content of a file or pipe. Blocks.
pub(crate) fn read_file(path: &str, sandbox: &str) -> Result<Vec<u8>, String> {
    let found = resolve_in_sandbox(path, sandbox)?;
    let failed = |error| explain_failed_read(format!("stat {path}: {}", format_io_error(&error)), &found);
    let metadata = fs::metadata(&found).map_err(failed)?;
    if !metadata.is_file() && !metadata.file_type().is_fifo() {
        return Err(format!(
            "read {path}: {}",
            if metadata.is_dir() { "is a directory" } else { "not a regular file" }
        ));
    }
    let size = metadata.len();
    if size > FILE_BYTES_MAX {
        return Err(format!("read {path}: the file size of {size} bytes exceeds the limit of {FILE_BYTES_MAX} bytes"));
    }
    bounded_file::read(&found, FILE_BYTES_MAX).map_err(|error| format!("read {path}: {}", format_io_error(&error)))
}

//! The free space of a file system.

use std::io;
use std::path::Path;

/// Returns how many more bytes this process can write under `directory`. The directory need not exist yet. A file
/// system that reports no size counts as unlimited. This function blocks.
///
/// # Errors
/// The file system cannot be queried.
pub fn available_bytes(directory: &Path) -> io::Result<u64> {
    let stats = rustix::fs::statvfs(directory.ancestors().find(|path| path.exists()).unwrap_or(Path::new(".")))?;
    Ok(if stats.f_blocks == 0 { u64::MAX } else { stats.f_bavail.saturating_mul(stats.f_frsize) })
}

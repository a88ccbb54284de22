//! Keeps disk space for a repair, because a full disk is a common cause of damage. All functions block.

use std::fs::{self, File};
use std::io::{self, Read};
use std::path::Path;

use agent_compat::sort::CompactSort;
use agent_runtime::durable_file;

const RESERVE_FILE: &str = "repair/reserve";

/// Enough for a new Raft log, or for the salvaged log of a typical site.
const RESERVE_BYTES: u64 = 4 << 20;

/// The number of `damaged-ID` directories that a repair keeps besides its own.
const EARLIER_REPAIRS_MAX: usize = 2;

/// Creates the reserve, unless it exists or space is already short. Returns whether it exists now.
pub(super) fn keep(data_dir: &Path) -> io::Result<bool> {
    let (path, disk) = (data_dir.join(RESERVE_FILE), rustix::fs::statvfs(data_dir)?);
    let exists = fs::metadata(&path).is_ok_and(|file| file.len() == RESERVE_BYTES);
    let has_space = disk.f_bavail.saturating_mul(disk.f_frsize) >= 4 * RESERVE_BYTES;
    if !exists && has_space {
        // Flash file systems compress zeros.
        io::copy(&mut File::open("/dev/urandom")?.take(RESERVE_BYTES), &mut File::create(path)?)?;
    }
    Ok(exists || has_space)
}

/// Deletes the reserve, and the files that the oldest repairs have set aside.
pub(super) fn release(data_dir: &Path) -> io::Result<()> {
    durable_file::remove(&data_dir.join(RESERVE_FILE))?;
    let is_from_repair =
        |name: &str| name.strip_prefix("damaged-").is_some_and(|id| u64::from_str_radix(id, 16).is_ok());
    let entries = fs::read_dir(data_dir)?.flatten();
    let mut earlier = Vec::from_iter(entries.filter(|entry| entry.file_name().to_str().is_some_and(is_from_repair)));
    earlier.compact_sort_by_key(|entry| entry.metadata().and_then(|found| found.modified()).ok());
    earlier.iter().rev().skip(EARLIER_REPAIRS_MAX).try_for_each(|entry| fs::remove_dir_all(entry.path()))
}

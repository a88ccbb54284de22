//! Keeps disk space for a repair, because a full disk is a common cause of damage. All functions block.

use std::fs::{self, File};
use std::io::{self, Read};
use std::path::Path;

use agent_compat::sort::CompactSort;
use agent_fleet_rules::repair::RepairAction;
use agent_runtime::durable_file;

/// A file that only takes space.
struct Reserve {
    file: &'static str,
    bytes: u64,
}

/// Enough for the salvaged log of a typical site.
const FOR_ANY_REPAIR: Reserve = Reserve { file: "repair/reserve", bytes: 4 << 20 };

/// Enough for a new Raft log. It outlasts a salvage that fails, or whose space another program takes.
const FOR_NEW_LOG: Reserve = Reserve { file: "repair/reserve-reset", bytes: 2 << 20 };

/// A reserve is created only while this many bytes are free.
const FREE_BYTES_MIN: u64 = 16 << 20;

/// The number of `damaged-ID` directories that a repair keeps besides its own.
const EARLIER_REPAIRS_MAX: usize = 2;

/// Creates the reserves, unless they exist or space is already short. Returns whether they exist now.
pub(super) fn keep(data_dir: &Path) -> io::Result<bool> {
    let disk = rustix::fs::statvfs(data_dir)?;
    let has_space = disk.f_bavail.saturating_mul(disk.f_frsize) >= FREE_BYTES_MIN;
    for Reserve { file, bytes } in [FOR_ANY_REPAIR, FOR_NEW_LOG] {
        let path = data_dir.join(file);
        if !fs::metadata(&path).is_ok_and(|file| file.len() == bytes) {
            if !has_space {
                return Ok(false);
            }
            // Flash file systems compress zeros.
            io::copy(&mut File::open("/dev/urandom")?.take(bytes), &mut File::create(path)?)?;
        }
    }
    Ok(true)
}

/// Deletes the reserves that `action` may use, and the files that the oldest repairs have set aside.
pub(super) fn release(data_dir: &Path, action: RepairAction) -> io::Result<()> {
    durable_file::remove(&data_dir.join(FOR_ANY_REPAIR.file))?;
    match action {
        RepairAction::Reset | RepairAction::Rejoin => durable_file::remove(&data_dir.join(FOR_NEW_LOG.file))?,
        RepairAction::Salvage | RepairAction::Recover => {}
    }
    let is_from_repair =
        |name: &str| name.strip_prefix("damaged-").is_some_and(|id| u64::from_str_radix(id, 16).is_ok());
    let entries = fs::read_dir(data_dir)?.flatten();
    let mut earlier = Vec::from_iter(entries.filter(|entry| entry.file_name().to_str().is_some_and(is_from_repair)));
    earlier.compact_sort_by_key(|entry| entry.metadata().and_then(|found| found.modified()).ok());
    earlier.iter().rev().skip(EARLIER_REPAIRS_MAX).try_for_each(|entry| fs::remove_dir_all(entry.path()))
}

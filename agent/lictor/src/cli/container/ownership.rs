//! Makes the image's user the owner of the files in a volume.
//!
//! This code runs as `root` in directories that the image's user can modify. It therefore opens each entry relative to
//! its parent directory, and follows no symbolic link below the top directory.

use std::ffi::CStr;
use std::io;
use std::os::fd::OwnedFd;
use std::path::Path;

use rustix::fs::{AtFlags, Dir, FileType, Gid, Mode, OFlags, Stat, Uid, chownat, fchown, fstat, open, openat, statat};
use rustix::io::Errno;

use super::{IMAGE_GID, IMAGE_UID};

/// The maximum depth of subdirectories in which file owners are changed.
const DEPTH_MAX: usize = 16;

const DIRECTORY_OPEN_FLAGS: OFlags = OFlags::RDONLY.union(OFlags::DIRECTORY).union(OFlags::CLOEXEC);

/// Which entries below a directory change their owner.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ChownScope {
    /// All entries. Used for a directory that the agent writes to.
    All,
    /// Only the entries that the image's user cannot read yet. Readable entries keep their owner, because they may be
    /// files mounted from the host.
    Unreadable,
}

/// Changes the owner of `directory` and its `entries`. A missing or read-only directory is left as it is.
pub(super) fn chown_directory(directory: &Path, entries: ChownScope) -> io::Result<()> {
    let take = || {
        let directory = open(directory, DIRECTORY_OPEN_FLAGS, Mode::empty())?;
        let top = fstat(&directory)?;
        if top.st_uid != IMAGE_UID {
            fchown(&directory, Some(Uid::from_raw(IMAGE_UID)), Some(Gid::from_raw(IMAGE_GID)))?;
        }
        chown_directory_contents(&directory, &top, entries, DEPTH_MAX)
    };
    match take() {
        Ok(()) | Err(Errno::NOENT | Errno::ROFS) => Ok(()),
        Err(error) => Err(error.into()),
    }
}

/// Changes the owner of the entries in `directory`. Continues after an error, and returns the first error.
fn chown_directory_contents(directory: &OwnedFd, top: &Stat, entries: ChownScope, depth: usize) -> Result<(), Errno> {
    let mut result = Ok(());
    for entry in Dir::read_from(directory)? {
        let entry = entry?;
        if ![c".", c".."].contains(&entry.file_name()) {
            result = result.and(chown_entry(directory, entry.file_name(), top, entries, depth));
        }
    }
    result
}

fn chown_entry(directory: &OwnedFd, name: &CStr, top: &Stat, entries: ChownScope, depth: usize) -> Result<(), Errno> {
    let found = statat(directory, name, AtFlags::SYMLINK_NOFOLLOW)?;
    if found.st_dev != top.st_dev {
        return Ok(());
    }
    let read_bit = if found.st_gid == IMAGE_GID { Mode::RGRP } else { Mode::ROTH };
    let is_readable = Mode::from_raw_mode(found.st_mode).contains(read_bit);
    if found.st_uid != IMAGE_UID && (entries == ChownScope::All || !is_readable) {
        chownat(
            directory,
            name,
            Some(Uid::from_raw(IMAGE_UID)),
            Some(Gid::from_raw(IMAGE_GID)),
            AtFlags::SYMLINK_NOFOLLOW,
        )?;
    }
    if FileType::from_raw_mode(found.st_mode) == FileType::Directory && depth > 0 {
        chown_directory_contents(
            &openat(directory, name, DIRECTORY_OPEN_FLAGS | OFlags::NOFOLLOW, Mode::empty())?,
            top,
            entries,
            depth - 1,
        )?;
    }
    Ok(())
}

//! Atomic replacement and bounded reading of small files. All functions block.

use std::fs;
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

/// The maximum size of a file that is read, in bytes.
pub const FILE_BYTES_MAX: u64 = 4 << 20;

/// Whether a write is synced to disk before the call returns.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Durability {
    /// On disk before the call returns.
    Synced,
    /// Flushed to disk by the OS later. The file is still replaced atomically.
    Lazy,
}

/// Adds the file's name to an error.
pub fn add_file_name_to_error(path: &Path, error: &io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("{}: {error}", path.display()))
}

/// Replaces a file atomically. Only the file's owner can read the new file.
pub fn replace(path: &Path, bytes: &[u8], durability: Durability) -> io::Result<()> {
    // The file is private because services and checks are stored with their tokens.
    write_and_rename(&path.with_extension("tmp"), path, bytes, 0o600, durability)
}

/// Atomically replaces a file that only its owner may read, and creates its directory if necessary.
pub fn replace_secret(path: &Path, bytes: &[u8]) -> io::Result<()> {
    write_and_rename(&path.with_added_extension("tmp"), path, bytes, 0o600, Durability::Synced)
}

/// Like [`replace_secret`], but the umask decides who may read the file.
pub fn replace_public(path: &Path, bytes: &[u8]) -> io::Result<()> {
    write_and_rename(&path.with_added_extension("tmp"), path, bytes, 0o666, Durability::Synced)
}

fn write_and_rename(beside: &Path, path: &Path, bytes: &[u8], mode: u32, durability: Durability) -> io::Result<()> {
    // A bare file name has an empty parent, so use the working directory in that case.
    let folder = path.parent().filter(|folder| !folder.as_os_str().is_empty()).unwrap_or(Path::new("."));
    fs::create_dir_all(folder)?;
    let mut file = fs::OpenOptions::new().write(true).create(true).truncate(true).mode(mode).open(beside)?;
    file.write_all(bytes)?;
    if durability == Durability::Synced {
        file.sync_all()?;
    }
    fs::rename(beside, path)?;
    if durability == Durability::Synced {
        fs::File::open(folder)?.sync_all()?;
    }
    Ok(())
}

/// The CRC-32 of `bytes`.
pub fn checksum(bytes: &[u8]) -> u32 {
    let mut crc = flate2::Crc::new();
    crc.update(bytes);
    crc.sum()
}

/// Reads a file of at most [`FILE_BYTES_MAX`] bytes.
pub fn read_bounded(path: &Path) -> io::Result<Vec<u8>> {
    crate::bounded_file::read(path, FILE_BYTES_MAX)
}

/// Removes a file if it exists.
pub fn remove(path: &Path) -> io::Result<()> {
    match fs::remove_file(path) {
        Err(error) if !is_removal_of_missing_file(path, &error) => Err(add_file_name_to_error(path, &error)),
        Ok(()) | Err(_) => Ok(()),
    }
}

/// Removes a file so that a power cut cannot bring it back.
pub fn remove_durably(path: &Path) -> io::Result<()> {
    let directory = path.parent().expect("a stored file is in a directory");
    match fs::remove_file(path).and_then(|()| fs::File::open(directory)?.sync_all()) {
        Err(error) if !is_removal_of_missing_file(path, &error) => Err(add_file_name_to_error(path, &error)),
        Ok(()) | Err(_) => Ok(()),
    }
}

/// Whether `error` came from trying to remove a file that does not exist. A read-only file system reports a read-only
/// error even for a missing file.
fn is_removal_of_missing_file(path: &Path, error: &io::Error) -> bool {
    match error.kind() {
        io::ErrorKind::ReadOnlyFilesystem => matches!(path.try_exists(), Ok(false)),
        kind => kind == io::ErrorKind::NotFound,
    }
}

/// Whether a write failed because the disk is full or read-only.
pub fn is_disk_shortage(error: &io::Error) -> bool {
    use io::ErrorKind::{QuotaExceeded, ReadOnlyFilesystem, StorageFull};
    matches!(error.kind(), StorageFull | QuotaExceeded | ReadOnlyFilesystem)
}

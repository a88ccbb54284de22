//! Reads files under the directories in `allow.directories`. If a path is not granted, these functions return an error
//! that names the missing grant, which `std::fs` does not do.

use std::fs::{self, File};
use std::io::{self, Read};
use std::path::Path;
use std::time::SystemTime;

use crate::explain::without_error_number;

/// Whether `allow.directories` contains this path or one of its parents.
pub fn is_granted(path: impl AsRef<Path>) -> bool {
    wasip2::filesystem::preopens::get_directories().iter().any(|(_, granted)| path.as_ref().starts_with(granted))
}

/// Reads a text file of at most `max_bytes`.
///
/// # Errors
/// The file is not granted, cannot be read, is too large or is not UTF-8.
pub fn read_to_string(path: impl AsRef<Path>, max_bytes: u64) -> io::Result<String> {
    let path = path.as_ref();
    let mut text = String::new();
    File::open(path)
        .and_then(|file| file.take(max_bytes.saturating_add(1)).read_to_string(&mut text))
        .map_err(|error| explain(path, &error))?;
    if text.len() as u64 > max_bytes {
        return Err(io::Error::other(format!("{} is larger than {max_bytes} bytes", path.display())));
    }
    Ok(text)
}

/// The names in a directory, sorted.
///
/// # Errors
/// The directory is not granted or cannot be read.
pub fn list(path: impl AsRef<Path>) -> io::Result<Vec<String>> {
    let path = path.as_ref();
    let mut names: Vec<String> = fs::read_dir(path)
        .and_then(|entries| entries.map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned())).collect())
        .map_err(|error| explain(path, &error))?;
    names.sort();
    Ok(names)
}

/// The time at which a file or directory was last modified.
///
/// # Errors
/// The path is not granted or does not exist.
pub fn modified(path: impl AsRef<Path>) -> io::Result<SystemTime> {
    let path = path.as_ref();
    fs::metadata(path).and_then(|metadata| metadata.modified()).map_err(|error| explain(path, &error))
}

fn explain(path: &Path, error: &io::Error) -> io::Error {
    /// WASI's `EPERM`, which means that a symlink or `..` leaves the granted directory.
    const NOT_PERMITTED: i32 = 63;
    let shown = path.display();
    if !is_granted(path) || error.raw_os_error() == Some(NOT_PERMITTED) {
        let message = format!("{shown} is outside the granted directories: add its directory to allow.directories");
        return io::Error::new(io::ErrorKind::PermissionDenied, message);
    }
    io::Error::new(error.kind(), format!("could not read {shown}: {}", without_error_number(error)))
}

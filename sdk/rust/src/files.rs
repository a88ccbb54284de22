//! Reads the files in `allow.files` and under `allow.directories`. If a path is not granted, these functions return an
//! error that names the missing grant, which `std::fs` does not do.

use std::fs::{self, File};
use std::io::{self, Read};
use std::path::Path;
use std::time::SystemTime;

use crate::explain::without_error_number;

/// Whether `allow.files` contains this path, or `allow.directories` contains it or one of its parents.
pub fn is_granted(path: impl AsRef<Path>) -> bool {
    wasip2::filesystem::preopens::get_directories().iter().any(|(_, granted)| path.as_ref().starts_with(granted))
}

/// Reads a text file of at most `max_bytes`.
///
/// # Errors
/// The file is not granted, cannot be read, is too large or is not UTF-8.
pub fn read_to_string(path: impl AsRef<Path>, max_bytes: u64) -> io::Result<String> {
    let path = path.as_ref();
    io::read_to_string(&read(path, max_bytes)?[..]).map_err(|error| explain(path, &error))
}

/// Reads a file of at most `max_bytes`. [`text::decode`](crate::text::decode) converts text that may not be UTF-8.
///
/// # Errors
/// The file is not granted, cannot be read or is too large.
pub fn read(path: impl AsRef<Path>, max_bytes: u64) -> io::Result<Vec<u8>> {
    let (path, mut bytes) = (path.as_ref(), Vec::new());
    File::open(path)
        .and_then(|file| file.take(max_bytes.saturating_add(1)).read_to_end(&mut bytes))
        .map_err(|error| explain(path, &error))?;
    if bytes.len() as u64 > max_bytes {
        return Err(io::Error::other(format!("{} is larger than {max_bytes} bytes", path.display())));
    }
    Ok(bytes)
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
    metadata(path)?.modified()
}

/// The size, type and times of a file or directory.
///
/// # Errors
/// The path is not granted or does not exist. Only the latter has the kind `NotFound`.
pub fn metadata(path: impl AsRef<Path>) -> io::Result<fs::Metadata> {
    fs::metadata(&path).map_err(|error| explain(path.as_ref(), &error))
}

/// Adds the path to an error of `std::fs`, and names the missing grant if that is the cause.
pub fn explain(path: &Path, error: &io::Error) -> io::Error {
    /// WASI's `EPERM`, which means that a symlink or `..` leaves the granted directory.
    const NOT_PERMITTED: i32 = 63;
    let shown = path.display();
    if !is_granted(path) || error.raw_os_error() == Some(NOT_PERMITTED) {
        let remedy = match path.starts_with("/proc") {
            true => "add single files to allow.files, or use allow.system for uptime, CPU use, mounts and processes",
            false if is_granted(path) => "a symlink or .. leads out of them, so add it to allow.files",
            false => "add it to allow.files, or its directory to allow.directories",
        };
        let message = format!("{shown} is outside the granted directories: {remedy}");
        return io::Error::new(io::ErrorKind::PermissionDenied, message);
    }
    io::Error::new(error.kind(), format!("could not read {shown}: {}", without_error_number(error)))
}

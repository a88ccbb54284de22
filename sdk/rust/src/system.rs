//! The host's resource usage.

use std::io;

use crate::bindings::capabilities::lictor::plugin::system;
pub use crate::bindings::capabilities::lictor::plugin::system::{DiskUsage, LoadAverage, MemoryUsage};
use crate::device::io_error;

/// Returns the host's memory and swap usage.
///
/// # Errors
/// `allow.system` is not set.
pub fn memory() -> io::Result<MemoryUsage> {
    system::memory().map_err(io_error)
}

/// Returns the host's load averages.
///
/// # Errors
/// `allow.system` is not set.
pub fn load() -> io::Result<LoadAverage> {
    system::load().map_err(io_error)
}

/// The capacity of the file system that contains `path`.
///
/// # Errors
/// `allow.disks` does not list the path, or the path does not exist.
pub fn disk(path: &str) -> io::Result<DiskUsage> {
    system::disk(path).map_err(io_error)
}

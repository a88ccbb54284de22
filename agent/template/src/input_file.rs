//! Reads templates and their configuration files.

use std::io;
use std::path::Path;

use agent_runtime::bounded_file;

const FILE_BYTES_MAX: u64 = 16 << 20;

/// Returns the content of a file or pipe. Blocks.
///
/// # Errors
/// The file is unreadable or too large.
pub fn read_input_file(path: impl AsRef<Path>) -> io::Result<Vec<u8>> {
    bounded_file::read(path, FILE_BYTES_MAX)
}

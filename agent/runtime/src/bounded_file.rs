//! Reads a file that may be of any size, or endless like `/dev/zero`.

use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

/// Returns the content of a file. Blocks.
///
/// # Errors
/// The file is unreadable, or larger than `bytes_max`.
pub fn read(path: impl AsRef<Path>, bytes_max: u64) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    if File::open(path)?.take(bytes_max + 1).read_to_end(&mut bytes)? as u64 > bytes_max {
        return Err(io::Error::other(format!("the file is larger than {bytes_max} bytes")));
    }
    Ok(bytes)
}

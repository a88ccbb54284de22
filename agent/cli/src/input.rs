//! Reads the files and the standard input that a command sends to an agent, up to a limit.

use std::fs::File;
use std::io::{self, Read};

/// The size limit of a KV value: the largest message between agents, whatever `kv_max_value_size` says.
pub(crate) const VALUE_BYTES_MAX: u64 = 64 << 20;

/// The size limit of a definition, such as a config entry or a policy. An agent accepts 1 MiB, without comments.
pub(crate) const TEXT_BYTES_MAX: u64 = 16 << 20;

/// The size limit of the data for `kv import`.
pub(crate) const EXPORT_BYTES_MAX: u64 = 4 << 30;

/// Reads a file. One that is known to be too large is not read at all.
pub(crate) fn read_file(path: &str, bytes_max: u64) -> io::Result<Vec<u8>> {
    let file = File::open(path)?;
    let size = file.metadata()?.len();
    read_up_to(file, size, bytes_max)
}

pub(crate) fn read_stdin(bytes_max: u64) -> io::Result<Vec<u8>> {
    read_up_to(io::stdin(), 0, bytes_max)
}

fn read_up_to(from: impl Read, expected: u64, bytes_max: u64) -> io::Result<Vec<u8>> {
    let mut data = Vec::new();
    if expected <= bytes_max {
        data.try_reserve_exact(usize::try_from(expected).unwrap_or(0))?;
        if from.take(bytes_max + 1).read_to_end(&mut data)? as u64 <= bytes_max {
            return Ok(data);
        }
    }
    Err(io::Error::other(format!("larger than the limit of {bytes_max} bytes: split the data into smaller parts")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn input_beyond_the_limit_is_refused_without_being_read() {
        for (size, announced, read, is_ok) in [(100, 100, 100, true), (9000, 9000, 0, false), (9000, 0, 101, false)] {
            let mut source = io::repeat(7).take(size);
            assert_eq!(read_up_to(&mut source, announced, 100).is_ok(), is_ok);
            assert_eq!(size - source.limit(), read);
        }
    }
}

//! Reads a file that holds one password, token or key.

use std::path::{Path, PathBuf};
use std::{fs, io};

use agent_node_rules::secret::Secret;

use crate::{bounded_file, isolated};

const FILE_BYTES_MAX: u64 = 64 << 10;

/// Returns the text of a file without its final line break. Blocks.
///
/// # Errors
/// The file is unreadable, empty, too large or not text. The error does not quote the content.
pub fn read(path: &Path) -> io::Result<Secret> {
    // Accept only regular files, because opening a pipe would block a thread forever.
    if !fs::metadata(path)?.is_file() {
        return Err(io::Error::other("the path is not a regular file"));
    }
    let bytes = bounded_file::read(path, FILE_BYTES_MAX)?;
    let text = agent_compat::text::decode(&bytes).map_err(|_| io::Error::other("the file is not text"))?;
    match text.trim_end_matches(['\r', '\n']) {
        "" => Err(io::Error::other("the file is empty")),
        value => Ok(Secret(value.to_owned())),
    }
}

/// Runs [`read`] on another thread.
///
/// # Errors
/// The same as for [`read`].
pub async fn read_async(path: PathBuf) -> io::Result<Secret> {
    isolated::run(&path.clone(), move || read(&path)).await?
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_secret_file_may_have_a_bom_a_trailing_newline_or_utf16_encoding() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("secret");
        let utf16: Vec<u8> = "\u{feff}pä ss\r\n".encode_utf16().flat_map(u16::to_le_bytes).collect();
        for bytes in ["pä ss".as_bytes(), "pä ss\n".as_bytes(), "\u{feff}pä ss\r\n".as_bytes(), &utf16] {
            std::fs::write(&path, bytes).unwrap();
            assert_eq!(read(&path).unwrap().0, "pä ss");
        }
        for bytes in [vec![b'\n'], vec![b'x'; 1 << 17]] {
            std::fs::write(&path, bytes).unwrap();
            assert!(read(&path).is_err());
        }
        assert!(read(directory.path()).is_err());
    }
}

//! Small files whose format is shared with operators or Consul, and so cannot hold a checksum.
//!
//! Each has a checksummed copy, `NAME.copy`, which also records the file's modification time. Editing a file changes
//! that time, and a failing disk does not. A file that differs from its copy is therefore either accepted as edited or
//! restored. Everything here blocks.
//!
//! ```text
//! copy: CRC-32 of the rest (4 bytes), modification time in seconds (8), content
//! ```

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fs, io};

use crate::durable_file::{Durability, checksum, read_bounded, replace, replace_secret};

/// Written files are dated back by this much, so that an immediate edit shows even with FAT's coarse timestamps.
const BACKDATE: Duration = Duration::from_secs(2);

/// Replaces a file that only its owner may read. A crash leaves the old or the new content.
pub fn write(path: &Path, bytes: &[u8]) -> io::Result<()> {
    write_with(path, bytes, replace_secret)
}

/// As [`write`], with default permissions.
pub fn write_public(path: &Path, bytes: &[u8]) -> io::Result<()> {
    write_with(path, bytes, |path, bytes| replace(path, bytes, Durability::Synced))
}

fn write_with(path: &Path, bytes: &[u8], replace: fn(&Path, &[u8]) -> io::Result<()>) -> io::Result<()> {
    // An outdated copy must never be restored.
    crate::durable_file::remove_durably(&copy_path(path))?;
    replace(path, bytes)?;
    protect(path, bytes);
    Ok(())
}

/// Reads a file, and restores it first if it is damaged. A missing file was removed on purpose.
pub fn read(path: &Path) -> io::Result<Vec<u8>> {
    let modified = fs::metadata(path).map(|metadata| metadata.mtime()).inspect_err(|error| {
        if error.kind() == io::ErrorKind::NotFound {
            // The copy may hold a secret. If it stays, the next write replaces it.
            let _ = fs::remove_file(copy_path(path));
        }
    })?;
    match (read_bounded(path), read_copy(path)) {
        (Err(error), _) if error.kind() == io::ErrorKind::PermissionDenied => Err(error),
        (found, Some((time, copy))) if time == modified => {
            if !found.is_ok_and(|found| found == copy) {
                tracing::warn!(file = %path.display(), "restoring a damaged file from its copy");
                let permissions = fs::metadata(path)?.permissions();
                replace_secret(path, &copy)?;
                fs::set_permissions(path, permissions)?;
                protect(path, &copy);
            }
            Ok(copy)
        }
        (found, copy) => {
            let found = found?;
            if copy.is_some_and(|(_, copy)| copy != found) {
                tracing::info!(file = %path.display(), "using a file that was changed outside the agent");
            }
            protect(path, &found);
            Ok(found)
        }
    }
}

/// As [`read`], for UTF-8.
pub fn read_to_string(path: &Path) -> io::Result<String> {
    String::from_utf8(read(path)?).map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))
}

/// Removes a file and its copy, if they exist.
pub fn remove(path: &Path) -> io::Result<()> {
    crate::durable_file::remove(&copy_path(path)).and_then(|()| crate::durable_file::remove_durably(path))
}

fn copy_path(path: &Path) -> PathBuf {
    path.with_added_extension("copy")
}

fn read_copy(path: &Path) -> Option<(i64, Vec<u8>)> {
    let bytes = read_bounded(&copy_path(path)).ok()?;
    let (expected, rest) = bytes.split_first_chunk()?;
    let (modified, content) = rest.split_first_chunk()?;
    (checksum(rest).to_le_bytes() == *expected).then(|| (i64::from_le_bytes(*modified), content.to_vec()))
}

/// Writes the copy. The file is usable without one.
fn protect(path: &Path, bytes: &[u8]) {
    let write_copy = || {
        // A link points to a file that the operator manages.
        if path.is_symlink() {
            return crate::durable_file::remove(&copy_path(path));
        }
        let file = fs::File::open(path)?;
        file.set_modified(file.metadata()?.modified()? - BACKDATE)?;
        let rest = [&file.metadata()?.mtime().to_le_bytes(), bytes].concat();
        replace_secret(&copy_path(path), &[&checksum(&rest).to_le_bytes(), rest.as_slice()].concat())
    };
    if let Err(error) = write_copy() {
        tracing::warn!(file = %path.display(), %error, "could not write the copy that protects a file against damage");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Changes a file as a disk would.
    fn damage(path: &Path, change: impl FnOnce(&mut Vec<u8>)) {
        let (modified, mut bytes) = (fs::metadata(path).unwrap().modified().unwrap(), fs::read(path).unwrap());
        change(&mut bytes);
        fs::write(path, bytes).unwrap();
        fs::File::open(path).unwrap().set_modified(modified).unwrap();
    }

    #[test]
    fn damage_to_a_file_or_its_copy_is_repaired() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("local.keyring");
        write(&path, b"secret").unwrap();
        let faults: [fn(&mut Vec<u8>, usize); 3] = [|b, at| b[at] ^= 1, |b, at| b[at..].fill(0), Vec::truncate];
        for fault in faults {
            for (file, size) in [(copy_path(&path), 18), (path.clone(), 6)] {
                for at in 0..size {
                    damage(&file, |bytes| fault(bytes, at));
                    assert_eq!([read(&path).unwrap(), fs::read(&path).unwrap()], [b"secret"; 2]);
                }
            }
        }
    }

    #[test]
    fn an_operator_may_edit_and_remove_a_file() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("node-id");
        write(&path, b"old").unwrap();

        fs::write(&path, "new").unwrap();
        assert_eq!(read(&path).unwrap(), b"new");
        damage(&path, Vec::clear);
        assert_eq!(read(&path).unwrap(), b"new");

        fs::remove_file(&path).unwrap();
        assert_eq!(read(&path).unwrap_err().kind(), io::ErrorKind::NotFound);
        assert!(!copy_path(&path).exists());
    }
}

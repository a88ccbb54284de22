//! Protects small files with checksummed backup copies. The files themselves cannot hold a checksum, because their
//! format is shared with operators or Consul. All functions block.
//!
//! Each file has two copies, `NAME.copy` and `NAME.copy2`. The content survives damage as long as at least one of the
//! two copies is intact.
//!
//! A copy also records the original's modification time, which an edit changes but disk corruption does not. If a file
//! differs from its copies, that time decides whether the file is restored or accepted as edited. Reading fails if the
//! cause is unclear.
//!
//! ```text
//! copy: CRC-32 of the file name and the rest (4 bytes), modification time in seconds (8), content
//! ```

use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use crate::durable_file::{checksum, read_bounded, remove_durably, replace_secret};

/// The extensions that are appended to a file's name for its copies.
pub const COPY_EXTENSIONS: [&str; 2] = ["copy", "copy2"];

/// How far a written file's modification time is set into the past. Backdating makes an immediate edit detectable even
/// with FAT's coarse timestamps.
const MTIME_BACKDATE_DURATION: Duration = Duration::from_secs(2);

/// How a usable file compares with its copies.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FileIntegrity {
    /// The file matches both of its backup copies.
    Intact,
    /// The file is correct, but one of its backup copies is missing, is damaged or has an outdated modification time.
    CopyOutdated,
    /// The file has no backup copies, because it is a symlink, or because an operator or an earlier agent version wrote
    /// it.
    Unprotected,
    /// The file was changed outside the agent.
    Edited,
    /// The file was shortened outside the agent, perhaps by a file system check. Its backup copies are left unchanged.
    Truncated,
    /// The file is damaged, but a backup copy has the correct content.
    Restorable,
}

/// A backup copy whose checksum is valid.
struct IntactCopy {
    content: Vec<u8>,
    /// The original file's modification time, as stored inside this copy.
    modified: i64,
    /// Whether the file system still reports `modified` as this backup file's modification time, as it did when the
    /// agent wrote the file.
    ///
    /// If not, something has reset the timestamps, for example by copying the data directory. A new modification time
    /// on the protected file is then no evidence that the file was edited.
    has_original_time: bool,
}

/// Replaces a file and its backup copies. Only the owner may read the new file. A crash leaves the old or the new
/// content.
///
/// # Errors
/// The file cannot be written.
pub fn write(path: &Path, bytes: &[u8]) -> io::Result<()> {
    // Remove the old backup copies first. Otherwise, after a crash, a read could overwrite the new file with their
    // outdated content.
    remove_backup_copies(path)?;
    replace_secret(path, bytes)?;
    write_checksummed_copies(path, bytes);
    Ok(())
}

/// Reads a file, and repairs the file or its copies if necessary. A missing file counts as removed on purpose, and is
/// not restored.
///
/// # Errors
/// The file cannot be read, or its correct content is unknown; see [`inspect`].
pub fn read(path: &Path) -> io::Result<Vec<u8>> {
    read_validated(path, |_| true)
}

/// Reads a file as [`read`] does. If the file was edited, its backup copies are updated only if the new content passes
/// `is_valid`. Invalid content is still returned, and the caller rejects it.
///
/// # Errors
/// The file cannot be read, or it is unclear whether the file is damaged; see [`inspect`].
pub fn read_validated(path: &Path, is_valid: impl Fn(&[u8]) -> bool) -> io::Result<Vec<u8>> {
    let (condition, content) = inspect(path).inspect_err(|error| {
        if error.kind() == io::ErrorKind::NotFound {
            // The file is missing, so remove its copies, which may hold a secret. If the removal fails, the next write
            // replaces the copies.
            let _ = remove_backup_copies(path);
        }
    })?;
    match condition {
        FileIntegrity::Intact => {}
        FileIntegrity::CopyOutdated => {
            tracing::warn!(file = %path.display(), "the backup copies of a file are damaged or outdated; rewriting them");
            write_checksummed_copies(path, &content);
        }
        FileIntegrity::Unprotected if is_valid(&content) => write_checksummed_copies(path, &content),
        FileIntegrity::Unprotected => {}
        FileIntegrity::Edited if is_valid(&content) => {
            tracing::warn!(file = %path.display(), "a file was changed outside the agent; using its new content");
            write_checksummed_copies(path, &content);
        }
        FileIntegrity::Edited | FileIntegrity::Truncated => {
            tracing::warn!(file = %path.display(), "a file was truncated or contains an invalid edit; {}", backup_recovery_hint(path));
        }
        FileIntegrity::Restorable => {
            tracing::warn!(file = %path.display(), "restoring a damaged file from its backup copy");
            if let Err(error) = restore_from_backup(path, &content) {
                tracing::warn!(
                    file = %path.display(), %error,
                    "could not restore a damaged file; reading its backup copy instead"
                );
            }
        }
    }
    Ok(content)
}

/// Compares a file with its backup copies, and returns the result and the content to use. Writes nothing.
///
/// # Errors
/// The file cannot be read, or it is unclear whether the file is damaged. In the second case, the error kind is
/// [`io::ErrorKind::InvalidData`].
pub fn inspect(path: &Path) -> io::Result<(FileIntegrity, Vec<u8>)> {
    let modified = fs::metadata(path)?.mtime();
    let found = match read_bounded(path) {
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied => return Err(error),
        found => found,
    };
    let paths = backup_copy_paths(path);
    if path.is_symlink() || !paths.iter().any(|copy| copy.exists()) {
        return Ok((FileIntegrity::Unprotected, found?));
    }
    let copies: Vec<IntactCopy> = paths.iter().filter_map(|copy| read_copy(path, copy)).collect();
    let Some(copy) = copies.first() else {
        return Err(unverifiable_file_error(path, "its backup copies are unreadable"));
    };
    if found.as_ref().is_ok_and(|found| *found == copy.content) {
        let current = copies.iter().filter(|copy| copy.modified == modified && copy.has_original_time).count();
        return Ok((if current == paths.len() { FileIntegrity::Intact } else { FileIntegrity::CopyOutdated }, found?));
    }
    if copy.modified == modified {
        return Ok((FileIntegrity::Restorable, copy.content.clone()));
    }
    let found = found?;
    if !copy.has_original_time {
        return Err(unverifiable_file_error(
            path,
            &format!("the content does not match its backup copy; {}", backup_recovery_hint(path)),
        ));
    }
    if found.len() == copy.content.len() && found.iter().zip(&copy.content).filter(|(a, b)| a != b).count() == 1 {
        return Err(unverifiable_file_error(
            path,
            &format!("one byte has changed since the agent saved the file; {}", backup_recovery_hint(path)),
        ));
    }
    let is_truncated = found.len() < copy.content.trim_ascii_end().len() && copy.content.starts_with(&found);
    Ok((if is_truncated { FileIntegrity::Truncated } else { FileIntegrity::Edited }, found))
}

/// Returns the content that the agent last saved at `path`, if a backup copy is intact.
pub fn read_backup(path: &Path) -> Option<Vec<u8>> {
    backup_copy_paths(path).iter().find_map(|copy| Some(read_copy(path, copy)?.content))
}

/// Returns a hint that explains how an operator can read the backup copy of `path`.
pub fn backup_recovery_hint(path: &Path) -> String {
    format!("to see the previous content, run `tail -c +13 {}.copy`", path.display())
}

fn unverifiable_file_error(path: &Path, why: &str) -> io::Error {
    let remedy = format!("Correct or remove the file, then delete its backup copies ({}.copy*)", path.display());
    io::Error::new(io::ErrorKind::InvalidData, format!("the file may be damaged: {why}. {remedy}"))
}

/// Reads a file as [`read`] does, and decodes it as UTF-8.
///
/// # Errors
/// [`read`] fails, or the content is not UTF-8.
pub fn read_to_string(path: &Path) -> io::Result<String> {
    String::from_utf8(read(path)?).map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))
}

/// Removes a file and its copies, if they exist.
///
/// # Errors
/// The file or a copy cannot be removed.
pub fn remove(path: &Path) -> io::Result<()> {
    remove_backup_copies(path).and_then(|()| remove_durably(path))
}

fn backup_copy_paths(path: &Path) -> [PathBuf; 2] {
    COPY_EXTENSIONS.map(|extension| path.with_added_extension(extension))
}

fn remove_backup_copies(path: &Path) -> io::Result<()> {
    backup_copy_paths(path).iter().try_for_each(|copy| remove_durably(copy))
}

/// Computes the checksum of a copy. The checksum covers the file name, so a block that the disk wrote to the wrong file
/// is rejected.
fn compute_copy_checksum(path: &Path, bytes: &[u8]) -> u32 {
    checksum(&[path.file_name().unwrap_or_default().as_encoded_bytes(), bytes].concat())
}

fn read_copy(path: &Path, copy: &Path) -> Option<IntactCopy> {
    let bytes = read_bounded(copy).ok()?;
    let (expected, rest) = bytes.split_first_chunk()?;
    let (modified, content) = rest.split_first_chunk()?;
    let modified = i64::from_le_bytes(*modified);
    let has_original_time = fs::metadata(copy).ok()?.mtime() == modified;
    // Also accept a checksum that does not cover the file name, because prereleases of 0.7 wrote such checksums.
    let is_intact = [compute_copy_checksum(path, rest), checksum(rest)].contains(&u32::from_le_bytes(*expected));
    is_intact.then(|| IntactCopy { content: content.to_vec(), modified, has_original_time })
}

fn restore_from_backup(path: &Path, content: &[u8]) -> io::Result<()> {
    let permissions = fs::metadata(path)?.permissions();
    replace_secret(path, content)?;
    write_checksummed_copies(path, content);
    fs::set_permissions(path, permissions)
}

/// Writes the copies of a file. A failure is only logged, because the file is usable without its copies.
fn write_checksummed_copies(path: &Path, bytes: &[u8]) {
    let write_copies = || {
        // Keep no backup copies of a symlink, because the operator manages its target.
        if path.is_symlink() {
            return remove_backup_copies(path);
        }
        let time = fs::metadata(path)?.modified()? - MTIME_BACKDATE_DURATION;
        set_modified(path, time)?;
        let rest = [&fs::metadata(path)?.mtime().to_le_bytes(), bytes].concat();
        let encoded = [&compute_copy_checksum(path, &rest).to_le_bytes(), rest.as_slice()].concat();
        backup_copy_paths(path)
            .iter()
            .try_for_each(|copy| replace_secret(copy, &encoded).and_then(|()| set_modified(copy, time)))
    };
    if let Err(error) = write_copies() {
        tracing::warn!(file = %path.display(), %error, "could not write the backup copies of a file");
    }
}

fn set_modified(path: &Path, time: SystemTime) -> io::Result<()> {
    fs::File::open(path)?.set_modified(time)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Changes a file's content but not its modification time, as a failing disk would.
    fn damage(path: &Path, change: impl FnOnce(&mut Vec<u8>)) {
        let modified = fs::metadata(path).unwrap().modified().unwrap();
        let mut bytes = fs::read(path).unwrap();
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
            for (file, size) in [(backup_copy_paths(&path)[0].clone(), 18), (path.clone(), 6)] {
                for at in 0..size {
                    damage(&file, |bytes| fault(bytes, at));
                    assert_eq!([read(&path).unwrap(), fs::read(&path).unwrap()], [b"secret"; 2]);
                }
            }
        }
    }

    #[test]
    fn an_operator_may_edit_and_remove_a_file_that_has_backup_copies() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("node-id");
        write(&path, b"old").unwrap();

        fs::write(&path, "new").unwrap();
        assert_eq!(read(&path).unwrap(), b"new");
        damage(&path, Vec::clear);
        assert_eq!(read(&path).unwrap(), b"new");

        fs::remove_file(&path).unwrap();
        assert_eq!(read(&path).unwrap_err().kind(), io::ErrorKind::NotFound);
        assert!(!backup_copy_paths(&path).iter().any(|copy| copy.exists()));
    }

    #[test]
    fn an_invalid_edit_of_a_file_does_not_overwrite_its_backup_copies() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("node-id");
        write(&path, b"valid").unwrap();
        for edit in ["", "val", "nonsense"] {
            fs::write(&path, edit).unwrap();
            assert_eq!(read_validated(&path, |bytes| bytes != b"nonsense").unwrap(), edit.as_bytes());
            assert!(backup_copy_paths(&path).iter().all(|copy| fs::read(copy).unwrap()[12..] == *b"valid"));
        }
    }

    #[test]
    fn reading_fails_if_damage_cannot_be_told_from_an_edit() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("node-id");
        let cases: [(&str, fn(&Path)); 3] = [
            ("olf", |_| {}),
            ("new", |copy| damage(copy, Vec::clear)),
            ("new", |copy| fs::write(copy, fs::read(copy).unwrap()).unwrap()),
        ];
        for (content, change_copy) in cases {
            write(&path, b"old").unwrap();
            fs::write(&path, content).unwrap();
            backup_copy_paths(&path).iter().for_each(|copy| change_copy(copy));

            assert!(read(&path).unwrap_err().to_string().contains("node-id.copy*"));
            remove_backup_copies(&path).unwrap();
            assert_eq!(read_to_string(&path).unwrap(), content);
        }
    }
}

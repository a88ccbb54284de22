//! Inspects a path, and restores it to an earlier state. All functions block.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{MetadataExt, lchown, symlink};
use std::path::Path;

use agent_compat::go::format_io_error;
use agent_core::state::blob::BlobRef;
use agent_runtime::durable_file;
use agent_runtime::telemetry::Level;

use super::record::{FileAttributes, ManagedFile, PathState, RevertAction};
use super::store::{ORIGINAL_FILE_BYTES_MAX, Store};
use crate::files::{self, Target};

pub(super) fn describe_error(path: &Path, error: &io::Error) -> String {
    format!("{}: {}", path.display(), format_io_error(error))
}

/// Returns the current state of a resolved path.
///
/// Never follows a symbolic link, even if a link has replaced a parent directory since the path was resolved.
///
/// A file larger than `ORIGINAL_FILE_BYTES_MAX` is normally not read, and is reported as `PathState::Other`. However,
/// the template's own output can be that large. The file is therefore read if it has the same size as an entry of
/// `expected`.
pub(super) fn inspect_path(path: &Path, expected: &[BlobRef]) -> Result<PathState, String> {
    let read = || -> io::Result<PathState> {
        let found = fs::symlink_metadata(path)?;
        let directory = path.parent().unwrap_or(path);
        let is_readable =
            found.len() <= ORIGINAL_FILE_BYTES_MAX || expected.iter().any(|content| content.size == found.len());
        Ok(if fs::canonicalize(directory)? != directory {
            PathState::Other
        } else if found.is_symlink() {
            PathState::Link(fs::read_link(path)?)
        } else if found.is_file() && is_readable {
            let attributes = FileAttributes { mode: found.mode() & 0o777, user: found.uid(), group: found.gid() };
            PathState::File(BlobRef::of(&fs::read(path)?), attributes)
        } else {
            PathState::Other
        })
    };
    match read() {
        Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) => {
            Ok(PathState::Nothing)
        }
        found => found.map_err(|error| describe_error(path, &error)),
    }
}

/// Reverts a file that its template no longer writes: restores the original, or deletes the file if there was no
/// original. If the file was changed locally, or the original is unknown or lost, keeps the file and logs a warning.
pub(super) fn revert_file(store: &mut Store, path: &Path, file: &ManagedFile) -> Result<(), String> {
    let keep = |store: &mut Store, reason: &str| {
        store.log(Level::Warn, &format!("keeping {}, which the hub no longer assigns: {reason}", path.display()));
        store.kept_files.push(path.to_owned());
        Ok(())
    };
    match file.revert_action(&inspect_path(path, &file.contents)?) {
        RevertAction::Nothing => return Ok(()),
        RevertAction::Keep(reason) => return keep(store, reason),
        RevertAction::PutBack => {}
    }
    let failed = |error: io::Error| describe_error(path, &error);
    match &file.original {
        PathState::Nothing => durable_file::remove_durably(path).map_err(|error| error.to_string())?,
        PathState::Link(target) => restore_symlink(path, target).map_err(failed)?,
        PathState::File(content, attributes) => match store.read_original_content(*content).map_err(failed)? {
            Some(bytes) => restore_file(path, &bytes, *attributes)?,
            None => return keep(store, "the copy of the original file is missing or damaged"),
        },
        PathState::Other => return keep(store, "there is no copy of the original file"),
    }
    let action = if file.original == PathState::Nothing { "deleted" } else { "put back the original of" };
    store.log(Level::Info, &format!("{action} {}, which the hub no longer assigns", path.display()));
    Ok(())
}

fn restore_file(path: &Path, bytes: &[u8], attributes: FileAttributes) -> Result<(), String> {
    let (user, group) = Default::default();
    let target = Target {
        path: path.into(),
        mode: Some(attributes.mode),
        uses_secrets: false,
        user,
        group,
        create_dirs: true,
        backup: false,
    };
    files::write(&target, bytes)?;
    restore_owner(path, attributes);
    Ok(())
}

fn restore_symlink(path: &Path, target: &Path) -> io::Result<()> {
    let directory = path.parent().unwrap_or(path);
    fs::create_dir_all(directory)?;
    files::create_temporary_sibling(path, |beside| symlink(target, beside))?.persist(path)?;
    File::open(directory)?.sync_all()
}

pub(super) fn restore_owner(path: &Path, attributes: FileAttributes) {
    // Ignore errors: only a privileged agent can change a file's owner. An unprivileged agent remains the owner of the
    // files that it writes.
    let _ = lchown(path, Some(attributes.user), Some(attributes.group));
}

/// Removes a directory if it is empty and its path contains no symbolic link.
pub(super) fn remove_empty_directory(path: &Path) {
    if fs::canonicalize(path).is_ok_and(|resolved| resolved == path) {
        // Ignore errors: a directory that contains other files is left in place.
        let _ = fs::remove_dir(path);
    }
}

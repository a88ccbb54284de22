//! Inspects a path, and restores it to an earlier state. All functions block.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{MetadataExt, lchown, symlink};
use std::path::Path;

use agent_compat::go::io_error;
use agent_core::fleet::blob::BlobRef;
use agent_runtime::durable_file;
use agent_runtime::telemetry::Level;

use super::record::{Attributes, Found, ManagedFile, Undo};
use super::store::{COPY_BYTES_MAX, Store};
use crate::files::{self, Target};

pub(super) fn describe_error(path: &Path, error: &io::Error) -> String {
    format!("{}: {}", path.display(), io_error(error))
}

/// Returns the current state of a resolved path. Never follows a symbolic link, even if a link has replaced a parent
/// directory since the path was resolved. A file that is too large to back up is read only if it has the same size as
/// one of the `expected` contents.
pub(super) fn inspect(path: &Path, expected: &[BlobRef]) -> Result<Found, String> {
    let read = || -> io::Result<Found> {
        let (found, directory) = (fs::symlink_metadata(path)?, path.parent().unwrap_or(path));
        let is_readable = found.len() <= COPY_BYTES_MAX || expected.iter().any(|content| content.size == found.len());
        Ok(if fs::canonicalize(directory)? != directory {
            Found::Other
        } else if found.is_symlink() {
            Found::Link(fs::read_link(path)?)
        } else if found.is_file() && is_readable {
            let attributes = Attributes { mode: found.mode() & 0o777, user: found.uid(), group: found.gid() };
            Found::File(BlobRef::of(&fs::read(path)?), attributes)
        } else {
            Found::Other
        })
    };
    match read() {
        Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) => {
            Ok(Found::Nothing)
        }
        found => found.map_err(|error| describe_error(path, &error)),
    }
}

/// Reverts a file that its template no longer writes: restores the original, or deletes the file if there was no
/// original. If the file was changed locally, or the original is unknown or lost, keeps the file and logs a warning.
pub(super) fn take_back(store: &mut Store, path: &Path, file: &ManagedFile) -> Result<(), String> {
    let keep = |store: &mut Store, reason: &str| {
        store.log(Level::Warn, &format!("keeping {}, which the hub no longer assigns: {reason}", path.display()));
        store.kept_files.push(path.to_owned());
        Ok(())
    };
    match file.undo(&inspect(path, &file.contents)?) {
        Undo::Nothing => return Ok(()),
        Undo::Keep(reason) => return keep(store, reason),
        Undo::PutBack => {}
    }
    let failed = |error: io::Error| describe_error(path, &error);
    match &file.original {
        Found::Nothing => durable_file::remove_durably(path).map_err(|error| error.to_string())?,
        Found::Link(target) => restore_symlink(path, target).map_err(failed)?,
        Found::File(content, attributes) => match store.read_copy(*content).map_err(failed)? {
            Some(bytes) => restore_file(path, &bytes, *attributes)?,
            None => return keep(store, "the copy of the original file is missing or damaged"),
        },
        Found::Other => return keep(store, "there is no copy of the original file"),
    }
    let action = if file.original == Found::Nothing { "deleted" } else { "put back the original of" };
    store.log(Level::Info, &format!("{action} {}, which the hub no longer assigns", path.display()));
    Ok(())
}

fn restore_file(path: &Path, bytes: &[u8], attributes: Attributes) -> Result<(), String> {
    let (user, group) = Default::default();
    let target =
        Target { path: path.into(), mode: Some(attributes.mode), user, group, create_dirs: true, backup: false };
    files::write(&target, bytes)?;
    restore_owner(path, attributes);
    Ok(())
}

fn restore_symlink(path: &Path, target: &Path) -> io::Result<()> {
    let directory = path.parent().unwrap_or(path);
    fs::create_dir_all(directory)?;
    let beside = files::temporary_sibling_path(path);
    symlink(target, &beside)?;
    fs::rename(&beside, path)?;
    File::open(directory)?.sync_all()
}

pub(super) fn restore_owner(path: &Path, attributes: Attributes) {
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

//! Inspects a path, and returns it to an earlier state. All functions block.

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

/// Returns what is at a resolved path. Follows no symbolic link, also not one that has since replaced a directory. A
/// file that is too large to be saved is read only if its size is that of one of the `expected` contents.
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

/// Takes back a file that its template no longer writes.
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
        Found::Link(target) => put_back_link(path, target).map_err(failed)?,
        Found::File(content, attributes) => match store.read_copy(*content).map_err(failed)? {
            Some(bytes) => put_back_file(path, &bytes, *attributes)?,
            None => return keep(store, "the copy of the original file is missing or damaged"),
        },
        Found::Other => return keep(store, "there is no copy of the original file"),
    }
    let action = if file.original == Found::Nothing { "deleted" } else { "put back the original of" };
    store.log(Level::Info, &format!("{action} {}, which the hub no longer assigns", path.display()));
    Ok(())
}

fn put_back_file(path: &Path, bytes: &[u8], attributes: Attributes) -> Result<(), String> {
    let (user, group) = Default::default();
    let target =
        Target { path: path.into(), mode: Some(attributes.mode), user, group, create_dirs: true, backup: false };
    files::write(&target, bytes)?;
    restore_owner(path, attributes);
    Ok(())
}

fn put_back_link(path: &Path, target: &Path) -> io::Result<()> {
    let directory = path.parent().unwrap_or(path);
    fs::create_dir_all(directory)?;
    let beside = files::temporary_sibling_path(path);
    symlink(target, &beside)?;
    fs::rename(&beside, path)?;
    File::open(directory)?.sync_all()
}

pub(super) fn restore_owner(path: &Path, attributes: Attributes) {
    // Only a privileged agent can give a file away. Any other agent owns the files that it writes.
    let _ = lchown(path, Some(attributes.user), Some(attributes.group));
}

/// Removes a directory if it is empty and no symbolic link leads to it.
pub(super) fn remove_empty_directory(path: &Path) {
    if fs::canonicalize(path).is_ok_and(|resolved| resolved == path) {
        // A directory that has other files stays.
        let _ = fs::remove_dir(path);
    }
}

//! Selects the directory in which the commands keep compiled code between runs.
//!
//! Cached code is native code, so no other user may be able to write the directory or to replace it. Without such a
//! directory, the command compiles the plugin in every run. The plugin host verifies each file in the directory.

use std::cmp::Reverse;
use std::fs::{self, DirBuilder, Metadata};
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{Path, PathBuf};

use agent_compat::sort::CompactSort;
use rustix::fs::{Access, access};
use rustix::process::geteuid;

/// The size above which the oldest code is removed. Each build of a plugin under development adds an entry.
const CACHE_BYTES_MAX: u64 = 512 << 20;

const STICKY_BIT: u32 = 0o1000;

/// Returns this user's cache directory, which is created if needed.
pub(super) fn prepare_directory(variable: &dyn Fn(&str) -> Option<String>) -> Option<PathBuf> {
    let directory = prepare_user_directory(variable, "XDG_CACHE_HOME", ".cache", "compiled-plugins")?;
    remove_oldest_code(&directory, CACHE_BYTES_MAX);
    Some(directory)
}

/// Returns the directory for the states of this user's checks, which is created if needed.
pub(super) fn prepare_state_directory(variable: &dyn Fn(&str) -> Option<String>) -> Option<PathBuf> {
    prepare_user_directory(variable, "XDG_STATE_HOME", ".local/state", "plugin-states")
}

/// The user of a service often has no writable home, and then gets a directory among the temporary files.
fn prepare_user_directory(
    variable: &dyn Fn(&str) -> Option<String>,
    base_variable: &str,
    base_in_home: &str,
    name: &str,
) -> Option<PathBuf> {
    let path = |name: &str| variable(name).map(PathBuf::from).filter(|path| path.is_absolute());
    let home = path("HOME").filter(|home| home.is_dir());
    let own = path(base_variable).or(home.map(|home| home.join(base_in_home)));
    let temporary = path("TMPDIR").unwrap_or_else(|| "/tmp".into());
    let candidates = [
        own.map(|base| base.join("lictor").join(name)),
        Some(temporary.join(format!("lictor-{name}-{}", geteuid().as_raw()))),
    ];
    candidates.iter().flatten().find_map(|candidate| create_private_directory(candidate))
}

/// Returns the path without symbolic links, or `None` if the directory is not private or not writable.
fn create_private_directory(path: &Path) -> Option<PathBuf> {
    // Check before creating anything, so that root leaves no directory in the home of the user who ran sudo.
    let existing = path.ancestors().find_map(|ancestor| ancestor.canonicalize().ok())?;
    if !is_safe_from_other_users(&existing) {
        return None;
    }
    DirBuilder::new().recursive(true).mode(0o700).create(path).ok()?;
    let resolved = path.parent()?.canonicalize().ok()?.join(path.file_name()?);
    let metadata = fs::symlink_metadata(&resolved).ok()?;
    let is_private = metadata.is_dir() && metadata.uid() == geteuid().as_raw() && metadata.mode() & 0o077 == 0;
    (is_private && is_safe_from_other_users(&resolved) && access(&resolved, Access::WRITE_OK).is_ok())
        .then_some(resolved)
}

/// Whether only root and this user can rename or remove this user's files in a directory and in its ancestors.
fn is_safe_from_other_users(directory: &Path) -> bool {
    let is_safe = |metadata: Metadata| {
        [0, geteuid().as_raw()].contains(&metadata.uid())
            && (metadata.mode() & 0o022 == 0 || metadata.mode() & STICKY_BIT != 0)
    };
    directory.ancestors().all(|ancestor| fs::symlink_metadata(ancestor).is_ok_and(is_safe))
}

/// Removes the entries that exceed `bytes_max` together with all newer ones. A process that has mapped one keeps it.
fn remove_oldest_code(directory: &Path, bytes_max: u64) {
    let files = fs::read_dir(directory).into_iter().flatten().flatten();
    let code = files.filter(|file| agent_wasm::Host::has_cwasm_extension(&file.path()));
    let mut entries = Vec::from_iter(code.filter_map(|file| Some((file.metadata().ok()?, file.path()))));
    entries.compact_sort_by_key(|(metadata, _)| Reverse(metadata.modified().ok()));
    let mut total = 0;
    for (metadata, path) in entries {
        total += metadata.len();
        if total > bytes_max {
            // Ignore a failure, because a concurrent run may have removed the file.
            let _ = fs::remove_file(path);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{PermissionsExt, symlink};
    use std::time::{Duration, UNIX_EPOCH};

    use super::*;

    #[test]
    fn a_directory_that_another_user_could_write_or_replace_is_not_used() {
        let root = tempfile::tempdir().unwrap();
        let root = root.path().canonicalize().unwrap();
        for (name, mode) in [("", 0o700), ("open", 0o777), ("group", 0o770), ("sticky", 0o1777), ("own", 0o700)] {
            fs::create_dir_all(root.join(name)).unwrap();
            fs::set_permissions(root.join(name), fs::Permissions::from_mode(mode)).unwrap();
        }
        symlink(root.join("own"), root.join("sticky/link")).unwrap();
        for unsafe_path in ["open", "open/a/cache", "group/cache", "sticky", "sticky/link"] {
            assert_eq!(create_private_directory(&root.join(unsafe_path)), None, "{unsafe_path}");
        }
        assert!(!root.join("open/a").exists());
        for safe_path in ["own", "own/a/cache", "sticky/cache"].map(|path| root.join(path)) {
            assert_eq!(create_private_directory(&safe_path), Some(safe_path));
        }
    }

    #[test]
    fn the_oldest_code_is_removed_from_a_full_cache() {
        let directory = tempfile::tempdir().unwrap();
        let names = ["key", "old.cwasm", "newer.cwasm", "newest.cwasm"];
        for (second, name) in (0..).zip(names) {
            let file = fs::File::create(directory.path().join(name)).unwrap();
            file.set_len(10).and_then(|()| file.set_modified(UNIX_EPOCH + Duration::from_secs(second))).unwrap();
        }
        remove_oldest_code(directory.path(), 25);
        assert_eq!(names.map(|name| directory.path().join(name).exists()), [true, false, true, true]);
    }
}

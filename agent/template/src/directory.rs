//! Lists the files of a directory recursively.

use std::fs;
use std::path::{Path, PathBuf};

use agent_compat::go::format_io_error;

/// The maximum number of directory entries to visit.
const VISITED_ENTRIES_MAX: usize = 10_000;

/// Returns all files under a directory, sorted by path, and any read errors. If `path` is not a directory, returns
/// `path` itself.
pub fn files_below(path: &Path, follows_links: bool) -> (Vec<PathBuf>, Vec<String>) {
    let mut found = Vec::new();
    let mut wrong = Vec::new();
    let mut seen = 0;
    if fs::metadata(path).is_ok_and(|found| !found.is_dir()) {
        return (vec![path.to_owned()], wrong);
    }
    let mut folders = vec![path.to_owned()];
    while let Some(folder) = folders.pop() {
        let entries = match fs::read_dir(&folder) {
            Ok(entries) => entries,
            Err(error) => {
                wrong.push(format!("{}: {}", folder.display(), format_io_error(&error)));
                continue;
            }
        };
        for path in entries.flatten().map(|entry| entry.path()) {
            seen += 1;
            // Limit the number of entries, because symlinks can form a cycle.
            if seen > VISITED_ENTRIES_MAX {
                wrong.push(format!("{}: the directory has more than {VISITED_ENTRIES_MAX} files", folder.display()));
                return (found, wrong);
            }
            match if follows_links { fs::metadata(&path) } else { fs::symlink_metadata(&path) } {
                Ok(entry) if entry.is_dir() => folders.push(path),
                Ok(entry) if entry.is_file() => found.push(path),
                _ => {}
            }
        }
    }
    found.sort();
    (found, wrong)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn symlinks_are_followed_only_if_requested() {
        let folder = tempfile::tempdir().expect("a temporary folder");
        let path = |name: &str| folder.path().join(name);
        fs::create_dir_all(path("a/b")).expect("new folders");
        fs::write(path("a/b/c"), "").expect("a new file");
        symlink(path("a/b"), path("link")).expect("a new link");
        assert_eq!(files_below(folder.path(), false), (vec![path("a/b/c")], Vec::new()));
        assert_eq!(files_below(folder.path(), true), (vec![path("a/b/c"), path("link/c")], Vec::new()));
        assert_eq!(files_below(&path("a/b/c"), true), (vec![path("a/b/c")], Vec::new()));
        let (found, wrong) = files_below(&path("gone"), true);
        assert!(found.is_empty() && wrong[0].ends_with("gone: no such file or directory"), "{wrong:?}");
        symlink(folder.path(), path("a/circle")).expect("a new link");
        assert!(files_below(folder.path(), true).0.len() > 2, "it comes to an end");
    }
}

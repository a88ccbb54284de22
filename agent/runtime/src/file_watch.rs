//! Detects that a path has new content.
//!
//! A watch covers everything that decides what the path refers to: each symbolic link on the way, each directory, and
//! the file itself, which a bind mount also shows under other names. An idle watch uses no CPU. Remote changes on a
//! network file system are not detected.

mod inotify;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use tokio::sync::watch;

use self::inotify::{Interest, Registration};
use crate::isolated;

/// As in the kernel.
const LINKS_PER_PATH_MAX: usize = 40;

/// A file needs two, and a link a few more.
const REGISTRATIONS_MAX: usize = 50_000;

/// How much of a directory is watched.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Depth {
    /// The files in it.
    Files,
    /// Also its subdirectories.
    Tree,
}

/// Reports the first change after it was started. Start a new watch before reading the files again, because a change
/// can make the paths lead elsewhere.
pub struct FileWatch {
    has_changed: watch::Sender<bool>,
    registrations: Vec<Registration>,
}

impl FileWatch {
    /// Watches a file, which need not exist.
    ///
    /// # Errors
    /// The same as for [`FileWatch::of_paths`].
    pub async fn of_file(path: &Path) -> io::Result<FileWatch> {
        FileWatch::of_paths(vec![path.to_owned()], Depth::Files).await
    }

    /// Watches files and directories, which need not exist.
    ///
    /// # Errors
    /// A directory is unreadable, or the user has reached the kernel's limit of watches.
    pub async fn of_paths(paths: Vec<PathBuf>, depth: Depth) -> io::Result<FileWatch> {
        let first = paths.first().cloned().unwrap_or_default();
        isolated::run(&first, move || FileWatch::start(paths, depth)).await?
    }

    /// Resolves once a file has been written, replaced or removed. Cancel safe.
    pub async fn changed(&self) {
        // This cannot fail, because `self` holds the sender.
        let _ = self.has_changed.subscribe().wait_for(|has_changed| *has_changed).await;
    }

    fn start(paths: Vec<PathBuf>, depth: Depth) -> io::Result<FileWatch> {
        let mut watch = FileWatch { has_changed: watch::Sender::new(false), registrations: Vec::new() };
        let mut directories = Vec::new();
        for path in paths {
            directories.extend(watch.follow(PathBuf::new(), &std::path::absolute(path)?)?);
        }
        let mut visited = BTreeSet::new();
        while let Some(directory) = directories.pop() {
            // Links can form a cycle.
            if !visited.insert(directory.clone()) {
                continue;
            }
            watch.register(&directory, Interest::AllEntries)?;
            for entry in fs::read_dir(&directory)? {
                if watch.registrations.len() > REGISTRATIONS_MAX {
                    return Err(io::Error::other("the directory has too many files"));
                }
                let below = watch.follow(directory.clone(), entry?.file_name().as_ref())?;
                directories.extend(below.filter(|_| depth == Depth::Tree));
            }
        }
        Ok(watch)
    }

    /// Resolves `path` from the directory `current`, and watches each step. Returns where it leads, if to a directory.
    fn follow(&mut self, mut current: PathBuf, path: &Path) -> io::Result<Option<PathBuf>> {
        let mut remaining: Vec<OsString> = path.iter().rev().map(OsString::from).collect();
        let mut links = 0;
        while let Some(name) = remaining.pop() {
            if name == ".." {
                current.pop();
                continue;
            }
            let next = current.join(&name);
            if !is_directory(&next) {
                self.register(&current, Interest::Entry(name))?;
            }
            if let Ok(target) = fs::read_link(&next) {
                links += 1;
                if links > LINKS_PER_PATH_MAX {
                    return Ok(None);
                }
                remaining.extend(target.iter().rev().filter(|name| *name != ".").map(OsString::from));
            } else if is_directory(&next) {
                // A directory that can only be searched cannot be watched, and is rarely replaced.
                let _ = self.register(&next, Interest::Directory);
                current = next;
            } else {
                // The entry in its directory is enough while the file is missing or unreadable.
                let _ = self.register(&next, Interest::File);
                return Ok(None);
            }
        }
        Ok(Some(current))
    }

    fn register(&mut self, path: &Path, interest: Interest) -> io::Result<()> {
        self.registrations.push(Registration::new(path, interest, self.has_changed.clone())?);
        Ok(())
    }
}

fn is_directory(path: &Path) -> bool {
    fs::symlink_metadata(path).is_ok_and(|found| found.is_dir())
}

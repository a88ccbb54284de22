//! Reads the files of a fleet directory, and no files outside it.
//!
//! A directory may come from a pull request, and its content is sent to sites. Paths and symbolic links therefore must
//! not leave the directory, or lead to hidden files such as `.git/config`.

use std::fs::{self, File};
use std::io::Read;
use std::path::{Component, Path, PathBuf};

use agent_compat::go::format_io_error;
use agent_compat::text;

/// The maximum number of directory entries that one listing visits.
const ENTRIES_MAX: usize = 100_000;

/// The maximum depth of subdirectories. The limit also ends a loop of symbolic links.
const DEPTH_MAX: usize = 24;

/// The files that Windows creates automatically in directories. Windows hides them with an attribute instead of a
/// leading dot.
const WINDOWS_METADATA_FILES: [&str; 2] = ["Thumbs.db", "desktop.ini"];

/// The root of a fleet directory. All other paths are relative to it.
pub(super) struct Tree {
    /// The path as the user wrote it.
    given: PathBuf,
    canonical: PathBuf,
}

fn is_hidden(name: &std::ffi::OsStr) -> bool {
    name.as_encoded_bytes().starts_with(b".")
}

fn is_windows_metadata(name: &std::ffi::OsStr) -> bool {
    WINDOWS_METADATA_FILES.iter().any(|known| name.eq_ignore_ascii_case(known))
}

impl Tree {
    pub(super) fn open(path: &Path) -> Result<Tree, String> {
        match path.canonicalize().map_err(|error| format_io_error(&error))? {
            canonical if canonical.is_dir() => Ok(Tree { given: path.to_owned(), canonical }),
            _ => Err("not a directory: specify the directory that contains the fleet's files".to_owned()),
        }
    }

    /// Formats a relative path for messages.
    pub(super) fn display(&self, path: &str) -> String {
        self.given.join(path).display().to_string()
    }

    /// Whether any directory entry exists at `path`, even a broken symbolic link.
    pub(super) fn exists(&self, path: &str) -> bool {
        self.canonical.join(path).symlink_metadata().is_ok()
    }

    fn resolve(&self, path: &str) -> Result<PathBuf, String> {
        let outside = || format!("{path} is outside the fleet directory: copy it into the directory");
        if Path::new(path).components().any(|part| !matches!(part, Component::Normal(_) | Component::CurDir)) {
            return Err(format!("{path} must be relative to the root of the fleet directory, without \"..\""));
        }
        let resolved = self.canonical.join(path).canonicalize().map_err(|error| {
            let hint = if path.contains('\\') { "; separate directories with /" } else { "" };
            format!("{path}: {} (paths are relative to the root of the fleet directory{hint})", format_io_error(&error))
        })?;
        if resolved.strip_prefix(&self.canonical).map_err(|_| outside())?.iter().any(is_hidden) {
            return Err(format!("{path} leads to a hidden file or directory: use a name without a leading dot"));
        }
        Ok(resolved)
    }

    /// Returns the real path of a regular file. Rejects other file types, because opening a FIFO would block.
    pub(super) fn regular_file(&self, path: &str) -> Result<PathBuf, String> {
        Some(self.resolve(path)?).filter(|file| file.is_file()).ok_or_else(|| format!("{path} is not a regular file"))
    }

    pub(super) fn read(&self, path: &str, bytes_max: u64) -> Result<Vec<u8>, String> {
        let resolved = self.regular_file(path)?;
        let mut bytes = Vec::new();
        File::open(resolved)
            .and_then(|file| file.take(bytes_max + 1).read_to_end(&mut bytes))
            .map_err(|error| format!("{path}: {}", format_io_error(&error)))?;
        if bytes.len() as u64 > bytes_max {
            return Err(format!("{path} is larger than the limit of {bytes_max} bytes"));
        }
        Ok(bytes)
    }

    pub(super) fn read_text(&self, path: &str, bytes_max: u64) -> Result<String, String> {
        Ok(text::decode(&self.read(path, bytes_max)?).map_err(|error| format!("{path}: {error}"))?.into_owned())
    }

    /// Returns the sorted paths of the files below `directory`, relative to `directory`. Omits hidden names,
    /// Windows metadata files, and the subdirectory `except`.
    pub(super) fn list(&self, directory: &str, except: Option<&str>) -> Result<Vec<String>, String> {
        let mut files = Vec::new();
        let mut pending = vec![(String::new(), 0)];
        let mut visited = 0;
        while let Some((below, depth)) = pending.pop() {
            let path = Path::new(directory).join(&below).display().to_string();
            let failed = |error| format!("{path}: {}", format_io_error(&error));
            for entry in fs::read_dir(self.resolve(&path)?).map_err(failed)? {
                let entry = entry.map_err(failed)?;
                visited += 1;
                if visited > ENTRIES_MAX || depth > DEPTH_MAX {
                    return Err(format!(
                        "{path}: at most {ENTRIES_MAX} files in {DEPTH_MAX} levels of directories are allowed: check \
                         for a loop of symbolic links"
                    ));
                }
                if is_hidden(&entry.file_name()) || is_windows_metadata(&entry.file_name()) {
                    continue;
                }
                let name = entry.file_name().into_string();
                let name = below.clone() + &name.map_err(|name| format!("{path}: the name {name:?} is not UTF-8"))?;
                match entry.path().is_dir() {
                    true if Some(name.as_str()) == except => {}
                    true => pending.push((name + "/", depth + 1)),
                    false => files.push(name),
                }
            }
        }
        files.sort();
        Ok(files)
    }
}

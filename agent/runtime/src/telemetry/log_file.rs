//! The log file, rotated by size and age.
//!
//! As in Consul, `-log-file=/var/log/agent.log` writes `/var/log/agent-<nanoseconds>.log`, named after its creation
//! time. Only files that match this pattern are ever removed.

use std::fs;
use std::io::{self, Write as _};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};

use super::log::LogOptions;
use crate::durable_file::is_disk_shortage;
use crate::env::Clock;
use crate::unit_sandbox::explain_write_error;

/// The number of digits in a file name's timestamp, which is in nanoseconds since the Unix epoch.
const TIMESTAMP_DIGITS: usize = 19;

/// The maximum number of files that can be created while the clock shows the same time.
const FILES_PER_TIMESTAMP_MAX: usize = 1000;

/// A log file that rotates when it reaches a size or age limit.
pub(super) struct LogFile {
    folder: PathBuf,
    stem: String,
    /// The file extension, including the dot.
    extension: String,
    /// The path of the current file.
    path: PathBuf,
    /// The current file; `None` until a file has been created successfully.
    file: Option<fs::File>,
    size_bytes: u64,
    opened_ms: u64,
    options: LogOptions,
    /// The permission bits of new files; `None` leaves them to the umask.
    mode: Option<u32>,
}

impl LogFile {
    /// Creates a new log file.
    ///
    /// # Errors
    /// The directory can't be created or the file can't be opened, for a reason other than a full or read-only disk.
    pub(super) fn open(path: &Path, options: &LogOptions, clock: &dyn Clock) -> io::Result<LogFile> {
        LogFile::open_with_mode(path, options, None, clock)
    }

    /// Creates a new log file as [`LogFile::open`] does. Each file gets the permission bits `mode`.
    pub(super) fn open_with_mode(
        path: &Path,
        options: &LogOptions,
        mode: Option<u32>,
        clock: &dyn Clock,
    ) -> io::Result<LogFile> {
        let is_folder = path.to_string_lossy().ends_with('/') || path.is_dir();
        let (folder, stem, extension) = match is_folder {
            true => (path, options.stem.clone(), None),
            false => {
                let stem = path.file_stem().unwrap_or_default().to_string_lossy().into_owned();
                (path.parent().unwrap_or(Path::new("")), stem, path.extension())
            }
        };
        let extension = format!(".{}", extension.map_or("log".into(), |extension| extension.to_string_lossy()));
        let folder = if folder.as_os_str().is_empty() { Path::new(".") } else { folder };
        let opened_ms = clock.wall_ms();
        let (path, file) = match fs::create_dir_all(folder)
            .and_then(|()| create_log_file(folder, &stem, &extension, mode, opened_ms))
        {
            Ok((path, file)) => (path, Some(file)),
            Err(error) if is_disk_shortage(&error) => (path.to_owned(), None),
            Err(error) => return Err(explain_write_error(error, folder)),
        };
        let folder = folder.to_owned();
        Ok(LogFile { folder, stem, extension, path, file, size_bytes: 0, opened_ms, options: options.clone(), mode })
    }

    /// The path of the current file.
    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    /// Writes a line, rotating the file first if needed.
    ///
    /// # Errors
    /// The write failed, or rotation failed. If only rotation failed, the line is still written to the open file.
    pub(super) fn write(&mut self, text: &str, clock: &dyn Clock) -> io::Result<()> {
        let rotated = self.rotate_if_due(clock);
        let appended = self.append(text);
        rotated.and(appended)
    }

    /// Starts a new file if the current file has reached a limit, or if there is none.
    pub(super) fn rotate_if_due(&mut self, clock: &dyn Clock) -> io::Result<()> {
        let now_ms = clock.wall_ms();
        let LogOptions { rotate_bytes, rotate_ms, .. } = self.options;
        let too_big = rotate_bytes > 0 && self.size_bytes >= rotate_bytes;
        let too_old = rotate_ms > 0 && now_ms.saturating_sub(self.opened_ms) >= rotate_ms;
        if too_big || too_old || self.file.is_none() {
            self.rotate(now_ms).map_err(|error| explain_write_error(error, &self.folder))
        } else {
            Ok(())
        }
    }

    /// Appends text to the current file. If the disk is full, no part of the text remains in the file.
    pub(super) fn append(&mut self, text: &str) -> io::Result<()> {
        let file = self.file.as_mut().ok_or(io::ErrorKind::NotFound)?;
        let length = file.metadata()?.len();
        if let Err(error) = file.write_all(text.as_bytes()) {
            // Remove any partially written text. If that fails too, report only the write error.
            let _ = file.set_len(length);
            return Err(error);
        }
        self.size_bytes += text.len() as u64;
        Ok(())
    }

    /// Closes the current file if its path no longer leads to it, for example after logrotate has renamed it. The next
    /// write starts a new file.
    pub(super) fn close_if_moved_or_deleted(&mut self) {
        self.file.take_if(|file| match fs::metadata(&self.path) {
            Ok(named) => file.metadata().is_ok_and(|open| (open.dev(), open.ino()) != (named.dev(), named.ino())),
            Err(error) => matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory),
        });
    }

    /// Applies the retention limit at startup. Empty files are removed first, so that the empty files from repeated
    /// restarts do not displace files that have content.
    pub(super) fn remove_files_of_earlier_runs(&self) -> io::Result<()> {
        for path in self.old_file_names()?.iter().map(|name| self.folder.join(name)) {
            if fs::metadata(&path)?.len() == 0 {
                fs::remove_file(path)?;
            }
        }
        self.remove_old_files()
    }

    fn rotate(&mut self, now_ms: u64) -> io::Result<()> {
        if self.file.is_none() {
            fs::create_dir_all(&self.folder)?;
        }
        let (path, file) = create_log_file(&self.folder, &self.stem, &self.extension, self.mode, now_ms)?;
        (self.path, self.file) = (path, Some(file));
        self.size_bytes = 0;
        self.opened_ms = now_ms;
        self.remove_old_files()
    }

    /// Removes the oldest rotated files that exceed the retention limit.
    fn remove_old_files(&self) -> io::Result<()> {
        let keep = match self.options.rotate_files_max {
            0 => return Ok(()),
            negative if negative < 0 => 0,
            files => usize::try_from(files).unwrap_or(usize::MAX),
        };
        let old = self.old_file_names()?;
        let surplus = old.len().saturating_sub(keep);
        old.iter().take(surplus).try_for_each(|name| fs::remove_file(self.folder.join(name)))
    }

    /// The names of this log's files other than the current file, oldest first.
    fn old_file_names(&self) -> io::Result<Vec<String>> {
        let names = fs::read_dir(&self.folder)?.filter_map(|entry| Some(entry.ok()?.file_name().to_str()?.to_owned()));
        let current = self.path.file_name().and_then(|name| name.to_str());
        let mut old: Vec<String> =
            names.filter(|name| self.matches_name_pattern(name) && Some(name.as_str()) != current).collect();
        old.sort();
        Ok(old)
    }

    /// Returns whether `name` matches this log's file name pattern.
    fn matches_name_pattern(&self, name: &str) -> bool {
        let rest = name.strip_prefix(self.stem.as_str()).and_then(|rest| rest.strip_prefix('-'));
        let moment = rest.and_then(|rest| rest.strip_suffix(self.extension.as_str()));
        moment.is_some_and(|text| text.len() == TIMESTAMP_DIGITS && text.bytes().all(|byte| byte.is_ascii_digit()))
    }
}

/// Creates a file with the timestamp `now_ms` in its name. If that name is taken, uses the next free timestamp.
fn create_log_file(
    folder: &Path,
    stem: &str,
    extension: &str,
    mode: Option<u32>,
    now_ms: u64,
) -> io::Result<(PathBuf, fs::File)> {
    for moment in (now_ms.saturating_mul(1_000_000)..).take(FILES_PER_TIMESTAMP_MAX) {
        let path = folder.join(format!("{stem}-{moment:0TIMESTAMP_DIGITS$}{extension}"));
        match fs::OpenOptions::new().create_new(true).append(true).mode(mode.unwrap_or(0o666)).open(&path) {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
            opened => {
                let file = opened?;
                if let Some(mode) = mode {
                    // Set the mode again, because the umask may have cleared some bits. Ignore errors: the call fails
                    // on file systems without permissions, such as FAT.
                    let _ = file.set_permissions(fs::Permissions::from_mode(mode));
                }
                return Ok((path, file));
            }
        }
    }
    Err(io::Error::new(
        io::ErrorKind::AlreadyExists,
        "could not create a log file: all file names for the current timestamp are already in use",
    ))
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU64, Ordering};

    use super::*;
    use crate::telemetry::Level;

    struct FixedClock(AtomicU64);

    impl Clock for FixedClock {
        fn wall_ms(&self) -> u64 {
            self.0.load(Ordering::Relaxed)
        }
    }

    fn clock() -> FixedClock {
        FixedClock(AtomicU64::new(1_795_232_277_871))
    }

    fn rotation_options(rotate_bytes: u64, rotate_ms: u64, rotate_files_max: i64) -> LogOptions {
        let options = LogOptions::console(Level::Info, "lictor");
        LogOptions { rotate_bytes, rotate_ms, rotate_files_max, ..options }
    }

    fn sorted_file_names(folder: &Path) -> Vec<String> {
        let entries = fs::read_dir(folder).expect("the folder");
        let mut names: Vec<String> =
            entries.map(|entry| entry.expect("an entry").file_name().to_string_lossy().into_owned()).collect();
        names.sort();
        names
    }

    #[test]
    fn file_names_contain_the_creation_time() {
        let folder = tempfile::tempdir().expect("a temporary folder");
        for (path, name) in [
            ("a/agent.txt", "agent-1795232277871000000.txt"),
            ("b/agent", "agent-1795232277871000000.log"),
            ("c/", "lictor-1795232277871000000.log"),
        ] {
            let file =
                LogFile::open(&folder.path().join(path), &rotation_options(0, 0, 0), &clock()).expect("a new file");
            assert_eq!(file.path().file_name().and_then(|name| name.to_str()), Some(name));
        }
    }

    #[test]
    fn rotates_by_size_and_removes_the_oldest_files() {
        let folder = tempfile::tempdir().expect("a temporary folder");
        // Create an unrelated file with the same prefix. Rotation must not remove this file.
        fs::write(folder.path().join("agent-notes.log"), "").expect("a writable folder");
        let path = folder.path().join("agent.log");
        let mut file = LogFile::open(&path, &rotation_options(8, 0, 1), &clock()).expect("a new file");
        for line in ["12345678\n", "second 78\n", "third 678\n"] {
            file.write(line, &clock()).expect("a writable folder");
        }
        let expected = ["agent-1795232277871000001.log", "agent-1795232277871000002.log", "agent-notes.log"];
        assert_eq!(sorted_file_names(folder.path()), expected);
        assert_eq!(fs::read_to_string(file.path()).expect("the current file"), "third 678\n");
    }

    #[test]
    fn rotates_by_age() {
        let folder = tempfile::tempdir().expect("a temporary folder");
        let path = folder.path().join("agent.log");
        let clock = clock();
        let mut file = LogFile::open(&path, &rotation_options(0, 1000, -1), &clock).expect("a new file");
        file.write("first\n", &clock).expect("a writable folder");
        clock.0.fetch_add(1000, Ordering::Relaxed);
        file.write("second\n", &clock).expect("a writable folder");
        assert_eq!(sorted_file_names(folder.path()), ["agent-1795232278871000000.log"]);
    }

    #[test]
    fn writes_to_the_old_file_if_rotation_fails() {
        let folder = tempfile::tempdir().expect("a temporary folder");
        let before = folder.path().join("before");
        let after = folder.path().join("after");
        let mut file =
            LogFile::open(&before.join("agent.log"), &rotation_options(1, 0, 0), &clock()).expect("a new file");
        file.write("first\n", &clock()).expect("a writable folder");
        fs::rename(&before, &after).expect("a writable folder");
        file.write("second\n", &clock()).expect_err("the folder is gone");
        let name = file.path().file_name().expect("it has a name");
        assert_eq!(fs::read_to_string(after.join(name)).expect("the file"), "first\nsecond\n");
    }
}

//! Reads the lines that were added to a log file since a [`Cursor`].
//!
//! A cursor recognizes its file by content, so it also finds the file after logrotate has renamed or copied it.

use std::fs::{self, File};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::io::{self, Read, Seek, SeekFrom};
use std::path::{Path, PathBuf};
use std::time::{SystemTime, UNIX_EPOCH};

use serde::{Deserialize, Serialize};

/// The number of bytes at the start of a file, and before a cursor, that identify the file.
const FINGERPRINT_BYTES: u64 = 512;
/// How far the first run looks back for the start of a line, and the size below which reads are not halved.
const LINE_BYTES_MAX: u64 = 4096;
/// The maximum number of rotated files that are searched for a cursor.
const ROTATED_FILES_MAX: usize = 32;
const COMPRESSED_SUFFIXES: [&str; 6] = [".gz", ".xz", ".zst", ".bz2", ".lz4", ".zip"];

/// The end of the lines that have been read.
#[derive(Clone, Copy, Default, Serialize, Deserialize)]
pub struct Cursor {
    offset: u64,
    fingerprint: u64,
    /// In microseconds. Only this tells which files follow an empty one.
    modified: u64,
    /// How often the size of a read is halved, until the backlog is gone.
    halvings: u8,
    /// Whether this is the end of a file that has already been rotated. Its later removal loses nothing.
    is_at_rotated_end: bool,
}

impl Cursor {
    /// The cursor after a run that has exceeded a limit. With the same lines, every later run would do so too.
    pub fn with_smaller_reads(self) -> Cursor {
        Cursor { halvings: self.halvings.saturating_add(1), ..self }
    }

    fn read_size(self, bytes_max: u64) -> u64 {
        bytes_max.unbounded_shr(self.halvings.into()).max(bytes_max.min(LINE_BYTES_MAX)) & !1
    }
}

/// The result of one read.
pub struct NewLines {
    /// The lines from each file, oldest file first, each with the file's byte order mark if it is in UTF-16.
    pub parts: Vec<Vec<u8>>,
    pub cursor: Cursor,
    /// The bytes that are left for later reads.
    pub backlog: u64,
    /// Whether the file of the previous cursor is gone, along with any lines that it had gained.
    pub has_gap: bool,
}

/// Returns the cursor at the start of a line, about `bytes` before the end. A missing file is later read whole.
pub fn cursor_before_end(path: &Path, bytes: u64) -> io::Result<Cursor> {
    let log = match Log::open(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            return Ok(Cursor { modified: microseconds(SystemTime::now()), ..Cursor::default() });
        }
        log => log?,
    };
    let end = log.size.saturating_sub(bytes);
    let start = end.saturating_sub(LINE_BYTES_MAX) & !1;
    log.cursor_at(start + log.length_of_whole_lines(&log.read(start, end)?) as u64)
}

/// Reads at most `bytes_max` after a cursor. An unfinished last line is left for a later read.
pub fn read_after(path: &Path, cursor: Cursor, bytes_max: u64) -> io::Result<NewLines> {
    let UnreadLogs { logs, starts_at_cursor, has_gap } = find_unread_logs(path, cursor)?;
    let mut new = NewLines { parts: Vec::new(), cursor, backlog: 0, has_gap };
    let mut start = if starts_at_cursor { cursor.offset } else { 0 };
    let mut budget = cursor.read_size(bytes_max);
    for (position, log) in logs.iter().enumerate() {
        if start == 0 {
            start = log.end_of_hole()?;
        }
        let unread = log.size - start;
        let is_newest = position + 1 == logs.len();
        if new.backlog > 0 {
            new.backlog += unread;
            continue;
        }
        let mut bytes = log.read(start, start + unread.min(budget))?;
        let whole = log.length_of_whole_lines(&bytes);
        let is_cut = unread > budget;
        let is_overlong_line = is_cut && whole == 0 && new.parts.is_empty();
        if (is_cut || is_newest) && !is_overlong_line {
            bytes.truncate(whole);
        }
        let length = bytes.len() as u64;
        // An empty prefix identifies no file, so the cursor stays at the end of the previous one.
        if start + length > 0 || !starts_at_cursor && cursor.offset > 0 || has_gap {
            let is_at_rotated_end = log.is_rotated && start + length == log.size;
            new.cursor = Cursor { is_at_rotated_end, ..log.cursor_at(start + length)? };
        }
        let lines = log.without_rest_of_line_end(start, &bytes)?;
        new.parts
            .extend((!lines.is_empty()).then(|| [if start > 0 { log.byte_order_mark } else { b"" }, lines].concat()));
        new.backlog = if is_cut { unread - length } else { 0 };
        (start, budget) = (0, budget - length);
    }
    new.cursor.halvings = if new.backlog > 0 { cursor.halvings } else { 0 };
    if has_gap {
        // The same compressed file must not be reported again.
        new.cursor.modified = new.cursor.modified.max(microseconds(SystemTime::now()));
    }
    Ok(new)
}

/// Splits at LF or CRLF, or at CR if the text has no LF.
pub fn split_lines(text: &str) -> Vec<&str> {
    if text.contains('\n') { text.lines().collect() } else { text.split_terminator('\r').collect() }
}

struct UnreadLogs {
    /// The cursor's file and all newer ones, oldest first.
    logs: Vec<Log>,
    /// Whether the cursor's file was found.
    starts_at_cursor: bool,
    has_gap: bool,
}

fn find_unread_logs(path: &Path, cursor: Cursor) -> io::Result<UnreadLogs> {
    let current = match Log::open(path) {
        Ok(current) if current.contains(cursor)? => {
            return Ok(UnreadLogs { logs: vec![current], starts_at_cursor: true, has_gap: false });
        }
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
        current => current,
    };
    let mut logs = Vec::new();
    let mut is_found = false;
    let mut has_unread_archive = false;
    let mut was_read_to_end = cursor.offset == 0 || cursor.is_at_rotated_end;
    for (path, log) in rotated_files(path).iter().filter_map(|path| Some((path, Log::open(path).ok()?))) {
        let log = Log { is_rotated: true, ..log };
        if COMPRESSED_SUFFIXES.iter().any(|suffix| path.to_string_lossy().ends_with(suffix)) {
            let size = log.size_before_gzip()?;
            // A compressor may round the time down.
            if !was_read_to_end && size == Some(cursor.offset as u32) && log.modified + 1_000_000 > cursor.modified {
                was_read_to_end = true;
                break;
            }
            has_unread_archive |= size != Some(0) && log.modified > cursor.modified;
            continue;
        }
        is_found = log.contains(cursor)?;
        logs.push(log);
        if is_found {
            break;
        }
    }
    logs.retain(|log| log.size > 0 && (is_found || log.modified > cursor.modified));
    logs.reverse();
    // Until a program has reopened its log, it still writes to the renamed file, and the new one may not exist.
    if logs.is_empty() || current.as_ref().is_ok_and(|current| current.size > 0) {
        logs.push(current?);
    }
    Ok(UnreadLogs { logs, starts_at_cursor: is_found, has_gap: !is_found && (has_unread_archive || !was_read_to_end) })
}

/// Returns files such as `app.log.1`, `app.log.old`, `app.log-20270101` and `app-2027-01-01.log`, newest first.
fn rotated_files(path: &Path) -> Vec<PathBuf> {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    let (stem, extension) = name.split_at(name.rfind('.').unwrap_or(name.len()));
    let is_number = |text: &str| text.starts_with(|first: char| first.is_ascii_digit());
    let is_rotated = |other: &str| {
        let after = |prefix: &str| other.strip_prefix(prefix)?.strip_prefix(['.', '-', '_']);
        let date = after(stem).and_then(|rest| rest.strip_suffix(extension));
        after(&name).is_some_and(|rest| is_number(rest) || rest == "old")
            || date.is_some_and(|date| is_number(date) && date.len() >= "20270101".len())
    };
    let entries = path.parent().and_then(|directory| fs::read_dir(directory).ok()).into_iter().flatten().flatten();
    let paths = entries.filter(|entry| is_rotated(&entry.file_name().to_string_lossy())).map(|entry| entry.path());
    let mut paths: Vec<_> = paths.collect();
    paths.sort_by_cached_key(|path| {
        (std::cmp::Reverse(path.metadata().and_then(|it| it.modified()).ok()), path.clone())
    });
    paths.truncate(ROTATED_FILES_MAX);
    paths
}

fn microseconds(time: SystemTime) -> u64 {
    time.duration_since(UNIX_EPOCH).unwrap_or_default().as_micros() as u64
}

struct Log {
    file: File,
    size: u64,
    modified: u64,
    byte_order_mark: &'static [u8],
    newline: &'static [u8],
    carriage_return: &'static [u8],
    is_rotated: bool,
}

impl Log {
    fn open(path: &Path) -> io::Result<Log> {
        let file = File::open(path)?;
        let metadata = file.metadata()?;
        let size = metadata.len();
        let modified = microseconds(metadata.modified()?);
        let log = Log {
            file,
            size,
            modified,
            byte_order_mark: b"",
            newline: b"\n",
            carriage_return: b"\r",
            is_rotated: false,
        };
        Ok(match &log.read(0, 2)?[..] {
            b"\xff\xfe" => Log { byte_order_mark: b"\xff\xfe", newline: b"\n\0", carriage_return: b"\r\0", ..log },
            b"\xfe\xff" => Log { byte_order_mark: b"\xfe\xff", newline: b"\0\n", carriage_return: b"\0\r", ..log },
            _ => log,
        })
    }

    fn read(&self, start: u64, end: u64) -> io::Result<Vec<u8>> {
        let mut file = &self.file;
        let mut bytes = Vec::with_capacity((end - start) as usize);
        file.seek(SeekFrom::Start(start))?;
        file.take(end - start).read_to_end(&mut bytes)?;
        Ok(bytes)
    }

    /// A truncated log starts with a hole if its program goes on writing at the old offset.
    fn end_of_hole(&self) -> io::Result<u64> {
        let is_hole = |at| self.read(at, at + 2).map(|bytes| bytes == [0, 0]);
        let mut low = 0;
        let mut high = if is_hole(0)? { self.size } else { 0 };
        while low + 1 < high {
            let middle = u64::midpoint(low, high);
            (low, high) = if is_hole(middle)? { (middle, high) } else { (low, middle) };
        }
        Ok(low)
    }

    fn length_of_whole_lines(&self, bytes: &[u8]) -> usize {
        let last = |end: &[u8]| bytes.chunks_exact(end.len()).rposition(|unit| unit == end);
        last(self.newline)
            .or_else(|| last(self.carriage_return))
            .map_or(0, |position| (position + 1) * self.newline.len())
    }

    /// Removes the LF of a CRLF whose CR has ended the previous read.
    fn without_rest_of_line_end<'a>(&self, start: u64, bytes: &'a [u8]) -> io::Result<&'a [u8]> {
        let previous = self.read(start.saturating_sub(self.newline.len() as u64), start)?;
        Ok(bytes.strip_prefix(self.newline).filter(|_| previous == self.carriage_return).unwrap_or(bytes))
    }

    /// A gzip file ends with the lowest 32 bits of its content's size.
    fn size_before_gzip(&self) -> io::Result<Option<u32>> {
        let is_gzip = self.read(0, 2)? == [0x1f, 0x8b];
        let end = self.read(self.size.saturating_sub(4), self.size)?;
        Ok(end.first_chunk().filter(|_| is_gzip).copied().map(u32::from_le_bytes))
    }

    fn cursor_at(&self, offset: u64) -> io::Result<Cursor> {
        let length = offset.min(FINGERPRINT_BYTES);
        let mut hasher = DefaultHasher::new();
        (self.read(0, length)?, self.read(offset - length, offset)?).hash(&mut hasher);
        Ok(Cursor { offset, fingerprint: hasher.finish(), modified: self.modified, ..Cursor::default() })
    }

    fn contains(&self, cursor: Cursor) -> io::Result<bool> {
        Ok((1..=self.size).contains(&cursor.offset) && self.cursor_at(cursor.offset)?.fingerprint == cursor.fingerprint)
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use super::*;

    struct Reader(PathBuf, Cursor);

    impl Reader {
        fn new(test: &str, content: &str) -> Reader {
            let directory = std::env::temp_dir().join(format!("lictor-log-{test}-{}", std::process::id()));
            fs::create_dir(&directory).expect("a new directory");
            let path = directory.join("app.log");
            fs::write(&path, content).expect("a new file");
            let cursor = cursor_before_end(&path, 0).expect("a readable file");
            Reader(path, cursor)
        }

        fn append(&self, extension: &str, text: &str) {
            let file = File::options().create(true).append(true).open(self.0.with_extension(extension));
            file.and_then(|mut file| file.write_all(text.as_bytes())).expect("a writable file");
        }

        fn read(&mut self, bytes_max: u64) -> (String, u64, bool) {
            let new = read_after(&self.0, self.1, bytes_max).expect("a readable file");
            self.1 = new.cursor;
            (String::from_utf8_lossy(&new.parts.concat()).into(), new.backlog, new.has_gap)
        }
    }

    impl Drop for Reader {
        fn drop(&mut self) {
            let _ = self.0.parent().map(fs::remove_dir_all);
        }
    }

    #[test]
    fn each_line_is_read_once_across_a_rename_and_a_copy() {
        let mut log = Reader::new("rotation", "old\nhal");
        assert_eq!(log.read(100).0, "");
        log.append("log", "f\n");
        fs::rename(&log.0, log.0.with_extension("log.1")).unwrap();
        log.append("log", "");
        assert_eq!(log.read(100).0, "half\n");
        log.append("log.1", "late\n");
        log.append("log", "a longer new line\n");
        assert_eq!(log.read(100), ("late\na longer new line\n".into(), 0, false));
        log.append("log", "copied\n");
        fs::copy(&log.0, log.0.with_extension("log.1")).unwrap();
        fs::write(&log.0, "last\n").unwrap();
        assert_eq!([log.read(100).0, log.read(100).0], ["copied\nlast\n", ""]);
    }

    #[test]
    fn a_late_file_and_a_hole_lose_no_lines() {
        let mut log = Reader::new("late", "");
        fs::remove_file(&log.0).unwrap();
        log.1 = cursor_before_end(&log.0, 0).unwrap();
        log.append("log", "first\n");
        assert_eq!(log.read(100).0, "first\n");
        fs::rename(&log.0, log.0.with_extension("log.1")).unwrap();
        assert_eq!(log.read(100), (String::new(), 0, false));
        File::create(&log.0).unwrap().set_len(20 << 20).unwrap();
        log.append("log", "error\n");
        assert_eq!(log.read(100).0.trim_matches('\0'), "error\n");
    }

    #[test]
    fn a_line_can_end_in_a_carriage_return() {
        let mut log = Reader::new("return", "old\r");
        log.append("log", "one\rtwo\rth");
        assert_eq!(split_lines(&log.read(100).0), ["one", "two"]);
        log.append("log", "ree\r");
        assert_eq!(split_lines(&log.read(100).0), ["three"]);
        log.append("log", "\nfour\r\n");
        assert_eq!(split_lines(&log.read(100).0), ["four"]);
    }

    #[test]
    fn only_an_archive_with_unread_lines_is_a_gap() {
        let mut log = Reader::new("idle", "old\n");
        let archive = |log: &Reader, extension, size: u32| {
            let file = File::create(log.0.with_extension(extension)).unwrap();
            (&file).write_all(&[&[0x1f, 0x8b][..], &size.to_le_bytes()].concat()).unwrap();
            file.set_modified(UNIX_EPOCH + std::time::Duration::from_micros(log.1.modified + 1)).unwrap();
            fs::write(&log.0, "").unwrap();
        };
        archive(&log, "log.1.gz", 4);
        assert_eq!(log.read(100), (String::new(), 0, false));
        fs::remove_file(log.0.with_extension("log.1.gz")).unwrap();
        archive(&log, "log.1.gz", 0);
        assert_eq!(log.read(100), (String::new(), 0, false));

        log.append("log", "new\n");
        fs::rename(&log.0, log.0.with_extension("log.1")).unwrap();
        log.append("log", "");
        log.1.modified -= 1_000_000;
        assert_eq!(log.read(100), ("new\n".into(), 0, false));
        fs::remove_file(log.0.with_extension("log.1")).unwrap();
        assert_eq!(log.read(100), (String::new(), 0, false));

        log.append("log", "seen\n");
        assert_eq!(log.read(100).0, "seen\n");
        archive(&log, "log.1.gz", 12);
        assert!(log.read(100).2);
    }

    #[test]
    fn a_backlog_and_a_gap_are_reported() {
        let mut log = Reader::new("backlog", "");
        log.append("log", "one\ntwo\noverlong\n");
        assert_eq!(log.read(6), ("one\n".into(), 13, false));
        assert_eq!([log.read(6).0, log.read(6).0, log.read(6).0], ["two\n", "overlo", "ng\n"]);
        fs::write(&log.0, "").unwrap();
        assert_eq!([log.read(6).2, log.read(6).2], [true, false]);
    }
}

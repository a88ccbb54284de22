//! The `raft` directory as the storage code sees it: a flat set of named files.
//!
//! All storage I/O goes through [`Directory`], so fault tests run the production code on a simulated file system.

use std::fs::{self, TryLockError};
use std::io;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use rustix::fs::{Advice, OFlags, fadvise, fstatvfs};
use rustix::io::Errno;

use super::open::{OpenError, WithFileContext};
use super::{DiskHealth, legacy};

/// The block size in bytes. A power cut during a write may destroy the whole block.
pub(super) const BLOCK_BYTES: usize = 4096;

/// An open file. It stays readable after it is removed.
pub(crate) type File = Box<dyn RandomAccessFile>;

/// The operations on an open file.
pub(crate) trait RandomAccessFile: std::fmt::Debug + Send + Sync + 'static {
    fn len(&self) -> io::Result<u64>;
    /// Fills all of `out`, or fails.
    fn read(&self, offset: u64, out: &mut [u8]) -> io::Result<()>;
    fn set_len(&self, len: u64) -> io::Result<()>;
    /// Makes the earlier writes durable.
    fn sync_data(&self) -> io::Result<()>;
    fn write(&self, offset: u64, data: &[u8]) -> io::Result<()>;
}

/// How a file is opened.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum OpenMode {
    Read,
    Write,
    /// Open for writing, bypassing the page cache. Offsets, lengths and memory must be aligned to blocks.
    Direct,
    /// Open for writing, and create or empty the file.
    Create,
}

/// A set of named files. Creating, renaming or removing a file is durable only after [`Directory::sync`].
pub(crate) trait Directory: Send + Sync {
    /// The path of a file, for messages.
    fn path(&self, name: &str) -> PathBuf;
    fn open(&self, name: &str, mode: OpenMode) -> io::Result<File>;
    fn list(&self) -> io::Result<Vec<String>>;
    fn rename(&self, from: &str, to: &str) -> io::Result<()>;
    fn remove(&self, name: &str) -> io::Result<()>;
    fn sync(&self) -> io::Result<()>;

    /// The free space that is available to the files, in bytes.
    fn free_bytes(&self) -> u64 {
        u64::MAX
    }

    /// The health record in which the directory counts its flushes.
    fn health(&self) -> Arc<DiskHealth> {
        Arc::default()
    }

    /// Makes later reads come from the device. After a failed sync, the page cache has data that the device lacks.
    fn drop_cache(&self) {}

    fn has(&self, name: &str) -> io::Result<bool> {
        Ok(self.list()?.iter().any(|found| found == name))
    }

    fn remove_where(&self, matches: &dyn Fn(&str) -> bool) -> io::Result<()> {
        self.list()?.iter().filter(|name| matches(name)).try_for_each(|name| self.remove(name))
    }
}

/// A shared [`Directory`].
pub(crate) type Dir = Arc<dyn Directory>;

/// Returns a view of `dir` that contains only the files whose names start with `prefix`.
pub(super) fn prefixed_directory(dir: &Dir, prefix: &'static str) -> Dir {
    Arc::new(PrefixedDirectory { dir: Arc::clone(dir), prefix })
}

struct PrefixedDirectory {
    dir: Dir,
    prefix: &'static str,
}

impl PrefixedDirectory {
    fn prefixed_name(&self, name: &str) -> String {
        format!("{}{name}", self.prefix)
    }
}

impl Directory for PrefixedDirectory {
    fn path(&self, name: &str) -> PathBuf {
        self.dir.path(&self.prefixed_name(name))
    }

    fn open(&self, name: &str, mode: OpenMode) -> io::Result<File> {
        self.dir.open(&self.prefixed_name(name), mode)
    }

    fn list(&self) -> io::Result<Vec<String>> {
        Ok(self.dir.list()?.iter().filter_map(|name| Some(name.strip_prefix(self.prefix)?.to_owned())).collect())
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        self.dir.rename(&self.prefixed_name(from), &self.prefixed_name(to))
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        self.dir.remove(&self.prefixed_name(name))
    }

    fn sync(&self) -> io::Result<()> {
        self.dir.sync()
    }
}

/// Locks an existing directory against other processes until the result is dropped.
pub(super) fn lock(path: &Path) -> Result<Dir, OpenError> {
    let locked = |file: &Path| {
        // Try to open the file for writing first, because NFS grants an exclusive lock only on a file that is open for
        // writing.
        let handle = fs::File::options().write(true).open(file).or_else(|_| fs::File::open(file));
        let handle = handle.map_err(|source| OpenError::Io { file: file.into(), source })?;
        match handle.try_lock() {
            Ok(()) => Ok(handle),
            Err(TryLockError::WouldBlock) => Err(OpenError::InUse { file: file.into() }),
            Err(TryLockError::Error(source)) => Err(OpenError::Io { file: file.into(), source }),
        }
    };
    let handle = locked(path)?;
    let old = path.join(legacy::LEGACY_DATABASE_FILE_NAME);
    let _legacy_lock = old.try_exists().at(old.clone())?.then(|| locked(&old)).transpose()?;
    Ok(Arc::new(SystemDirectory { path: path.into(), handle, health: Arc::default(), _legacy_lock }))
}

struct SystemDirectory {
    path: PathBuf,
    handle: fs::File,
    health: Arc<DiskHealth>,
    /// The lock on the legacy database file. It is needed because lictor versions before disk format 4 lock their
    /// database file, not the directory.
    _legacy_lock: Option<fs::File>,
}

impl Directory for SystemDirectory {
    fn path(&self, name: &str) -> PathBuf {
        self.path.join(name)
    }

    fn open(&self, name: &str, mode: OpenMode) -> io::Result<File> {
        let open = |flags: OFlags| {
            let mut options = fs::File::options();
            options
                .read(true)
                .write(mode != OpenMode::Read)
                .create(mode == OpenMode::Create)
                .truncate(mode == OpenMode::Create);
            options.custom_flags(i32::try_from(flags.bits()).unwrap_or(0)).open(self.path(name))
        };
        let file = match mode {
            // Fall back to buffered I/O, because not every file system supports direct I/O.
            OpenMode::Direct => open(OFlags::DIRECT).or_else(|_| open(OFlags::empty())),
            OpenMode::Read | OpenMode::Write | OpenMode::Create => open(OFlags::empty()),
        };
        Ok(Box::new(OsFile(file?, self.health())))
    }

    fn list(&self) -> io::Result<Vec<String>> {
        fs::read_dir(&self.path)?.map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned())).collect()
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        fs::rename(self.path(from), self.path(to))
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        fs::remove_file(self.path(name))
    }

    fn sync(&self) -> io::Result<()> {
        self.handle.sync_all().inspect(|()| self.health.record_progress())
    }

    fn health(&self) -> Arc<DiskHealth> {
        Arc::clone(&self.health)
    }

    fn free_bytes(&self) -> u64 {
        // Some FUSE file systems report a size of 0. Treat their free space as unlimited.
        let stats = fstatvfs(&self.handle).ok().filter(|stats| stats.f_blocks > 0);
        stats.map_or(u64::MAX, |stats| stats.f_bavail.saturating_mul(stats.f_frsize))
    }

    fn drop_cache(&self) {
        for file in self.list().unwrap_or_default().iter().filter_map(|name| fs::File::open(self.path(name)).ok()) {
            // Ignore the error, because this call fails only for files that have no page cache.
            let _ = fadvise(&file, 0, None, Advice::DontNeed);
        }
    }
}

#[derive(Debug)]
struct OsFile(fs::File, Arc<DiskHealth>);

impl RandomAccessFile for OsFile {
    fn len(&self) -> io::Result<u64> {
        Ok(self.0.metadata()?.len())
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        self.0.read_exact_at(out, offset).map_err(|error| match Errno::from_io_error(&error) {
            // An unreadable sector, or a checksum failure in the file system.
            Some(Errno::IO | Errno::BADMSG) => damage_error(error.to_string()),
            _ => error,
        })
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.0.set_len(len)
    }

    fn sync_data(&self) -> io::Result<()> {
        let started = tokio::time::Instant::now();
        self.0.sync_data().inspect(|()| self.1.record_flush(started))
    }

    fn write(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        self.1.record_write(data.len());
        self.0.write_all_at(data, offset)
    }
}

/// Creates an error that reports corrupted data.
pub(super) fn damage_error(why: impl Into<String>) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, why.into())
}

/// Whether an error means lost content, as opposed to a condition such as a full disk or missing permissions.
pub(super) fn is_damage_error(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::InvalidData | io::ErrorKind::UnexpectedEof | io::ErrorKind::NotFound)
}

/// Returns `Ok(None)` if `result` is an error that indicates damaged or missing data. Returns other errors unchanged.
pub(super) fn none_if_damaged<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    result.map(Some).or_else(|error| if is_damage_error(&error) { Ok(None) } else { Err(error) })
}

/// Reads exactly `length` bytes.
pub(super) fn read_at(file: &File, offset: u64, length: usize) -> io::Result<Vec<u8>> {
    let mut bytes = vec![0; length];
    file.read(offset, &mut bytes)?;
    Ok(bytes)
}

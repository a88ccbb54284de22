//! Detects file changes with inotify. The watch is on the parent directory, so it also detects the replacement of a
//! file.
//!
//! An idle watch uses no CPU. Remote changes on a network file system are not detected and require a reload.

use std::ffi::{CStr, OsString};
use std::io;
use std::mem::MaybeUninit;
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use rustix::fs::inotify::{self, CreateFlags, WatchFlags};
use tokio::io::unix::AsyncFd;

/// The buffer size for one read of inotify events.
const BUFFER_BYTES: usize = 4096;

/// Watches one file.
pub struct FileWatch {
    /// The inotify descriptor; `None` if the kernel cannot watch the file.
    events: Option<AsyncFd<OwnedFd>>,
    /// The file name; `None` watches the whole directory.
    name: Option<OsString>,
}

/// The symlink that Kubernetes replaces when a volume's files change. Each file in the volume is itself a symlink that
/// resolves through `..data`.
const KUBERNETES_DATA_LINK: &[u8] = b"..data";

impl FileWatch {
    /// Watches the file at `path`. The file need not exist yet, but its directory must.
    ///
    /// # Errors
    /// The directory does not exist or cannot be watched.
    pub fn new(path: &Path) -> io::Result<FileWatch> {
        let name = path
            .file_name()
            .ok_or_else(|| io::Error::other("cannot watch the path because it does not end in a file name"))?
            .to_owned();
        let folder = path.parent().filter(|folder| !folder.as_os_str().is_empty()).unwrap_or(Path::new("."));
        FileWatch::with_name_filter(folder, Some(name))
    }

    /// Watches all files in a directory.
    ///
    /// # Errors
    /// The directory does not exist or cannot be watched.
    pub fn for_directory(folder: &Path) -> io::Result<FileWatch> {
        FileWatch::with_name_filter(folder, None)
    }

    fn with_name_filter(folder: &Path, name: Option<OsString>) -> io::Result<FileWatch> {
        let events = inotify::init(CreateFlags::CLOEXEC | CreateFlags::NONBLOCK)?;
        let wanted = WatchFlags::CLOSE_WRITE | WatchFlags::MOVED_TO | WatchFlags::DELETE | WatchFlags::MOVED_FROM;
        inotify::add_watch(&events, folder, wanted)?;
        #[expect(
            deprecated,
            reason = "an owned descriptor stays open while it is registered; what takes its place is unsafe"
        )]
        let events = AsyncFd::new(events)?;
        Ok(FileWatch { events: Some(events), name })
    }

    /// A watch that never reports a change.
    pub fn never() -> FileWatch {
        FileWatch { events: None, name: None }
    }

    /// Waits until the file has been written, replaced or removed since the last call.
    ///
    /// # Errors
    /// Reading the inotify events failed.
    pub async fn changed(&self) -> io::Result<()> {
        let Some(events) = &self.events else { return std::future::pending().await };
        loop {
            let mut ready = events.readable().await?;
            if let Ok(ours) = ready.try_io(|events| self.read_events_and_detect_change(events.get_ref())) {
                match ours? {
                    true => return Ok(()),
                    false => continue,
                }
            }
        }
    }

    /// Reads the pending events, and returns whether any concerns the watched file.
    fn read_events_and_detect_change(&self, events: &OwnedFd) -> io::Result<bool> {
        let mut buffer = [MaybeUninit::uninit(); BUFFER_BYTES];
        let mut reader = inotify::Reader::new(events, &mut buffer);
        let mut ours = false;
        loop {
            let event = reader.next()?;
            let changed = event.file_name().map(CStr::to_bytes).unwrap_or_default();
            ours |= self.name.as_ref().is_none_or(|name| changed == name.as_bytes() || changed == KUBERNETES_DATA_LINK);
            if reader.is_buffer_empty() {
                return Ok(ours);
            }
        }
    }
}

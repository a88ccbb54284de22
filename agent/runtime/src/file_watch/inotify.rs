//! The one inotify instance of this process. Linux allows a user only 128, which all of the user's programs share.

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::io;
use std::mem::MaybeUninit;
use std::ops::RangeInclusive;
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::thread;

use parking_lot::Mutex;
use rustix::fs::inotify::{self, CreateFlags, Event, ReadFlags, WatchFlags};
use rustix::io::Errno;
use tokio::sync::watch;

const BUFFER_BYTES: usize = 4096;
const STACK_BYTES: usize = 128 << 10;

/// The kernel's number for a watched inode, and the number of a registration.
type Key = (i32, u64);

static REGISTRY: Mutex<Registry> = Mutex::new(Registry { instance: None, listeners: BTreeMap::new(), next_id: 0 });

struct Registry {
    /// Created on first use.
    instance: Option<Arc<OwnedFd>>,
    listeners: BTreeMap<Key, Listener>,
    next_id: u64,
}

struct Listener {
    path: PathBuf,
    interest: Interest,
    has_changed: watch::Sender<bool>,
}

/// What counts as a change of a watched inode, besides its being moved or deleted.
#[derive(Clone)]
pub(super) enum Interest {
    /// Nothing else.
    Directory,
    /// A finished write.
    File,
    /// A change of the directory's entry with this name.
    Entry(OsString),
    /// A change of any entry of the directory.
    AllEntries,
}

impl Interest {
    fn flags(&self) -> WatchFlags {
        let own = WatchFlags::MASK_ADD | WatchFlags::MOVE_SELF | WatchFlags::DELETE_SELF;
        match self {
            Interest::Directory => own,
            Interest::File => own | WatchFlags::CLOSE_WRITE,
            Interest::Entry(_) | Interest::AllEntries => {
                own | WatchFlags::CLOSE_WRITE | WatchFlags::CREATE | WatchFlags::DELETE | WatchFlags::MOVE
            }
        }
    }
}

impl Listener {
    fn is_affected_by(&self, event: &Event<'_>) -> bool {
        let Some(name) = event.file_name().map(|name| OsStr::from_bytes(name.to_bytes())) else { return true };
        let is_watched = match &self.interest {
            Interest::Directory | Interest::File => false,
            Interest::Entry(watched) => watched == name,
            Interest::AllEntries => true,
        };
        // A new file is still empty, and is reported when it is closed.
        is_watched && (event.events() != ReadFlags::CREATE || self.path.join(name).is_symlink())
    }
}

/// Keeps an inode watched until it is dropped.
pub(super) struct Registration(Key);

impl Registration {
    /// Blocks while the kernel resolves `path`.
    pub fn new(path: &Path, interest: Interest, has_changed: watch::Sender<bool>) -> io::Result<Registration> {
        let instance = REGISTRY.lock().instance()?;
        // The path may hang, so the registry is not locked meanwhile.
        let add_watch = || inotify::add_watch(&*instance, path, interest.flags());
        let inode = add_watch()?;
        let listener = Listener { path: path.to_owned(), interest: interest.clone(), has_changed: has_changed.clone() };
        let registration = REGISTRY.lock().insert(inode, listener);
        // The last other registration of the inode may have been dropped in between, and the kernel's watch with it.
        if add_watch()? != inode {
            return Registration::new(path, interest, has_changed);
        }
        Ok(registration)
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
        let (inode, _) = self.0;
        let mut registry = REGISTRY.lock();
        registry.listeners.remove(&self.0);
        if let Some(instance) = &registry.instance
            && registry.listeners.range(keys_of(inode)).next().is_none()
        {
            // The kernel has already removed the watch of a deleted file.
            let _ = inotify::remove_watch(instance, inode);
        }
    }
}

impl Registry {
    fn instance(&mut self) -> io::Result<Arc<OwnedFd>> {
        if let Some(instance) = &self.instance {
            return Ok(Arc::clone(instance));
        }
        let instance = Arc::new(inotify::init(CreateFlags::CLOEXEC)?);
        let events = Arc::clone(&instance);
        let builder = thread::Builder::new().name("file-watch".to_owned()).stack_size(STACK_BYTES);
        builder.spawn(move || deliver_events(&events))?;
        Ok(Arc::clone(self.instance.insert(instance)))
    }

    fn insert(&mut self, inode: i32, listener: Listener) -> Registration {
        self.next_id += 1;
        self.listeners.insert((inode, self.next_id), listener);
        Registration((inode, self.next_id))
    }
}

fn keys_of(inode: i32) -> RangeInclusive<Key> {
    (inode, 0)..=(inode, u64::MAX)
}

fn deliver_events(instance: &OwnedFd) {
    let mut buffer = [MaybeUninit::uninit(); BUFFER_BYTES];
    let mut reader = inotify::Reader::new(instance, &mut buffer);
    loop {
        let event = match reader.next() {
            Ok(event) => event,
            Err(Errno::INTR) => continue,
            Err(error) => return tracing::error!(%error, "changes of files are no longer detected"),
        };
        let keys = match event.events().contains(ReadFlags::QUEUE_OVERFLOW) {
            true => (0, 0)..=(i32::MAX, u64::MAX),
            false => keys_of(event.wd()),
        };
        for (_, listener) in REGISTRY.lock().listeners.range(keys) {
            if listener.is_affected_by(&event) {
                listener.has_changed.send_replace(true);
            }
        }
    }
}

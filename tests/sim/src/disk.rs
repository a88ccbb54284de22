//! A simulated disk with delayed flushes and crashes.
//!
//! Writes are visible immediately and become durable after a seeded delay, in order and in batches, as with the real
//! log thread. A crash keeps a random prefix of the unflushed writes. It never loses an acknowledged write, unless the
//! test enabled early acknowledgments. During an [`Outage`], writes are held back, as on the real disk.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use agent_cluster::last_known::SavedResultFiles;
use agent_daemon::agent::disks::Disks;
use agent_raft::disk::memory::DiskContents;
use agent_raft::disk::open::OpenError;
use agent_raft::disk::{
    BoxFuture, Bytes, Disk, DiskHealth, DiskState, Op, StoredSnapshot, WriteCompletion, disk_closed_error,
};
use tokio::sync::Notify;

use crate::environment::SimRandom;

/// The range of a disk's flush latency.
#[derive(Clone, Copy, Debug)]
pub struct FlushLatency {
    /// The shortest flush, in microseconds.
    pub flush_us_min: u64,
    /// The longest flush, in microseconds.
    pub flush_us_max: u64,
}

impl FlushLatency {
    /// A solid-state disk.
    pub const FAST: FlushLatency = FlushLatency { flush_us_min: 200, flush_us_max: 4_000 };
    /// The flush latency of a worn memory card.
    pub const SLOW: FlushLatency = FlushLatency { flush_us_min: 10_000, flush_us_max: 100_000 };
}

/// The reason that a disk accepts no writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outage {
    /// Another program has taken all space.
    Full,
    /// The file system was remounted read-only.
    ReadOnly,
}

/// One server's storage: the data that survives crashes, and the currently open disk. Cheap to clone.
#[derive(Clone)]
pub struct SimDisks {
    random: SimRandom,
    inner: Arc<Mutex<Inner>>,
}

struct Inner {
    durable: DiskContents,
    speed: FlushLatency,
    /// Whether writes are acknowledged before they are flushed. The durability check must detect this injected bug.
    lies: bool,
    /// Whether flushes neither complete nor fail.
    hangs: bool,
    outage: Option<Outage>,
    open: Option<Arc<SimDisk>>,
    /// The files in which proxies and DNS cache their last known data, by file name.
    files: BTreeMap<String, Vec<u8>>,
    /// Whether changes to `files` are acknowledged but never flushed, which is an injected bug.
    drops_file_changes: bool,
}

impl SimDisks {
    /// Creates an empty disk.
    pub fn new(random: SimRandom) -> Self {
        let inner = Inner {
            durable: DiskContents::default(),
            speed: FlushLatency::FAST,
            lies: false,
            hangs: false,
            outage: None,
            open: None,
            files: BTreeMap::new(),
            drops_file_changes: false,
        };
        SimDisks { random, inner: Arc::new(Mutex::new(inner)) }
    }

    /// Replaces this disk's contents with a copy of the data on `original`: its flushed writes and its cache files.
    pub fn copy_from(&self, original: &SimDisks) {
        let durable = original.inner().durable.clone();
        self.inner().durable = durable;
        let files = original.inner().files.clone();
        self.inner().files = files;
    }

    /// Changes how long flushes take from now on.
    pub fn set_flush_latency(&self, speed: FlushLatency) {
        self.inner().speed = speed;
    }

    /// Starts or ends an outage. The server notices the change at its next flush or refresh.
    pub fn set_outage(&self, outage: Option<Outage>) {
        self.inner().outage = outage;
    }

    /// Makes flushes hang without an error, or lets them continue.
    pub fn set_hanging(&self, hangs: bool) {
        let mut inner = self.inner();
        inner.hangs = hangs;
        inner.open.iter().for_each(|disk| disk.filled.notify_one());
    }

    /// Makes the disk acknowledge writes before it flushes them.
    pub fn acknowledge_writes_before_flush(&self) {
        self.inner().lies = true;
    }

    /// Injects a bug into the files in which proxies and DNS cache their last known data. From now on, changes to those
    /// files are acknowledged but never stored.
    pub fn discard_writes_to_cache_files(&self) {
        self.inner().drops_file_changes = true;
    }

    /// Removes the files in which proxies and DNS cache their last known data.
    pub fn erase_files(&self) {
        self.inner().files.clear();
    }

    /// Waits as long as a flush takes, and then replaces or removes a file. A crash during the wait leaves the file
    /// unchanged.
    async fn change_file(&self, name: String, content: Option<Vec<u8>>) -> io::Result<()> {
        tokio::time::sleep(self.flush_time()).await;
        let mut inner = self.inner();
        match (inner.outage, content) {
            (Some(Outage::ReadOnly), _) => return Err(io::ErrorKind::ReadOnlyFilesystem.into()),
            (Some(Outage::Full), Some(_)) => return Err(io::ErrorKind::StorageFull.into()),
            _ if inner.drops_file_changes => {}
            (_, Some(content)) => drop(inner.files.insert(name, content)),
            (_, None) => drop(inner.files.remove(&name)),
        }
        Ok(())
    }

    /// Simulates a power failure: keeps a random prefix of the unflushed writes, and fails all later operations.
    pub fn crash(&self) {
        let Some(disk) = self.inner().open.take() else { return };
        let lost = {
            let mut queue = disk.queue();
            queue.dead = true;
            std::mem::take(&mut queue.waiting)
        };
        let kept = usize::try_from(self.random.below(lost.len() as u64 + 1)).expect("no more than there are");
        let mut inner = self.inner();
        lost.iter().take(kept).for_each(|(op, _)| inner.durable.apply(op.clone()));
        drop(inner);
        // Drop the pending writes, so that their callers get an error.
        drop(lost);
        disk.filled.notify_one();
    }

    fn inner(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn flush_time(&self) -> Duration {
        let inner = self.inner();
        // With the injected bug of early acknowledgments, also flush slowly, so that a crash is more likely to lose
        // acknowledged writes.
        let FlushLatency { flush_us_min, flush_us_max } = if inner.lies { FlushLatency::SLOW } else { inner.speed };
        drop(inner);
        Duration::from_micros(flush_us_min + self.random.below(flush_us_max - flush_us_min + 1))
    }
}

impl Disks for SimDisks {
    fn open<'a>(&'a self, _: Option<&'a Path>) -> BoxFuture<'a, Result<Arc<dyn Disk>, OpenError>> {
        Box::pin(async {
            let live = self.inner().durable.clone();
            let queue = WriteQueue { live, waiting: VecDeque::new(), dead: false };
            let queue = Mutex::new(queue);
            let filled = Notify::new();
            let health = Arc::default();
            let disk = Arc::new(SimDisk { disks: self.clone(), queue, filled, health });
            disk.probe_writable();
            self.inner().open = Some(disk.clone());
            tokio::spawn(disk.clone().flush());
            Ok(disk as Arc<dyn Disk>)
        })
    }

    fn last_known_files(&self, _: &Path) -> Arc<dyn SavedResultFiles> {
        Arc::new(self.clone())
    }
}

impl SavedResultFiles for SimDisks {
    fn list(&self) -> BoxFuture<'_, io::Result<Vec<String>>> {
        Box::pin(std::future::ready(Ok(self.inner().files.keys().cloned().collect())))
    }

    fn read(&self, name: &str) -> BoxFuture<'_, io::Result<Vec<u8>>> {
        Box::pin(std::future::ready(self.inner().files.get(name).cloned().ok_or(io::ErrorKind::NotFound.into())))
    }

    fn replace(&self, name: &str, bytes: Vec<u8>) -> BoxFuture<'_, io::Result<()>> {
        Box::pin(self.change_file(name.to_owned(), Some(bytes)))
    }

    fn remove(&self, name: &str) -> BoxFuture<'_, io::Result<()>> {
        Box::pin(self.change_file(name.to_owned(), None))
    }
}

/// An open disk, valid until the next crash.
struct SimDisk {
    disks: SimDisks,
    queue: Mutex<WriteQueue>,
    filled: Notify,
    health: Arc<DiskHealth>,
}

struct WriteQueue {
    /// The records visible to reads.
    live: DiskContents,
    waiting: VecDeque<(Op, WriteCompletion)>,
    dead: bool,
}

impl SimDisk {
    fn queue(&self) -> MutexGuard<'_, WriteQueue> {
        self.queue.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Flushes pending writes in batches until the disk crashes or closes.
    async fn flush(self: Arc<Self>) {
        loop {
            let (group, has_vote) = {
                let queue = self.queue();
                if queue.dead {
                    return;
                }
                (queue.waiting.len(), queue.waiting.iter().any(|(op, _)| matches!(op, Op::Vote(_))))
            };
            if group == 0 || self.health.has_write_error() || self.disks.inner().hangs {
                self.filled.notified().await;
                continue;
            }
            // A vote goes to both copies of the manifest.
            tokio::time::sleep(self.disks.flush_time() * (1 + u32::from(has_vote))).await;
            self.complete_flush(group);
        }
    }

    fn refresh_outage_state(&self) -> Option<Outage> {
        let outage = self.disks.inner().outage;
        self.health.set_free_bytes(if outage == Some(Outage::Full) { 0 } else { u64::MAX });
        outage
    }

    /// Returns whether the disk accepts writes. During an outage, also records a fault in the disk's health.
    fn probe_writable(&self) -> bool {
        if let (Some(outage), None) = (self.refresh_outage_state(), self.health.fault()) {
            self.health.set_fault(Some(format!("the simulated disk is {outage:?}")));
        }
        !self.health.has_write_error()
    }

    fn complete_flush(&self, group: usize) {
        if !self.probe_writable() {
            return;
        }
        let group: Vec<_> = {
            let mut queue = self.queue();
            let group = group.min(queue.waiting.len());
            queue.waiting.drain(..group).collect()
        };
        let mut inner = self.disks.inner();
        group.iter().for_each(|(op, _)| inner.durable.apply(op.clone()));
        drop(inner);
        group.into_iter().for_each(|(_, done)| done.complete(Ok(())));
    }

    fn read<T>(&self, what: impl FnOnce(&DiskContents) -> T) -> io::Result<T> {
        let queue = self.queue();
        if queue.dead { Err(disk_closed_error()) } else { Ok(what(&queue.live)) }
    }
}

impl Disk for SimDisk {
    fn load(&self) -> BoxFuture<'_, io::Result<DiskState>> {
        Box::pin(async { self.read(DiskContents::load) })
    }

    fn submit(&self, op: Op, done: WriteCompletion) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            if matches!(op, Op::SnapshotChunk { .. } | Op::Snapshot { .. }) && !self.probe_writable() {
                return done.complete(Err(io::ErrorKind::StorageFull.into()));
            }
            // Acknowledge `Op::Format` without doing anything, because the simulated disk has no storage format.
            if matches!(op, Op::Format(_)) {
                return done.complete(Ok(()));
            }
            let lies = self.disks.inner().lies;
            let mut queue = self.queue();
            if queue.dead {
                drop(queue);
                return drop(done);
            }
            queue.live.apply(op.clone());
            let (early, late) =
                if lies { (done, WriteCompletion::ignore_result()) } else { (WriteCompletion::ignore_result(), done) };
            queue.waiting.push_back((op, late));
            drop(queue);
            early.complete(Ok(()));
            self.filled.notify_one();
        })
    }

    fn read(&self, from: u64, to: u64, bytes_max: usize) -> BoxFuture<'_, io::Result<Vec<Bytes>>> {
        Box::pin(async move { self.read(|records| records.read(from, to, bytes_max)) })
    }

    fn read_snapshot(&self) -> BoxFuture<'_, io::Result<Option<StoredSnapshot>>> {
        Box::pin(async { self.read(DiskContents::read_snapshot) })
    }

    fn health(&self) -> Arc<DiskHealth> {
        Arc::clone(&self.health)
    }

    fn refresh(&self) -> BoxFuture<'_, ()> {
        Box::pin(async {
            if self.refresh_outage_state().is_none() && self.health.has_write_error() {
                self.health.set_fault(None);
                self.filled.notify_one();
            }
        })
    }

    fn close(&self) -> BoxFuture<'_, ()> {
        Box::pin(async {
            let group = self.queue().waiting.len();
            self.complete_flush(group);
            let held_back = {
                let mut queue = self.queue();
                queue.dead = true;
                std::mem::take(&mut queue.waiting)
            };
            drop(held_back);
            self.filled.notify_one();
        })
    }
}

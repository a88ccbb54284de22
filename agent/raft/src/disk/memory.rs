//! In-memory storage, for `-dev` and as the contents of a simulated disk.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};

use super::{BoxFuture, Bytes, Disk, DiskState, LogRecoveryState, Op, StoredSnapshot, WriteCompletion};

/// The contents of a disk, as plain maps.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DiskContents {
    log: BTreeMap<u64, Bytes>,
    vote: Option<Bytes>,
    committed: Option<Bytes>,
    purged: Option<Bytes>,
    chunks: BTreeMap<(u64, u32), Bytes>,
    snapshot: Option<(u64, Bytes)>,
    standing: LogRecoveryState,
}

impl DiskContents {
    /// Applies `op`.
    pub fn apply(&mut self, op: Op) {
        match op {
            Op::Append(entries) => self.log.extend(entries),
            Op::Truncate { from } => drop(self.log.split_off(&from)),
            Op::Purge { up_to, record } => {
                self.log = self.log.split_off(&(up_to + 1));
                self.purged = Some(record);
            }
            Op::Sync | Op::Format(_) => {}
            Op::RecoveryState(standing) => self.standing = standing,
            Op::Vote(record) => self.vote = Some(record),
            Op::Committed(record) => self.committed = Some(record),
            Op::SnapshotChunk { id, number, bytes } => drop(self.chunks.insert((id, number), bytes)),
            Op::Snapshot { id, record } => {
                self.chunks.retain(|(of, _), _| *of == id);
                self.snapshot = Some((id, record));
            }
        }
    }

    /// Returns the vote and the other stored metadata. Use `read` for the log entries.
    pub fn load(&self) -> DiskState {
        DiskState {
            recovery_state: self.standing,
            vote: self.vote.clone(),
            committed: self.committed.clone(),
            purged: self.purged.clone(),
            last: self.log.last_key_value().map(|(_, bytes)| bytes.clone()),
            log_bytes: self.log.values().map(|bytes| bytes.len() as u64).sum(),
            snapshot: self.snapshot.as_ref().map(|(_, record)| record.clone()),
        }
    }

    /// Reads the entries in `from..to`, up to `bytes_max`, as [`Disk::read`] specifies.
    pub fn read(&self, from: u64, to: u64, bytes_max: usize) -> Vec<Bytes> {
        let mut room = bytes_max;
        let entries = self.log.range(from..to.max(from)).map(|(_, bytes)| bytes.clone()).enumerate();
        entries
            .take_while(|(place, bytes)| {
                let fits = *place == 0 || bytes.len() <= room;
                room = room.saturating_sub(bytes.len());
                fits
            })
            .map(|(_, bytes)| bytes)
            .collect()
    }

    /// Returns the current snapshot, as [`Disk::read_snapshot`] specifies.
    pub fn read_snapshot(&self) -> Option<StoredSnapshot> {
        let (id, record) = self.snapshot.as_ref()?;
        let mut data = Vec::new();
        self.chunks.range((*id, 0)..=(*id, u32::MAX)).for_each(|(_, chunk)| data.extend_from_slice(chunk));
        Some(StoredSnapshot { record: record.clone(), data: Arc::new(data) })
    }
}

/// A disk that stores everything in memory.
#[derive(Debug, Default)]
pub struct MemoryDisk(Mutex<DiskContents>);

impl MemoryDisk {
    /// Creates an empty disk.
    pub fn new() -> Self {
        Self::default()
    }

    fn records(&self) -> MutexGuard<'_, DiskContents> {
        self.0.lock()
    }
}

impl Disk for MemoryDisk {
    fn load(&self) -> BoxFuture<'_, io::Result<DiskState>> {
        let loaded = self.records().load();
        Box::pin(async move { Ok(loaded) })
    }

    fn submit(&self, op: Op, done: WriteCompletion) -> BoxFuture<'_, ()> {
        self.records().apply(op);
        done.complete(Ok(()));
        Box::pin(async {})
    }

    fn read(&self, from: u64, to: u64, bytes_max: usize) -> BoxFuture<'_, io::Result<Vec<Bytes>>> {
        let entries = self.records().read(from, to, bytes_max);
        Box::pin(async move { Ok(entries) })
    }

    fn read_snapshot(&self) -> BoxFuture<'_, io::Result<Option<StoredSnapshot>>> {
        let snapshot = self.records().read_snapshot();
        Box::pin(async move { Ok(snapshot) })
    }

    fn close(&self) -> BoxFuture<'_, ()> {
        Box::pin(async {})
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(index: u64) -> (u64, Bytes) {
        (index, Bytes::from([index as u8; 10]))
    }

    #[test]
    fn a_read_returns_one_entry_if_the_first_entry_exceeds_the_byte_limit() {
        let mut records = DiskContents::default();
        records.apply(Op::Append((1..=5).map(entry).collect()));

        assert_eq!(records.read(1, 6, 25).len(), 2);
        assert_eq!(records.read(3, 6, 1).len(), 1);
        assert_eq!(records.read(6, 9, 100).len(), 0);
    }

    #[test]
    fn a_new_snapshot_replaces_the_old_snapshot() {
        let mut records = DiskContents::default();
        let chunk = |id, number, text: &[u8]| Op::SnapshotChunk { id, number, bytes: text.into() };
        records.apply(chunk(3, 0, b"old"));
        records.apply(Op::Snapshot { id: 3, record: b"3".as_slice().into() });
        records.apply(chunk(9, 0, b"ne"));
        assert_eq!(records.read_snapshot().unwrap().data.chunk_at(0).unwrap(), b"old");
        records.apply(chunk(9, 1, b"w"));

        records.apply(Op::Snapshot { id: 9, record: b"9".as_slice().into() });

        assert_eq!(records.read_snapshot().unwrap().data.chunk_at(0).unwrap(), b"new");
        assert_eq!(records.chunks.len(), 2);
    }
}

//! openraft's log store: an in-memory cache of recent entries (the ring) over a [`Disk`].
//!
//! Caches the log's bounds, the last saved vote and the newest entries, so that appending, applying and replicating
//! never wait for a read. Older entries are read from the disk. Also tracks log growth since the last snapshot, to
//! signal when the next snapshot is due.

use std::collections::VecDeque;
use std::fmt::Debug;
use std::io;
use std::ops::{Bound, RangeBounds};
use std::sync::{Arc, Weak};
use std::time::Duration;

use agent_core::state::Proposal;
use futures_util::{Stream, TryStreamExt, stream};
use openraft::storage::{IOFlushed, RaftLogStorage};
use openraft::{LogState, OptionalSend, RaftLogReader};
use parking_lot::{Mutex, MutexGuard};

use crate::compaction::CompactionMeter;
use crate::disk::{Disk, LogRecoveryState, Op, WriteCompletion, write_durably};
use crate::patience::VoteWrites;
use crate::record::{decode_entry, decode_log_id, decode_vote, encode_entry, encode_log_id, encode_vote};
use crate::runtime::spawn;
use crate::trace;
use crate::types::{Entry, LogId, Membership, Payload, TypeConfig, Vote};

/// The memory limit for `Log::ring`, the cache of recent entries, in bytes. The newest entry is always kept.
const ENTRY_CACHE_BYTES_MAX: usize = 1 << 20;

/// The memory overhead per entry. Small entries use several times their encoded size.
const ENTRY_OVERHEAD_BYTES: usize = size_of::<(Entry, usize)>() + size_of::<Proposal>() + 64;

/// The maximum encoded size of the entries in one replication message. The first entry is always included.
const MESSAGE_BYTES_MAX: usize = 1 << 20;

/// How long the commit index must stay unchanged before it is stored in a separate write. Normally, the commit index is
/// stored together with the next write.
const COMMIT_SYNC_DELAY: Duration = Duration::from_secs(1);

/// A summary of the entries that are in the log but not applied.
#[derive(Default)]
pub(crate) struct UnappliedEntriesSummary {
    /// The newest membership among the unapplied entries.
    pub(crate) membership: Option<Membership>,
    /// Whether any unapplied entry changes the state.
    pub(crate) has_writes: bool,
}

/// The log of one server. Clones share the log.
#[derive(Clone)]
pub struct LogStore {
    disk: Arc<dyn Disk>,
    log: Arc<Mutex<Log>>,
    meter: Arc<CompactionMeter>,
    /// The `LogRecoveryState` that was on disk when the log was loaded.
    pub(crate) initial_recovery_state: LogRecoveryState,
}

struct Log {
    /// The newest entries, each with its encoded size. The entries are consecutive and end with the last entry of the
    /// log.
    ring: VecDeque<(Entry, usize)>,
    ring_bytes: usize,
    /// The index of the ring's first entry, or of the next entry if the ring is empty.
    ring_start: u64,
    last: Option<LogId>,
    purged: Option<LogId>,
    vote: Option<Vote>,
    vote_writes: VoteWrites,
    committed: Option<LogId>,
    /// Whether [`flush_commit_index_when_idle`] is running.
    is_sync_scheduled: bool,
}

impl LogStore {
    /// Loads the log from `disk`.
    ///
    /// # Errors
    /// The disk failed or contains invalid data.
    pub async fn load(disk: Arc<dyn Disk>, meter: Arc<CompactionMeter>) -> io::Result<Self> {
        let loaded = disk.load().await?;
        let purged = loaded.purged.as_deref().map(|record| decode_log_id("purged log id", record)).transpose()?;
        let last = loaded.last.as_deref().map(|entry| decode_entry(entry).map(|entry| entry.log_id)).transpose()?;
        let last = last.or(purged);
        let log = Log {
            ring: VecDeque::new(),
            ring_bytes: 0,
            ring_start: next_index(last),
            last,
            is_sync_scheduled: false,
            vote_writes: VoteWrites::default(),
            purged,
            vote: loaded.vote.as_deref().map(decode_vote).transpose()?,
            committed: loaded.committed.as_deref().map(|id| decode_log_id("committed log id", id)).transpose()?,
        };
        meter.record_initial_log_size(loaded.log_bytes);
        Ok(LogStore { disk, log: Arc::new(Mutex::new(log)), meter, initial_recovery_state: loaded.recovery_state })
    }

    fn log(&self) -> MutexGuard<'_, Log> {
        self.log.lock()
    }

    /// Whether this server has ever voted.
    pub(crate) fn has_vote(&self) -> bool {
        self.log().vote.is_some()
    }

    pub(crate) fn vote_writes(&self) -> VoteWrites {
        self.log().vote_writes
    }

    pub(crate) fn newest_log_id(&self) -> Option<LogId> {
        self.log().last
    }

    /// Treats every entry as committed. This is safe if the server is the only member of its cluster. Such a server
    /// would commit all its entries anyway, as soon as its disk is writable.
    pub(crate) fn assume_all_entries_committed(&self) {
        let mut log = self.log();
        log.committed = log.last;
    }

    /// Reads the entries after `applied`. Returns the newest membership among them, and whether any of them changes the
    /// state.
    ///
    /// # Errors
    /// The disk failed or contains invalid data.
    pub(crate) async fn summarize_unapplied(&self, applied: Option<LogId>) -> io::Result<UnappliedEntriesSummary> {
        let mut from = next_index(applied);
        let mut tail = UnappliedEntriesSummary::default();
        loop {
            // Read in batches to bound memory use. The whole log may need more memory than the state does.
            let entries = self.entries(from, u64::MAX, MESSAGE_BYTES_MAX).await?;
            let Some(last) = entries.last() else { return Ok(tail) };
            from = last.log_id.index + 1;
            for entry in entries {
                match entry.payload {
                    Payload::Membership(membership) => tail.membership = Some(membership),
                    Payload::Normal(_) => tail.has_writes = true,
                    Payload::Blank => {}
                }
            }
        }
    }

    /// Returns the available entries in `from..to`, up to `bytes_max`.
    async fn entries(&self, mut from: u64, to: u64, bytes_max: usize) -> io::Result<Vec<Entry>> {
        let mut entries = Vec::new();
        let mut room = bytes_max;
        loop {
            let older_end = {
                let log = self.log();
                from = from.max(next_index(log.purged));
                if from >= to.min(next_index(log.last)) {
                    return Ok(entries);
                }
                if from >= log.ring_start {
                    log.copy_cached_entries(from, to, room, &mut entries);
                    return Ok(entries);
                }
                to.min(log.ring_start)
            };
            let older = self.disk.read(from, older_end, room).await?;
            from = older_end;
            for bytes in older {
                room = room.saturating_sub(bytes.len());
                let entry = decode_entry(&bytes)?;
                from = entry.log_id.index + 1;
                entries.push(entry);
            }
            if from < older_end && bytes_max < usize::MAX {
                return Ok(entries);
            }
        }
    }
}

impl Log {
    fn is_in_log_range(&self, index: u64) -> bool {
        (next_index(self.purged)..next_index(self.last)).contains(&index)
    }

    fn copy_cached_entries(&self, from: u64, to: u64, mut room: usize, entries: &mut Vec<Entry>) {
        let skip = usize::try_from(from - self.ring_start).unwrap_or(usize::MAX);
        for (entry, size) in self.ring.iter().skip(skip) {
            if entry.log_id.index >= to || (!entries.is_empty() && *size > room) {
                break;
            }
            room = room.saturating_sub(*size);
            entries.push(entry.clone());
        }
    }

    fn push(&mut self, entry: Entry, size: usize) {
        if self.ring.is_empty() {
            self.ring_start = entry.log_id.index;
        }
        self.last = Some(entry.log_id);
        self.ring.push_back((entry, size));
        self.ring_bytes += size + ENTRY_OVERHEAD_BYTES;
        while self.ring_bytes > ENTRY_CACHE_BYTES_MAX && self.ring.len() > 1 {
            self.evict_oldest();
        }
    }

    fn evict_oldest(&mut self) {
        if let Some((_, size)) = self.ring.pop_front() {
            self.ring_bytes -= size + ENTRY_OVERHEAD_BYTES;
            self.ring_start += 1;
        }
    }

    /// Truncates the log after `last`. Returns the first removed index, if any.
    fn truncate(&mut self, last: Option<LogId>) -> Option<u64> {
        let from = next_index(last);
        if from >= next_index(self.last) {
            return None;
        }
        while self.ring.back().is_some_and(|(entry, _)| entry.log_id.index >= from) {
            self.ring_bytes -= self.ring.pop_back().map_or(0, |(_, size)| size + ENTRY_OVERHEAD_BYTES);
        }
        self.ring_start = self.ring_start.min(from);
        self.last = last.or(self.purged);
        Some(from)
    }

    fn purge(&mut self, up_to: LogId) {
        while self.ring.front().is_some_and(|(entry, _)| entry.log_id.index <= up_to.index) {
            self.evict_oldest();
        }
        self.purged = Some(up_to);
        if next_index(self.last) <= up_to.index {
            self.last = Some(up_to);
        }
        self.ring_start = self.ring_start.max(up_to.index + 1);
    }
}

/// Writes the commit index to disk once it has stopped changing, that is, when no more writes are arriving.
///
/// This also helps to detect damage. Recovery cannot tell whether an unreadable record at the very end of the journal
/// was damaged, or was interrupted by a power cut. The commit index adds a record after the newest log entry. That
/// entry is then no longer at the end, so recovery can recognize damage to it.
async fn flush_commit_index_when_idle(log: Weak<Mutex<Log>>, disk: Weak<dyn Disk>, mut seen: Option<LogId>) {
    loop {
        tokio::time::sleep(COMMIT_SYNC_DELAY).await;
        let Some(log) = log.upgrade() else { return };
        let mut log = log.lock();
        if std::mem::replace(&mut seen, log.committed) == log.committed {
            log.is_sync_scheduled = false;
            break;
        }
    }
    if let Some(disk) = disk.upgrade() {
        disk.submit(Op::Sync, WriteCompletion::ignore_result()).await;
    }
}

fn next_index(id: Option<LogId>) -> u64 {
    id.map_or(0, |id| id.index + 1)
}

/// Converts a range to the bounds of `from..to`.
fn half_open_bounds(range: &impl RangeBounds<u64>) -> (u64, u64) {
    let from = match range.start_bound() {
        Bound::Included(from) => *from,
        Bound::Excluded(before) => before.saturating_add(1),
        Bound::Unbounded => 0,
    };
    let to = match range.end_bound() {
        Bound::Included(last) => last.saturating_add(1),
        Bound::Excluded(to) => *to,
        Bound::Unbounded => u64::MAX,
    };
    (from, to)
}

impl RaftLogReader<TypeConfig> for LogStore {
    async fn try_get_log_entries<RB>(&mut self, range: RB) -> Result<Vec<Entry>, io::Error>
    where
        RB: RangeBounds<u64> + Clone + Debug + OptionalSend,
    {
        let (from, to) = half_open_bounds(&range);
        self.entries(from, to, usize::MAX).await
    }

    /// Streams entries in batches, because the entries to apply may not fit in memory. A batch has the same size limit
    /// as a replication message.
    async fn entries_stream<RB>(&mut self, range: RB) -> impl Stream<Item = io::Result<Entry>> + OptionalSend
    where
        RB: RangeBounds<u64> + Clone + Debug + OptionalSend,
    {
        let (from, to) = half_open_bounds(&range);
        let log = &*self;
        let batches = stream::try_unfold(from, move |from| async move {
            if from >= to {
                return Ok(None);
            }
            let entries = log.entries(from, to, MESSAGE_BYTES_MAX).await?;
            // Check for missing entries. If a database page is damaged while the server runs, entries can disappear
            // even though every returned entry is intact.
            let has_gap = entries.iter().zip(from..).any(|(entry, index)| entry.log_id.index != index);
            if (has_gap || entries.is_empty()) && log.log().is_in_log_range(from) {
                return Err(io::Error::new(
                    io::ErrorKind::InvalidData,
                    format!("log entries starting at index {from} are missing"),
                ));
            }
            let next = entries.last().map(|last| last.log_id.index + 1);
            Ok(next.map(|next| (stream::iter(entries.into_iter().map(Ok)), next)))
        });
        batches.try_flatten()
    }

    async fn read_vote(&mut self) -> Result<Option<Vote>, io::Error> {
        Ok(self.log().vote)
    }

    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> Result<Vec<Entry>, io::Error> {
        self.entries(start, end, MESSAGE_BYTES_MAX).await
    }
}

impl RaftLogStorage<TypeConfig> for LogStore {
    type LogReader = LogStore;

    async fn get_log_state(&mut self) -> Result<LogState<TypeConfig>, io::Error> {
        let log = self.log();
        Ok(LogState { last_purged_log_id: log.purged, last_log_id: log.last })
    }

    async fn get_log_reader(&mut self) -> LogStore {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> Result<(), io::Error> {
        // Raft needs only the term and the candidate on the disk. openraft also saves that the candidate has won, which
        // would double the time of an election on a slow disk. After a restart, the next heartbeat says so again.
        if vote.committed && self.log().vote.is_some_and(|stored| stored.leader_id == vote.leader_id) {
            let mut log = self.log();
            (log.vote, log.vote_writes.undecided) = (Some(*vote), 0);
            return Ok(());
        }
        let started = tokio::time::Instant::now();
        self.log().vote_writes.is_pending = true;
        write_durably(&*self.disk, Op::Vote(encode_vote(vote))).await?;
        let took = started.elapsed();
        let mut log = self.log();
        let undecided = if vote.committed { 0 } else { log.vote_writes.undecided.saturating_add(1) };
        log.vote_writes = VoteWrites { is_pending: false, latest: Some((started + took, took)), undecided };
        log.vote = Some(*vote);
        Ok(())
    }

    async fn save_committed(&mut self, committed: Option<LogId>) -> Result<(), io::Error> {
        let Some(committed) = committed else { return Ok(()) };
        self.log().committed = Some(committed);
        self.disk.submit(Op::Committed(encode_log_id(committed)), WriteCompletion::ignore_result()).await;
        if !std::mem::replace(&mut self.log().is_sync_scheduled, true) {
            spawn(flush_commit_index_when_idle(Arc::downgrade(&self.log), Arc::downgrade(&self.disk), Some(committed)));
        }
        Ok(())
    }

    async fn read_committed(&mut self) -> Result<Option<LogId>, io::Error> {
        let log = self.log();
        // Older disk formats could store the committed log ID before they stored the committed entries. After a crash
        // between the two writes, the ID is ahead of the log. The log may then end with uncommitted entries that the
        // committed ones were about to replace. Ignore such an ID, because Raft would apply those uncommitted entries.
        Ok(log.committed.filter(|committed| Some(*committed) <= log.last && committed.index < next_index(log.last)))
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<TypeConfig>) -> Result<(), io::Error>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let mut records = Vec::new();
        let mut grown = 0;
        {
            let mut log = self.log();
            for entry in entries {
                trace::log_appended_entry(&entry);
                let bytes = encode_entry(&entry);
                grown += bytes.len() as u64;
                records.push((entry.log_id.index, bytes.clone()));
                log.push(entry, bytes.len());
            }
        }
        self.meter.record_growth(grown);
        let last = records.last().map(|(index, _)| *index);
        let done = WriteCompletion::new(move |result| {
            agent_core::trace!(index = last, "wrote Raft log entries to disk");
            callback.io_completed(result);
        });
        self.disk.submit(Op::Append(records), done).await;
        Ok(())
    }

    async fn truncate_after(&mut self, last_log_id: Option<LogId>) -> Result<(), io::Error> {
        let from = self.log().truncate(last_log_id);
        if let Some(from) = from {
            self.disk.submit(Op::Truncate { from }, WriteCompletion::ignore_result()).await;
        }
        Ok(())
    }

    async fn purge(&mut self, log_id: LogId) -> Result<(), io::Error> {
        self.log().purge(log_id);
        let op = Op::Purge { up_to: log_id.index, record: encode_log_id(log_id) };
        self.disk.submit(op, WriteCompletion::ignore_result()).await;
        self.meter.record_log_purge();
        Ok(())
    }
}

#[cfg(test)]
mod tests;

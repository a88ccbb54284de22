//! The open Raft files of a server. This module determines the order in which a batch is written to those files.
//!
//! Small batches go to the journal, and a checkpoint moves them to the database. A checkpoint runs when the journal is
//! full, before the log is read, on every snapshot or purge, and at startup and shutdown. All code in this module
//! blocks, so [`super::file`] runs it on a dedicated thread. After an error, the caller must close the storage without
//! committing, unless only the write of a snapshot chunk failed.

use std::io;

use super::checksum::Frame;
use super::database::{self, Database};
use super::directory::{Dir, OpenMode};
use super::journal::{self, Journal};
use super::manifest::{LogHistory, Manifest, ManifestContents};
use super::open::{OpenError, WithFileContext};
use super::snapshot_data::SnapshotSpool;
use super::snapshot_file::{self, SnapshotFile};
use super::{Bytes, DiskState, LogIntegrity, Op, StoredSnapshot};
use crate::record::decode_log_id;

/// The size above which the database is compacted after a purge. Compacting a smaller database gains little, because
/// the same workload would soon fill the freed space again.
const COMPACTION_THRESHOLD_BYTES: u64 = 64 << 20;

/// The page cache size for migration, verification and salvage, in bytes.
pub(super) const MAINTENANCE_CACHE_BYTES: usize = 512 << 10;

pub(super) struct Storage {
    database: Database,
    journal: Journal,
    /// The operations that are in the journal but not in the database.
    journaled: Vec<Op>,
    manifest: Manifest,
    draft: Option<(u64, SnapshotFile)>,
    /// Whether the next purge must also compact the database. This is true for the first purge after the log is opened.
    must_compact: bool,
    /// The directory. This field is dropped last, because it holds the directory's lock.
    dir: Dir,
}

impl Storage {
    /// Creates the files of an empty log. The manifest is not written to disk: it stays in memory, and
    /// [`Storage::close`] returns it.
    pub fn create(dir: Dir) -> io::Result<Storage> {
        let log_id = crate::runtime::random();
        let manifest =
            Manifest::in_memory(ManifestContents { lineage: LogHistory::new(log_id), ..ManifestContents::default() });
        let database = Database::open(
            dir.open(database::DATABASE_FILE_NAME, OpenMode::Create)?,
            &manifest,
            MAINTENANCE_CACHE_BYTES,
        )?;
        dir.open(journal::JOURNAL_FILE_NAME, OpenMode::Create)?;
        let mut journal = Journal::new(dir.open(journal::JOURNAL_FILE_NAME, OpenMode::Direct)?, log_id, 0);
        journal.mark_blocks_unused(&Vec::from_iter(0..journal::JOURNAL_BLOCKS))?;
        let mut storage =
            Storage { database, journal, journaled: Vec::new(), manifest, draft: None, must_compact: true, dir };
        storage.checkpoint(&[]).map(|()| storage)
    }

    /// Verifies all files and replays the journal.
    pub fn open(dir: Dir, manifest: Manifest, cache_bytes: usize) -> Result<Storage, OpenError> {
        let in_database = || dir.path(database::DATABASE_FILE_NAME);
        let in_journal = || dir.path(journal::JOURNAL_FILE_NAME);
        let file = dir.open(database::DATABASE_FILE_NAME, OpenMode::Write).at(in_database())?;
        let database = Database::open(file, &manifest, cache_bytes).at(in_database())?;
        let round = database.journal_round().at(in_database())?;
        let snapshot = database.snapshot_id().at(in_database())?;
        if let Some(id) = snapshot {
            SnapshotFile::open(&dir, id)
                .and_then(SnapshotFile::verify)
                .at(dir.path(&snapshot_file::snapshot_file_name(id)))?;
        }
        let log_id = manifest.with_contents(|contents| contents.lineage.log_id);
        let scan =
            dir.open(journal::JOURNAL_FILE_NAME, OpenMode::Read).and_then(|file| journal::scan(&file, log_id, round));
        let scan = scan.at(in_journal())?;
        if scan.has_torn_tail {
            tracing::warn!(
                file = %in_journal().display(),
                "discarded the last record of the Raft journal because it is unreadable. This is normal after a \
                 power failure; otherwise, check the disk"
            );
            // Record the torn write in the manifest before the journal is repaired below. The repair overwrites the
            // unreadable blocks, so the next start could no longer detect the torn write.
            let mark = |ManifestContents { standing, .. }: &mut ManifestContents| {
                standing.integrity = standing.integrity.max(LogIntegrity::TornTail);
            };
            manifest.update(mark).at(dir.path(""))?;
        } else if !scan.invalid.is_empty() {
            tracing::warn!(file = %in_journal().display(), blocks = scan.invalid.len(), "found damage in an unused part of the Raft journal; repairing it");
        }
        let mut journal =
            Journal::new(dir.open(journal::JOURNAL_FILE_NAME, OpenMode::Direct).at(in_journal())?, log_id, round);
        journal.mark_blocks_unused(&scan.invalid).at(in_journal())?;
        snapshot_file::remove_old_snapshots(&dir, snapshot);
        let path = in_database();
        let mut storage =
            Storage { database, journal, journaled: scan.ops, manifest, draft: None, must_compact: true, dir };
        storage.abandon_partial_writes().at(path)?;
        Ok(storage)
    }

    /// Ensures that leftovers of an interrupted write are never mistaken for a part of a later write.
    ///
    /// Leftovers can be in two places. For the journal, a checkpoint moves the complete records to the database and
    /// starts a new pass through the file, so all existing blocks are ignored from then on. For entries beyond the end
    /// of the log, the manifest records a truncation, so that a later attempt to salvage a damaged log skips them.
    fn abandon_partial_writes(&mut self) -> io::Result<()> {
        self.checkpoint(&[])?;
        let next = self.database.last_index()?.map_or(0, |last| last + 1);
        self.manifest.update(|contents| contents.lineage.record_truncation(next))
    }

    /// Makes a batch durable.
    pub fn write(&mut self, batch: impl IntoIterator<Item = Op>) -> io::Result<()> {
        let mut pending = Vec::new();
        for op in batch {
            match op {
                Op::Append(mut entries) => {
                    let (log_id, epoch) =
                        self.manifest.with_contents(|ManifestContents { lineage, .. }| (lineage.log_id, lineage.epoch));
                    for (index, value) in &mut entries {
                        *value = Frame { log_id, index: *index, epoch, value }.encode();
                    }
                    pending.push(Op::Append(entries));
                }
                Op::Truncate { from } => {
                    self.manifest.update(|contents| contents.lineage.record_truncation(from))?;
                    pending.push(op);
                }
                Op::Purge { .. } | Op::Committed(_) => pending.push(op),
                Op::Vote(vote) => {
                    self.write_log_ops(&mut pending)?;
                    self.manifest.update(|contents| contents.vote = Some(vote.to_vec()))?;
                }
                Op::RecoveryState(standing) => {
                    self.write_log_ops(&mut pending)?;
                    self.manifest.update(|contents| contents.standing = standing)?;
                }
                Op::Format(format) => self.manifest.update(|contents| contents.format = contents.format.max(format))?,
                Op::SnapshotChunk { id, number, bytes } => self.write_chunk(id, number, &bytes)?,
                Op::Snapshot { id, ref record } => {
                    let draft = self.draft.take().filter(|(of, _)| *of == id);
                    // This error occurs if the storage was reopened after the snapshot's last chunk was written.
                    // Reopening loses the unfinished snapshot file.
                    let (_, draft) = draft.ok_or_else(|| io::Error::other(format!("snapshot {id} has no chunks")))?;
                    // Make the snapshot file durable before the database refers to it.
                    draft.publish(&self.dir, id, record)?;
                    pending.push(op);
                    self.write_log_ops(&mut pending)?;
                    snapshot_file::remove_old_snapshots(&self.dir, Some(id));
                }
                Op::Sync => {}
            }
        }
        self.write_log_ops(&mut pending)
    }

    /// Drains `ops` into the journal or the database.
    fn write_log_ops(&mut self, ops: &mut Vec<Op>) -> io::Result<()> {
        if ops.is_empty() || self.journal.append(ops)? {
            self.journaled.append(ops);
            return Ok(());
        }
        self.checkpoint(&std::mem::take(ops))
    }

    /// Appends a chunk to the unfinished snapshot file. Syncs each chunk, because one large sync at the end would delay
    /// log writes.
    fn write_chunk(&mut self, id: u64, number: u32, bytes: &[u8]) -> io::Result<()> {
        if number == 0 {
            self.draft = Some((id, SnapshotFile::create_draft(&self.dir)?));
        }
        match &mut self.draft {
            Some((of, draft)) if *of == id => draft.push_chunk(bytes).and_then(|()| draft.sync()),
            _ => Err(io::Error::other(format!(
                "could not store chunk {number} of snapshot {id} because the first chunk was not received"
            ))),
        }
    }

    /// Commits the journaled operations and then `ops` to the database.
    fn checkpoint(&mut self, ops: &[Op]) -> io::Result<()> {
        self.database.commit(self.journal.round() + 1, self.journaled.iter().chain(ops))?;
        self.journaled.clear();
        self.journal.start_next_round();
        Ok(())
    }

    fn query<T>(&mut self, read: impl FnOnce(&Database) -> io::Result<T>) -> io::Result<T> {
        if !self.journaled.is_empty() {
            self.checkpoint(&[])?;
        }
        Ok(read(&self.database).at(self.dir.path(database::DATABASE_FILE_NAME))?)
    }

    pub fn load(&mut self) -> io::Result<DiskState> {
        let (vote, recovery_state) = self.manifest.with_contents(|contents| (contents.vote.clone(), contents.standing));
        Ok(DiskState { vote: vote.map(Bytes::from), recovery_state, ..self.query(Database::load)? })
    }

    pub fn read(&mut self, from: u64, to: u64, bytes_max: usize) -> io::Result<Vec<Bytes>> {
        self.query(|database| database.read(from, to, bytes_max))
    }

    pub fn read_snapshot(&mut self) -> io::Result<Option<StoredSnapshot>> {
        let Some(id) = self.database.snapshot_id().at(self.dir.path(database::DATABASE_FILE_NAME))? else {
            return Ok(None);
        };
        Ok(Some(
            SnapshotFile::open(&self.dir, id).at(self.dir.path(&snapshot_file::snapshot_file_name(id)))?.into_stored(),
        ))
    }

    /// Returns the index after the last entry. Call this only on a storage that was just opened.
    pub(crate) fn next_log_index(&self) -> io::Result<u64> {
        let purged =
            self.database.last_purged_log_id()?.map(|record| decode_log_id("purged log id", &record)).transpose()?;
        Ok(self.database.last_index()?.or(purged.map(|id| id.index)).map_or(0, |last| last + 1))
    }

    /// Compacts the database if this is the first purge since the log was opened, if the file is large, or if disk
    /// space is low. Call this after a purge, because the log is short at that time.
    pub fn compact_database_if_needed(&mut self) -> io::Result<()> {
        let size = self.dir.open(database::DATABASE_FILE_NAME, OpenMode::Read).and_then(|file| file.len());
        let size_max = COMPACTION_THRESHOLD_BYTES.min(self.dir.free_bytes() / 16);
        if std::mem::take(&mut self.must_compact) || size.is_ok_and(|size| size > size_max) {
            self.database.compact()?;
        }
        Ok(())
    }

    pub(crate) fn discard_snapshot_draft(&mut self) {
        self.draft = None;
        snapshot_file::remove_snapshot_draft(&self.dir);
    }

    /// Closes the files without committing anything more.
    pub fn close_without_commit(mut self) {
        self.manifest.close();
        self.discard_snapshot_draft();
    }

    /// Empties the journal, closes the files and returns the final manifest.
    pub fn close(mut self) -> io::Result<ManifestContents> {
        self.query(|_| Ok(()))?;
        drop(self.database);
        Ok(self.manifest.with_contents(ManifestContents::clone))
    }
}

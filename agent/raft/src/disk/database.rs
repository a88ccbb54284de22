//! The redb database: log entries and the log's metadata.
//!
//! Every page is verified when the database is opened. Every value is also wrapped in a checksummed [`Frame`], so that
//! damage is also detected while the database is open.

use std::io;

use redb::{CompactionMode, ReadableDatabase, ReadableTable, TableDefinition};

use super::backend::{ExternalHeaderBackend, RedbFile};
use super::checksum::{Frame, NO_ENTRY_INDEX};
use super::directory::{File, damage_error};
use super::manifest::Manifest;
use super::{Bytes, DiskState, Op};

pub(super) const DATABASE_FILE_NAME: &str = "log.redb";

pub(super) const META: TableDefinition<'_, &str, &[u8]> = TableDefinition::new("meta");
pub(super) const LOG: TableDefinition<'_, u64, &[u8]> = TableDefinition::new("log");

pub(super) const COMMITTED_LOG_ID_KEY: &str = "committed";
pub(super) const LAST_PURGED_LOG_ID_KEY: &str = "purged";
pub(super) const SNAPSHOT_KEY: &str = "snapshot";
pub(super) const SNAPSHOT_ID_KEY: &str = "snapshot_id";
/// The metadata key for the journal's current round number. A round is one pass through the journal file. The writes of
/// all earlier rounds are already in the database.
pub(super) const JOURNAL_ROUND_KEY: &str = "journal_round";

pub(super) struct Database {
    redb: redb::Database,
    log_id: u64,
}

impl Database {
    /// Opens and verifies the database in `file`.
    ///
    /// The database's header is stored in `manifest`, not in `file`. If `manifest` has no header yet, this function
    /// creates a new database.
    pub fn open(file: File, manifest: &Manifest, cache_bytes: usize) -> io::Result<Database> {
        let (log_id, is_new) = manifest.with_contents(|contents| (contents.lineage.log_id, contents.header.is_empty()));
        if !is_new && file.len()? == 0 {
            return Err(damage_error("the file is empty"));
        }
        Ok(Database {
            redb: open_redb(Box::new(ExternalHeaderBackend::new(file, manifest.clone())), cache_bytes)?,
            log_id,
        })
    }

    /// Applies `ops` in one transaction. Appended entries must already be encoded as frames.
    ///
    /// After this commit, the journal starts again at the beginning of its file. Each such pass through the file has a
    /// number, and `round` is the number of the upcoming pass. The transaction stores `round` too.
    pub fn commit<'a>(&self, round: u64, ops: impl Iterator<Item = &'a Op>) -> io::Result<()> {
        run_redb_calls(|| {
            let transaction = self.redb.begin_write()?;
            let mut meta = transaction.open_table(META)?;
            let mut log = transaction.open_table(LOG)?;
            let mut set = |key, value: &[u8]| {
                meta.insert(key, &*Frame { log_id: self.log_id, index: NO_ENTRY_INDEX, epoch: 0, value }.encode())
                    .map(drop)
            };
            set(JOURNAL_ROUND_KEY, &round.to_le_bytes())?;
            let mut committed = None;
            for op in ops {
                match op {
                    Op::Append(entries) => {
                        entries.iter().try_for_each(|(index, frame)| log.insert(index, &**frame).map(drop))?;
                    }
                    Op::Truncate { from } => log.retain_in(from.., |_, _| false)?,
                    Op::Purge { up_to, record } => {
                        log.retain_in(..=up_to, |_, _| false)?;
                        set(LAST_PURGED_LOG_ID_KEY, record)?;
                    }
                    Op::Committed(record) => committed = Some(record),
                    Op::Snapshot { id, record } => {
                        set(SNAPSHOT_KEY, record)?;
                        set(SNAPSHOT_ID_KEY, &id.to_le_bytes())?;
                    }
                    Op::Vote(_) | Op::RecoveryState(_) | Op::Format(_) | Op::SnapshotChunk { .. } | Op::Sync => {}
                }
            }
            committed.map(|record| set(COMMITTED_LOG_ID_KEY, record)).transpose()?;
            drop((meta, log));
            Ok(transaction.commit()?)
        })
    }

    fn meta(&self, key: &str) -> io::Result<Option<Bytes>> {
        read_meta(&self.redb, key)?
            .map(|frame| Frame::decode_value_at_index(&frame, NO_ENTRY_INDEX).map(Bytes::from))
            .transpose()
    }

    pub fn journal_round(&self) -> io::Result<u64> {
        decode_u64(&self.meta(JOURNAL_ROUND_KEY)?.unwrap_or_default())
    }

    pub fn snapshot_id(&self) -> io::Result<Option<u64>> {
        self.meta(SNAPSHOT_ID_KEY)?.as_deref().map(decode_u64).transpose()
    }

    /// The log ID of the last purged entry.
    pub fn last_purged_log_id(&self) -> io::Result<Option<Bytes>> {
        self.meta(LAST_PURGED_LOG_ID_KEY)
    }

    pub fn last_index(&self) -> io::Result<Option<u64>> {
        run_redb_calls(|| Ok(self.redb.begin_read()?.open_table(LOG)?.last()?.map(|(index, _)| index.value())))
    }

    /// Loads the database's part of [`DiskState`].
    pub fn load(&self) -> io::Result<DiskState> {
        run_redb_calls(|| {
            let log = self.redb.begin_read()?.open_table(LOG)?;
            let mut log_bytes = 0;
            for entry in log.iter()? {
                let (index, frame) = entry?;
                log_bytes += Frame::decode_value_at_index(frame.value(), index.value())?.len() as u64;
            }
            let last = log
                .last()?
                .map(|(index, frame)| Frame::decode_value_at_index(frame.value(), index.value()).map(Bytes::from));
            let committed = self.meta(COMMITTED_LOG_ID_KEY)?;
            let purged = self.meta(LAST_PURGED_LOG_ID_KEY)?;
            let snapshot = self.meta(SNAPSHOT_KEY)?;
            Ok(DiskState { committed, purged, last: last.transpose()?, log_bytes, snapshot, ..DiskState::default() })
        })
    }

    /// Reads the entries in `from..to`, up to `bytes_max`, as [`super::Disk::read`] specifies.
    pub fn read(&self, from: u64, to: u64, mut bytes_max: usize) -> io::Result<Vec<Bytes>> {
        run_redb_calls(|| {
            let mut entries = Vec::new();
            for entry in self.redb.begin_read()?.open_table(LOG)?.range(from..to.max(from))? {
                let (index, frame) = entry?;
                let value = Frame::decode_value_at_index(frame.value(), index.value())?;
                if !entries.is_empty() && value.len() > bytes_max {
                    break;
                }
                bytes_max = bytes_max.saturating_sub(value.len());
                entries.push(Bytes::from(value));
            }
            Ok(entries)
        })
    }

    /// Shrinks the database file by releasing its free pages.
    pub fn compact(&mut self) -> io::Result<()> {
        run_redb_calls(|| Ok(self.redb.compact(CompactionMode::Balanced).map(drop)?))
    }
}

pub(super) fn open_redb(file: File, cache_bytes: usize) -> io::Result<redb::Database> {
    run_redb_calls(|| Ok(redb::Database::builder().set_cache_size(cache_bytes).create_with_backend(RedbFile(file))?))
}

pub(super) fn read_meta(redb: &redb::Database, key: &str) -> io::Result<Option<Bytes>> {
    run_redb_calls(|| Ok(redb.begin_read()?.open_table(META)?.get(key)?.map(|value| Bytes::from(value.value()))))
}

pub(super) fn decode_u64(bytes: &[u8]) -> io::Result<u64> {
    bytes.try_into().map(u64::from_le_bytes).map_err(|_| damage_error("a number in the log metadata is malformed"))
}

/// Runs redb calls and converts their error.
pub(super) fn run_redb_calls<T>(calls: impl FnOnce() -> Result<T, redb::Error>) -> io::Result<T> {
    calls().map_err(|error| match error {
        redb::Error::Io(error) => error,
        redb::Error::PreviousIo => io::Error::other(error),
        redb::Error::Corrupted(why) => damage_error(format!("the database failed verification ({why})")),
        other => damage_error(other.to_string()),
    })
}

//! Reads disk formats 1 to 3 without changing them, and copies them into the current format.
//!
//! Format 1 has everything in `raft.redb`. Format 2 moves snapshots to files without checksums. Format 3 adds a journal
//! of packed records.
//!
//! The current format still has a `raft.redb`, which holds only the format version. Older agents read that version and
//! refuse to start.

use std::io;
use std::sync::Arc;

use redb::{ReadableDatabase, ReadableTable, TableDefinition};

use super::backend::{HEADER_BYTES, InMemoryFileOverlay, force_verification_on_open, is_two_phase_commit};
use super::database::{self, LOG, META, decode_u64, open_redb, read_meta, run_redb_calls};
use super::directory::{Dir, File, OpenMode, RandomAccessFile, damage_error, none_if_damaged, read_at};
use super::open::{BASE_FORMAT_VERSION, FORMAT_VERSION, OpenError, WithFileContext};
use super::rebuild::DirectoryRebuild;
use super::snapshot_data::{self, CHUNK_BYTES, SnapshotData, SnapshotSource};
use super::storage::MAINTENANCE_CACHE_BYTES;
use super::{Bytes, Op, StoredSnapshot, journal, manifest, snapshot_file};
use crate::record::decode_log_id;

pub(super) const LEGACY_DATABASE_FILE_NAME: &str = "raft.redb";
pub(super) const FORMAT_KEY: &str = "format";
pub(super) const SNAPSHOT_CHUNKS_TABLE: TableDefinition<'_, (u64, u32), &[u8]> = TableDefinition::new("snapshot");
const VOTE_KEY: &str = "vote";
const JOURNAL_BYTES: usize = 512 << 10;

/// A Raft directory in an older disk format that has been opened and verified.
pub(super) struct LegacyDirectory {
    dir: Dir,
    redb: redb::Database,
    pub snapshot: Option<(u64, StoredSnapshot)>,
    /// The intact prefix of the journal.
    pub journaled: Vec<Op>,
    /// If the journal is damaged: the error, and the readable operations that follow the damaged part.
    pub gap: Option<(OpenError, Vec<Op>)>,
}

impl LegacyDirectory {
    pub fn open(dir: &Dir) -> Result<LegacyDirectory, OpenError> {
        let path = || dir.path(LEGACY_DATABASE_FILE_NAME);
        let redb = open_without_modifying(dir).at(path())?;
        match read_meta(&redb, FORMAT_KEY).at(path())?.as_deref() {
            Some([1..BASE_FORMAT_VERSION]) => {}
            Some([BASE_FORMAT_VERSION..=FORMAT_VERSION]) => return Err(manifest::missing_manifest_error(dir)),
            Some([found, ..]) if *found > FORMAT_VERSION => {
                return Err(OpenError::Newer { file: path(), found: *found });
            }
            _ => return Err(damage_error("the format version is missing")).at(path()),
        }
        let read_number = |key| read_meta(&redb, key).and_then(|value| value.as_deref().map(decode_u64).transpose());
        let round = read_number(database::JOURNAL_ROUND_KEY).at(path())?;
        let snapshot = read_number(database::SNAPSHOT_ID_KEY).at(path())?;
        let mut legacy = LegacyDirectory { dir: dir.clone(), redb, snapshot: None, journaled: Vec::new(), gap: None };
        if let Some(id) = snapshot {
            legacy.snapshot =
                Some((id, legacy.read_snapshot(id).at(dir.path(&snapshot_file::snapshot_file_name(id)))?));
        }
        round.map(|round| legacy.read_journal(round)).transpose().at(dir.path(journal::JOURNAL_FILE_NAME))?;
        Ok(legacy)
    }

    fn read_snapshot(&self, id: u64) -> io::Result<StoredSnapshot> {
        let data: SnapshotData =
            match none_if_damaged(self.dir.open(&snapshot_file::snapshot_file_name(id), OpenMode::Read))? {
                Some(file) => Arc::new(LegacySnapshotFile { size_bytes: file.len()?, file }),
                None => Arc::new(run_redb_calls(|| {
                    let mut whole = Vec::new();
                    for chunk in
                        self.redb.begin_read()?.open_table(SNAPSHOT_CHUNKS_TABLE)?.range((id, 0)..=(id, u32::MAX))?
                    {
                        whole.extend_from_slice(chunk?.1.value());
                    }
                    Ok(whole)
                })?),
            };
        // This snapshot has no checksum, so decoding it is the only way to detect damage.
        snapshot_data::decode(&*data)?;
        Ok(StoredSnapshot { record: read_meta(&self.redb, database::SNAPSHOT_KEY)?.unwrap_or_default(), data })
    }

    fn read_journal(&mut self, round: u64) -> io::Result<()> {
        let read = |file: File| read_at(&file, 0, file.len()?.min(JOURNAL_BYTES as u64) as usize);
        let bytes = none_if_damaged(self.dir.open(journal::JOURNAL_FILE_NAME, OpenMode::Read).and_then(read))?
            .unwrap_or_default();
        let mut at = 0;
        let mut expected = 0;
        let mut later = Vec::new();
        while at < bytes.len() {
            // Each record is numbered with its round (its pass through the journal file). `round` is the current number
            // according to the database. A record from `round + 1` means that the database has lost its last commit.
            // Such records are collected in `later`, and reported as damage below.
            let Some((position, ops, size)) = read_journal_record(&bytes[at..], round) else {
                at += 1;
                continue;
            };
            if position == (round, expected) && later.is_empty() {
                self.journaled.extend(ops);
                expected += 1;
            } else {
                later.extend(ops);
            }
            at += size;
        }
        let why = match (bytes.len() < JOURNAL_BYTES, later.is_empty()) {
            (true, _) => "the file is missing or truncated".to_owned(),
            (false, false) => format!("record {expected} in the middle of the journal is unreadable"),
            (false, true) => return Ok(()),
        };
        self.gap =
            Some((OpenError::from_io_error(self.dir.path(journal::JOURNAL_FILE_NAME), damage_error(why)), later));
        Ok(())
    }

    /// The entries in the database.
    pub fn entries(&self) -> io::Result<impl Iterator<Item = io::Result<(u64, Bytes)>>> {
        let entries = run_redb_calls(|| Ok(self.redb.begin_read()?.open_table(LOG)?.range_owned(..)?))?;
        Ok(entries
            .map(|entry| run_redb_calls(|| Ok(entry.map(|(index, bytes)| (index.value(), bytes.value().into()))?))))
    }

    /// Copies all data into `rebuild`.
    ///
    /// If the journal is damaged, the log operations after the damaged part are skipped. Votes after that part are
    /// still copied, because the server must keep its newest vote.
    pub fn copy_to(self, rebuild: &mut DirectoryRebuild) -> io::Result<()> {
        if let Some((id, snapshot)) = &self.snapshot {
            rebuild.copy_snapshot(*id, snapshot)?;
        }
        if let Some(record) = read_meta(&self.redb, database::LAST_PURGED_LOG_ID_KEY)? {
            rebuild.storage.write([Op::Purge { up_to: decode_log_id("purged log id", &record)?.index, record }])?;
        }
        rebuild.copy_entries(self.entries()?)?;
        let vote = read_meta(&self.redb, VOTE_KEY)?.map(Op::Vote);
        let committed = read_meta(&self.redb, database::COMMITTED_LOG_ID_KEY)?.map(Op::Committed);
        let later_votes = self.gap.into_iter().flat_map(|(_, ops)| ops).filter(|op| matches!(op, Op::Vote(_)));
        rebuild.storage.write(vote.into_iter().chain(committed).chain(self.journaled).chain(later_votes))
    }
}

fn open_without_modifying(dir: &Dir) -> io::Result<redb::Database> {
    let file = InMemoryFileOverlay::new(dir.open(LEGACY_DATABASE_FILE_NAME, OpenMode::Read)?)?;
    let mut header = [0; HEADER_BYTES];
    file.read(0, &mut header)?;
    // The file may be damaged, so redb should verify it on open. But redb skips the verification if the last commit was
    // a two-phase commit, because a crash cannot leave such a commit incomplete. In that case, change the header to
    // force the verification.
    if is_two_phase_commit(&header) {
        force_verification_on_open(&mut header);
        file.write(0, &header)?;
    }
    open_redb(Box::new(file), MAINTENANCE_CACHE_BYTES)
}

/// Reads the journal record at the start of `bytes`. Returns `((record's round, record's number), operations, size)`.
///
/// Each pass through the journal file is called a round. The record must belong to `round` or `round + 1`. A record
/// from `round + 1` lets the caller detect that the database is behind the journal.
///
/// ```text
/// record: CRC-32 of the rest (4 bytes), length of what follows (4), round (8), number (4), operations
/// ```
fn read_journal_record(bytes: &[u8], round: u64) -> Option<((u64, u32), Vec<Op>, usize)> {
    let (checksum, rest) = bytes.split_first_chunk()?;
    let covered = rest.get(..(u32::from_le_bytes(*rest.first_chunk()?) as usize).checked_add(4)?)?;
    let (found, rest) = covered[4..].split_first_chunk()?;
    let (number, ops) = rest.split_first_chunk()?;
    let found = u64::from_le_bytes(*found);
    if found.wrapping_sub(round) > 1 || crc32fast::hash(covered).to_le_bytes() != *checksum {
        return None;
    }
    Some(((found, u32::from_le_bytes(*number)), journal::decode(ops)?, 4 + covered.len()))
}

struct LegacySnapshotFile {
    file: File,
    size_bytes: u64,
}

impl SnapshotSource for LegacySnapshotFile {
    fn size_bytes(&self) -> u64 {
        self.size_bytes
    }

    fn chunk_at(&self, offset: u64) -> io::Result<Vec<u8>> {
        read_at(&self.file, offset, self.size_bytes.saturating_sub(offset).min(CHUNK_BYTES as u64) as usize)
    }
}

/// Writes a `raft.redb` that holds only the format version. Older agents then refuse the directory instead of starting
/// with an empty log.
pub(super) fn write_downgrade_guard(dir: &Dir) -> io::Result<()> {
    let redb = open_redb(dir.open(LEGACY_DATABASE_FILE_NAME, OpenMode::Create)?, MAINTENANCE_CACHE_BYTES)?;
    run_redb_calls(|| {
        let transaction = redb.begin_write()?;
        transaction.open_table(META)?.insert(FORMAT_KEY, [BASE_FORMAT_VERSION].as_slice())?;
        Ok(transaction.commit()?)
    })
}

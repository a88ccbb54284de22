//! Finds the intact snapshot and log entries in damaged files.
//!
//! The search does not rely on the structure of the database or the journal: it scans their bytes for frames.

use std::collections::BTreeMap;
use std::io;

use super::backend::InMemoryFileOverlay;
use super::checksum::{FRAME_HEAD_BYTES, Frame, NO_ENTRY_INDEX};
use super::directory::{BLOCK_BYTES, Dir, File, OpenMode, none_if_damaged, read_at};
use super::manifest::LogHistory;
use super::snapshot_file::{self, SnapshotFile};
use super::{Bytes, StoredSnapshot, database, journal};
use crate::wire::MESSAGE_BYTES_MAX;

/// The snapshot and log entries that can still be read from the files of a damaged log.
pub(super) struct SalvageableLog {
    pub snapshot: Option<(u64, StoredSnapshot)>,
    /// The highest log index found anywhere in the files.
    pub newest_index: Option<u64>,
    files: Vec<File>,
    entries: BTreeMap<u64, FrameLocation>,
}

#[derive(Clone, Copy)]
struct FrameLocation {
    epoch: u32,
    file: usize,
    offset: u64,
    size: usize,
}

impl SalvageableLog {
    /// Searches the files in `dir` for a readable snapshot and log entries.
    ///
    /// Each stored entry starts with the random ID of its log, so the search scans for that ID. The ID comes from
    /// `lineage`, or from the journal if `lineage` is `None`.
    pub fn from_directory(dir: &Dir, lineage: Option<&LogHistory>) -> io::Result<SalvageableLog> {
        let journal = none_if_damaged(
            dir.open(journal::JOURNAL_FILE_NAME, OpenMode::Read)
                .and_then(|file| journal::read_payloads_for_salvage(&file)),
        )?;
        let (log_id, payloads) = journal.unwrap_or_default();
        let journal: File = Box::<InMemoryFileOverlay>::default();
        journal.set_len(payloads.len() as u64)?;
        journal.write(0, &payloads)?;
        let files = none_if_damaged(dir.open(database::DATABASE_FILE_NAME, OpenMode::Read))?
            .into_iter()
            .chain([journal])
            .collect();
        let mut remains = SalvageableLog { snapshot: None, newest_index: None, files, entries: BTreeMap::new() };
        if let Some(lineage) = lineage.cloned().or(log_id.map(LogHistory::new)) {
            (0..remains.files.len()).try_for_each(|file| remains.scan_file_for_entries(file, &lineage))?;
        }
        remains.newest_index = remains.entries.keys().next_back().copied();
        for id in
            dir.list()?.iter().filter_map(|name| name.strip_prefix(snapshot_file::SNAPSHOT_FILE_PREFIX)?.parse().ok())
        {
            remains.newest_index = remains.newest_index.max(Some(id));
            if remains.snapshot.as_ref().is_none_or(|(other, _)| *other < id)
                && let Some(file) = none_if_damaged(SnapshotFile::open(dir, id).and_then(SnapshotFile::verify))?
            {
                remains.snapshot = Some((id, file.into_stored()));
            }
        }
        Ok(remains)
    }

    fn scan_file_for_entries(&mut self, file: usize, lineage: &LogHistory) -> io::Result<()> {
        let source = &self.files[file];
        let marker = lineage.log_id.to_le_bytes();
        let length = source.len()?;
        for start in (0..length).step_by(BLOCK_BYTES) {
            let window = (length - start).min((BLOCK_BYTES + FRAME_HEAD_BYTES - 1) as u64) as usize;
            let window = none_if_damaged(read_at(source, start, window))?.unwrap_or_default();
            let heads = window.windows(FRAME_HEAD_BYTES).zip(start..);
            for (head, offset) in heads.filter(|(head, _)| head.first_chunk() == Some(&marker)) {
                let Some(size) = Frame::size(head).filter(|size| *size <= MESSAGE_BYTES_MAX) else { continue };
                let bytes = none_if_damaged(read_at(source, offset, size))?.unwrap_or_default();
                if let Some(Frame { index, epoch, .. }) = Frame::decode(&bytes)
                    && index != NO_ENTRY_INDEX
                    && !lineage.was_entry_truncated(index, epoch)
                    && self.entries.get(&index).is_none_or(|known| known.epoch < epoch)
                {
                    self.entries.insert(index, FrameLocation { epoch, file, offset, size });
                }
            }
        }
        Ok(())
    }

    /// The intact entries after the snapshot, in order, with gaps where entries are lost.
    pub fn entries(&self) -> impl DoubleEndedIterator<Item = io::Result<(u64, Bytes)>> {
        let from = self.snapshot.as_ref().map_or(0, |(id, _)| id + 1);
        self.entries.range(from..).map(|(index, location)| {
            let frame = read_at(&self.files[location.file], location.offset, location.size)?;
            Ok((*index, Frame::decode_value_at_index(&frame, *index)?.into()))
        })
    }
}

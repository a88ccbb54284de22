//! Snapshot files, written once and verified chunk by chunk whenever they are read.
//!
//! The database records which snapshot file is current. Each file also describes its snapshot in a trailer, so salvage
//! does not need the database. Only the encoded state is sent to other servers, without the trailer.
//!
//! ```text
//! raft/snapshot-INDEX: encoded state, trailer, CRC-32 of the trailer (4 bytes), length of those two (4)
//! ```

use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::StoredSnapshot;
use super::checksum::{CHECKSUM_BYTES, verify_and_strip_checksum, write_checksum};
use super::directory::{Dir, File, OpenMode, damage_error, read_at};
use super::open::WithFileContext;
use super::snapshot_data::{CHUNK_BYTES, SnapshotData, SnapshotSource, SnapshotSpool};

pub(super) const SNAPSHOT_FILE_PREFIX: &str = "snapshot-";

/// The name of a snapshot that is being written.
const DRAFT_FILE_NAME: &str = "snapshot-draft";

/// The temporary name of a spool file, which is unlinked right after its creation.
const SPOOL_FILE_NAME: &str = "incoming";

/// The maximum size of a snapshot file's trailer. It can hold the chunk checksums of a 200 GB snapshot.
const TRAILER_BYTES_MAX: u64 = 4 << 20;

pub(super) fn snapshot_file_name(id: u64) -> String {
    format!("{SNAPSHOT_FILE_PREFIX}{id}")
}

#[derive(Default, Serialize, Deserialize)]
struct Trailer {
    id: u64,
    record: Vec<u8>,
    size_bytes: u64,
    /// One checksum for each [`CHUNK_BYTES`] of the state.
    checksums: Vec<u32>,
}

pub(super) struct SnapshotFile {
    file: File,
    path: PathBuf,
    trailer: Trailer,
}

impl SnapshotFile {
    fn create(dir: &Dir, name: &str) -> io::Result<SnapshotFile> {
        Ok(SnapshotFile { file: dir.open(name, OpenMode::Create)?, path: dir.path(name), trailer: Trailer::default() })
    }

    pub fn create_draft(dir: &Dir) -> io::Result<SnapshotFile> {
        SnapshotFile::create(dir, DRAFT_FILE_NAME)
    }

    /// Creates a temporary file that disappears when it is dropped.
    pub fn create_spool(dir: &Dir) -> io::Result<SnapshotFile> {
        let spool = SnapshotFile::create(dir, SPOOL_FILE_NAME)?;
        dir.remove(SPOOL_FILE_NAME).map(|()| spool)
    }

    pub fn sync(&self) -> io::Result<()> {
        self.file.sync_data()
    }

    /// Completes a draft and durably renames it to its final name.
    pub fn publish(self, dir: &Dir, id: u64, record: &[u8]) -> io::Result<()> {
        let trailer = Trailer { id, record: record.to_vec(), ..self.trailer };
        let mut bytes = postcard::to_vec(&trailer).map_err(io::Error::other)?;
        bytes.extend([0; CHECKSUM_BYTES]);
        write_checksum(&mut bytes);
        bytes.extend(u32::try_from(bytes.len()).map_err(io::Error::other)?.to_le_bytes());
        self.file.write(trailer.size_bytes, &bytes)?;
        self.file.sync_data()?;
        dir.rename(DRAFT_FILE_NAME, &snapshot_file_name(id))?;
        dir.sync()
    }

    /// Opens the completed file of snapshot `id`, and verifies its trailer.
    pub fn open(dir: &Dir, id: u64) -> io::Result<SnapshotFile> {
        let file = dir.open(&snapshot_file_name(id), OpenMode::Read)?;
        let invalid = || damage_error("the end of the snapshot file is missing or has an invalid checksum");
        let end = file.len()?.checked_sub(4).ok_or_else(invalid)?;
        let mut length = [0; 4];
        file.read(end, &mut length)?;
        let length = u64::from(u32::from_le_bytes(length));
        let start = end.checked_sub(length).filter(|_| length <= TRAILER_BYTES_MAX).ok_or_else(invalid)?;
        let bytes = read_at(&file, start, length as usize)?;
        let trailer = verify_and_strip_checksum(&bytes).and_then(|bytes| postcard::from_bytes::<Trailer>(bytes).ok());
        let trailer = trailer.filter(|trailer| (trailer.id, trailer.size_bytes) == (id, start)).ok_or_else(invalid)?;
        Ok(SnapshotFile { file, path: dir.path(&snapshot_file_name(id)), trailer })
    }

    /// Verifies every chunk.
    pub fn verify(self) -> io::Result<SnapshotFile> {
        (0..self.trailer.checksums.len()).try_for_each(|number| self.chunk(number).map(drop)).map(|()| self)
    }

    pub fn into_stored(self) -> StoredSnapshot {
        StoredSnapshot { record: self.trailer.record.as_slice().into(), data: Arc::new(self) }
    }

    fn chunk(&self, number: usize) -> io::Result<Vec<u8>> {
        let offset = number as u64 * CHUNK_BYTES as u64;
        let bytes = read_at(&self.file, offset, (self.trailer.size_bytes - offset).min(CHUNK_BYTES as u64) as usize)?;
        match self.trailer.checksums.get(number) == Some(&crc32fast::hash(&bytes)) {
            true => Ok(bytes),
            false => Err(damage_error(format!("checksum mismatch in the chunk at offset {offset}"))),
        }
    }
}

impl SnapshotSource for SnapshotFile {
    fn size_bytes(&self) -> u64 {
        self.trailer.size_bytes
    }

    fn chunk_at(&self, offset: u64) -> io::Result<Vec<u8>> {
        if offset >= self.trailer.size_bytes {
            return Ok(Vec::new());
        }
        let mut bytes = self.chunk((offset / CHUNK_BYTES as u64) as usize).at(self.path.clone())?;
        bytes.drain(..(offset % CHUNK_BYTES as u64) as usize);
        Ok(bytes)
    }
}

impl SnapshotSpool for SnapshotFile {
    fn push_chunk(&mut self, mut bytes: &[u8]) -> io::Result<()> {
        let Trailer { size_bytes, checksums, .. } = &mut self.trailer;
        self.file.write(*size_bytes, bytes)?;
        while !bytes.is_empty() {
            let filled = (*size_bytes % CHUNK_BYTES as u64) as usize;
            let (part, rest) = bytes.split_at(bytes.len().min(CHUNK_BYTES - filled));
            let mut hasher = crc32fast::Hasher::new_with_initial(checksums.pop_if(|_| filled > 0).unwrap_or(0));
            hasher.update(part);
            checksums.push(hasher.finalize());
            *size_bytes += part.len() as u64;
            bytes = rest;
        }
        Ok(())
    }

    fn finish(self: Box<Self>) -> SnapshotData {
        Arc::new(*self)
    }
}

/// Removes every snapshot file except `current`. A file that cannot be removed only wastes space.
pub(super) fn remove_old_snapshots(dir: &Dir, current: Option<u64>) {
    let current = current.map(snapshot_file_name);
    if let Err(error) =
        dir.remove_where(&|name| name.starts_with(SNAPSHOT_FILE_PREFIX) && Some(name) != current.as_deref())
    {
        tracing::warn!(%error, "could not remove an old snapshot");
    }
}

/// Frees the space of an unfinished snapshot.
pub(super) fn remove_snapshot_draft(dir: &Dir) {
    // If this fails, the next draft replaces the file.
    let _ = dir.remove_where(&|name| name == DRAFT_FILE_NAME);
}

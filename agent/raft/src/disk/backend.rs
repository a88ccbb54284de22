//! Storage backends that make redb safe on a disk that damages data.
//!
//! On its own, redb rewrites its only header in place and trusts its pages after a clean shutdown. It also falls back
//! to the previous commit when the newest commit is damaged.
//!
//! [`ExternalHeaderBackend`] stores the header in the manifest after the pages are durable, so the newest commit is
//! always complete. [`force_verification_on_open`] makes redb check every page of that commit, and prevents the
//! fallback to the previous commit.
//!
//! Only this module depends on the header layout of redb's file format 3.

use std::collections::BTreeMap;
use std::io;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;
use redb::{BackendError, StorageBackend};

use super::directory::{BLOCK_BYTES, File, RandomAccessFile};
use super::manifest::Manifest;

/// The size of redb's header, in bytes.
pub(super) const HEADER_BYTES: usize = 320;

const FLAGS_OFFSET: usize = 9;
const PRIMARY_SLOT_FLAG: u8 = 1;
const RECOVERY_REQUIRED_FLAG: u8 = 2;
const TWO_PHASE_COMMIT_FLAG: u8 = 4;
const COMMIT_SLOT_OFFSETS: [usize; 2] = [64, 192];
const COMMIT_SLOT_BYTES: usize = 128;

/// Makes redb verify the file on open: sets the header's flags as if a crash had occurred, and copies the newest commit
/// into both commit slots.
pub(super) fn force_verification_on_open(header: &mut [u8]) {
    let primary = usize::from(header[FLAGS_OFFSET] & PRIMARY_SLOT_FLAG);
    header.copy_within(
        COMMIT_SLOT_OFFSETS[primary]..COMMIT_SLOT_OFFSETS[primary] + COMMIT_SLOT_BYTES,
        COMMIT_SLOT_OFFSETS[1 - primary],
    );
    header[FLAGS_OFFSET] = (header[FLAGS_OFFSET] | RECOVERY_REQUIRED_FLAG) & !TWO_PHASE_COMMIT_FLAG;
}

/// Whether the newest commit was a two-phase commit: redb first made the pages durable, and then wrote this header.
pub(super) fn is_two_phase_commit(header: &[u8]) -> bool {
    header[FLAGS_OFFSET] & TWO_PHASE_COMMIT_FLAG != 0
}

/// A redb storage backend that keeps the database's header in the manifest, and everything else in the database file.
#[derive(Debug)]
pub(super) struct ExternalHeaderBackend {
    file: File,
    manifest: Manifest,
    header: Mutex<Vec<u8>>,
    /// Whether the file may have changes that are not durable, including those of a killed process.
    is_dirty: AtomicBool,
}

impl ExternalHeaderBackend {
    pub fn new(file: File, manifest: Manifest) -> ExternalHeaderBackend {
        let header = Mutex::new(manifest.with_contents(|contents| header_as_opened(&contents.header)));
        ExternalHeaderBackend { file, manifest, header, is_dirty: AtomicBool::new(true) }
    }
}

/// The header that redb gets when it opens a database with the header `stored`.
fn header_as_opened(stored: &[u8]) -> Vec<u8> {
    let mut header = stored.to_vec();
    match header.len() {
        HEADER_BYTES => force_verification_on_open(&mut header),
        _ => header = vec![0; HEADER_BYTES],
    }
    header
}

/// Returns the part of the range `offset..offset + length` that lies within the header.
fn overlap_with_header(offset: u64, length: usize) -> std::ops::Range<usize> {
    let start = offset.min(HEADER_BYTES as u64) as usize;
    start..(start + length).min(HEADER_BYTES)
}

impl RandomAccessFile for ExternalHeaderBackend {
    fn len(&self) -> io::Result<u64> {
        self.file.len()
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        let range = overlap_with_header(offset, out.len());
        let (header, rest) = out.split_at_mut(range.len());
        header.copy_from_slice(&self.header.lock()[range]);
        if rest.is_empty() { Ok(()) } else { self.file.read(offset + header.len() as u64, rest) }
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.is_dirty.store(true, Ordering::Relaxed);
        self.file.set_len(len)
    }

    /// Skips the flushes that change nothing for the next start. redb asks for many when it opens and closes a file.
    fn sync_data(&self) -> io::Result<()> {
        if self.is_dirty.swap(false, Ordering::Relaxed) {
            self.file.sync_data().inspect_err(|_| self.is_dirty.store(true, Ordering::Relaxed))?;
        }
        let header = self.header.lock();
        self.manifest.update(|contents| {
            if header_as_opened(&contents.header) != header_as_opened(&header) {
                contents.header.clone_from(&header);
            }
        })
    }

    fn write(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        let range = overlap_with_header(offset, data.len());
        let (header, rest) = data.split_at(range.len());
        self.header.lock()[range].copy_from_slice(header);
        self.is_dirty.fetch_or(!rest.is_empty(), Ordering::Relaxed);
        if rest.is_empty() { Ok(()) } else { self.file.write(offset + header.len() as u64, rest) }
    }
}

/// A file whose changes stay in memory. redb writes a few pages even if it is only opened and closed.
/// The default is an empty file that exists only in memory.
#[derive(Debug, Default)]
pub(super) struct InMemoryFileOverlay {
    file: Option<File>,
    changes: Mutex<OverlayChanges>,
}

#[derive(Debug, Default)]
struct OverlayChanges {
    len: u64,
    /// The number of bytes at the start of the underlying file that are still visible through the overlay.
    file_len: u64,
    /// Changed blocks by offset.
    blocks: BTreeMap<u64, Vec<u8>>,
}

impl InMemoryFileOverlay {
    pub fn new(file: File) -> io::Result<InMemoryFileOverlay> {
        let len = file.len()?;
        Ok(InMemoryFileOverlay {
            file: Some(file),
            changes: Mutex::new(OverlayChanges { len, file_len: len, blocks: BTreeMap::new() }),
        })
    }

    /// Returns the block that contains `offset`, and the position of `offset` within that block.
    fn read_block(&self, changes: &OverlayChanges, offset: u64) -> io::Result<(Vec<u8>, usize)> {
        let skip = offset % BLOCK_BYTES as u64;
        let start = offset - skip;
        if let Some(block) = changes.blocks.get(&start) {
            return Ok((block.clone(), skip as usize));
        }
        let mut block = vec![0; BLOCK_BYTES];
        let stored = changes.file_len.saturating_sub(start).min(BLOCK_BYTES as u64) as usize;
        if let Some(file) = self.file.as_ref().filter(|_| stored > 0) {
            file.read(start, &mut block[..stored])?;
        }
        Ok((block, skip as usize))
    }
}

impl RandomAccessFile for InMemoryFileOverlay {
    fn len(&self) -> io::Result<u64> {
        Ok(self.changes.lock().len)
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        let changes = self.changes.lock();
        if offset + out.len() as u64 > changes.len {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        let mut done = 0;
        while done < out.len() {
            let (block, skip) = self.read_block(&changes, offset + done as u64)?;
            let count = (BLOCK_BYTES - skip).min(out.len() - done);
            out[done..][..count].copy_from_slice(&block[skip..][..count]);
            done += count;
        }
        Ok(())
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        let mut changes = self.changes.lock();
        changes.blocks.retain(|start, _| *start < len);
        (changes.len, changes.file_len) = (len, changes.file_len.min(len));
        Ok(())
    }

    fn sync_data(&self) -> io::Result<()> {
        Ok(())
    }

    fn write(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        let mut changes = self.changes.lock();
        let mut done = 0;
        while done < data.len() {
            let (mut block, skip) = self.read_block(&changes, offset + done as u64)?;
            let count = (BLOCK_BYTES - skip).min(data.len() - done);
            block[skip..][..count].copy_from_slice(&data[done..][..count]);
            changes.blocks.insert(offset + done as u64 - skip as u64, block);
            done += count;
        }
        Ok(())
    }
}

/// Lets redb use a file.
#[derive(Debug)]
pub(super) struct RedbFile(pub File);

impl StorageBackend for RedbFile {
    fn len(&self) -> Result<u64, BackendError> {
        Ok(self.0.len()?)
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), BackendError> {
        Ok(self.0.read(offset, out)?)
    }

    fn set_len(&self, len: u64) -> Result<(), BackendError> {
        Ok(self.0.set_len(len)?)
    }

    fn sync_data(&self) -> Result<(), BackendError> {
        Ok(self.0.sync_data()?)
    }

    fn write(&self, offset: u64, data: &[u8]) -> Result<(), BackendError> {
        Ok(self.0.write(offset, data)?)
    }
}

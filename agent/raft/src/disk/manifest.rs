//! The manifest: a small file for the data that cannot be fetched from another server, such as this server's vote and
//! the database header. There are two copies of the manifest.
//!
//! Each copy is one block in its own file. An update writes and syncs one copy before it touches the other, so an
//! intact copy always exists, and each copy by itself has every completed update.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::{Mutex, MutexGuard};
use serde::{Deserialize, Serialize};

use super::LogRecoveryState;
use super::checksum::{CHECKSUM_BYTES, verify_and_strip_checksum, write_checksum};
use super::directory::{BLOCK_BYTES, Dir, File, OpenMode, damage_error, none_if_damaged, read_at};
use super::open::{BASE_FORMAT_VERSION, FORMAT_VERSION, OpenError, WithFileContext};
use super::rebuild::RebuildPhase;

pub(super) const MANIFEST_FILE_NAMES: [&str; 2] = ["manifest-a", "manifest-b"];

/// The maximum number of log truncations that a `LogHistory` records. The manifest holds up to two `LogHistory` values,
/// and must fit in one block.
const RECORDED_TRUNCATIONS_MAX: usize = 96;

/// The data stored in the manifest.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct ManifestContents {
    /// The disk format, which is the first byte of the block. [`Manifest::store`] sets it.
    #[serde(skip)]
    pub format: u8,
    /// The number of updates so far.
    pub sequence: u64,
    pub vote: Option<Vec<u8>>,
    pub standing: LogRecoveryState,
    /// The header of the database; see [`super::backend`].
    pub header: Vec<u8>,
    pub lineage: LogHistory,
    /// Describes the damaged log that a repair has set aside in the `damaged.*` files.
    pub set_aside: Option<LogHistory>,
    /// The next step of an unfinished rebuild.
    pub phase: Option<RebuildPhase>,
}

/// A log's ID and the history of its truncations.
///
/// A truncation deletes entries, but their bytes can remain in the free space of a file. Salvage uses this history to
/// skip those entries.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct LogHistory {
    /// The log's ID, chosen at random when the files are created.
    pub log_id: u64,
    /// How many times the end of the log has been truncated. Each log entry is stamped with the current count when it
    /// is appended, which shows whether it was written before or after a given truncation.
    pub epoch: u32,
    /// The recent truncations. Each pair holds the first removed index and the value of `epoch` after the truncation.
    truncations: Vec<(u64, u32)>,
}

impl LogHistory {
    pub fn new(log_id: u64) -> LogHistory {
        LogHistory { log_id, ..LogHistory::default() }
    }

    pub fn record_truncation(&mut self, from: u64) {
        self.epoch += 1;
        self.truncations.retain(|(earlier, _)| *earlier < from);
        if self.truncations.len() == RECORDED_TRUNCATIONS_MAX {
            self.truncations.remove(0);
        }
        self.truncations.push((from, self.epoch));
    }

    pub fn was_entry_truncated(&self, index: u64, epoch: u32) -> bool {
        self.truncations.iter().any(|(from, next)| *from <= index && epoch < *next)
    }
}

/// Reads both copies; a missing or damaged one is `None`.
pub(super) fn read_copies(dir: &Dir) -> Result<[Option<ManifestContents>; 2], OpenError> {
    let [a, b] = MANIFEST_FILE_NAMES.map(|name| {
        let block = none_if_damaged(dir.open(name, OpenMode::Read).and_then(|file| read_at(&file, 0, BLOCK_BYTES)));
        match block.at(dir.path(name))?.as_deref().and_then(verify_and_strip_checksum) {
            Some([format, rest @ ..]) if (BASE_FORMAT_VERSION..=FORMAT_VERSION).contains(format) => {
                Ok(postcard::from_bytes(rest).ok().map(|contents| ManifestContents { format: *format, ..contents }))
            }
            Some([found, ..]) if *found > FORMAT_VERSION => {
                Err(OpenError::Newer { file: dir.path(name), found: *found })
            }
            _ => Ok(None),
        }
    });
    Ok([a?, b?])
}

/// Reads the newest intact copy of the manifest.
pub(super) fn read(dir: &Dir) -> Result<Option<ManifestContents>, OpenError> {
    Ok(read_copies(dir)?.into_iter().flatten().max_by_key(|contents| contents.sequence))
}

/// The error for a directory without an intact copy of the manifest.
pub(super) fn missing_manifest_error(dir: &Dir) -> OpenError {
    OpenError::from_io_error(
        dir.path(MANIFEST_FILE_NAMES[0]),
        damage_error(format!("this file and its copy {} are both missing or damaged", MANIFEST_FILE_NAMES[1])),
    )
}

/// An open manifest. Clones share the same contents and files.
#[derive(Clone, Debug)]
pub(super) struct Manifest {
    contents: Arc<Mutex<ManifestContents>>,
    files: Arc<[File]>,
    /// Whether this manifest rejects further updates, as it does after a failed update.
    ///
    /// A failed update may have damaged one of the two manifest files, so another update could destroy the only intact
    /// one. To continue, get a new `Manifest` from [`Manifest::store`], which checks both files and writes the damaged
    /// one first.
    is_closed: Arc<AtomicBool>,
}

impl Manifest {
    /// A manifest that is not written anywhere.
    pub(crate) fn in_memory(contents: ManifestContents) -> Manifest {
        Manifest { contents: Arc::new(Mutex::new(contents)), files: Arc::new([]), is_closed: Arc::default() }
    }

    /// Writes `contents` to both copies, starting with the damaged or older copy.
    pub fn store(dir: &Dir, mut contents: ManifestContents) -> Result<Manifest, OpenError> {
        let copies = read_copies(dir)?;
        // The disk format version never decreases, even if a repair replaces the log.
        contents.format = copies.iter().flatten().map(|copy| copy.format).fold(BASE_FORMAT_VERSION, u8::max);
        let is_stored = copies.iter().all(|copy| copy.as_ref() == Some(&contents));
        let sequences = copies.map(|copy| copy.map(|copy| copy.sequence));
        if !is_stored {
            contents.sequence = sequences[0].max(sequences[1]).map_or(0, |newest| newest + 1);
        }
        // Sync the existing copies first: a killed process may have left its last update only in the page cache.
        for (name, _) in MANIFEST_FILE_NAMES.iter().zip(sequences).filter(|(_, sequence)| sequence.is_some()) {
            dir.open(name, OpenMode::Write).and_then(|file| file.sync_data()).at(dir.path(name))?;
        }
        let open = |copy: usize| {
            let file = dir.open(
                MANIFEST_FILE_NAMES[copy],
                if sequences[copy].is_some() { OpenMode::Write } else { OpenMode::Create },
            )?;
            if !is_stored {
                write(&file, &contents)?;
            }
            dir.sync().map(|()| file)
        };
        let order = if sequences[0] <= sequences[1] { [0, 1] } else { [1, 0] };
        let files =
            order.iter().map(|copy| open(*copy).at(dir.path(MANIFEST_FILE_NAMES[*copy]))).collect::<Result<_, _>>()?;
        Ok(Manifest { contents: Arc::new(Mutex::new(contents)), files, is_closed: Arc::default() })
    }

    fn lock(&self) -> MutexGuard<'_, ManifestContents> {
        self.contents.lock()
    }

    pub fn with_contents<T>(&self, read: impl FnOnce(&ManifestContents) -> T) -> T {
        read(&self.lock())
    }

    /// Makes every later update fail.
    pub fn close(&self) {
        self.is_closed.store(true, Ordering::Relaxed);
    }

    /// Changes the contents durably. Writes nothing if they stay the same.
    pub fn update(&self, change: impl FnOnce(&mut ManifestContents)) -> io::Result<()> {
        let mut current = self.lock();
        if self.is_closed.load(Ordering::Relaxed) {
            return Err(io::Error::other("an earlier write to the Raft directory failed"));
        }
        let mut next = current.clone();
        change(&mut next);
        if next != *current {
            next.sequence += 1;
            self.files.iter().try_for_each(|file| write(file, &next)).inspect_err(|_| self.close())?;
            *current = next;
        }
        Ok(())
    }
}

fn write(file: &File, contents: &ManifestContents) -> io::Result<()> {
    let mut block = [0; BLOCK_BYTES];
    block[0] = contents.format;
    postcard::to_slice(contents, &mut block[1..BLOCK_BYTES - CHECKSUM_BYTES]).map_err(io::Error::other)?;
    write_checksum(&mut block);
    file.write(0, &block)?;
    file.sync_data()
}

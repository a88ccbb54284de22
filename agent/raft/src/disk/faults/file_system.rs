//! An in-memory directory that simulates power cuts, a full disk and damaged files.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use rand::rngs::SmallRng;
use rand::seq::IndexedRandom;
use rand::{Rng, RngExt};

use crate::disk::directory::{BLOCK_BYTES, Dir, Directory, File, OpenMode, RandomAccessFile};
use crate::disk::file::{DiskTuning, FileDisk};
use crate::disk::open::{OnDamage, OpenError};

#[derive(Debug, Default)]
struct Inode {
    bytes: Vec<u8>,
    /// The lengths that the file has had since its last sync.
    lengths: Vec<usize>,
    /// The blocks that were written since the last sync, by offset. Each value is the content that the block had at
    /// that sync.
    dirty: BTreeMap<usize, Vec<u8>>,
}

/// A condition that lasts until [`FileSystem::heal`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Fault {
    /// Files cannot grow.
    Full,
    /// Every change fails.
    ReadOnly,
    /// A sync fails, and the data that it should have stored is lost.
    LostWrites,
}

#[derive(Debug, Default)]
struct Volume {
    inodes: Vec<Inode>,
    names: BTreeMap<String, usize>,
    /// The successive values that `names` has had since the directory was last synced.
    unsynced_names: Vec<BTreeMap<String, usize>>,
    operations_left: Option<u64>,
    capacity_bytes: Option<usize>,
    /// The scheduled fault, and the number of operations before it begins.
    fault: Option<(Fault, u64)>,
    syncs: u64,
    written_bytes: usize,
}

impl Volume {
    fn begin_operation(&mut self) -> io::Result<&mut Volume> {
        match &mut self.operations_left {
            Some(0) => return Err(io::Error::other("the power is off")),
            Some(left) => *left -= 1,
            None => {}
        }
        if let Some((_, left)) = &mut self.fault {
            *left = left.saturating_sub(1);
        }
        if self.has_fault(Fault::ReadOnly) { Err(io::ErrorKind::ReadOnlyFilesystem.into()) } else { Ok(self) }
    }

    fn has_fault(&self, fault: Fault) -> bool {
        self.fault == Some((fault, 0))
    }

    fn free_bytes(&self) -> usize {
        let used = || self.names.values().map(|inode| self.inodes[*inode].bytes.len()).sum();
        match self.has_fault(Fault::Full) {
            true => 0,
            false => self.capacity_bytes.map_or(usize::MAX, |capacity| capacity.saturating_sub(used())),
        }
    }

    fn begin_directory_change(&mut self) -> io::Result<&mut BTreeMap<String, usize>> {
        self.begin_operation()?;
        self.unsynced_names.push(self.names.clone());
        Ok(&mut self.names)
    }

    fn resize(&mut self, inode: usize, length: usize) -> io::Result<&mut Inode> {
        if length.saturating_sub(self.inodes[inode].bytes.len()) > self.free_bytes() {
            return Err(io::ErrorKind::StorageFull.into());
        }
        let inode = &mut self.begin_operation()?.inodes[inode];
        inode.lengths.push(inode.bytes.len());
        set_length(&mut inode.bytes, length);
        Ok(inode)
    }
}

/// Resizes `bytes`. Avoids `Vec::resize`, which is slow without full optimization.
fn set_length(bytes: &mut Vec<u8>, length: usize) {
    bytes.truncate(length);
    bytes.extend_from_slice(&vec![0; length - bytes.len()]);
}

/// A simulated file system. Clones share the files.
#[derive(Clone, Debug, Default)]
pub(crate) struct FileSystem(Arc<Mutex<Volume>>);

impl FileSystem {
    fn volume(&self) -> MutexGuard<'_, Volume> {
        self.0.lock().unwrap()
    }

    pub fn from_files(files: BTreeMap<String, Vec<u8>>) -> FileSystem {
        let names = files.keys().cloned().zip(0..).collect();
        let inodes = files.into_values().map(|bytes| Inode { bytes, ..Inode::default() }).collect();
        FileSystem(Arc::new(Mutex::new(Volume { inodes, names, ..Volume::default() })))
    }

    pub fn files(&self) -> BTreeMap<String, Vec<u8>> {
        let volume = self.volume();
        volume.names.iter().map(|(name, inode)| (name.clone(), volume.inodes[*inode].bytes.clone())).collect()
    }

    pub fn dir(&self) -> Dir {
        Arc::new(self.clone())
    }

    /// Opens a `FileDisk` on these files, with its real writer thread.
    pub async fn open_disk(&self, commit_pause: Duration) -> Result<Arc<FileDisk>, OpenError> {
        let dir = self.dir();
        FileDisk::start(|| Ok(dir), DiskTuning { commit_pause, ..DiskTuning::default() }, OnDamage::Fail).await
    }

    /// Allows `operations` more changes and syncs, and then fails every later change and sync.
    pub fn cut_power_after(&self, operations: u64) {
        self.volume().operations_left = Some(operations);
    }

    pub fn is_power_cut(&self) -> bool {
        self.volume().operations_left == Some(0)
    }

    /// Blocks all I/O while the guard lives.
    pub fn pause_io(&self) -> impl Sized + '_ {
        self.volume()
    }

    pub fn sync_count(&self) -> u64 {
        self.volume().syncs
    }

    pub fn written_bytes(&self) -> usize {
        self.volume().written_bytes
    }

    pub fn limit_size(&self, capacity_bytes: usize) {
        self.volume().capacity_bytes = Some(capacity_bytes);
    }

    /// Makes `fault` start after a countdown of `operations`. Each change and each sync counts as one operation.
    pub fn fail_after(&self, fault: Fault, operations: u64) {
        self.volume().fault = Some((fault, operations));
    }

    pub fn heal(&self) {
        self.volume().fault = None;
    }

    /// Returns the files as a power cut would leave them. Each unsynced block either has its new content, keeps its old
    /// content, or is torn, zeroed or garbled.
    pub fn after_power_cut(&self, random: &mut SmallRng) -> FileSystem {
        let volume = self.volume();
        let names = volume.unsynced_names.get(random.random_range(0..=volume.unsynced_names.len()));
        let files = names.unwrap_or(&volume.names).iter().map(|(name, inode)| {
            let Inode { bytes, lengths, dirty } = &volume.inodes[*inode];
            let mut bytes = bytes.clone();
            if let Some(length) = lengths.get(random.random_range(0..=lengths.len())) {
                set_length(&mut bytes, *length);
            }
            for (start, old) in dirty {
                let end = bytes.len().min(start + old.len());
                let Some(block) = bytes.get_mut(*start..end) else { continue };
                let length = block.len();
                let torn_at = block.len().min(512 * random.random_range(1..8));
                match random.random_range(0..8) {
                    0 => block.fill(0),
                    1 => random.fill_bytes(block),
                    2 => block[torn_at..].copy_from_slice(&old[torn_at..length]),
                    3 | 4 => block.copy_from_slice(&old[..length]),
                    _ => {}
                }
            }
            (name.clone(), bytes)
        });
        let after = FileSystem::from_files(files.collect());
        after.volume().fault = volume.fault;
        after
    }

    /// Changes a file's bytes directly, bypassing the storage code that uses the file.
    pub fn edit<T>(&self, name: &str, change: impl FnOnce(&mut Vec<u8>) -> T) -> T {
        let mut volume = self.volume();
        let inode = volume.names[name];
        change(&mut volume.inodes[inode].bytes)
    }

    /// Flips a bit in every occurrence of `text`.
    pub fn flip_bits_in(&self, name: &str, text: &str) {
        self.edit(name, |bytes| {
            let found: Vec<_> = (0..bytes.len()).filter(|at| bytes[*at..].starts_with(text.as_bytes())).collect();
            assert!(!found.is_empty(), "{name} does not contain {text}");
            found.into_iter().for_each(|at| bytes[at] ^= 1);
        });
    }

    /// Applies one random fault to a file and describes it. Prefers blocks that hold data.
    pub fn damage(&self, name: &str, random: &mut SmallRng) -> String {
        if random.random_ratio(1, 20) {
            self.volume().names.remove(name);
            return format!("{name}: removed");
        }
        self.edit(name, |bytes| {
            let blocks = || (0..bytes.len()).step_by(BLOCK_BYTES);
            let has_data = |start: &usize| bytes[*start..].iter().skip(40).take(24).any(|byte| *byte != 0);
            let anywhere = random.random_ratio(1, 8);
            let candidates: Vec<_> = blocks().filter(|start| anywhere || has_data(start)).collect();
            let Some(&start) = candidates.choose(random) else { return format!("{name}: unchanged") };
            let end = bytes.len().min(start + BLOCK_BYTES * [1, 1, 1, 3, 32].choose(random).unwrap());
            let reach = [16, 256, BLOCK_BYTES].choose(random).unwrap();
            let at = random.random_range(start..end.min(start + reach));
            let fault =
                *["bit flip", "bit flip", "zeroed", "garbled", "truncated", "misplaced"].choose(random).unwrap();
            match fault {
                "bit flip" => bytes[at] ^= 1 << random.random_range(0..8),
                "zeroed" => bytes[start..end].fill(0),
                "garbled" => random.fill_bytes(&mut bytes[at..end]),
                "truncated" => bytes.truncate(*[0, start, at].choose(random).unwrap()),
                _ => bytes.copy_within(0..end - start, start),
            }
            format!("{name}: {fault} at {at} of {start}..{end}")
        })
    }
}

impl Directory for FileSystem {
    fn path(&self, name: &str) -> PathBuf {
        Path::new("raft").join(name)
    }

    fn open(&self, name: &str, mode: OpenMode) -> io::Result<File> {
        let mut volume = self.volume();
        if mode == OpenMode::Create {
            let inode = volume.inodes.len();
            volume.inodes.push(Inode::default());
            let inode = *volume.begin_directory_change()?.entry(name.to_owned()).or_insert(inode);
            volume.resize(inode, 0)?;
        }
        let inode = *volume.names.get(name).ok_or(io::ErrorKind::NotFound)?;
        Ok(Box::new(FileHandle { files: self.clone(), inode }))
    }

    fn list(&self) -> io::Result<Vec<String>> {
        Ok(self.volume().names.keys().cloned().collect())
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        let mut volume = self.volume();
        let inode = volume.begin_directory_change()?.remove(from).ok_or(io::ErrorKind::NotFound)?;
        volume.names.insert(to.to_owned(), inode);
        Ok(())
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        self.volume().begin_directory_change()?.remove(name).map(drop).ok_or(io::ErrorKind::NotFound.into())
    }

    fn sync(&self) -> io::Result<()> {
        self.volume().begin_operation().map(|volume| volume.unsynced_names.clear())
    }

    fn free_bytes(&self) -> u64 {
        self.volume().free_bytes() as u64
    }
}

#[derive(Debug)]
struct FileHandle {
    files: FileSystem,
    inode: usize,
}

impl RandomAccessFile for FileHandle {
    fn len(&self) -> io::Result<u64> {
        Ok(self.files.volume().inodes[self.inode].bytes.len() as u64)
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        let volume = self.files.volume();
        let range = offset as usize..offset as usize + out.len();
        out.copy_from_slice(volume.inodes[self.inode].bytes.get(range).ok_or(io::ErrorKind::UnexpectedEof)?);
        Ok(())
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.files.volume().resize(self.inode, len as usize).map(drop)
    }

    fn sync_data(&self) -> io::Result<()> {
        let mut volume = self.files.volume();
        volume.begin_operation()?.syncs += 1;
        if volume.has_fault(Fault::LostWrites) {
            let Inode { bytes, dirty, .. } = &mut volume.inodes[self.inode];
            for (start, old) in std::mem::take(dirty) {
                bytes.iter_mut().skip(start).zip(old).for_each(|(byte, old)| *byte = old);
            }
            return Err(rustix::io::Errno::IO.into());
        }
        volume.inodes[self.inode].dirty.clear();
        volume.inodes[self.inode].lengths.clear();
        Ok(())
    }

    fn write(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        let mut volume = self.files.volume();
        let start = offset as usize;
        let length = volume.inodes[self.inode].bytes.len().max(start + data.len());
        let Inode { bytes, dirty, .. } = volume.resize(self.inode, length)?;
        for block in (start / BLOCK_BYTES * BLOCK_BYTES..start + data.len()).step_by(BLOCK_BYTES) {
            dirty.entry(block).or_insert_with(|| bytes[block..length.min(block + BLOCK_BYTES)].to_vec());
        }
        bytes[start..][..data.len()].copy_from_slice(data);
        volume.written_bytes += data.len();
        Ok(())
    }
}

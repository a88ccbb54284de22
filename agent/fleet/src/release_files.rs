//! Stores an agent's downloaded release files in `DATA_DIR/releases/files`.
//!
//! A file is named `DIGEST.part` during its download, and is renamed to `DIGEST` once its content matches the digest.
//! Each chunk is synced, so a power cut loses at most one chunk. Every operation finishes on a blocking thread even if
//! its future is dropped.

use std::collections::BTreeSet;
use std::fs::{self, DirBuilder, File, OpenOptions};
use std::io::{self, BufRead, BufReader, Read, Seek, SeekFrom, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};

use agent_core::digest::Digest;
use agent_core::state::blob::BlobRef;
use agent_fleet_records::release::transfer::{BlobHasher, CHUNK_BYTES, FetchError};
use agent_runtime::disk_space::available_bytes;
use agent_runtime::durable_file;
use agent_runtime::task::spawn_blocking;
use parking_lot::Mutex;
use tempfile::TempDir;
use tokio::sync::watch;

/// The maximum total size of the stored release files.
const STORE_BYTES_MAX: u64 = 4 << 30;

/// Each stored file counts as at least this many bytes toward the total size. This minimum bounds the number of files.
const ACCOUNTED_FILE_BYTES_MIN: u64 = 256 << 10;

/// The free space that a file must leave for the agent's other data.
const FREE_SPACE_RESERVE_BYTES: u64 = 8 << 20;

const PARTIAL_EXTENSION: &str = "part";

/// Why a file cannot be stored.
#[derive(Debug, thiserror::Error)]
pub enum StoreError {
    /// The file system lacks this many bytes. Nothing was written.
    #[error("the data directory needs {} MiB more free space", .0.div_ceil(1 << 20))]
    NoSpace(u64),
    /// The store would exceed its size limit. Nothing was written.
    #[error("the stored release files would exceed {} GiB", STORE_BYTES_MAX >> 30)]
    Full,
    /// The data extends beyond the file's expected size, or the completed file did not match its digest and has been
    /// discarded.
    #[error("the file does not match its digest")]
    Mismatch,
    /// The disk has failed.
    #[error("could not access the release files: {0}")]
    Io(#[from] io::Error),
}

impl From<StoreError> for FetchError {
    fn from(error: StoreError) -> FetchError {
        if matches!(error, StoreError::Mismatch) { FetchError::Damaged } else { FetchError::Disk(error.to_string()) }
    }
}

/// Hashes content without holding it in memory. This function blocks.
///
/// # Errors
/// The content cannot be read.
pub fn compute_blob_ref(content: impl Read) -> io::Result<BlobRef> {
    let mut reader = BufReader::with_capacity(64 << 10, content);
    let mut hasher = BlobHasher::default();
    loop {
        let chunk = reader.fill_buf()?;
        let length = chunk.len();
        if length == 0 {
            return Ok(hasher.finish());
        }
        hasher.update(chunk);
        reader.consume(length);
    }
}

/// The store of downloaded release files. Cheap to clone. The default store uses a temporary directory.
#[derive(Clone, Default)]
pub struct FileStore(Arc<BlockingFileStore>);

impl FileStore {
    /// Opens the store in a data directory. The store's subdirectory is created when the first file is added.
    pub fn new(data_dir: Option<&Path>) -> FileStore {
        let configured = data_dir.map(|path| path.join("releases").join("files"));
        let is_used = watch::Sender::new(configured.as_deref().is_some_and(Path::is_dir));
        FileStore(Arc::new(BlockingFileStore { configured, is_used, ..BlockingFileStore::default() }))
    }

    /// Returns a receiver whose value is true if the store may contain files. The receiver is notified of each new
    /// file.
    pub fn watch_file_presence(&self) -> watch::Receiver<bool> {
        self.0.is_used.subscribe()
    }

    async fn run_blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce(&BlockingFileStore) -> Result<T, StoreError> + Send + 'static,
    ) -> Result<T, StoreError> {
        let files = Arc::clone(&self.0);
        spawn_blocking(move || work(&files)).await.map_err(io::Error::other)?
    }

    /// Stores one chunk of a download. `offset` is the position of `data` in the file.
    ///
    /// Returns the number of bytes stored so far, which is the offset of the next chunk. The result reaches the file's
    /// size only once the file is complete and durable.
    ///
    /// Bytes that are already stored are skipped, and a chunk that would leave a gap is ignored. If the file is already
    /// complete, a call with `offset` 0 verifies its digest.
    ///
    /// While the file is incomplete, each call checks that there is space for the rest of it. To check for space before
    /// a download, append an empty chunk.
    ///
    /// # Errors
    /// The data cannot be stored; see [`StoreError`].
    pub async fn append(&self, blob: BlobRef, offset: u64, data: Vec<u8>) -> Result<u64, StoreError> {
        self.run_blocking(move |files| files.append(&blob, offset, &data)).await
    }

    /// Reads a chunk of a complete file. If `accepts_partial` is true, the file may also be partial. If `offset` is 0
    /// and the file is complete, its digest is verified.
    ///
    /// # Errors
    /// The disk has failed.
    pub async fn read(&self, blob: BlobRef, offset: u64, accepts_partial: bool) -> Result<Option<Vec<u8>>, StoreError> {
        self.run_blocking(move |files| Ok(files.read(&blob, offset, accepts_partial)?)).await
    }

    /// The path of a file, if the file is complete and matches its digest.
    ///
    /// # Errors
    /// The disk has failed.
    pub async fn verified_path(&self, blob: BlobRef) -> Result<Option<PathBuf>, StoreError> {
        self.run_blocking(move |files| Ok(files.find_complete_file(&blob, true)?)).await
    }

    /// The number of bytes that are stored for a complete or partial file.
    pub async fn stored_bytes(&self, blob: BlobRef) -> u64 {
        let measuring = self.run_blocking(move |files| {
            let path = files.find_complete_file(&blob, false)?.or_else(|| files.partial_path(&blob));
            Ok(path.map_or(0, |path| file_length(&path)).min(blob.size))
        });
        measuring.await.unwrap_or(0)
    }

    /// The digests of the complete and partial files.
    ///
    /// # Errors
    /// The disk has failed.
    pub async fn digests(&self) -> Result<BTreeSet<Digest>, StoreError> {
        self.run_blocking(|files| Ok(files.list()?.into_iter().map(|(digest, _)| digest).collect())).await
    }

    /// Deletes the complete and partial files that `is_obsolete` selects. A failure is logged.
    pub async fn remove(&self, is_obsolete: impl Fn(&Digest) -> bool + Send + 'static) {
        if !*self.0.is_used.borrow() {
            return;
        }
        let removal = self.run_blocking(move |files| {
            let _writing = files.writing.lock();
            let mut obsolete = files.list()?.into_iter().filter(|(digest, _)| is_obsolete(digest));
            Ok(obsolete.try_for_each(|(_, path)| durable_file::remove(&path))?)
        });
        if let Err(error) = removal.await {
            tracing::warn!(%error, "could not delete unused release files");
        }
    }
}

/// The blocking operations of a [`FileStore`].
#[derive(Default)]
struct BlockingFileStore {
    configured: Option<PathBuf>,
    temporary: OnceLock<TempDir>,
    writing: Mutex<()>,
    is_used: watch::Sender<bool>,
}

fn file_length(path: &Path) -> u64 {
    fs::metadata(path).map_or(0, |metadata| metadata.len())
}

fn none_if_missing<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}

impl BlockingFileStore {
    fn directory(&self) -> Option<&Path> {
        self.configured.as_deref().or_else(|| self.temporary.get().map(TempDir::path))
    }

    /// Creates the store's directory if necessary, and returns its path. The caller must hold the `writing` lock.
    fn create_directory(&self) -> io::Result<&Path> {
        let directory = match self.directory() {
            Some(directory) => directory,
            None => {
                let created = tempfile::Builder::new().prefix("lictor-releases-").tempdir()?;
                self.temporary.get_or_init(|| created).path()
            }
        };
        if !directory.is_dir() {
            DirBuilder::new().recursive(true).mode(0o700).create(directory)?;
            let mut parents = directory.ancestors().skip(1).take(2).filter(|parent| parent.is_dir());
            parents.try_for_each(|parent| File::open(parent)?.sync_all())?;
        }
        Ok(directory)
    }

    fn partial_path(&self, blob: &BlobRef) -> Option<PathBuf> {
        Some(self.directory()?.join(blob.digest.hex()).with_extension(PARTIAL_EXTENSION))
    }

    /// Returns the path of `blob`'s file if it is fully downloaded. If `verifies` is true, also checks the digest, and
    /// deletes the file if it is damaged.
    fn find_complete_file(&self, blob: &BlobRef, verifies: bool) -> io::Result<Option<PathBuf>> {
        let Some(path) = self.directory().map(|directory| directory.join(blob.digest.hex())) else { return Ok(None) };
        let Some(file) = none_if_missing(File::open(&path))? else { return Ok(None) };
        // Do not delete the file if the sizes differ: the file may be intact, and the caller's `blob.size` may be
        // wrong.
        if file.metadata()?.len() != blob.size {
            return Ok(None);
        }
        if verifies && compute_blob_ref(file).ok() != Some(*blob) {
            tracing::warn!(digest = %blob.digest, "deleting a damaged release file");
            return durable_file::remove(&path).map(|()| None);
        }
        Ok(Some(path))
    }

    fn list(&self) -> io::Result<Vec<(Digest, PathBuf)>> {
        let Some(directory) = self.directory() else { return Ok(Vec::new()) };
        let mut files = Vec::new();
        for entry in none_if_missing(fs::read_dir(directory))?.into_iter().flatten() {
            let path = entry?.path();
            let digest = path.file_stem().and_then(|stem| Digest::parse(stem.to_str()?).ok());
            files.extend(digest.map(|digest| (digest, path)));
        }
        Ok(files)
    }

    fn read(&self, blob: &BlobRef, offset: u64, accepts_partial: bool) -> io::Result<Option<Vec<u8>>> {
        let path = self.find_complete_file(blob, offset == 0)?;
        let is_complete = path.is_some();
        let Some(path) = path.or_else(|| self.partial_path(blob).filter(|_| accepts_partial)) else { return Ok(None) };
        let Some(mut file) = none_if_missing(File::open(path))? else { return Ok(None) };
        let length = blob.size.saturating_sub(offset).min(CHUNK_BYTES as u64);
        let mut data = Vec::with_capacity(length as usize);
        file.seek(SeekFrom::Start(offset.min(blob.size)))?;
        file.take(length).read_to_end(&mut data)?;
        Ok((is_complete || !data.is_empty()).then_some(data))
    }

    fn check_free_space(&self, directory: &Path, bytes: u64) -> Result<(), StoreError> {
        let used: u64 = self.list()?.iter().map(|(_, path)| file_length(path).max(ACCOUNTED_FILE_BYTES_MIN)).sum();
        if used.saturating_add(bytes) > STORE_BYTES_MAX {
            return Err(StoreError::Full);
        }
        match (bytes + FREE_SPACE_RESERVE_BYTES).saturating_sub(available_bytes(directory)?) {
            0 => Ok(()),
            missing => Err(StoreError::NoSpace(missing)),
        }
    }

    fn append(&self, blob: &BlobRef, offset: u64, data: &[u8]) -> Result<u64, StoreError> {
        if offset.saturating_add(data.len() as u64) > blob.size {
            return Err(StoreError::Mismatch);
        }
        let _writing = self.writing.lock();
        if self.find_complete_file(blob, offset == 0)?.is_some() {
            return Ok(blob.size);
        }
        let directory = self.create_directory()?;
        let complete = directory.join(blob.digest.hex());
        let partial = complete.with_extension(PARTIAL_EXTENSION);
        let stored = file_length(&partial);
        if stored < blob.size {
            self.check_free_space(directory, blob.size - stored)?;
        }
        let new = stored.checked_sub(offset).and_then(|known| data.get(usize::try_from(known).ok()?..));
        let new = new.unwrap_or_default();
        if new.is_empty() && stored < blob.size {
            return Ok(stored);
        }
        let mut file = OpenOptions::new().append(true).create(true).mode(0o600).open(&partial)?;
        if stored == 0 {
            self.is_used.send_replace(true);
            File::open(directory)?.sync_all()?;
        }
        file.write_all(new)?;
        file.sync_data()?;
        match stored + new.len() as u64 {
            stored if stored < blob.size => Ok(stored),
            _ => verify_and_commit_download(blob, &partial, &complete, directory).map(|()| blob.size),
        }
    }
}

/// Renames a fully downloaded file to its final name, or deletes the file if it does not match its digest.
fn verify_and_commit_download(
    blob: &BlobRef,
    partial: &Path,
    complete: &Path,
    directory: &Path,
) -> Result<(), StoreError> {
    if compute_blob_ref(File::open(partial)?).ok() != Some(*blob) {
        durable_file::remove(partial)?;
        return Err(StoreError::Mismatch);
    }
    fs::rename(partial, complete)?;
    Ok(File::open(directory)?.sync_all()?)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    const CONTENT: &[u8] = b"0123456789";

    #[tokio::test]
    async fn a_download_resumes_after_a_restart_and_ignores_duplicate_bytes_and_out_of_order_chunks() {
        let disk = tempfile::tempdir().unwrap();
        let blob = BlobRef::of(CONTENT);
        assert_eq!(FileStore::new(Some(disk.path())).append(blob, 0, CONTENT[..4].to_vec()).await.unwrap(), 4);

        let store = FileStore::new(Some(disk.path()));
        assert_eq!(store.stored_bytes(blob).await, 4);
        assert_eq!(store.read(blob, 1, false).await.unwrap(), None);
        assert_eq!(store.read(blob, 1, true).await.unwrap().unwrap(), b"123");
        assert_eq!(store.read(blob, 4, true).await.unwrap(), None);
        assert_eq!(store.append(blob, 6, CONTENT[6..].to_vec()).await.unwrap(), 4);
        assert_eq!(store.append(blob, 2, CONTENT[2..].to_vec()).await.unwrap(), 10);

        let path = store.verified_path(blob).await.unwrap().unwrap();
        assert_eq!(fs::read(&path).unwrap(), CONTENT);
        assert_eq!(fs::metadata(disk.path().join("releases/files")).unwrap().permissions().mode() & 0o777, 0o700);
        store.remove(|_| true).await;
        assert!(store.digests().await.unwrap().is_empty());
    }

    #[tokio::test]
    async fn a_corrupt_release_file_is_deleted() {
        let store = FileStore::default();
        let blob = BlobRef::of(CONTENT);
        assert!(matches!(store.append(blob, 0, vec![0; 10]).await, Err(StoreError::Mismatch)));
        assert_eq!(store.stored_bytes(blob).await, 0);
        store.append(blob, 0, CONTENT.to_vec()).await.unwrap();
        assert_eq!(store.read(BlobRef { size: 9, ..blob }, 0, false).await.unwrap(), None);

        fs::write(store.verified_path(blob).await.unwrap().unwrap(), [0_u8; 10]).unwrap();

        assert_eq!(store.read(blob, 0, false).await.unwrap(), None);
        assert!(store.digests().await.unwrap().is_empty());
    }

    #[tokio::test]
    async fn an_oversized_file_is_rejected_before_any_data_is_written() {
        let store = FileStore::default();
        let blob = BlobRef { size: STORE_BYTES_MAX + 1, ..BlobRef::of(CONTENT) };
        assert!(matches!(store.append(blob, 0, Vec::new()).await, Err(StoreError::Full)));
        assert!(store.digests().await.unwrap().is_empty());
    }
}

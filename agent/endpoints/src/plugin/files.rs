//! The disk cache of published plugins.
//!
//! The cache consists of `plugins/files/<hex digest>.wasm` and `plugins/names/<name>.json` in the data directory,
//! readable only by the agent. Files are replaced atomically. A file that does not match its digest is removed, and the
//! least recently used files are evicted. Everything can be downloaded again.

use std::fs::{self, File};
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use agent_core::digest::Digest;
use agent_core::state::plugin::FILE_BYTES_MAX;
use agent_core::state::tables::UnixMs;
use agent_runtime::durable_file::{Durability, add_file_name_to_error, replace};
use agent_runtime::mirrored;
use agent_runtime::task::spawn_blocking;
use bytes::Bytes;

/// The maximum number of cached files.
const CACHED_FILES_MAX: usize = 32;

/// A disk cache of plugin files and records. Cheap to clone.
#[derive(Clone, Debug)]
pub struct PluginDiskCache {
    folder: PathBuf,
}

impl PluginDiskCache {
    /// Creates a cache under `data_dir`. Directories are created on first use.
    pub fn new(data_dir: &Path) -> PluginDiskCache {
        PluginDiskCache { folder: data_dir.join("plugins") }
    }

    /// Returns the cached file if it matches its digest. A damaged file is removed.
    pub async fn read_file(&self, digest: Digest, now_ms: UnixMs) -> Option<Bytes> {
        let path = self.path(&digest);
        let read = move || {
            let bytes = read(&path, FILE_BYTES_MAX).ok()?;
            if Digest::of(&bytes) == digest {
                if let Err(error) = touch(&path, now_ms) {
                    tracing::debug!(file = %path.display(), %error, "could not update the modification time of a cached plugin file");
                }
                return Some(bytes.into());
            }
            tracing::warn!(file = %path.display(), "a cached plugin file is damaged: fetching it again");
            // Ignore a failure to remove the file, because the next write replaces the file.
            let _ = fs::remove_file(&path);
            None
        };
        spawn_blocking(read).await.ok().flatten()
    }

    /// Caches a file, and evicts the least recently used ones if there are too many.
    ///
    /// # Errors
    /// An I/O error, with the file name.
    pub(crate) async fn store_file(&self, digest: Digest, bytes: Bytes, now_ms: UnixMs) -> io::Result<()> {
        let path = self.path(&digest);
        run_blocking(move || {
            replace(&path, &bytes, Durability::Synced).map_err(|error| add_file_name_to_error(&path, &error))?;
            touch(&path, now_ms)?;
            evict_least_recently_used(path.parent().expect("a cached plugin file has a parent directory"), &path)
        })
        .await
    }

    /// Reads a cached file without changing the cache. Returns `None` if the file is missing or damaged. Performs
    /// blocking I/O.
    pub fn peek_cached_file(&self, digest: &Digest) -> Option<Bytes> {
        read(&self.path(digest), FILE_BYTES_MAX).ok().filter(|bytes| Digest::of(bytes) == *digest).map(Bytes::from)
    }

    /// Reads the cached record of a plugin without changing the cache. Performs blocking I/O.
    pub fn peek_cached_record(&self, name: &str) -> Option<Vec<u8>> {
        mirrored::inspect(&self.plugin_record_path(name)).ok().map(|(_, content)| content)
    }

    /// The cached record of a plugin.
    pub async fn read_record(&self, name: &str) -> Option<Vec<u8>> {
        let path = self.plugin_record_path(name);
        spawn_blocking(move || mirrored::read(&path).ok()).await.ok().flatten()
    }

    /// Caches a plugin's record. Skips the write if the record is unchanged.
    ///
    /// # Errors
    /// An I/O error, with the file name.
    pub(crate) async fn store_record(&self, name: &str, bytes: Bytes) -> io::Result<()> {
        let path = self.plugin_record_path(name);
        let known = move || match mirrored::read(&path) {
            Ok(known) if known == bytes => Ok(()),
            Ok(_) | Err(_) => mirrored::write(&path, &bytes).map_err(|error| add_file_name_to_error(&path, &error)),
        };
        run_blocking(known).await
    }

    /// Removes a plugin's cached record. A missing record is not an error.
    ///
    /// # Errors
    /// An I/O error.
    pub(crate) async fn remove_record(&self, name: &str) -> io::Result<()> {
        let path = self.plugin_record_path(name);
        run_blocking(move || mirrored::remove(&path)).await
    }

    fn path(&self, digest: &Digest) -> PathBuf {
        self.folder.join("files").join(format!("{}.wasm", digest.hex()))
    }

    /// Returns the path of a plugin's record. Plugin names contain only `a-z`, `0-9` and `-`, so they are safe in a
    /// path.
    fn plugin_record_path(&self, name: &str) -> PathBuf {
        self.folder.join("names").join(format!("{name}.json"))
    }
}

async fn run_blocking(work: impl FnOnce() -> io::Result<()> + Send + 'static) -> io::Result<()> {
    spawn_blocking(work).await.map_err(io::Error::other)?
}

fn read(path: &Path, bytes_max: u64) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    File::open(path)?.take(bytes_max + 1).read_to_end(&mut bytes)?;
    Ok(bytes)
}

/// Sets a cached file's modification time to record when the file was last used.
fn touch(path: &Path, now_ms: UnixMs) -> io::Result<()> {
    File::open(path)?.set_modified(SystemTime::UNIX_EPOCH + Duration::from_millis(now_ms))
}

/// Removes the least recently used files, including leftovers of interrupted writes. `newest` is the file that was just
/// written. It is always kept, even if its modification time looks old because the clock is not set yet.
fn evict_least_recently_used(folder: &Path, newest: &Path) -> io::Result<()> {
    let mut copies = Vec::new();
    for entry in fs::read_dir(folder)?.flatten() {
        copies.push((entry.path() == newest, entry.metadata()?.modified()?, entry.path()));
    }
    copies.sort();
    let surplus = copies.len().saturating_sub(CACHED_FILES_MAX);
    for (_, _, path) in &copies[..surplus] {
        fs::remove_file(path)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[tokio::test]
    async fn a_cached_file_is_verified_against_its_digest() {
        let folder = tempfile::tempdir().unwrap();
        let files = PluginDiskCache::new(folder.path());
        let digest = Digest::of(b"plugin");
        files.store_file(digest, Bytes::from_static(b"plugin"), 1_000).await.unwrap();
        assert_eq!(files.read_file(digest, 2_000).await.as_deref(), Some(&b"plugin"[..]));
        let path = files.path(&digest);
        assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);

        fs::write(&path, b"plugim").unwrap();

        assert_eq!(files.read_file(digest, 2_000).await, None);
        assert!(!path.exists());
    }

    #[tokio::test]
    async fn the_oldest_cached_files_are_evicted() {
        let folder = tempfile::tempdir().unwrap();
        let files = PluginDiskCache::new(folder.path());
        let bytes = |number: usize| Bytes::from(number.to_string());
        for number in 0..CACHED_FILES_MAX + 2 {
            files.store_file(Digest::of(&bytes(number)), bytes(number), 1_000 * number as u64).await.unwrap();
        }
        let mut there = Vec::new();
        for number in 0..CACHED_FILES_MAX + 2 {
            there.push(files.read_file(Digest::of(&bytes(number)), 9_000_000).await.is_some());
        }
        assert_eq!(there.iter().position(|there| *there), Some(2));
        assert_eq!(there.iter().filter(|there| **there).count(), CACHED_FILES_MAX);
    }

    #[tokio::test]
    async fn a_newly_cached_file_is_not_evicted_even_if_the_clock_is_not_set() {
        let folder = tempfile::tempdir().unwrap();
        let files = PluginDiskCache::new(folder.path());
        let bytes = |number: usize| Bytes::from(number.to_string());
        for number in 0..=CACHED_FILES_MAX {
            let now_ms = if number == CACHED_FILES_MAX { 1_000 } else { 1_790_000_000_000 };
            files.store_file(Digest::of(&bytes(number)), bytes(number), now_ms).await.unwrap();
        }
        assert!(files.read_file(Digest::of(&bytes(CACHED_FILES_MAX)), 2_000).await.is_some());
    }

    #[tokio::test]
    async fn a_plugin_record_can_be_cached_read_and_removed() {
        let folder = tempfile::tempdir().unwrap();
        let files = PluginDiskCache::new(folder.path());
        files.store_record("p", Bytes::from_static(b"{}")).await.unwrap();
        assert_eq!(files.read_record("p").await.as_deref(), Some(&b"{}"[..]));
        for _ in 0..2 {
            files.remove_record("p").await.unwrap();
        }
        assert_eq!(files.read_record("p").await, None);
    }
}

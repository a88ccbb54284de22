//! The file that persists cached responses of remote datacenters. Only the file's owner can read it.
//!
//! ```text
//! format version (1 byte), CRC-32 of the rest (4 bytes), the postcard-encoded cache
//! ```

use std::io;
use std::path::Path;

use agent_core::encoding;
use agent_runtime::durable_file::{add_file_name_to_error, checksum, read_bounded, replace_secret};
use agent_runtime::task::spawn_blocking;
use agent_wan_rules::cache::PersistedRemoteCache;

const CACHE_FILE_PATH: &str = "wan/cache";
const VERSION: u8 = 1;

/// Reads the cache file. A missing file yields an empty cache.
pub(super) async fn load(data_dir: &Path) -> io::Result<PersistedRemoteCache> {
    let path = data_dir.join(CACHE_FILE_PATH);
    spawn_blocking(move || match read_bounded(&path).and_then(|bytes| decode(&bytes)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(PersistedRemoteCache::default()),
        result => result.map_err(|error| add_file_name_to_error(&path, &error)),
    })
    .await?
}

/// Replaces the file atomically.
pub(super) async fn store(data_dir: &Path, image: PersistedRemoteCache) -> io::Result<()> {
    let path = data_dir.join(CACHE_FILE_PATH);
    spawn_blocking(move || {
        replace_secret(&path, &encode(&image)?).map_err(|error| add_file_name_to_error(&path, &error))
    })
    .await?
}

fn encode(image: &PersistedRemoteCache) -> io::Result<Vec<u8>> {
    let body = postcard::to_vec(image).map_err(io::Error::other)?;
    Ok([&[VERSION][..], &checksum(&body).to_be_bytes(), &body].concat())
}

fn decode(bytes: &[u8]) -> io::Result<PersistedRemoteCache> {
    match bytes.split_first_chunk::<5>() {
        Some(([VERSION, sum @ ..], body)) if *sum == checksum(body).to_be_bytes() => {
            encoding::from_bytes(body).map_err(io::Error::other)
        }
        _ => Err(io::Error::other("the file is damaged or was written by a newer version")),
    }
}

//! The files of saved results, which only their owner can read.
//!
//! ```text
//! name:    the key in hexadecimal
//! content: format version (1 byte), CRC-32 of the rest (4 bytes), the saved result in postcard
//! ```

use std::path::{Path, PathBuf};
use std::{fs, io};

use agent_core::encoding;
use agent_core::last_known::SavedResult;
use agent_runtime::durable_file::{add_file_name_to_error, checksum, read_bounded, remove_durably, replace_secret};
use agent_runtime::env::BoxFuture;
use agent_runtime::task::spawn_blocking;

const DIRECTORY_NAME: &str = "last-known";
const VERSION: u8 = 1;

/// A directory of small files. A change is on disk when its future resolves.
pub trait SavedResultFiles: Send + Sync {
    /// Lists the names of the files.
    fn list(&self) -> BoxFuture<'_, io::Result<Vec<String>>>;

    /// Reads a file.
    fn read(&self, name: &str) -> BoxFuture<'_, io::Result<Vec<u8>>>;

    /// Creates or replaces a file atomically.
    fn replace(&self, name: &str, bytes: Vec<u8>) -> BoxFuture<'_, io::Result<()>>;

    /// Removes a file if it exists.
    fn remove(&self, name: &str) -> BoxFuture<'_, io::Result<()>>;
}

/// The files in an agent's data directory.
pub struct DataDirFiles(PathBuf);

impl DataDirFiles {
    /// Refers to the files below `data_dir`. The first write creates their directory.
    pub fn new(data_dir: &Path) -> DataDirFiles {
        DataDirFiles(data_dir.join(DIRECTORY_NAME))
    }
}

fn run_blocking<T: Send + 'static>(
    path: PathBuf,
    operation: impl FnOnce(&Path) -> io::Result<T> + Send + 'static,
) -> BoxFuture<'static, io::Result<T>> {
    Box::pin(async move { spawn_blocking(move || operation(&path)).await? })
}

impl SavedResultFiles for DataDirFiles {
    fn list(&self) -> BoxFuture<'_, io::Result<Vec<String>>> {
        run_blocking(self.0.clone(), |directory| match fs::read_dir(directory) {
            Ok(entries) => entries.map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned())).collect(),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
            Err(error) => Err(add_file_name_to_error(directory, &error)),
        })
    }

    fn read(&self, name: &str) -> BoxFuture<'_, io::Result<Vec<u8>>> {
        run_blocking(self.0.join(name), read_bounded)
    }

    fn replace(&self, name: &str, bytes: Vec<u8>) -> BoxFuture<'_, io::Result<()>> {
        run_blocking(self.0.join(name), move |path| {
            replace_secret(path, &bytes).map_err(|error| add_file_name_to_error(path, &error))
        })
    }

    fn remove(&self, name: &str) -> BoxFuture<'_, io::Result<()>> {
        run_blocking(self.0.join(name), remove_durably)
    }
}

pub(super) fn encode(record: &SavedResult) -> Vec<u8> {
    let body = postcard::to_vec(record).expect("records can be serialized");
    [&[VERSION][..], &checksum(&body).to_be_bytes(), &body].concat()
}

pub(super) fn decode(bytes: &[u8]) -> io::Result<SavedResult> {
    match bytes.split_first_chunk::<5>() {
        Some(([VERSION, sum @ ..], body)) if *sum == checksum(body).to_be_bytes() => {
            encoding::from_bytes(body).map_err(io::Error::other)
        }
        _ => Err(io::Error::other("the file is damaged or was written by a newer version")),
    }
}

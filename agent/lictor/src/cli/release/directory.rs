//! A release on disk: the signed manifest in `release.json`, and each download in `files/`, named by its digest.

use std::fs::{self, DirBuilder};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::Path;

use agent_cli::command::Failure;
use agent_compat::go;
use agent_core::state::blob::BlobRef;
use agent_daemon::release_package::unpack_bytes;
use agent_fleet_records::release::{ReleaseFile, SIGNED_RELEASE_BYTES_MAX, SignedRelease};
use agent_runtime::durable_file::replace_secret;

use super::ContentStore;
use super::dist::read_text;
use crate::cli::plugin::read_bounded_file;

const MANIFEST_FILE: &str = "release.json";

const FILES_DIRECTORY: &str = "files";

pub(super) fn is_release(directory: &str) -> bool {
    Path::new(directory).join(MANIFEST_FILE).exists()
}

/// Reads the manifest. Verifies no signature.
pub(super) fn read_release(directory: &str) -> Result<SignedRelease, Failure> {
    let path = format!("{directory}/{MANIFEST_FILE}");
    let text = read_text(&path, SIGNED_RELEASE_BYTES_MAX as u64)?;
    SignedRelease::parse(&text).map_err(|error| Failure::new(format!("{path}: {error}")))
}

/// Reads one package from the release's `files/` directory, and verifies its digest.
pub(super) fn read_package_blob(directory: &str, blob: &BlobRef) -> Result<Vec<u8>, Failure> {
    let path = format!("{directory}/{FILES_DIRECTORY}/{}", blob.digest.hex());
    let bytes = read_bounded_file(&path, blob.size)?;
    if BlobRef::of(&bytes) == *blob { Ok(bytes) } else { Err(Failure::new(format!("{path} is damaged"))) }
}

/// Unpacks a file of the release, and verifies its digest.
pub(super) fn read_content(directory: &str, file: &ReleaseFile) -> Result<Vec<u8>, Failure> {
    let failed =
        || Failure::new(format!("could not unpack the release {directory}: use its downloaded binaries instead"));
    let package = file.smallest_package(|_| false).ok_or_else(failed)?;
    let content =
        unpack_bytes(&read_package_blob(directory, &package.blob)?, package.encoding, None, file.content.size);
    content.ok().filter(|bytes| BlobRef::of(bytes) == file.content).ok_or_else(failed)
}

/// Fails unless the directory is missing or empty.
pub(super) fn check_empty_or_missing(directory: &str) -> Result<(), Failure> {
    match fs::read_dir(directory).map(|mut entries| entries.next().is_some()) {
        Ok(true) => Err(Failure::new(format!("{directory} is not empty: give each release a new directory"))),
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(to_write_failure(directory, &error)),
        _ => Ok(()),
    }
}

/// Writes a release that only its owner can read. The manifest comes last, so an interruption leaves no release.
pub(super) fn write_release(directory: &str, signed: &str, downloads: &ContentStore) -> Result<(), Failure> {
    let root = Path::new(directory);
    let files = Path::new(directory).join(FILES_DIRECTORY);
    // The creation of the `files` subdirectory fails if another process has started to write a release to the same
    // directory.
    let claimed = fs::create_dir_all(root).and_then(|()| DirBuilder::new().mode(0o700).create(&files));
    let written = claimed.and_then(|()| {
        downloads.0.iter().try_for_each(|(blob, bytes)| replace_secret(&files.join(blob.digest.hex()), bytes))?;
        replace_secret(&root.join(MANIFEST_FILE), signed.as_bytes())
    });
    written.map_err(|error| to_write_failure(directory, &error))
}

fn to_write_failure(directory: &str, error: &io::Error) -> Failure {
    Failure::new(format!("could not write the release to {directory}: {}", go::format_io_error(error)))
}

//! Reads and verifies the release directories that are named in `release` fields. The files in these directories are
//! hashed as streams.

use std::collections::BTreeMap;
use std::fs::File;
use std::path::PathBuf;

use agent_compat::go::format_io_error;
use agent_compat::hcl::outline::Node;
use agent_core::state::blob::BlobRef;
use agent_fleet::release_files::compute_blob_ref;
use agent_fleet_records::release::{ReleasePart, SIGNED_RELEASE_BYTES_MAX, SignedRelease};
use serde_json::Value;

use super::syntax::{LineError, error, list_elements};
use super::tree::Tree;

/// The file of a release directory that holds the signed manifest.
const RELEASE_FILE: &str = "release.json";

/// A verified release.
#[derive(Clone)]
pub(super) struct Release {
    /// The exact content of [`RELEASE_FILE`].
    pub(super) text: Vec<u8>,
    pub(super) parts: Vec<ReleasePart>,
}

/// The releases of a fleet directory.
#[derive(Default)]
pub(super) struct Releases {
    /// The result of reading each release path, cached because many blocks can name the same release.
    by_path: BTreeMap<String, Result<Release, String>>,
    /// The downloadable files of all releases, each with its local path.
    pub(super) files: BTreeMap<BlobRef, PathBuf>,
}

/// Decodes a `release` field.
pub(super) fn decode_release_paths(node: Node) -> Result<Vec<String>, LineError> {
    let line = node.line;
    let path = |node: Node| Value::from(node).as_str().filter(|path| !path.is_empty()).map(str::to_owned);
    let paths: Option<Vec<String>> = list_elements(node).into_iter().map(path).collect();
    let paths = paths.filter(|paths| (1..=ReleasePart::ALL.len()).contains(&paths.len()));
    paths.ok_or_else(|| error(line, "release must be the path of a release directory, or a list of two such paths"))
}

/// Whether a file is a release manifest, even an invalid one. Such a file is neither parsed as configuration nor
/// imported as a KV key.
pub(super) fn is_release_file(tree: &Tree, path: &str) -> bool {
    let read = || serde_json::from_slice::<Value>(&tree.read(path, SIGNED_RELEASE_BYTES_MAX as u64).ok()?).ok();
    path.rsplit('/').next() == Some(RELEASE_FILE)
        && read().is_some_and(|json| json["Manifest"].is_string() && json["Signatures"].is_array())
}

impl Releases {
    /// Reads the release in `directory`.
    pub(super) fn read(&mut self, tree: &Tree, directory: &str) -> Result<Release, String> {
        let directory = directory.trim_end_matches('/');
        let files = &mut self.files;
        self.by_path.entry(directory.to_owned()).or_insert_with(|| read_release(tree, directory, files)).clone()
    }
}

fn read_release(tree: &Tree, directory: &str, files: &mut BTreeMap<BlobRef, PathBuf>) -> Result<Release, String> {
    let path = format!("{directory}/{RELEASE_FILE}");
    let text = tree.read(&path, SIGNED_RELEASE_BYTES_MAX as u64)?;
    let release = SignedRelease::parse(str::from_utf8(&text).unwrap_or_default());
    let release = release.map_err(|error| format!("{path}: {error}"))?;
    if release.claimed_signers().next().is_none() {
        return Err(format!("{path} is not signed: create the release with `lictor release create -key=FILE`"));
    }
    if let Some(key) = release.claimed_signers().find(|key| !release.is_signed_by(key)) {
        return Err(format!("{path} was altered after it was signed with {key}: create the release again"));
    }
    for blob in release.manifest.downloadable_blobs() {
        files.insert(blob, verify_file(tree, directory, &blob)?);
    }
    Ok(Release { text, parts: release.manifest.parts().collect() })
}

fn verify_file(tree: &Tree, directory: &str, blob: &BlobRef) -> Result<PathBuf, String> {
    let path = format!("{directory}/files/{}", blob.digest.hex());
    if !tree.exists(&path) {
        return Err(format!("{path} is missing: copy the whole release directory"));
    }
    let resolved = tree.regular_file(&path)?;
    match File::open(&resolved).and_then(compute_blob_ref) {
        Ok(found) if found == *blob => Ok(resolved),
        Ok(_) => Err(format!("{path} does not match its digest: copy or create the release again")),
        Err(error) => Err(format!("{path}: {}", format_io_error(&error))),
    }
}

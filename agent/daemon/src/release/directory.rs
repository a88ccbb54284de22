//! `DATA_DIR/releases`, which contains the node's release record and one directory for each release. All functions
//! block.
//!
//! This layout must never change, because a supervisor of an older version may read it.

use std::fs::{self, DirBuilder, File};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use agent_core::digest::Digest;
use agent_fleet_records::release::{ReleasePart, ReleaseRef};
use agent_fleet_rules::release::ReleaseRecord;
use agent_runtime::durable_file;
use serde::{Deserialize, Serialize};
use serde_json::Value;

/// The file names of the release record and its backup copy.
///
/// The record tells a node which releases are too old to accept. If the node lost it, a hub could make the node install
/// an old release again. That is why there is a copy.
const RECORD_FILES: [&str; 2] = ["record.json", "record-copy.json"];

/// The field of the stored record that holds the checksum of all other fields. Version 0.8 omits it.
const CHECKSUM_FIELD: &str = "Checksum";

/// The directory of a node's releases.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct ReleaseDirectory(PathBuf);

impl ReleaseDirectory {
    pub fn in_data_dir(data_dir: &Path) -> ReleaseDirectory {
        ReleaseDirectory(data_dir.join("releases"))
    }

    pub fn path(&self) -> &Path {
        &self.0
    }

    pub fn binary_path(&self, release: &ReleaseRef) -> PathBuf {
        self.0.join(release.id.hex()).join("lictor")
    }

    pub fn plugins_path(&self, release: &ReleaseRef) -> PathBuf {
        self.0.join(release.id.hex()).join("plugins")
    }

    pub fn config_fragment_path(&self, release: &ReleaseRef) -> PathBuf {
        self.0.join(release.id.hex()).join("config.hcl")
    }

    /// The file that lists the digests of one part's files. Version 0.8 wrote none.
    pub fn digests_path(&self, release: &ReleaseRef, part: ReleasePart) -> PathBuf {
        self.0.join(release.id.hex()).join(if part == ReleasePart::Agent { "agent.digests" } else { "config.digests" })
    }

    /// Reads the node's release record, or its copy if the record is damaged.
    pub fn load_record(&self) -> ReleaseRecord {
        let read = |name: &&str| decode_record(&durable_file::read_bounded(&self.0.join(name)).ok()?);
        RECORD_FILES.iter().find_map(read).unwrap_or_default()
    }

    /// Replaces the record atomically and durably.
    pub fn store_record(&self, record: &ReleaseRecord) -> io::Result<()> {
        let [path, copy] = RECORD_FILES.map(|name| self.0.join(name));
        let json = encode_record(record)?;
        create_private_directory(&self.0)?;
        durable_file::replace_secret(&path, &json)
            .map_err(|error| durable_file::add_file_name_to_error(&path, &error))?;
        // Ignore a failure to write the copy. The new record is already in effect, so the caller must not receive an
        // error.
        let _ = durable_file::replace_secret(&copy, &json);
        Ok(())
    }

    /// Deletes the directory of every release that is not in `releases`.
    pub fn keep_only(&self, releases: &[Digest]) -> io::Result<()> {
        let Ok(entries) = fs::read_dir(&self.0) else { return Ok(()) };
        for entry in entries {
            let entry = entry?;
            let id = Digest::parse(&entry.file_name().to_string_lossy());
            if id.is_ok_and(|id| !releases.contains(&id)) {
                fs::remove_dir_all(entry.path())?;
            }
        }
        Ok(())
    }
}

/// Creates a directory and its missing parents, and syncs them to disk so that they survive a power cut.
pub(super) fn create_private_directory(path: &Path) -> io::Result<()> {
    let Some(parent) = path.parent().filter(|_| !path.is_dir()) else { return Ok(()) };
    create_private_directory(parent)?;
    DirBuilder::new().recursive(true).mode(0o700).create(path)?;
    File::open(parent)?.sync_all()
}

fn encode_record(record: &ReleaseRecord) -> io::Result<Vec<u8>> {
    let mut fields = serde_json::to_value(record)?;
    fields[CHECKSUM_FIELD] = durable_file::checksum(fields.to_string().as_bytes()).into();
    Ok(serde_json::to_vec(&fields)?)
}

fn decode_record(bytes: &[u8]) -> Option<ReleaseRecord> {
    let mut fields: Value = serde_json::from_slice(bytes).ok()?;
    let expected = fields.as_object_mut()?.remove(CHECKSUM_FIELD);
    let is_intact = expected.is_none_or(|expected| expected == durable_file::checksum(fields.to_string().as_bytes()));
    serde_json::from_value(fields).ok().filter(|_| is_intact)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_damaged_release_record_is_loaded_from_its_copy() {
        let data_dir = tempfile::tempdir().unwrap();
        let directory = ReleaseDirectory::in_data_dir(data_dir.path());
        let record: ReleaseRecord = serde_json::from_str(r#"{"Sequences": {"Agent": 7, "Config": 3}}"#).unwrap();
        directory.store_record(&record).unwrap();
        fs::write(directory.path().join(RECORD_FILES[0]), [0; 40]).unwrap();
        assert_ne!(record, ReleaseRecord::default());
        assert_eq!(directory.load_record(), record);
    }

    #[test]
    fn only_the_directories_of_unused_releases_are_deleted() {
        let data_dir = tempfile::tempdir().unwrap();
        let directory = ReleaseDirectory::in_data_dir(data_dir.path());
        let [used, unused] = [b"a", b"b"].map(|text| Digest::of(text));
        let paths = [used.hex(), unused.hex(), "files".to_owned()].map(|name| directory.path().join(name));
        paths.iter().for_each(|path| create_private_directory(&path.join("plugins")).unwrap());
        directory.keep_only(&[used]).unwrap();
        assert_eq!(paths.map(|path| path.exists()), [true, false, true]);
    }
}

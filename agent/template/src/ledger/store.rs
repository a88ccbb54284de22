//! Keeps the ledger's records and its copies of original files in the data directory. All functions block.
//!
//! Each template has its own record file, so the cost of a write does not depend on the number of templates.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::{fs, io};

use agent_core::digest::Digest;
use agent_core::state::blob::BlobRef;
use agent_runtime::durable_file;
use agent_runtime::telemetry::Level;

use super::record::{CommandRun, ManagedFile, TemplateRecord};
use crate::runner::LogCallback;

/// The ledger's directory below the data directory.
const DIRECTORY: &str = "hub-files";

/// The file that agent version 0.7 used instead of the ledger. It lists the templates whose commands have succeeded.
const LEGACY_RECORDS_FILE: &str = "hub-template-receipts.json";

/// The maximum size of an existing file that the ledger backs up before a template overwrites it, in bytes.
pub(super) const ORIGINAL_FILE_BYTES_MAX: u64 = durable_file::FILE_BYTES_MAX;

/// The maximum total size of the saved original files, in bytes.
const ORIGINAL_FILES_TOTAL_BYTES_MAX: u64 = 32 << 20;

pub(super) struct Store {
    /// `None` on an agent without a data directory, which keeps everything in memory.
    directory: Option<PathBuf>,
    records: BTreeMap<String, TemplateRecord>,
    /// The destinations of the templates whose latest record has not been saved to disk.
    unsaved: BTreeSet<String>,
    copies_in_memory: BTreeMap<Digest, Vec<u8>>,
    /// The files that were left in place because they could not be reverted. After each operation on the store, the
    /// `Ledger` empties this list and reports each file as a problem.
    pub kept_files: Vec<PathBuf>,
    report: LogCallback,
}

impl Store {
    pub fn open(data_dir: Option<&Path>, report: LogCallback) -> Store {
        let (records, unsaved, copies_in_memory, kept_files) = Default::default();
        let directory = data_dir.map(|data_dir| data_dir.join(DIRECTORY));
        let mut store = Store { directory, records, unsaved, copies_in_memory, kept_files, report };
        if let Some(data_dir) = data_dir {
            store.load_records(&data_dir.join(DIRECTORY));
            store.import_legacy_records(&data_dir.join(LEGACY_RECORDS_FILE));
        }
        store
    }

    /// Loads the records from `directory`, and skips unreadable ones. The files of a skipped record are no longer known
    /// to be template output, so they are never deleted.
    fn load_records(&mut self, directory: &Path) {
        let paths = fs::read_dir(directory).into_iter().flatten().flatten().map(|entry| entry.path());
        for path in paths.filter(|path| path.extension().is_some_and(|extension| extension == "json")) {
            match durable_file::read_bounded(&path)
                .and_then(|bytes| Ok(serde_json::from_slice::<TemplateRecord>(&bytes)?))
            {
                Ok(record) => _ = self.records.insert(record.destination.clone(), record),
                Err(error) => self.log(Level::Warn, &format!("ignoring {}: {error}", path.display())),
            }
        }
    }

    fn import_legacy_records(&mut self, path: &Path) {
        let Ok(bytes) = durable_file::read_bounded(path) else { return };
        for (destination, receipt) in serde_json::from_slice::<BTreeMap<String, Digest>>(&bytes).unwrap_or_default() {
            if !self.records.contains_key(&destination) {
                let run = CommandRun { receipt: Some(receipt), is_done: true, unfinished_starts: 0 };
                self.put_or_warn(TemplateRecord {
                    destination,
                    run,
                    predates_ledger: true,
                    ..TemplateRecord::default()
                });
            }
        }
        if self.unsaved.is_empty() {
            // Ignore errors: if the file cannot be removed, the next start imports it again.
            let _ = durable_file::remove_durably(path);
        }
    }

    pub fn log(&self, level: Level, message: &str) {
        (self.report)(level, message);
    }

    pub fn records(&self) -> impl Iterator<Item = &TemplateRecord> {
        self.records.values()
    }

    /// Returns a copy of a template's record, or a new record.
    pub fn get(&self, destination: &str) -> TemplateRecord {
        let new = || TemplateRecord { destination: destination.to_owned(), ..TemplateRecord::default() };
        self.records.get(destination).cloned().unwrap_or_else(new)
    }

    /// Replaces a record, and writes it to disk unless the stored version is identical. If the write fails, the new
    /// record exists only in memory.
    pub fn put(&mut self, record: TemplateRecord) -> io::Result<()> {
        let destination = record.destination.clone();
        if self.records.get(&destination) == Some(&record) && !self.unsaved.contains(&destination) {
            return Ok(());
        }
        let bytes = serde_json::to_vec(&record)?;
        let previous = self.records.insert(destination.clone(), record);
        if let Some(path) = self.record_path(&destination) {
            self.unsaved.insert(destination.clone());
            durable_file::replace_secret(&path, &bytes)
                .map_err(|error| durable_file::add_file_name_to_error(&path, &error))?;
            self.unsaved.remove(&destination);
        }
        self.delete_unused_copies(previous);
        Ok(())
    }

    /// Replaces a record, and only logs a warning if the write fails. Use this for work that must continue while the
    /// data directory is full.
    pub fn put_or_warn(&mut self, record: TemplateRecord) {
        if let Err(error) = self.put(record) {
            self.log(Level::Warn, &format!("could not record the state of a template from the hub: {error}"));
        }
    }

    /// Changes an existing record.
    pub fn update(&mut self, destination: &str, change: impl FnOnce(&mut TemplateRecord)) {
        if let Some(mut record) = self.records.get(destination).cloned() {
            change(&mut record);
            self.put_or_warn(record);
        }
    }

    /// Deletes a record.
    pub fn delete_record(&mut self, destination: &str) {
        let previous = self.records.remove(destination);
        self.unsaved.remove(destination);
        match self.record_path(destination).map_or(Ok(()), |path| durable_file::remove_durably(&path)) {
            Ok(()) => self.delete_unused_copies(previous),
            Err(error) => self.log(Level::Warn, &format!("could not delete the record of a removed template: {error}")),
        }
    }

    /// Saves the content of a file that a template is about to overwrite.
    ///
    /// The total size of all saved files is limited. `pending` is the template's record, which may not be in the store
    /// yet, but whose saved files count toward that limit.
    pub fn save_original_content(&mut self, bytes: Vec<u8>, pending: &TemplateRecord) -> io::Result<()> {
        let content = BlobRef::of(&bytes);
        let all: BTreeSet<BlobRef> =
            self.records().chain([pending]).flat_map(saved_originals).chain([content]).collect();
        if all.iter().map(|copy| copy.size).sum::<u64>() > ORIGINAL_FILES_TOTAL_BYTES_MAX {
            return Err(io::Error::other(format!(
                "all copies would exceed {} MiB",
                ORIGINAL_FILES_TOTAL_BYTES_MAX >> 20
            )));
        }
        match self.path_of_saved_original(content) {
            Some(path) => durable_file::replace_secret(&path, &bytes),
            None => {
                self.copies_in_memory.insert(content.digest, bytes);
                Ok(())
            }
        }
    }

    /// Reads the saved copy of a file that a template has overwritten. Returns `None` if the copy is missing or
    /// damaged.
    pub fn read_original_content(&self, content: BlobRef) -> io::Result<Option<Vec<u8>>> {
        let bytes = match self.path_of_saved_original(content).map(|path| durable_file::read_bounded(&path)) {
            None => self.copies_in_memory.get(&content.digest).cloned(),
            Some(Err(error)) if error.kind() == io::ErrorKind::NotFound => None,
            Some(read) => Some(read?),
        };
        Ok(bytes.filter(|bytes| BlobRef::of(bytes) == content))
    }

    fn delete_unused_copies(&mut self, previous: Option<TemplateRecord>) {
        for content in previous.iter().flat_map(saved_originals) {
            if self.records().flat_map(saved_originals).all(|used| used != content) {
                self.copies_in_memory.remove(&content.digest);
                // Ignore errors: a leftover copy only takes up space.
                let _ = self.path_of_saved_original(content).map(fs::remove_file);
            }
        }
    }

    fn record_path(&self, destination: &str) -> Option<PathBuf> {
        Some(self.directory.as_ref()?.join(format!("{}.json", Digest::of(destination.as_bytes()).hex())))
    }

    fn path_of_saved_original(&self, content: BlobRef) -> Option<PathBuf> {
        Some(self.directory.as_ref()?.join(format!("{}.original", content.digest.hex())))
    }
}

fn saved_originals(record: &TemplateRecord) -> impl Iterator<Item = BlobRef> {
    record.files.values().filter_map(ManagedFile::saved_copy)
}

//! Checks and salvages the Raft files of a stopped server. Everything here blocks.

use std::path::{Path, PathBuf};

use super::backend::InMemoryFileOverlay;
use super::database::{self, Database};
use super::directory::{self, Dir, OpenMode};
use super::legacy::{self, LegacyDirectory};
use super::manifest::{self, Manifest, ManifestContents};
use super::open::{DirectoryLayout, OpenError, RAFT_DIRECTORY_NAME, WithFileContext, detect_layout};
pub use super::repair::SalvageReport;
use super::snapshot_file::{self, SnapshotFile};
use super::storage::MAINTENANCE_CACHE_BYTES;
use super::{LogIntegrity, journal, rebuild, repair};

/// The result of checking one file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Finding {
    /// All checksums match.
    Intact,
    /// A condition that needs no action by the operator.
    Warning(String),
    /// Stored data is lost.
    Damaged(String),
}

/// Verifies or salvages the Raft directory of a stopped server. Holds the directory's lock.
pub struct DirectoryInspector {
    pub(super) dir: Dir,
}

impl DirectoryInspector {
    /// Locks the Raft directory under `data_dir`.
    ///
    /// # Errors
    /// The directory is missing or in use.
    pub fn open(data_dir: &Path) -> Result<DirectoryInspector, OpenError> {
        Ok(DirectoryInspector { dir: directory::lock(&data_dir.join(RAFT_DIRECTORY_NAME))? })
    }

    /// Checks every file. Writes nothing.
    ///
    /// # Errors
    /// A file could not be checked, for a reason other than damage.
    pub fn verify(&self) -> Result<Vec<(PathBuf, Finding)>, OpenError> {
        let dir = &self.dir;
        let results = match detect_layout(dir)? {
            DirectoryLayout::Empty => Vec::new(),
            DirectoryLayout::Legacy => vec![verify_legacy_layout(dir)],
            DirectoryLayout::Current(None) => vec![Err(manifest::missing_manifest_error(dir))],
            DirectoryLayout::Current(Some(contents)) if contents.phase.is_some() => {
                vec![Ok((
                    dir.path(""),
                    warning(
                        "the Raft files were not checked because a repair or migration was interrupted; start \
                         the server to finish that operation",
                    ),
                ))]
            }
            DirectoryLayout::Current(Some(contents)) => verify_current_layout(dir, *contents)?,
        };
        let finding = |result| match result {
            Err(OpenError::Damaged { file, why }) => Ok((file, Finding::Damaged(why))),
            other => other,
        };
        results.into_iter().map(finding).collect()
    }

    /// Finds the intact prefix of a damaged log. If `apply` is set and a prefix exists, that prefix replaces the log.
    ///
    /// # Errors
    /// Returns an [`OpenError`] on failure. After an error, the log is either unchanged or completely salvaged.
    pub fn salvage(&self, apply: bool) -> Result<SalvageReport, OpenError> {
        if apply {
            rebuild::recover_and_open_manifest(&self.dir)?;
        }
        match detect_layout(&self.dir)? {
            DirectoryLayout::Empty => Ok(SalvageReport::default()),
            DirectoryLayout::Legacy => match repair::salvage_legacy_log(&self.dir, apply) {
                // The older formats have no way to verify entries once the database file is damaged, so report that
                // nothing can be kept.
                Err(OpenError::Damaged { .. }) => Ok(SalvageReport::default()),
                other => other,
            },
            DirectoryLayout::Current(contents) => repair::salvage(&self.dir, contents.as_deref(), apply),
        }
    }
}

type FileResult = Result<(PathBuf, Finding), OpenError>;

fn warning(text: &str) -> Finding {
    Finding::Warning(text.to_owned())
}

fn verify_legacy_layout(dir: &Dir) -> FileResult {
    match LegacyDirectory::open(dir)?.gap {
        Some((error, _)) => Err(error),
        None => Ok((
            dir.path(legacy::LEGACY_DATABASE_FILE_NAME),
            warning("the file has an older format; the server migrates it at the next start"),
        )),
    }
}

fn verify_current_layout(dir: &Dir, contents: ManifestContents) -> Result<Vec<FileResult>, OpenError> {
    let mut results = Vec::new();
    let mut add = |name: &str, result: std::io::Result<Finding>| {
        results.push(result.map(|finding| (dir.path(name), finding)).at(dir.path(name)));
    };
    for (name, copy) in manifest::MANIFEST_FILE_NAMES.iter().zip(manifest::read_copies(dir)?) {
        add(
            name,
            Ok(copy.map_or(
                warning("the file is unreadable; the server restores the file from its backup copy at the next start"),
                |_| Finding::Intact,
            )),
        );
    }
    if contents.standing.integrity == LogIntegrity::Damaged {
        add(
            "",
            Ok(Finding::Damaged(
                "the Raft log was damaged, and this server has not yet recovered it from the leader".to_owned(),
            )),
        );
    }
    let log_id = contents.lineage.log_id;
    let database =
        dir.open(database::DATABASE_FILE_NAME, OpenMode::Read).and_then(InMemoryFileOverlay::new).and_then(|file| {
            let database = Database::open(Box::new(file), &Manifest::in_memory(contents), MAINTENANCE_CACHE_BYTES)?;
            database.load()?;
            Ok((database.journal_round()?, database.snapshot_id()?))
        });
    match database {
        // If the database cannot be read, skip the journal and the snapshot. Only the database records which journal
        // records and which snapshot are current.
        Err(error) => add(database::DATABASE_FILE_NAME, Err(error)),
        Ok((round, snapshot)) => {
            add(database::DATABASE_FILE_NAME, Ok(Finding::Intact));
            let scan = dir
                .open(journal::JOURNAL_FILE_NAME, OpenMode::Read)
                .and_then(|file| journal::scan(&file, log_id, round));
            let finding = scan.map(|scan| match (scan.has_torn_tail, scan.invalid.is_empty()) {
                (true, _) => warning(
                    "the last record is unreadable, probably because of a power cut; the server discards it at the \
                 next start",
                ),
                (false, false) => {
                    warning("unused blocks of the file are unreadable; the server rewrites them at the next start")
                }
                (false, true) => Finding::Intact,
            });
            add(journal::JOURNAL_FILE_NAME, finding);
            if let Some(id) = snapshot {
                let file = SnapshotFile::open(dir, id).and_then(SnapshotFile::verify);
                add(&snapshot_file::snapshot_file_name(id), file.map(|_| Finding::Intact));
            }
        }
    }
    Ok(results)
}

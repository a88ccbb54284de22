//! Opens the Raft directory: creates, migrates or repairs it, or reports why the server cannot start.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use agent_core::level::{GATEWAYS_LEVEL, HIGHEST_SUPPORTED_LEVEL, Level};
use rustix::io::Errno;

use super::directory::{self, Dir, is_damage_error};
use super::legacy::{self, LegacyDirectory};
use super::manifest::{self, Manifest, ManifestContents};
use super::rebuild::{self, DAMAGED_FILE_PREFIX, DirectoryRebuild, RebuildPhase};
use super::storage::Storage;
use super::{database, journal, repair};

/// The disk format of a new or migrated directory, and the first format with the current layout.
pub const BASE_FORMAT_VERSION: u8 = 4;

/// The newest disk format that this build reads and writes.
pub const FORMAT_VERSION: u8 = format_for_level(HIGHEST_SUPPORTED_LEVEL);

/// The disk format of a directory whose state has the feature level `level`.
///
/// Each feature level that was introduced after lictor 0.7 has its own format number, although the file layout is the
/// same. A version of lictor that does not support the level therefore refuses the directory instead of misreading the
/// state.
pub(crate) const fn format_for_level(level: Level) -> u8 {
    let supported = if level < HIGHEST_SUPPORTED_LEVEL { level } else { HIGHEST_SUPPORTED_LEVEL };
    BASE_FORMAT_VERSION + supported.saturating_sub(GATEWAYS_LEVEL) as u8
}

/// The name of the Raft directory inside a data directory.
pub(super) const RAFT_DIRECTORY_NAME: &str = "raft";

/// Whether a data directory holds all or part of a server's Raft log.
///
/// # Errors
/// The directory cannot be read.
pub fn has_log(data_dir: &Path) -> io::Result<bool> {
    let mut names = [legacy::LEGACY_DATABASE_FILE_NAME, database::DATABASE_FILE_NAME, journal::JOURNAL_FILE_NAME]
        .into_iter()
        .chain(manifest::MANIFEST_FILE_NAMES);
    names.try_fold(false, |found, name| Ok(found || data_dir.join(RAFT_DIRECTORY_NAME).join(name).try_exists()?))
}

/// How to handle a damaged log when opening it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum OnDamage {
    /// Return [`OpenError::Damaged`].
    #[default]
    Fail,
    /// If the cluster has other voters, set the files aside and start with an empty log. Otherwise fail.
    Repair {
        /// Whether the configuration implies that the cluster has other voters. Used only if the Raft directory's
        /// manifest does not record this.
        expects_other_voters: bool,
    },
}

/// Why the Raft file could not be opened.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// Another process has the file open.
    #[error(
        "data dir is in use by another agent: {file} is locked; stop that agent or give this one its own -data-dir"
    )]
    InUse {
        /// The file.
        file: PathBuf,
    },
    /// A newer agent wrote the file.
    #[error(
        "{file} has format version {found}, but this agent reads versions up to {FORMAT_VERSION}: upgrade \
         lictor to the version that wrote the file"
    )]
    Newer {
        /// The file.
        file: PathBuf,
        /// The file's format version.
        found: u8,
    },
    /// An OS error, such as missing permissions, no space or a bad path.
    #[error("could not open {file}: {source}")]
    Io {
        /// The file or directory.
        file: PathBuf,
        /// The underlying error.
        source: io::Error,
    },
    /// The file is corrupt or missing.
    #[error("{file} is damaged: {why}. Run `lictor operator raft verify -data-dir=DIR` for recovery steps")]
    Damaged {
        /// The file.
        file: PathBuf,
        /// A description of the damage.
        why: String,
    },
    /// The thread that writes the log could not be started.
    #[error("could not start the thread that writes the Raft log: {0}")]
    Thread(io::Error),
}

impl OpenError {
    /// Whether the disk is full, read-only or failing, as opposed to damaged or misconfigured.
    pub(super) fn is_transient(&self) -> bool {
        use io::ErrorKind::{QuotaExceeded, ReadOnlyFilesystem, StorageFull};
        let OpenError::Io { source, .. } = self else { return false };
        matches!(source.kind(), StorageFull | QuotaExceeded | ReadOnlyFilesystem)
            || Errno::from_io_error(source) == Some(Errno::IO)
    }

    pub(super) fn from_io_error(file: PathBuf, source: io::Error) -> OpenError {
        let why = match source.kind() {
            _ if !is_damage_error(&source) => return OpenError::Io { file, source },
            io::ErrorKind::NotFound => "the file is missing".to_owned(),
            io::ErrorKind::UnexpectedEof => "the file is truncated".to_owned(),
            _ => source.to_string(),
        };
        OpenError::Damaged { file, why }
    }
}

/// Converts an error that occurs when a running server reopens its files.
impl From<OpenError> for io::Error {
    fn from(error: OpenError) -> io::Error {
        match error {
            OpenError::Damaged { file, why } => {
                directory::damage_error(format!("{} is damaged: {why}", file.display()))
            }
            other => io::Error::other(other),
        }
    }
}

/// Attributes an I/O error to a file.
pub(super) trait WithFileContext<T> {
    fn at(self, file: PathBuf) -> Result<T, OpenError>;
}

impl<T> WithFileContext<T> for io::Result<T> {
    fn at(self, file: PathBuf) -> Result<T, OpenError> {
        self.map_err(|source| OpenError::from_io_error(file, source))
    }
}

/// The format of a Raft directory's contents.
pub(super) enum DirectoryLayout {
    Empty,
    Legacy,
    /// The current format. Holds the manifest, or `None` if both copies of the manifest are lost.
    Current(Option<Box<ManifestContents>>),
}

pub(super) fn detect_layout(dir: &Dir) -> Result<DirectoryLayout, OpenError> {
    let names = dir.list().at(dir.path(""))?;
    let has = |wanted: &str| names.iter().any(|name| name == wanted);
    let is_current = has(database::DATABASE_FILE_NAME) || manifest::MANIFEST_FILE_NAMES.into_iter().any(has);
    Ok(if is_current && !rebuild::has_uncommitted_migration(dir).at(dir.path(""))? {
        DirectoryLayout::Current(manifest::read(dir)?.map(Box::new))
    } else if has(legacy::LEGACY_DATABASE_FILE_NAME) || names.iter().any(|name| rebuild::is_log_data_file(name)) {
        DirectoryLayout::Legacy
    } else {
        DirectoryLayout::Empty
    })
}

/// Locks the Raft directory under `data_dir`, creating both directories if necessary.
pub(super) fn create_directory(data_dir: &Path) -> Result<Dir, OpenError> {
    let path = data_dir.join(RAFT_DIRECTORY_NAME);
    if !path.is_dir() {
        let created = fs::create_dir_all(&path).and_then(|()| File::open(data_dir)?.sync_all());
        created.map_err(|source| OpenError::Io { file: path.clone(), source })?;
    }
    // Restrict access to the directory, because the log holds tokens and CA keys. A failure does not stop the server,
    // because some file systems do not support permissions.
    if let Err(error) = fs::set_permissions(&path, fs::Permissions::from_mode(0o700)) {
        tracing::warn!(directory = %path.display(), %error, "could not set the permissions of the Raft directory to 0700");
    }
    directory::lock(&path)
}

pub(super) fn open(dir: &Dir, cache_bytes: usize, on_damage: OnDamage) -> Result<Storage, OpenError> {
    let manifest = match (rebuild::recover_and_open_manifest(dir)?, detect_layout(dir)?) {
        (Some(manifest), _) => Ok(manifest),
        (None, DirectoryLayout::Empty) => Ok(DirectoryRebuild::begin(dir)?.commit_migration(RebuildPhase::Install)?),
        (None, DirectoryLayout::Legacy) => Ok(migrate(dir)?),
        (None, DirectoryLayout::Current(_)) => Err(manifest::missing_manifest_error(dir)),
    };
    let opened = manifest.and_then(|manifest| Storage::open(dir.clone(), manifest, cache_bytes));
    let (Err(OpenError::Damaged { file, why }), OnDamage::Repair { expects_other_voters }) = (&opened, on_damage)
    else {
        return opened;
    };
    let old = manifest::read(dir)?;
    if !old.as_ref().and_then(|old| old.standing.has_other_voters).unwrap_or(expects_other_voters) {
        return opened;
    }
    tracing::error!(
        "{} is damaged: {why}. This server does not vote in Raft elections until it has fetched the data from \
         the leader. The old files are kept as {}*",
        file.display(),
        dir.path(DAMAGED_FILE_PREFIX).display()
    );
    Storage::open(dir.clone(), repair::reset_log(dir, old.as_ref())?, cache_bytes)
}

fn migrate(dir: &Dir) -> Result<Manifest, OpenError> {
    let mut legacy = LegacyDirectory::open(dir)?;
    if let Some((error, _)) = legacy.gap.take() {
        return Err(error);
    }
    tracing::info!(directory = %dir.path("").display(), "migrating the raft log to format {BASE_FORMAT_VERSION}");
    let mut rebuild = DirectoryRebuild::begin(dir)?;
    legacy.copy_to(&mut rebuild).at(dir.path(""))?;
    rebuild.commit_migration(RebuildPhase::Discard)
}

//! Sources of plugin versions: a local file, the bundled plugins, or the cluster's plugin store.
//!
//! A source returns the current version first and then waits for changes.

use std::io;
use std::path::PathBuf;

use agent_local::plugin::PluginSlot;
use agent_local::plugin::settings::PluginOrigin;
use agent_node_rules::plugin::saved_state::FileProvenance;
use agent_runtime::file_watch::FileWatch;

use super::offered_version::{OfferedVersion, run_blocking_io};
use super::plugin_store_source::PluginStoreSource;
use super::{Deps, bundled};

/// Why a source has no version to offer.
pub(super) struct SourceError {
    pub(super) kind: ErrorKind,
    pub(super) message: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ErrorKind {
    /// The servers have no plugin of this name.
    NotPublished,
    /// The servers could not be queried, and the agent has no record of a published plugin of this name.
    NoRecord,
    /// A query or download of a published plugin failed. The source retries.
    Temporary,
    /// The error lasts until the plugin changes at its source, such as its file or the plugin store.
    Permanent,
}

impl ErrorKind {
    pub(super) fn with_message(self, message: impl ToString) -> SourceError {
        SourceError { kind: self, message: message.to_string() }
    }
}

/// Where the versions of a plugin come from, as configured in its `plugin` block.
pub(super) enum VersionSource {
    File {
        path: PathBuf,
        watch: Option<io::Result<FileWatch>>,
    },
    /// A bundled plugin. It is read only once, because bundled plugins change only with the agent's package.
    Bundled(Option<(Deps, String)>),
    Store(Box<PluginStoreSource>),
}

impl VersionSource {
    pub(super) fn new(deps: &Deps, slot: &PluginSlot) -> VersionSource {
        let store =
            |pinned| VersionSource::Store(Box::new(PluginStoreSource::new(deps, &slot.name_in_store(), pinned)));
        match &slot.settings.origin {
            PluginOrigin::File(path) => VersionSource::File { path: path.clone(), watch: None },
            PluginOrigin::Bundled => VersionSource::Bundled(Some((deps.clone(), slot.name.clone()))),
            PluginOrigin::Digest(digest) | PluginOrigin::Hub { digest, .. } => store(Some(*digest)),
            PluginOrigin::Published => store(None),
        }
    }

    /// Returns the next version or error. Also returns the source, so that the caller can call `next_version` again.
    /// Not cancellation safe.
    pub(super) async fn next_version(mut self) -> (VersionSource, Result<OfferedVersion, SourceError>) {
        let found = match &mut self {
            VersionSource::File { path, watch } => watch_and_read_file(path.clone(), watch).await,
            VersionSource::Bundled(unread) => match unread.take() {
                Some((deps, name)) => find_bundled(&deps, &name).await.and_then(|found| {
                    let directory = &deps.plugins.options().bundled_directory;
                    found.ok_or_else(|| ErrorKind::Permanent.with_message(bundled::not_found_message(directory, &name)))
                }),
                None => std::future::pending().await,
            },
            VersionSource::Store(source) => source.next_version().await,
        };
        (self, found)
    }
}

/// Reads the bundled plugin of this name, if there is one.
pub(super) async fn find_bundled(deps: &Deps, name: &str) -> Result<Option<OfferedVersion>, SourceError> {
    let options = deps.plugins.options();
    let directory = options.bundled_directory.clone();
    let platform = options.platform;
    let name = name.to_owned();
    run_blocking_io(move || bundled::find(&directory, &name, &platform))
        .await
        .map_err(|error| ErrorKind::Permanent.with_message(error))
}

/// Reads the file immediately on the first call, and after its next change on later calls.
async fn watch_and_read_file(
    path: PathBuf,
    watch: &mut Option<io::Result<FileWatch>>,
) -> Result<OfferedVersion, SourceError> {
    match watch {
        Some(Ok(watch)) => watch.changed().await,
        Some(Err(_)) => std::future::pending().await,
        None => {}
    }
    // The watch starts before the read, so that no change is missed.
    if let Err(error) = watch.insert(FileWatch::of_file(&path).await) {
        tracing::warn!(path = %path.display(), %error, "could not watch the plugin file for changes: restart the \
            agent after changing the file");
    }
    let shown = path.display().to_string();
    let offer = run_blocking_io(move || OfferedVersion::read(&path, FileProvenance::Path)).await;
    offer.map_err(|error| ErrorKind::Permanent.with_message(format!("could not read {shown}: {error}")))
}

//! Sources of plugin versions: a local file, the bundled plugins, or the cluster's plugin store.
//!
//! A source returns the current version first and then waits for changes.

use std::path::PathBuf;

use agent_core::plugin::saved::Provenance;
use agent_local::plugin::PluginSlot;
use agent_local::plugin::settings::Origin;
use agent_runtime::file_watch::FileWatch;

use super::offer::{Offer, run_blocking_io};
use super::published::StoreSource;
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
    /// The error lasts until the source changes.
    Permanent,
}

impl ErrorKind {
    pub(super) fn error(self, message: impl ToString) -> SourceError {
        SourceError { kind: self, message: message.to_string() }
    }
}

/// The source that a plugin block names.
pub(super) enum Source {
    File {
        path: PathBuf,
        watch: Option<FileWatch>,
    },
    /// A bundled plugin. It is read only once, because bundled plugins change only with the agent's package.
    Bundled(Option<(Deps, String)>),
    Store(Box<StoreSource>),
}

impl Source {
    pub(super) fn new(deps: &Deps, slot: &PluginSlot) -> Source {
        let store = |pinned| Source::Store(Box::new(StoreSource::new(deps, &slot.store_name(), pinned)));
        match &slot.settings.origin {
            Origin::File(path) => Source::File { path: path.clone(), watch: None },
            Origin::Bundled => Source::Bundled(Some((deps.clone(), slot.name.clone()))),
            Origin::Digest(digest) | Origin::Hub { digest, .. } => store(Some(*digest)),
            Origin::Published => store(None),
        }
    }

    /// Returns the next version or error. Also returns the source, so that the caller can call `next` again. Not
    /// cancellation safe.
    pub(super) async fn next(mut self) -> (Source, Result<Offer, SourceError>) {
        let found = match &mut self {
            Source::File { path, watch } => read_next_file_version(path.clone(), watch).await,
            Source::Bundled(unread) => match unread.take() {
                Some((deps, name)) => find_bundled(&deps, &name).await.and_then(|found| {
                    let directory = &deps.plugins.options().bundled_directory;
                    found.ok_or_else(|| ErrorKind::Permanent.error(bundled::not_found_message(directory, &name)))
                }),
                None => std::future::pending().await,
            },
            Source::Store(source) => source.next().await,
        };
        (self, found)
    }
}

/// Reads the bundled plugin of this name, if there is one.
pub(super) async fn find_bundled(deps: &Deps, name: &str) -> Result<Option<Offer>, SourceError> {
    let options = deps.plugins.options();
    let (directory, platform, name) = (options.bundled_directory.clone(), options.platform, name.to_owned());
    run_blocking_io(move || bundled::find(&directory, &name, &platform))
        .await
        .map_err(|error| ErrorKind::Permanent.error(error))
}

/// Reads the file immediately on the first call, and after its next change on later calls.
async fn read_next_file_version(path: PathBuf, watch: &mut Option<FileWatch>) -> Result<Offer, SourceError> {
    match watch {
        Some(watch) => {
            if watch.changed().await.is_err() {
                std::future::pending::<()>().await;
            }
        }
        // The watch starts before the first read, so that no change is missed.
        None => {
            *watch = Some(FileWatch::new(&path).unwrap_or_else(|error| {
                tracing::warn!(path = %path.display(), %error, "could not watch the plugin file for changes: restart \
                    the agent after changing the file");
                FileWatch::never()
            }));
        }
    }
    let shown = path.display().to_string();
    let offer = run_blocking_io(move || Offer::read(&path, Provenance::Path)).await;
    offer.map_err(|error| ErrorKind::Permanent.error(format!("could not read {shown}: {error}")))
}

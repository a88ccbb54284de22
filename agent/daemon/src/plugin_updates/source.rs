//! Sources of plugin versions: a local file, or the cluster's plugin store.
//!
//! A source returns the current version first and then waits for changes. File sizes are bounded.

use std::io::Read;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use agent_api::BlockingQuery;
use agent_core::plugin::digest::Digest;
use agent_core::state::tables::PluginVersion;
use agent_endpoints::plugin::fetch::{FetchError, Fetcher, PublishedPlugin};
use agent_local::plugin::VersionFile;
use agent_runtime::file_watch::FileWatch;
use agent_wasm::COMPILED_BYTES_MAX;

/// A file of this host.
pub(super) struct FileSource {
    path: PathBuf,
    watch: Option<FileWatch>,
}

impl FileSource {
    pub(super) fn new(path: PathBuf) -> FileSource {
        FileSource { path, watch: None }
    }

    /// What the file holds: at once the first time, after its next change from then on.
    ///
    /// # Errors
    /// It can't be read. Asked again, this waits for a change.
    pub(super) async fn next(&mut self) -> Result<VersionFile, String> {
        match &self.watch {
            Some(watch) => {
                if watch.changed().await.is_err() {
                    std::future::pending::<()>().await;
                }
            }
            // Watched before it is read, so that no change falls in between.
            None => match FileWatch::new(&self.path) {
                Ok(watch) => self.watch = Some(watch),
                Err(error) => {
                    tracing::warn!(path = %self.path.display(), %error, "could not watch the plugin file for changes: run `lictor reload` after changing it");
                    self.watch = Some(FileWatch::never());
                }
            },
        }
        let path = self.path.clone();
        let read = tokio::task::spawn_blocking(move || read(&path)).await;
        read.unwrap_or_else(|error| Err(format!("could not read the file: {error}")))
    }
}

fn read(path: &Path) -> Result<VersionFile, String> {
    let explain = |error| format!("could not read {}: {error}", path.display());
    let file = std::fs::File::open(path).map_err(explain)?;
    let mut component = Vec::new();
    file.take(COMPILED_BYTES_MAX + 1).read_to_end(&mut component).map_err(explain)?;
    if component.len() as u64 > COMPILED_BYTES_MAX {
        return Err(format!("{} is larger than {} MiB", path.display(), COMPILED_BYTES_MAX >> 20));
    }
    Ok(VersionFile { digest: Digest::of(&component), component, may_be_native: true })
}

/// The longest wait before the servers are asked again after they could not be reached.
const RETRY_MAX: Duration = Duration::from_secs(30);

/// The cluster's store.
pub(super) struct StoreSource {
    fetcher: Arc<Fetcher>,
    name: String,
    pinned: Option<Digest>,
    query: BlockingQuery<Option<PublishedPlugin>>,
    is_first_query: bool,
    /// The version told last.
    told: Option<Digest>,
}

impl StoreSource {
    /// What is published under `name`: the file its key says, or the one with the digest `pinned`.
    pub(super) fn new(fetcher: Arc<Fetcher>, name: String, pinned: Option<Digest>) -> StoreSource {
        let backoff = |failures: u32| Duration::from_secs(1 << failures.min(5)).min(RETRY_MAX);
        let query = fetcher.published(&name).watch().backoff(backoff);
        StoreSource { fetcher, name, pinned, query, is_first_query: true, told: None }
    }

    /// The version that is wanted: at once the first time, whenever another is wanted from then on.
    ///
    /// # Errors
    /// There is none, or it can't be had. Asked again, this waits: for the servers to be reached, or to say something else.
    pub(super) async fn next(&mut self) -> Result<VersionFile, String> {
        loop {
            let wanted = self.ask().await.and_then(|published| self.choose(published));
            // Reporting the same version again clears the error.
            let version = wanted.inspect_err(|_| self.told = None)?;
            if self.told == Some(version.digest) {
                continue;
            }
            match self.fetcher.fetch(&version).await {
                Ok(component) => {
                    self.told = Some(version.digest);
                    let may_be_native = self.fetcher.trusts_by_signature();
                    return Ok(VersionFile { digest: version.digest, component: component.into(), may_be_native });
                }
                Err(error) => {
                    self.told = None;
                    if matches!(error, FetchError::Unavailable(_)) {
                        self.query.retry();
                    }
                    return Err(error.to_string());
                }
            }
        }
    }

    async fn ask(&mut self) -> Result<Option<PublishedPlugin>, String> {
        let is_first = std::mem::take(&mut self.is_first_query);
        match self.fetcher.next(&self.name, &mut self.query).await {
            Ok(published) => Ok(published),
            Err(error) => {
                // An agent that starts without servers runs the cached version.
                let cached = if is_first { self.fetcher.last_published(&self.name).await } else { None };
                cached.map(Some).ok_or_else(|| error.to_string())
            }
        }
    }

    fn choose(&self, published: Option<PublishedPlugin>) -> Result<PluginVersion, String> {
        let name = &self.name;
        let Some(published) = published else {
            return Err(format!("no plugin is published as {name:?}: run `lictor plugin push FILE -name {name}`"));
        };
        match &self.pinned {
            Some(digest) => published
                .pinned(digest)
                .cloned()
                .ok_or_else(|| format!("no published version of {name:?} has the digest {digest}: push it again")),
            None => published.wanted.ok_or_else(|| {
                let said = &published.wanted_text;
                format!(
                    "the KV key lictor/plugins/{name} contains {said:?}, which is not the digest of a published version of the plugin"
                )
            }),
        }
    }
}

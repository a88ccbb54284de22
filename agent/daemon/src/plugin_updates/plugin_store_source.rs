//! Gets plugin versions from the cluster's plugin store.
//!
//! An agent that compiles plugins downloads only the plugin file itself. Any other agent also watches the plugin's
//! release files, which hold precompiled builds (variants). It downloads only the variants for its own platform.

use std::sync::Arc;
use std::time::Duration;

use agent_api::BlockingQuery;
use agent_core::backoff::Backoff;
use agent_core::digest::Digest;
use agent_core::signature::SignatureError;
use agent_core::state::tables::PluginVersion;
use agent_endpoints::plugin::fetch::{FetchError, PluginFetcher, PublishedPlugin};
use agent_local::plugin::trust::{key_text, signature_error_message};
use agent_node_rules::plugin::release::{self, MANIFEST_BYTES_MAX, Manifest, Platform, VariantError};
use agent_node_rules::plugin::saved_state::{FileProvenance, PluginArtifact, SavedVersion};
use agent_wasm::{FileKind, Host};

use super::Deps;
use super::offered_version::{NO_COMPILER_MESSAGE, OfferedVersion};
use super::source::{ErrorKind, SourceError};

/// The delay after a failed query.
const BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(30));

type PublishedPluginQuery = BlockingQuery<Option<PublishedPlugin>>;

/// A source of plugin versions that watches one plugin in the cluster's plugin store.
pub(super) struct PluginStoreSource {
    fetcher: Arc<PluginFetcher>,
    platform: Platform,
    name: String,
    pinned: Option<Digest>,
    query: PublishedPluginQuery,
    /// Watches the plugin's release files. Set only if this agent does not compile plugins, and so needs precompiled
    /// variants.
    releases: Option<PublishedPluginQuery>,
    is_first_query: bool,
    /// Whether the servers' latest response, or its cached copy, contained a record of the plugin.
    has_record: bool,
    /// The plugin record that was handled last, so that an unchanged response can be skipped.
    ///
    /// - `Some(None)`: the plugin was not published.
    /// - `None`: there has been no response yet, or the last attempt failed and must be retried.
    processed: Option<Option<PublishedPlugin>>,
}

impl PluginStoreSource {
    /// Creates a source for the plugin `name`. The source yields the version with the digest `pinned` if that is set.
    /// Otherwise it follows the version that the plugin's KV key selects.
    pub(super) fn new(deps: &Deps, name: &str, pinned: Option<Digest>) -> PluginStoreSource {
        let fetcher = Arc::clone(&deps.fetcher);
        let platform = deps.plugins.options().platform;
        let watch = |name: &str| {
            fetcher.published_plugin_request(name).watch().backoff(|failures| BACKOFF.delay_after_doublings(failures))
        };
        let query = watch(name);
        let releases = (!platform.compiles).then(|| watch(&release::storage_name_for_releases(name)));
        let name = name.to_owned();
        let is_first_query = true;
        let has_record = false;
        let processed = None;
        PluginStoreSource { fetcher, platform, name, pinned, query, releases, is_first_query, has_record, processed }
    }

    /// Returns the selected version. The first call does not wait for a change. Later calls wait for a change, or for
    /// the backoff after a failure.
    pub(super) async fn next_version(&mut self) -> Result<OfferedVersion, SourceError> {
        let record = self.next_plugin_record().await.inspect_err(|_| self.processed = None)?;
        let offer = self.download_selected_version(record.as_ref()).await;
        self.processed = Some(record);
        if offer.as_ref().is_err_and(|error| error.kind == ErrorKind::Temporary) {
            self.processed = None;
            self.query.retry();
        }
        offer
    }

    /// Waits until the plugin store's record of the plugin, or of its release files, changes. Returns the plugin's
    /// record.
    async fn next_plugin_record(&mut self) -> Result<Option<PublishedPlugin>, SourceError> {
        loop {
            let releases = self.releases.as_mut().filter(|_| matches!(self.processed, Some(Some(_))));
            let response = tokio::select! {
                biased;
                response = self.fetcher.wait_for_published_plugin(&self.name, &mut self.query) => response,
                () = wait_for_release_change(releases) => return Ok(self.processed.take().flatten()),
            };
            let is_first = std::mem::take(&mut self.is_first_query);
            let record = match response {
                Ok(record) => record,
                // An agent that starts without servers uses the cached record.
                Err(_) if is_first && let Some(cached) = self.fetcher.cached_plugin_record(&self.name).await => {
                    Some(cached)
                }
                Err(error) if self.has_record => return Err(ErrorKind::Temporary.with_message(error)),
                Err(error) => return Err(ErrorKind::NoRecord.with_message(error)),
            };
            self.has_record = record.is_some();
            if self.processed.as_ref() != Some(&record) {
                return Ok(record);
            }
        }
    }

    async fn download_selected_version(&self, record: Option<&PublishedPlugin>) -> Result<OfferedVersion, SourceError> {
        let version = self.select(record)?;
        if !self.platform.compiles && !self.is_precompiled(version).await? {
            return self.download_precompiled_variants(version.digest).await;
        }
        let file = self.fetcher.fetch(version).await?;
        Ok(OfferedVersion::from_file(version.digest, file, FileProvenance::Published(version.signature)))
    }

    fn select<'a>(&self, record: Option<&'a PublishedPlugin>) -> Result<&'a PluginVersion, SourceError> {
        let name = &self.name;
        let record = record.ok_or_else(|| {
            ErrorKind::NotPublished
                .with_message(format!("no plugin is published as {name:?}: run `lictor plugin push FILE -name {name}`"))
        })?;
        let selected = match &self.pinned {
            Some(digest) => record.version_by_digest(digest).ok_or_else(|| {
                format!("no published version of {name:?} has the digest {digest}: push that version again")
            }),
            None => record.wanted.as_ref().ok_or_else(|| {
                format!(
                    "the KV key lictor/plugins/{name} contains {:?}, which is not the digest of a published version of \
                     the plugin: run `lictor plugin show {name}` to list the versions",
                    record.version_key_value
                )
            }),
        };
        selected.map_err(|message| ErrorKind::Permanent.with_message(message))
    }

    async fn is_precompiled(&self, version: &PluginVersion) -> Result<bool, FetchError> {
        match self.fetcher.cached_file(version.digest).await {
            Some(file) => Ok(Host::is_compiled(&file)),
            None => Ok(Host::is_compiled(&self.fetcher.download_first_bytes(version, FileKind::HEADER_BYTES).await?)),
        }
    }

    /// Downloads the precompiled builds of `component` for this agent's platform.
    async fn download_precompiled_variants(&self, component: Digest) -> Result<OfferedVersion, SourceError> {
        let unusable =
            |error| ErrorKind::Permanent.with_message(variant_error_message(error, &component, &self.platform));
        let releases = self
            .fetcher
            .published_plugin_request(&release::storage_name_for_releases(&self.name))
            .await
            .map_err(FetchError::from)?;
        let release = releases.as_ref().and_then(|releases| releases.find_release(&component));
        let release = release.ok_or_else(|| unusable(VariantError::Missing))?;
        let start = self.fetcher.download_first_bytes(release, MANIFEST_BYTES_MAX).await?;
        let (manifest, ranges) = Manifest::decode(&start).map_err(|error| {
            ErrorKind::Permanent
                .with_message(format!("could not read the precompiled variants of version {component}: {error}"))
        })?;
        if manifest.component != component {
            return Err(unusable(VariantError::Missing));
        }
        let mut offer =
            OfferedVersion { version: SavedVersion { digest: component, artifacts: Vec::new() }, files: Vec::new() };
        for position in
            manifest.select_variants(&self.platform, self.fetcher.trusted_signing_keys()).map_err(unusable)?
        {
            let variant = manifest.variants[position].clone();
            let range = ranges[position].clone();
            let digest = variant.digest;
            offer.files.push(self.fetcher.read_or_download_content(digest, release.digest, range).await?);
            let provenance = FileProvenance::Variant(variant);
            offer.version.artifacts.push(PluginArtifact { digest, is_precompiled: true, provenance });
        }
        Ok(offer)
    }
}

/// Waits for the next result of the releases query. Errors are ignored, because the query for the plugin itself reports
/// them.
async fn wait_for_release_change(query: Option<&mut PublishedPluginQuery>) {
    let Some(query) = query else { return std::future::pending().await };
    while query.next().await.is_err() {}
}

impl From<FetchError> for SourceError {
    fn from(error: FetchError) -> SourceError {
        match error {
            FetchError::Unavailable(_) => ErrorKind::Temporary.with_message(error),
            FetchError::Missing(_) | FetchError::Distrusted(..) => ErrorKind::Permanent.with_message(error),
        }
    }
}

fn variant_error_message(error: VariantError, component: &Digest, platform: &Platform) -> String {
    match error {
        VariantError::Missing => format!("{}; {NO_COMPILER_MESSAGE}", missing_variant_message(component, platform)),
        VariantError::Untrusted(SignatureError::Unknown(key)) => format!(
            "this agent needs the precompiled variant of the plugin, which is native code and must be signed by a key \
             in plugin_trust: add the signing key {} to plugin_trust and restart the agent, or push the plugin with a \
             trusted -key",
            key_text(&key)
        ),
        VariantError::Untrusted(other) => signature_error_message(&other),
    }
}

/// Returns the error message for a plugin version that has no precompiled build for `platform`. The remedy precedes
/// the details, because a site reports only the start of a message to its hub.
pub(super) fn missing_variant_message(component: &Digest, platform: &Platform) -> String {
    format!(
        "the plugin has no precompiled variant for {}: run `lictor plugin push -variants-only -key KEY FILE` with the \
         full binary of lictor {} (WebAssembly engine {}, plugin version {component})",
        platform.architecture,
        env!("CARGO_PKG_VERSION"),
        platform.engine
    )
}

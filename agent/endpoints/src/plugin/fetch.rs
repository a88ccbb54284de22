//! Downloads plugin records and files from the servers, through the agent's own API.
//!
//! The digest and signature of a file are verified on every read, even from the disk cache. The latest record of each
//! plugin is cached too, so an agent that starts without reachable servers runs the same version as before.

use std::ops::Range;
use std::path::Path;
use std::sync::Arc;

use agent_api::{BlockingQuery, Call, Client, Error, Request};
use agent_core::digest::Digest;
use agent_core::signature::{self, PublicKey, SignatureError};
use agent_core::state::plugin::{CHUNK_BYTES, RELEASE_FILE_BYTES_MAX};
use agent_core::state::tables::PluginVersion;
use agent_local::plugin::trust::signature_error_message;
use agent_runtime::env::Env;
use agent_runtime::task::spawn_blocking;
use bytes::Bytes;

use super::files::PluginDiskCache;
use crate::Api;
use crate::in_process_api::InProcessApi;
use crate::plugin::view::PluginView;

fn permission_denied_hint(error: &Error) -> &'static str {
    match error.status() {
        Some(403) => "; the agent token needs read permission on key_prefix \"lictor/plugins/\"",
        _ => "",
    }
}

/// Why a plugin could not be fetched.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum FetchError {
    /// No server responded correctly. A retry may succeed.
    #[error("could not get the plugin from the servers: {0}{remedy}", remedy = permission_denied_hint(.0))]
    Unavailable(#[from] Error),
    /// The servers have no such file.
    #[error("the servers have no plugin file {0}: run `lictor plugin push` again")]
    Missing(Digest),
    /// The file has no trusted signature.
    #[error("{reason}; refusing to run version {0}", reason = signature_error_message(.1))]
    Distrusted(Digest, SignatureError),
}

/// The record of a published plugin.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PublishedPlugin {
    /// The value of the KV key `lictor/plugins/<name>`, which selects the version to run. Used for display.
    pub version_key_value: String,
    /// The version to run; `None` if `version_key_value` matches no stored version.
    pub wanted: Option<PluginVersion>,
    /// All stored versions, newest first.
    pub versions: Vec<PluginVersion>,
    /// The response body, for the disk cache.
    body: Bytes,
}

impl PublishedPlugin {
    /// Decodes a response body or its cached copy.
    ///
    /// # Errors
    /// The body is not a plugin record.
    pub fn decode(body: Bytes) -> Result<PublishedPlugin, String> {
        let view: PluginView = serde_json::from_slice(&body).map_err(|error| error.to_string())?;
        let versions =
            view.versions.iter().map(|version| version.to_plugin_version()).collect::<Result<Vec<_>, _>>()?;
        let digest = Digest::parse(&view.digest).ok();
        let wanted = digest.and_then(|digest| versions.iter().find(|version| version.digest == digest).cloned());
        Ok(PublishedPlugin { version_key_value: view.digest.clone(), wanted, versions, body })
    }

    /// Finds the release file for the WebAssembly component with the digest `component`. A release file holds the
    /// component's precompiled variants.
    ///
    /// Call this on the record named `<plugin>--release`, not on the plugin's own record.
    pub fn find_release(&self, component: &Digest) -> Option<&PluginVersion> {
        let component = component.hex();
        self.versions.iter().find(|release| release.version == component)
    }

    /// Returns the stored version with this digest.
    pub fn version_by_digest(&self, digest: &Digest) -> Option<&PluginVersion> {
        self.versions.iter().find(|version| version.digest == *digest)
    }
}

/// Downloads plugins from the servers. All plugins of an agent share one fetcher.
pub struct PluginFetcher {
    client: Client,
    env: Env,
    files: Option<PluginDiskCache>,
    trusted: Vec<PublicKey>,
}

impl PluginFetcher {
    /// Creates a fetcher that queries `api` and caches files under `data_dir`, if set. Unless `trusted` is empty, files
    /// must be signed by one of its keys.
    pub fn new(api: Arc<Api>, data_dir: Option<&Path>, trusted: Vec<PublicKey>) -> PluginFetcher {
        PluginFetcher {
            env: api.env.clone(),
            client: InProcessApi::new(api).agent_client(),
            files: data_dir.map(PluginDiskCache::new),
            trusted,
        }
    }

    /// Returns the trusted signing keys from `plugin_trust`.
    pub fn trusted_signing_keys(&self) -> &[PublicKey] {
        &self.trusted
    }

    /// Builds the request for a plugin's record. The result is `None` if the plugin is not published.
    pub fn published_plugin_request(&self, name: &str) -> Request<Option<PublishedPlugin>> {
        plugin_record_request(&self.client, name)
    }

    /// Waits for the next response to a query from [`PluginFetcher::published_plugin_request`], and caches it on disk.
    ///
    /// # Errors
    /// Returns [`FetchError::Unavailable`] if the query fails.
    pub async fn wait_for_published_plugin(
        &self,
        name: &str,
        query: &mut BlockingQuery<Option<PublishedPlugin>>,
    ) -> Result<Option<PublishedPlugin>, FetchError> {
        let published = query.next_response().await?.value;
        self.cache_plugin_record(name, published.as_ref()).await;
        Ok(published)
    }

    async fn cache_plugin_record(&self, name: &str, published: Option<&PublishedPlugin>) {
        let Some(files) = &self.files else { return };
        let result = match published {
            Some(published) => files.store_record(name, published.body.clone()).await,
            None => files.remove_record(name).await,
        };
        if let Err(error) = result {
            tracing::warn!(plugin = name, %error, "could not update a plugin's cached version information");
        }
    }

    /// Returns a plugin's last known record from the disk cache.
    pub async fn cached_plugin_record(&self, name: &str) -> Option<PublishedPlugin> {
        let bytes = self.files.as_ref()?.read_record(name).await?;
        PublishedPlugin::decode(bytes.into()).ok()
    }

    /// Returns a version's complete file, from the disk cache or else from the servers.
    ///
    /// # Errors
    /// Returns a [`FetchError`] if the signature is not trusted or the download fails. The signature is checked before
    /// the disk cache or the servers are consulted.
    pub async fn fetch(&self, version: &PluginVersion) -> Result<Bytes, FetchError> {
        let digest = version.digest;
        signature::check_file_signature(&digest, version.signature.as_ref(), &self.trusted)
            .map_err(|distrust| FetchError::Distrusted(digest, distrust))?;
        self.read_or_download_content(digest, digest, 0..version.size).await
    }

    /// Returns the file with this digest, if the disk cache has it.
    pub async fn cached_file(&self, digest: Digest) -> Option<Bytes> {
        self.files.as_ref()?.read_file(digest, self.env.clock.wall_ms()).await
    }

    /// Returns the content with this `digest`, from the disk cache if possible. The caller verifies the signature.
    ///
    /// The content may be only a part of a file on the servers. `file` identifies that file, and `range` is the part to
    /// download.
    ///
    /// # Errors
    /// The download failed, or the downloaded content does not match `digest`.
    pub async fn read_or_download_content(
        &self,
        digest: Digest,
        file: Digest,
        range: Range<u64>,
    ) -> Result<Bytes, FetchError> {
        if let Some(bytes) = self.cached_file(digest).await {
            return Ok(bytes);
        }
        let bytes = download(&self.client, file, range).await?;
        let hashed = bytes.clone();
        let found = spawn_blocking(move || Digest::of(&hashed)).await;
        let found = found.map_err(|error| unavailable_error(&error.to_string()))?;
        if found != digest {
            return Err(unavailable_error(&format!(
                "the downloaded plugin file has digest {found} instead of {digest}"
            )));
        }
        if let Some(files) = &self.files
            && let Err(error) = files.store_file(digest, bytes.clone(), self.env.clock.wall_ms()).await
        {
            tracing::warn!(%digest, %error, "could not cache a plugin file: the agent will download it again");
        }
        Ok(bytes)
    }

    /// Downloads the first `bytes_max` bytes of a stored file, without verifying them.
    ///
    /// # Errors
    /// The download failed.
    pub async fn download_first_bytes(&self, file: &PluginVersion, bytes_max: u64) -> Result<Bytes, FetchError> {
        download(&self.client, file.digest, 0..file.size.min(bytes_max)).await
    }
}

/// Builds the request for a plugin's record, which lists its stored versions. The result is `None` if the plugin is not
/// published.
pub fn plugin_record_request(client: &Client, name: &str) -> Request<Option<PublishedPlugin>> {
    client.request(Call::get(format!("/v1/plugin/name/{name}")), |raw| match raw.status {
        // Only a 404 with an index means that the plugin is not published. Without an index, the endpoint itself does
        // not exist.
        404 if raw.number("x-consul-index").is_some() => Ok(None),
        _ => PublishedPlugin::decode(raw.ok()?.body).map(Some).map_err(Error::Decode),
    })
}

/// Downloads a byte range of a stored file, without verifying it.
///
/// # Errors
/// The servers are unreachable, or do not have the file or the range.
pub async fn download(client: &Client, file: Digest, range: Range<u64>) -> Result<Bytes, FetchError> {
    if range.end > RELEASE_FILE_BYTES_MAX {
        return Err(unavailable_error(&format!(
            "the plugin file {file} exceeds the limit of {RELEASE_FILE_BYTES_MAX} bytes"
        )));
    }
    let mut bytes = Vec::new();
    let mut position = range.start;
    while position < range.end {
        let start = position % CHUNK_BYTES;
        let length = (CHUNK_BYTES - start).min(range.end - position);
        let call = Call::get(format!("/v1/plugin/chunk/{file}")).with("offset", (position - start).to_string());
        let response = client.send(call.with("start", start.to_string()).with("length", length.to_string())).await?;
        if response.status == 404 {
            return Err(FetchError::Missing(file));
        }
        let body = response.ok()?.body;
        if body.len() as u64 != length {
            return Err(unavailable_error("the server sent an incomplete plugin file"));
        }
        bytes.extend_from_slice(&body);
        position += length;
    }
    Ok(bytes.into())
}

fn unavailable_error(why: &str) -> FetchError {
    FetchError::Unavailable(Error::Decode(why.to_owned()))
}

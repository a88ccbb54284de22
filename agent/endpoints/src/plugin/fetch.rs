//! Downloads plugin records and files from the servers, through the agent's own API.
//!
//! The digest and signature of a file are verified on every read, even from the disk cache. The latest record of each
//! plugin is cached too, so an agent that starts without reachable servers runs the same version as before.

use std::path::Path;
use std::sync::Arc;

use agent_api::{BlockingQuery, Call, Client, Error, Request};
use agent_core::plugin::digest::Digest;
use agent_core::plugin::signature::{self, PublicKey, SignatureError};
use agent_core::state::plugin::FILE_BYTES_MAX;
use agent_core::state::tables::PluginVersion;
use agent_local::plugin::trust::distrust_text;
use agent_runtime::env::Env;
use bytes::Bytes;

use super::files::Files;
use crate::Api;
use crate::own_api::OwnApi;
use crate::plugin::SIZE_HEADER;
use crate::plugin::view::PluginView;

/// Why a plugin could not be had.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum FetchError {
    /// No server answers, or not properly; later one may.
    #[error("could not query the servers: {0}")]
    Unavailable(#[from] Error),
    /// The servers have no such file.
    #[error("the servers have no plugin file {0}: run `lictor plugin push` again")]
    Missing(Digest),
    /// It is not to be run.
    #[error("{reason}; refusing to run {0}", reason = distrust_text(.1))]
    Distrusted(Digest, SignatureError),
}

/// What the servers say about a plugin.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PublishedPlugin {
    /// What the key `lictor/plugins/<name>` says, for people.
    pub wanted_text: String,
    /// The file that is to run; `None` when the key names none of the plugin's files.
    pub wanted: Option<PluginVersion>,
    /// All files there are, the newest first.
    pub versions: Vec<PluginVersion>,
    /// The response body, for the disk cache.
    body: Bytes,
}

impl PublishedPlugin {
    fn read(body: Bytes) -> Result<PublishedPlugin, String> {
        let view: PluginView = serde_json::from_slice(&body).map_err(|error| error.to_string())?;
        let versions = view.versions.iter().map(|version| version.record()).collect::<Result<Vec<_>, _>>()?;
        let digest = Digest::parse(&view.digest).ok();
        let wanted = digest.and_then(|digest| versions.iter().find(|version| version.digest == digest).cloned());
        Ok(PublishedPlugin { wanted_text: view.digest.clone(), wanted, versions, body })
    }

    /// The file with this digest, for who is told to run that one.
    pub fn pinned(&self, digest: &Digest) -> Option<&PluginVersion> {
        self.versions.iter().find(|version| version.digest == *digest)
    }
}

/// Gets plugins from the servers. Shared by all who want some.
pub struct Fetcher {
    client: Client,
    env: Env,
    files: Option<Files>,
    trusted: Vec<PublicKey>,
}

impl Fetcher {
    /// A fetcher that asks by `api`, keeps files below `data_dir` if there is one, and refuses those that no key of
    /// `trusted` has signed, unless that is empty.
    pub fn new(api: Arc<Api>, data_dir: Option<&Path>, trusted: Vec<PublicKey>) -> Fetcher {
        Fetcher {
            env: api.env.clone(),
            client: OwnApi::new(api).agent_client(),
            files: data_dir.map(Files::new),
            trusted,
        }
    }

    /// Whether every file it gives out was signed by somebody who is trusted.
    pub fn trusts_by_signature(&self) -> bool {
        !self.trusted.is_empty()
    }

    /// Reads a plugin's record. `None` if it is not published.
    pub fn published(&self, name: &str) -> Request<Option<PublishedPlugin>> {
        self.client.request(Call::get(format!("/v1/plugin/name/{name}")), |raw| match raw.status {
            // Without an index, it is the endpoint that is missing.
            404 if raw.number("x-consul-index").is_some() => Ok(None),
            _ => PublishedPlugin::read(raw.ok()?.body).map(Some).map_err(Error::Decode),
        })
    }

    /// Waits for the next response to a query from [`Fetcher::published`], and caches it on disk.
    ///
    /// # Errors
    /// [`FetchError::Unavailable`].
    pub async fn next(
        &self,
        name: &str,
        query: &mut BlockingQuery<Option<PublishedPlugin>>,
    ) -> Result<Option<PublishedPlugin>, FetchError> {
        let published = query.next_response().await?.value;
        self.cache(name, published.as_ref()).await;
        Ok(published)
    }

    async fn cache(&self, name: &str, published: Option<&PublishedPlugin>) {
        let Some(files) = &self.files else { return };
        let result = match published {
            Some(published) => files.store_record(name, published.body.clone()).await,
            None => files.forget_record(name).await,
        };
        if let Err(error) = result {
            tracing::warn!(plugin = name, %error, "could not update a plugin's cached version information");
        }
    }

    /// What the servers last said about a plugin, as kept on this agent's disk.
    pub async fn last_published(&self, name: &str) -> Option<PublishedPlugin> {
        let bytes = self.files.as_ref()?.record(name).await?;
        PublishedPlugin::read(bytes.into()).ok()
    }

    /// The whole file of a version: from this agent's disk, or else from the servers.
    ///
    /// # Errors
    /// [`FetchError`]; a file that is not trusted is not even looked for.
    pub async fn fetch(&self, version: &PluginVersion) -> Result<Bytes, FetchError> {
        let digest = version.digest;
        signature::check(&digest, version.signature.as_ref(), &self.trusted)
            .map_err(|distrust| FetchError::Distrusted(digest, distrust))?;
        if let Some(files) = &self.files
            && let Some(bytes) = files.file(digest, self.env.clock.wall_ms()).await
        {
            return Ok(bytes);
        }
        let bytes = self.download(digest).await?;
        let hashed = bytes.clone();
        let found = tokio::task::spawn_blocking(move || Digest::of(&hashed)).await;
        let found = found.map_err(|error| unavailable(&error.to_string()))?;
        if found != digest {
            return Err(unavailable(&format!("the downloaded plugin file has digest {found} instead of {digest}")));
        }
        if let Some(files) = &self.files
            && let Err(error) = files.keep(digest, bytes.clone(), self.env.clock.wall_ms()).await
        {
            tracing::warn!(%digest, %error, "could not cache the plugin's file: it will be fetched again");
        }
        Ok(bytes)
    }

    /// The bytes that the servers have under a digest, unchecked.
    async fn download(&self, digest: Digest) -> Result<Bytes, FetchError> {
        let mut bytes = Vec::new();
        loop {
            let call = Call::get(format!("/v1/plugin/chunk/{digest}")).with("offset", bytes.len().to_string());
            let response = self.client.send(call).await?;
            if response.status == 404 {
                return Err(FetchError::Missing(digest));
            }
            let response = response.ok()?;
            let size = response.number(SIZE_HEADER).filter(|size| (1..=FILE_BYTES_MAX).contains(size));
            let size =
                size.ok_or_else(|| unavailable("the server sent a missing or invalid size for the plugin file"))?;
            let chunk = response.body;
            bytes.extend_from_slice(&chunk);
            let have = bytes.len() as u64;
            if have == size {
                return Ok(bytes.into());
            }
            if chunk.is_empty() || have > size {
                return Err(unavailable(&format!("the plugin download returned {have} bytes instead of {size}")));
            }
        }
    }
}

fn unavailable(why: &str) -> FetchError {
    FetchError::Unavailable(Error::Decode(why.to_owned()))
}

//! Fetches the keys of a JWT issuer when [`KeyCache`] allows it.

use std::sync::Arc;
use std::time::Duration;

use agent_core::Instant;
use agent_core::acl::jwt::{Jwt, RemoteKeySource};
use agent_core::acl::key_cache::{KEY_CACHE_TTL_DEFAULT, KeyCache};
use agent_core::acl::key_set::{KeySet, KeySetError, OidcDiscoveryDocument};
use agent_runtime::env::Env;
use agent_runtime::task::spawn;
use agent_tls::fetch::{Client, FetchError, UrlError, append_path, parse_url, resolve_reference};
use parking_lot::{Mutex, MutexGuard};
use url::Url;

use super::{LoginError, MethodError};

/// The time limit of a fetch, including discovery and redirects.
const FETCH_TIMEOUT: Duration = Duration::from_secs(5);

/// Why the keys of an issuer could not be fetched.
#[derive(Debug, thiserror::Error)]
enum KeyFetchError {
    #[error(transparent)]
    Request(#[from] FetchError),
    #[error("the issuer did not respond within {FETCH_TIMEOUT:?}")]
    Timeout,
    #[error(transparent)]
    Malformed(#[from] KeySetError),
    #[error("the discovery document's jwks_uri {0}")]
    InvalidJwksUri(UrlError),
}

pub(super) struct Issuer {
    source: RemoteKeySource,
    url: Url,
    client: Client,
    cache: Mutex<KeyCache>,
    /// The lock that is held during a fetch.
    fetching: Arc<tokio::sync::Mutex<()>>,
}

impl Issuer {
    pub(super) fn new(source: RemoteKeySource) -> Result<Issuer, MethodError> {
        let [url_setting, ca_setting] = source.setting_names();
        let url =
            parse_url(&source.url, false).map_err(|error| MethodError::InvalidUrl { setting: url_setting, error })?;
        if url.scheme() != "https" && !source.ca_pem.is_empty() {
            return Err(MethodError::CaWithoutHttps { url_setting, ca_setting });
        }
        let client =
            Client::new(&source.ca_pem).map_err(|error| MethodError::InvalidCa { setting: ca_setting, error })?;
        Ok(Issuer {
            source,
            url,
            client,
            cache: Mutex::new(KeyCache::new(KEY_CACHE_TTL_DEFAULT)),
            fetching: Arc::default(),
        })
    }

    /// Returns the keys for verifying `token`. Uses the cached keys if they are fresh and one of them signed the token.
    /// Otherwise, fetches the issuer's keys, subject to the backoff.
    pub(super) async fn verification_keys_for_token(
        self: Arc<Self>,
        env: &Env,
        method: &str,
        token: &Jwt<'_>,
    ) -> Result<Arc<KeySet>, LoginError> {
        let arrived = env.now();
        let signing_keys = || {
            let fresh = self.cache().fresh_keys(env.now());
            fresh.filter(|keys| token.is_signed_by(keys))
        };
        if let Some(keys) = signing_keys() {
            return Ok(keys);
        }
        let turn = Arc::clone(&self.fetching).lock_owned().await;
        if let Some(keys) = signing_keys() {
            return Ok(keys);
        }
        let due = self.cache().next_fetch_time(arrived, env.now());
        if let Some(due) = due {
            // Fetch in a separate task. Otherwise a client could cancel the fetch by disconnecting, and so evade the
            // key cache's backoff between fetches.
            let issuer = Arc::clone(&self);
            let env = env.clone();
            let method = method.to_owned();
            let refresh = spawn(async move {
                issuer.refresh(&env, &method, due).await;
                drop(turn);
            });
            refresh.await?;
        }
        let (keys, is_failing) = {
            let cache = self.cache();
            (cache.usable_keys(env.now()), cache.has_last_fetch_failed())
        };
        keys.filter(|keys| !is_failing || token.is_signed_by(keys))
            .ok_or_else(|| LoginError::IssuerUnavailable(method.to_owned()))
    }

    fn cache(&self) -> MutexGuard<'_, KeyCache> {
        self.cache.lock()
    }

    async fn refresh(&self, env: &Env, method: &str, due: Instant) {
        tokio::time::sleep_until(env.to_tokio_instant(due)).await;
        let started = env.now();
        let fetched = tokio::time::timeout(FETCH_TIMEOUT, self.fetch(env)).await;
        let fetched = fetched.unwrap_or(Err(KeyFetchError::Timeout));
        match &fetched {
            Err(error) => tracing::warn!(method, %error, "could not fetch the signing keys of an auth method"),
            Ok(keys) if keys.is_empty() => tracing::warn!(method, "the issuer publishes no supported signing key"),
            Ok(_) => tracing::debug!(method, "fetched the signing keys of an auth method"),
        }
        self.cache().record_fetch(started, env.now(), fetched.ok());
    }

    async fn fetch(&self, env: &Env) -> Result<KeySet, KeyFetchError> {
        if !self.source.is_discovered {
            return Ok(KeySet::parse(&self.client.get(env, &self.url).await?)?);
        }
        let document = self.client.get(env, &append_path(&self.url, OidcDiscoveryDocument::PATH)).await?;
        let OidcDiscoveryDocument { issuer, jwks_uri } = OidcDiscoveryDocument::parse(&document, &self.source.url)?;
        let url = resolve_reference(&self.url, &jwks_uri).map_err(KeyFetchError::InvalidJwksUri)?;
        Ok(KeySet::parse(&self.client.get(env, &url).await?)?.with_required_issuer(issuer))
    }
}

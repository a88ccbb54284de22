//! Fetches the keys of a JWT issuer when [`KeyCache`] allows it.

use std::sync::Arc;
use std::time::Duration;

use agent_core::Instant;
use agent_core::acl::jwt::{Jwt, RemoteKeys};
use agent_core::acl::key_cache::{KeyCache, MAX_AGE};
use agent_core::acl::key_set::{Discovery, KeySet};
use agent_runtime::env::Env;
use agent_tls::fetch::{Client, append_path, parse_url, resolve_reference};
use parking_lot::{Mutex, MutexGuard};
use url::Url;

/// The time limit of a fetch, including discovery and redirects.
const FETCH_TIMEOUT: Duration = Duration::from_secs(5);

pub(super) struct Issuer {
    source: RemoteKeys,
    url: Url,
    client: Client,
    cache: Mutex<KeyCache>,
    /// The lock that is held during a fetch.
    fetching: Arc<tokio::sync::Mutex<()>>,
}

impl Issuer {
    pub(super) fn new(source: RemoteKeys) -> Result<Issuer, String> {
        let [url_name, ca_name] = source.setting_names();
        let url = parse_url(&source.url, false).map_err(|why| format!("{url_name} {why}"))?;
        if url.scheme() != "https" && !source.ca_pem.is_empty() {
            return Err(format!("{url_name} must be an https:// URL if {ca_name} is set"));
        }
        let client = Client::new(&source.ca_pem).map_err(|why| format!("{ca_name} {why}"))?;
        Ok(Issuer { source, url, client, cache: Mutex::new(KeyCache::new(MAX_AGE)), fetching: Arc::default() })
    }

    /// Returns the keys with which to verify `token`. Fetches the issuer's keys, unless a fresh cached key has signed
    /// the token.
    pub(super) async fn keys_for(
        self: Arc<Self>,
        env: &Env,
        method: &str,
        token: &Jwt<'_>,
    ) -> Result<Arc<KeySet>, String> {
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
        let due = self.cache().next_fetch(arrived, env.now());
        if let Some(due) = due {
            // The fetch runs in its own task, so that a client that disconnects cannot cancel the fetch and evade the
            // backoff.
            let (issuer, env, method) = (Arc::clone(&self), env.clone(), method.to_owned());
            let refresh = tokio::spawn(async move {
                issuer.refresh(&env, &method, due).await;
                drop(turn);
            });
            refresh.await.map_err(|error| error.to_string())?;
        }
        let (keys, is_failing) = {
            let cache = self.cache();
            (cache.usable_keys(env.now()), cache.is_failing())
        };
        keys.filter(|keys| !is_failing || token.is_signed_by(keys))
            .ok_or_else(|| format!("could not fetch the signing keys of auth method {method:?}: see the server's log"))
    }

    fn cache(&self) -> MutexGuard<'_, KeyCache> {
        self.cache.lock()
    }

    async fn refresh(&self, env: &Env, method: &str, due: Instant) {
        tokio::time::sleep_until(env.deadline(due)).await;
        let started = env.now();
        let fetched = tokio::time::timeout(FETCH_TIMEOUT, self.fetch(env)).await;
        let fetched = fetched.unwrap_or_else(|_| Err(format!("the issuer did not respond within {FETCH_TIMEOUT:?}")));
        match &fetched {
            Err(error) => tracing::warn!(method, %error, "could not fetch the signing keys of an auth method"),
            Ok(keys) if keys.is_empty() => tracing::warn!(method, "the issuer publishes no supported signing key"),
            Ok(_) => tracing::debug!(method, "fetched the signing keys of an auth method"),
        }
        self.cache().record(started, env.now(), fetched.ok());
    }

    async fn fetch(&self, env: &Env) -> Result<KeySet, String> {
        if !self.source.is_discovered {
            return KeySet::parse(&self.client.get(env, &self.url).await.map_err(|error| error.to_string())?)
                .map_err(|error| error.to_string());
        }
        let document =
            self.client.get(env, &append_path(&self.url, Discovery::PATH)).await.map_err(|error| error.to_string())?;
        let Discovery { issuer, jwks_uri } =
            Discovery::parse(&document, &self.source.url).map_err(|error| error.to_string())?;
        let url = resolve_reference(&self.url, &jwks_uri)
            .map_err(|why| format!("the discovery document's jwks_uri {why}"))?;
        Ok(KeySet::parse(&self.client.get(env, &url).await.map_err(|error| error.to_string())?)
            .map_err(|error| error.to_string())?
            .issued_by(issuer))
    }
}

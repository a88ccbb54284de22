//! Fetches the key sets of JWT providers when [`KeyCache`] allows it. An idle proxy fetches nothing.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::sync::Arc;

use agent_core::Instant;
use agent_core::acl::key_cache::KeyCache;
use agent_mesh_rules::access::{Denial, RequestRules};
use agent_mesh_rules::jwt_provider::{KeySet, RemoteJwks};
use agent_mesh_rules::routing::HeaderChanges;
use agent_runtime::env::Env;
use agent_runtime::task::spawn;
use agent_tls::fetch::{Client, parse_url};
use hyper::StatusCode;
use hyper::http::request::Parts;
use parking_lot::Mutex;
use tokio::sync::OwnedMutexGuard;
use tokio::task::JoinHandle;
use tokio::time::{sleep_until, timeout};

use crate::http::Head;

/// The remote key sets of one service, by provider.
#[derive(Default)]
pub(super) struct RemoteKeys(Mutex<BTreeMap<String, Arc<ProviderKeyCache>>>);

struct ProviderKeyCache {
    source: RemoteJwks,
    cache: Mutex<KeyCache>,
    /// The lock that is held during a fetch.
    fetching: Arc<tokio::sync::Mutex<()>>,
}

impl RemoteKeys {
    /// Authorizes a request. If the request's JWT needs keys that are not cached, or if the cached keys do not accept
    /// the JWT, fetches the keys and checks the request again.
    pub async fn authorize(
        &self,
        env: &Env,
        sources: &[RemoteJwks],
        rules: &RequestRules,
        head: &Parts,
    ) -> Result<HeaderChanges, Denial> {
        let arrived = env.now();
        let (result, consulted) = {
            let consulted = RefCell::new(BTreeMap::new());
            let lookup = |name: &str| {
                let provider = self.key_cache_for_provider(sources, name)?;
                let keys = provider.cached_keys(env, arrived);
                consulted.borrow_mut().insert(name.to_owned(), (provider, keys.is_some()));
                keys
            };
            (rules.authorize(&Head(head), &lookup, env.clock.wall_ms()), consulted.take())
        };
        let is_unauthenticated = result.as_ref().is_err_and(|denial| denial.status == 401);
        let outdated = consulted.into_values().filter(|(_, had_keys)| is_unauthenticated || !had_keys);
        let outdated: Vec<Arc<ProviderKeyCache>> = outdated.map(|(provider, _)| provider).collect();
        if outdated.is_empty() {
            return result;
        }
        for provider in outdated {
            let turn = Arc::clone(&provider.fetching).lock_owned().await;
            if let Some(fetch) = provider.refresh(env, arrived, turn) {
                // Ignore a join error, because the task fails only if the runtime stops.
                let _ = fetch.await;
            }
        }
        let lookup = |name: &str| {
            self.key_cache_for_provider(sources, name).and_then(|provider| provider.cache.lock().usable_keys(env.now()))
        };
        rules.authorize(&Head(head), &lookup, env.clock.wall_ms())
    }

    /// Returns the key cache of the named provider. A provider whose config entry has changed starts with an empty
    /// cache.
    fn key_cache_for_provider(&self, sources: &[RemoteJwks], name: &str) -> Option<Arc<ProviderKeyCache>> {
        let source = sources.iter().find(|source| source.provider == name)?;
        let mut known = self.0.lock();
        known.retain(|_, provider| sources.contains(&provider.source));
        let new = || {
            let cache = Mutex::new(KeyCache::new(source.cache));
            Arc::new(ProviderKeyCache { source: source.clone(), cache, fetching: Arc::default() })
        };
        Some(Arc::clone(known.entry(name.to_owned()).or_insert_with(new)))
    }
}

impl ProviderKeyCache {
    /// Returns the keys that a request may use without waiting. During an outage of the provider, returns the cached
    /// keys even if they have expired, and refreshes them in the background.
    fn cached_keys(self: &Arc<Self>, env: &Env, now: Instant) -> Option<Arc<KeySet>> {
        let cache = self.cache.lock();
        if !cache.has_last_fetch_failed() {
            return cache.fresh_keys(now);
        }
        let keys = cache.usable_keys(now)?;
        drop(cache);
        if let Ok(turn) = Arc::clone(&self.fetching).try_lock_owned() {
            self.refresh(env, now, turn);
        }
        Some(keys)
    }

    /// Starts a fetch if one is due. The fetch runs as a task, so that a client cannot cancel it and evade the backoff.
    fn refresh(self: &Arc<Self>, env: &Env, arrived: Instant, turn: OwnedMutexGuard<()>) -> Option<JoinHandle<()>> {
        let due = self.cache.lock().next_fetch_time(arrived, env.now())?;
        let provider = Arc::clone(self);
        let env = env.clone();
        Some(spawn(async move {
            sleep_until(env.to_tokio_instant(due)).await;
            let started = env.now();
            let source = &provider.source;
            let fetched = timeout(source.timeout, fetch(&env, source)).await;
            let fetched = fetched.unwrap_or_else(|_| Err("the request timed out".to_owned()));
            if let Err(error) = &fetched {
                tracing::warn!(provider = source.provider, error, "could not fetch the keys of a JWT provider");
            }
            provider.cache.lock().record_fetch(started, env.now(), fetched.ok());
            drop(turn);
        }))
    }
}

/// Fetches a provider's key set. Redirects are not followed.
async fn fetch(env: &Env, source: &RemoteJwks) -> Result<KeySet, String> {
    let url = parse_url(&source.uri, false).map_err(|why| format!("the URI {why}"))?;
    let client = Client::new(&source.ca_pem).map_err(|why| format!("TrustedCA {why}"))?;
    let response = client.send(env, &url, None, None).await.map_err(|error| error.to_string())?;
    if response.status() != StatusCode::OK {
        return Err(format!("the server responded with status {}", response.status()));
    }
    KeySet::parse(response.body()).map_err(|error| error.to_string())
}

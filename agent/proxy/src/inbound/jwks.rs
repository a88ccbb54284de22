//! Fetches and caches the key sets of JWT providers. An idle proxy fetches nothing.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use agent_core::health::spec::TlsOptions;
use agent_core::mesh::jwt_provider::{KeySet, RemoteJwks};
use agent_core::mesh::routing::Protocol;
use agent_runtime::dial::connect;
use agent_runtime::env::{BoxFuture, Env, Stream};
use agent_tls::{TlsConnector, TrustedRoots, handshake};
use http_body_util::{BodyExt, Limited};
use hyper::{Request, StatusCode, Uri};
use tokio::time::{Instant, timeout};

use crate::http::{Body, Connect, Outgoing, Pool};
use crate::lock;

/// The largest key set.
const BYTES_MAX: usize = 1 << 20;

/// The delay after a failed fetch.
const BACKOFF: Duration = Duration::from_secs(2);

/// How long expired keys stay in use while the provider is unreachable.
const STALE_MAX: Duration = Duration::from_secs(3600);

/// The key sets of one service, by provider.
#[derive(Default)]
pub(super) struct KeyCache(Mutex<BTreeMap<String, Arc<Provider>>>);

struct Provider {
    source: RemoteJwks,
    keys: Mutex<Option<(Instant, Arc<KeySet>)>>,
    /// Held during a fetch. Contains the time of the last failure.
    fetching: tokio::sync::Mutex<Option<Instant>>,
}

impl KeyCache {
    /// The current keys of these providers. A provider whose keys are unavailable is omitted.
    pub async fn keys(&self, env: &Env, sources: &[RemoteJwks]) -> BTreeMap<String, Arc<KeySet>> {
        let mut keys = BTreeMap::new();
        for provider in self.providers(sources) {
            keys.extend(provider.keys(env).await.map(|found| (provider.source.provider.clone(), found)));
        }
        keys
    }

    fn providers(&self, sources: &[RemoteJwks]) -> Vec<Arc<Provider>> {
        let mut known = lock(&self.0);
        known.retain(|_, provider| sources.contains(&provider.source));
        let new = |source: &RemoteJwks| {
            Arc::new(Provider { source: source.clone(), keys: Mutex::default(), fetching: Default::default() })
        };
        let provider =
            |source: &RemoteJwks| Arc::clone(known.entry(source.provider.clone()).or_insert_with(|| new(source)));
        sources.iter().map(provider).collect()
    }
}

impl Provider {
    fn cached(&self, max_age: Duration) -> Option<Arc<KeySet>> {
        lock(&self.keys).clone().filter(|(fetched, _)| fetched.elapsed() < max_age).map(|(_, keys)| keys)
    }

    async fn keys(&self, env: &Env) -> Option<Arc<KeySet>> {
        if let Some(keys) = self.cached(self.source.cache) {
            return Some(keys);
        }
        let stale = || self.cached(self.source.cache.saturating_add(STALE_MAX));
        // While one request refreshes the keys, the others use the expired ones.
        let mut failed = match (self.fetching.try_lock(), stale()) {
            (Ok(failed), _) => failed,
            (Err(_), Some(keys)) => return Some(keys),
            (Err(_), None) => self.fetching.lock().await,
        };
        if self.cached(self.source.cache).is_none() && failed.is_none_or(|at| at.elapsed() >= BACKOFF) {
            let fetched = timeout(self.source.timeout, Box::pin(fetch(env, &self.source))).await;
            match fetched.unwrap_or_else(|_| Err("the request timed out".to_owned())) {
                Ok(keys) => *lock(&self.keys) = Some((Instant::now(), Arc::new(keys))),
                Err(error) => {
                    tracing::warn!(
                        provider = self.source.provider,
                        error,
                        "could not fetch the keys of a JWT provider"
                    );
                    *failed = Some(Instant::now());
                }
            }
        }
        stale()
    }
}

/// Redirects are not followed.
async fn fetch(env: &Env, source: &RemoteJwks) -> Result<KeySet, String> {
    let uri: Uri = source.uri.parse().map_err(|_| "the URI is invalid")?;
    let (Some(authority), Some("http" | "https")) = (uri.authority(), uri.scheme_str()) else {
        return Err("the URI must start with http:// or https://".to_owned());
    };
    let target = uri.query().map_or_else(|| uri.path().to_owned(), |query| format!("{}?{query}", uri.path()));
    let (head, ()) = Request::get(target).body(()).map_err(|error| error.to_string())?.into_parts();
    let outgoing = Outgoing::new(head, Body::default(), Protocol::Http, authority.as_str(), None);
    let (pool, server) = (Pool::default(), Server { env, uri: &uri, ca_pem: &source.ca_pem });
    let response = pool.send(&server, source.timeout, &outgoing).await.map_err(|failure| failure.error)?;
    if response.status() != StatusCode::OK {
        return Err(format!("the server responded with status {}", response.status()));
    }
    let body: BoxFuture<'_, _> = Box::pin(Limited::new(response.into_body(), BYTES_MAX).collect());
    KeySet::parse(&body.await.map_err(|error| error.to_string())?.to_bytes())
}

struct Server<'a> {
    env: &'a Env,
    uri: &'a Uri,
    /// The trusted CAs; empty for those of the system.
    ca_pem: &'a str,
}

impl Connect for Server<'_> {
    fn connect(&self, timeout: Duration) -> BoxFuture<'_, Result<Box<dyn Stream>, String>> {
        Box::pin(async move {
            let (host, is_tls) = (self.uri.host().unwrap_or_default(), self.uri.scheme_str() == Some("https"));
            let port = self.uri.port_u16().unwrap_or(if is_tls { 443 } else { 80 });
            let stream = connect(self.env, &format!("{host}:{port}"), timeout).await?;
            if !is_tls {
                return Ok(stream);
            }
            let mut roots = TrustedRoots::none();
            roots.add_pem(self.ca_pem)?;
            let connector =
                if self.ca_pem.is_empty() { TlsConnector::default() } else { TlsConnector::trusting(roots) };
            let (config, options) = (connector.client_config().await?, TlsOptions::default());
            Ok(Box::new(handshake(config, stream, host.trim_matches(['[', ']']), &options).await?) as Box<dyn Stream>)
        })
    }
}

//! HTTP reads from another datacenter, with the cache as the fallback for `?stale`.

use agent_core::digest::Digest;
use agent_http::message::response::names;
use agent_http::message::{Request, Response};
use agent_wan_rules::cache::{CacheKey, CacheValue, QueryProtocol};
use agent_wan_rules::target::RemoteTarget;
use hyper::StatusCode;

use crate::client::CachedResponse;
use crate::wan::remote::lacks_leader;
use crate::wan::{RemoteError, Wan};

/// The routes whose responses may be written to disk. Other routes may return tokens or private keys.
const PERSISTED_ROUTES: [&str; 9] = [
    "/v1/catalog/",
    "/v1/config/",
    "/v1/connect/ca/roots",
    "/v1/connect/intentions",
    "/v1/coordinate/",
    "/v1/discovery-chain/",
    "/v1/health/",
    "/v1/kv/",
    "/v1/session/",
];

impl Wan {
    /// Forwards a read and caches its response under `query`. If `allows_stale` is set and the datacenter is
    /// unreachable, returns the cached response.
    ///
    /// # Errors
    /// Returns a [`RemoteError`] if the datacenter is unknown, or if no server responds and no cached response can be
    /// used. Also fails for a request that came over a site connection, because such a request is not forwarded again.
    pub async fn forward_and_cache_read(
        &self,
        datacenter: &str,
        request: &Request,
        query: &str,
        allows_stale: bool,
    ) -> Result<Response, RemoteError> {
        let key = CacheKey::new(QueryProtocol::Http, query.as_bytes(), request.authorizer.token(), datacenter);
        let stale = || allows_stale.then(|| self.stale_response(&key)).flatten();
        let has_stale = stale().is_some();
        let result = self.send_remote_http(RemoteTarget::Datacenter(datacenter), request, has_stale).await;
        match &result {
            Ok(response) if response.status == StatusCode::FORBIDDEN => {
                self.cache.update(|cache, now| cache.evict(now, &key))
            }
            // The remote server has no leader, so fall back to the cache. This can happen even for a stale read: a
            // server rejects such reads while its state lags after a power cut.
            Ok(response) if lacks_leader(response) => return stale().map_or(result, Ok),
            Ok(response) => self.cache_http_response(datacenter, request, query, response),
            Err(RemoteError::NoPath) => self.evict_nonexistent_datacenter(datacenter),
            // The datacenter may have been removed while the request was in flight. In that case, do not use the cache.
            Err(RemoteError::NoResponse(_)) => {
                return stale().filter(|_| self.datacenter_may_exist(datacenter)).map_or(result, Ok);
            }
        }
        result
    }

    /// Caches a response under `query`, if it is cacheable.
    pub fn cache_http_response(&self, datacenter: &str, request: &Request, query: &str, response: &Response) {
        if let Some(cached) = CachedResponse::from_cacheable_response(response) {
            let key = CacheKey::new(QueryProtocol::Http, query.as_bytes(), request.authorizer.token(), datacenter);
            let value = CacheValue { bytes: cached.encode(), fingerprint: response_fingerprint(request, response) };
            self.cache_response(datacenter, &key, value);
        }
    }

    /// Evicts the HTTP responses and DNS answers for a token that a datacenter no longer knows.
    pub fn evict_responses_for_token(&self, datacenter: &str, token: &str) {
        self.cache.update(|cache, now| cache.evict_token(now, token, datacenter));
    }

    fn stale_response(&self, key: &CacheKey) -> Option<Response> {
        let (bytes, age_ms) = self.cache.get(key)?;
        let cached = CachedResponse::decode(&bytes.into())?;
        (!cached.has_expired(self.env.clock.wall_ms())).then(|| cached.into_response_with_age(age_ms))
    }
}

/// Returns the fingerprint of a response: a digest of its status and body.
///
/// Returns `None` if the response must not be written to disk. The cache keeps a response without a fingerprint only in
/// memory.
fn response_fingerprint(request: &Request, response: &Response) -> Option<[u8; 32]> {
    let path = &request.path;
    let token = request.authorizer.token();
    let body = response.body_bytes();
    let is_query_result = path.starts_with("/v1/query/") && path.ends_with("/execute");
    let is_storable = (is_query_result || PERSISTED_ROUTES.iter().any(|prefix| path.starts_with(prefix)))
        // Do not persist responses for tokens that expire, because the clock may be too inaccurate after a reboot to
        // enforce the expiry.
        && !response.headers.contains_key(&names::TOKEN_EXPIRES)
        && (token.is_empty() || !String::from_utf8_lossy(body).contains(token));
    is_storable.then(|| *Digest::of_chunks([response.status.as_str().as_bytes(), body]).as_bytes())
}

//! Implements `?cached` on a client agent for routes that do not support blocking queries. The request's
//! `Cache-Control` header limits the age of a cached response.

use std::time::Duration;

use agent_cluster::client::CachedResponse;
use agent_core::client::last_seen::StaleResponseCache;
use agent_http::message::{ApiError, Request, Response};
use agent_runtime::env::Env;
use hyper::header::AGE;
use hyper::{Method, StatusCode};
use parking_lot::{Mutex, MutexGuard};

use super::set_cache_status;
use crate::body_cache::cache_key_suffix;
use crate::{ClientApi, question_of};

const DATACENTERS_PATH: &str = "/v1/catalog/datacenters";

/// The cached responses, bounded in bytes.
pub(super) struct MaxAgeResponseCache {
    env: Env,
    entries: Mutex<StaleResponseCache<CachedResponse>>,
}

impl MaxAgeResponseCache {
    pub fn new(env: Env, bytes_max: usize) -> MaxAgeResponseCache {
        MaxAgeResponseCache { env, entries: Mutex::new(StaleResponseCache::new(bytes_max)) }
    }

    fn entries(&self) -> MutexGuard<'_, StaleResponseCache<CachedResponse>> {
        self.entries.lock()
    }

    pub fn clear(&self) {
        self.entries().clear();
    }

    pub fn evict_responses_for_token(&self, token: &str) {
        self.entries().evict_by_suffix(cache_key_suffix(token).as_bytes());
    }

    /// The cached response, if its age is acceptable.
    fn get(&self, key: &str, accepts: impl Fn(Duration) -> bool) -> Option<Response> {
        let (cached, since) = self.entries().find(key.as_bytes())?;
        let age = self.env.now().saturating_since(since);
        (accepts(age) && !cached.has_expired(self.env.clock.wall_ms())).then(|| {
            let mut response = cached.original_response();
            response.set_static_header(&AGE, age.as_secs().into());
            set_cache_status(&mut response, true);
            response
        })
    }

    fn update_entry(&self, key: &str, response: &Response) {
        match CachedResponse::from_buffered_response(response).filter(|_| response.status == StatusCode::OK) {
            Some(cached) => self.entries().insert(self.env.now(), key.as_bytes(), cached.clone(), cached.size_bytes()),
            None => self.entries().evict(key.as_bytes()),
        }
    }
}

pub(super) fn is_cacheable(request: &Request) -> bool {
    let is_execute = request.path.starts_with("/v1/query/") && request.path.ends_with("/execute");
    request.method == Method::GET && (is_execute || request.path == DATACENTERS_PATH)
}

pub(super) async fn read_through_cache(api: &ClientApi, request: &Request) -> Result<Response, ApiError> {
    let Some(key) = cache_key_for(api, request).await else { return api.forward_to_server(request).await };
    let cache = &api.subscriptions.simple;
    let control = request.cache_control.as_deref().copied().unwrap_or_default();
    if let Some(response) = cache.get(&key, |age| control.is_fresh(age)) {
        return Ok(response);
    }
    let result = api.forward_to_server(request).await;
    match &result {
        Ok(response) if !response.status.is_server_error() => {
            // Cache only a fresh response, whose `Age` header is absent or zero. With `?stale`, the response may itself
            // come from a cache.
            if response.headers.get(AGE).is_none_or(|age| age == "0") {
                cache.update_entry(&key, response);
            }
            result
        }
        _ if !api.access.settings.may_serve_cached_responses() => result,
        _ => cache.get(&key, |age| control.allows_stale_on_error(age)).map_or(result, Ok),
    }
}

/// Returns the cache key of a request; `None` for an unknown token. The key includes the token's permissions, so a
/// permission change takes effect within `acl.token_ttl`.
async fn cache_key_for(api: &ClientApi, request: &Request) -> Option<String> {
    if request.path == DATACENTERS_PATH {
        return Some(question_of(request));
    }
    let permissions = match api.access.settings.enabled {
        true => api.permissions(request.authorizer.token()).await.ok()?.map(|token| token.mark.hex()),
        false => None,
    };
    // The key includes the caller's address, because a prepared query can sort by the distance from that address.
    let caller = request.sender.client_address().map(|peer| peer.ip().to_string());
    Some(format!("{} {} {}", permissions.unwrap_or_default(), caller.unwrap_or_default(), question_of(request)))
}

//! Cache keys for shared responses, and a cache of encoded KV changes.
//!
//! Streams that watch the same key prefix share one cached body. A body is used only for the state index at which it
//! was encoded, so it is never stale. The cache is bounded in bytes. Lists are cached in [`super::lists`].

use std::collections::BTreeMap;

use agent_core::eviction::evict_neighbor;
use agent_core::state::tables::Index;
use agent_http::message::Request;
use agent_http::message::authorize::Authorizer;
use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};

/// The size limit for all cached bodies and keys, in bytes.
const BODY_CACHE_BYTES_MAX: usize = 1024 * 1024;

/// The size limit for one body, in bytes. A larger body would evict too many other bodies.
const BODY_BYTES_MAX: usize = 256 * 1024;

/// Parameters that affect a query's timing and consistency, but not its content.
const PARAMETERS_NOT_IN_CACHE_KEY: [&str; 8] = [
    "index",
    "wait",
    "stale",
    "max_stale",
    "leader",
    "consistent",
    "cached",
    // The views of version 0.11 send this parameter, which has no effect.
    "needs-leader",
];

/// A shared cache of encoded bodies. Each call holds a lock only for a lookup or insert.
#[derive(Debug, Default)]
pub struct BodyCache {
    kept: Mutex<CachedBodies>,
}

#[derive(Debug, Default)]
struct CachedBodies {
    /// Each body with its index, and whether ACLs filtered it.
    bodies: BTreeMap<String, (Index, Bytes, bool)>,
    bytes: usize,
}

impl BodyCache {
    /// Returns the cached body for `key` at `index`. On a cache miss, calls `encode`, which must use `authorizer` to
    /// filter the body.
    pub(crate) fn get_or_encode<E>(
        &self,
        key: &str,
        index: Index,
        authorizer: &Authorizer,
        encode: impl FnOnce() -> Result<Vec<u8>, E>,
    ) -> Result<Bytes, E> {
        if let Some((kept_at, body, lacks)) = self.lock().bodies.get(key)
            && *kept_at == index
        {
            if *lacks {
                authorizer.set_access_denied_flag();
            }
            return Ok(body.clone());
        }
        // Encode outside the lock, so that other lookups proceed. If two callers race, one result is cached.
        let body = Bytes::from(encode()?);
        if body.len() <= BODY_BYTES_MAX {
            self.lock().insert_body(key, index, body.clone(), authorizer.was_access_denied());
        }
        Ok(body)
    }

    /// Clears the cache.
    pub fn clear(&self) {
        *self.lock() = CachedBodies::default();
    }

    fn lock(&self) -> MutexGuard<'_, CachedBodies> {
        self.kept.lock()
    }
}

impl CachedBodies {
    fn insert_body(&mut self, key: &str, index: Index, body: Bytes, lacks: bool) {
        if let Some((_, old, _)) = self.bodies.remove(key) {
            self.bytes -= key.len() + old.len();
        }
        let bytes = key.len() + body.len();
        let key = key.to_owned();
        while self.bytes + bytes > BODY_CACHE_BYTES_MAX
            && let Some((evicted, (_, old, _))) = evict_neighbor(&mut self.bodies, &key)
        {
            self.bytes -= evicted.len() + old.len();
        }
        self.bytes += bytes;
        self.bodies.insert(key, (index, body, lacks));
    }
}

/// Returns the cache key for a local response: the path, parameters and the caller's permissions.
pub(super) fn cache_key_with_permissions(request: &Request) -> String {
    let rights = request.authorizer.resolved_token().map(|resolved| resolved.mark.hex());
    build_cache_key(request, rights.as_deref().unwrap_or_default())
}

/// Returns the cache key for a forwarded response: the path, parameters and token.
pub fn cache_key_with_token(request: &Request) -> String {
    build_cache_key(request, request.authorizer.token())
}

fn build_cache_key(request: &Request, whose: &str) -> String {
    let mut key = request.path.clone();
    let decides = |name: &str| name != "token" && !PARAMETERS_NOT_IN_CACHE_KEY.contains(&name);
    let parameters = request.query.iter().filter(|(name, _)| decides(name));
    // Length prefixes prevent a separator inside a value from causing key collisions.
    for (name, value) in parameters {
        key.push_str(&format!("\0{}\0{name}\0{}\0{value}", name.len(), value.len()));
    }
    key + &cache_key_suffix(whose)
}

/// Returns the suffix that every [`cache_key_with_token`] of a token ends with.
pub(super) fn cache_key_suffix(token: &str) -> String {
    ["\0token=", token].concat()
}

#[cfg(test)]
mod tests {
    use hyper::Method;
    use hyper::header::HeaderMap;

    use super::*;

    fn key_of(uri: &str) -> String {
        let uri = uri.parse().expect("a URI");
        let request = Request::new(Method::GET, &uri, &HeaderMap::new(), Bytes::new(), None).expect("a good request");
        cache_key_with_token(&request)
    }

    fn unrestricted_authorizer() -> Authorizer {
        Authorizer::new(String::new())
    }

    fn filled_body(fill: u8) -> Result<Vec<u8>, ()> {
        Ok(vec![fill; 100 * 1024])
    }

    #[test]
    fn a_body_is_encoded_once_per_index() {
        let encoded = BodyCache::default();
        encoded.get_or_encode("a", 7, &unrestricted_authorizer(), || filled_body(1)).unwrap();
        assert_eq!(
            encoded.get_or_encode("a", 7, &unrestricted_authorizer(), || unreachable!("it is kept")),
            filled_body(1).map(Bytes::from)
        );
        assert_eq!(
            encoded.get_or_encode("a", 8, &unrestricted_authorizer(), || filled_body(2)),
            filled_body(2).map(Bytes::from)
        );
        assert_eq!(
            encoded.get_or_encode("b", 8, &unrestricted_authorizer(), || filled_body(3)),
            filled_body(3).map(Bytes::from)
        );
    }

    #[test]
    fn the_cache_size_is_bounded() {
        let encoded = BodyCache::default();
        for number in 0..100 {
            encoded.get_or_encode(&number.to_string(), 1, &unrestricted_authorizer(), || filled_body(1)).unwrap();
        }
        let kept = encoded.lock();
        assert_eq!(kept.bytes, kept.bodies.iter().map(|(key, (_, body, _))| key.len() + body.len()).sum::<usize>());
        assert!(kept.bytes <= BODY_CACHE_BYTES_MAX);
    }

    #[test]
    fn only_equivalent_queries_share_a_cache_key() {
        let watcher = key_of("/v1/health/service/web?index=7&wait=5m&stale&passing=1");
        assert_eq!(watcher, key_of("/v1/health/service/web?passing=1&index=9"));
        let others =
            ["?passing=0", "", "?passing=1&token=a", "?passing=1&pretty", "?tag=passing%3D1", "?passing=1&tag="];
        for other in others {
            assert_ne!(watcher, key_of(&format!("/v1/health/service/web{other}")), "{other}");
        }
        assert_ne!(key_of("/?a=1%00b%3D2"), key_of("/?a=1&b=2"));
    }
}

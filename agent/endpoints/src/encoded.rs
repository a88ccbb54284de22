//! The keys of shared responses, and a cache for the changes that all streams of a key prefix receive.
//!
//! An entry has the index of the state that it was made from, so it is never stale. The cache is bounded in bytes.
//! Lists are cached in [`super::lists`].

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};

use agent_core::state::tables::Index;
use agent_http::message::Request;
use agent_http::message::authorize::Authorizer;
use bytes::Bytes;

/// What all kept bodies and their keys may take, in bytes. When it is full, keeping starts anew.
const BYTES_MAX: usize = 1024 * 1024;

/// Longer bodies would push everything else out, in bytes.
const BODY_BYTES_MAX: usize = 256 * 1024;

/// Parameters that decide when a query is answered, and from which state, but not what the answer is.
const TIMING: [&str; 6] = ["index", "wait", "stale", "consistent", "cached", agent_cluster::views::wire::NEEDS_LEADER];

/// Kept bodies. Shared; every call holds a lock for a lookup.
#[derive(Debug, Default)]
pub struct BodyCache {
    kept: Mutex<Kept>,
}

#[derive(Debug, Default)]
struct Kept {
    /// With the index they are of, and whether somebody's rights kept something out.
    bodies: BTreeMap<String, (Index, Bytes, bool)>,
    bytes: usize,
}

impl BodyCache {
    /// The body for `key` at `index`: the kept one, or what `encode` makes by the rights of `authorizer`.
    pub fn get_or_encode(
        &self,
        key: &str,
        index: Index,
        authorizer: &Authorizer,
        encode: impl FnOnce() -> Vec<u8>,
    ) -> Bytes {
        if let Some((kept_at, body, lacks)) = self.lock().bodies.get(key)
            && *kept_at == index
        {
            if *lacks {
                authorizer.note_refused();
            }
            return body.clone();
        }
        // Not under the lock: others find theirs meanwhile. Two that make the same keep one of them.
        let body = Bytes::from(encode());
        if body.len() <= BODY_BYTES_MAX {
            self.lock().keep(key, index, body.clone(), authorizer.has_refused());
        }
        body
    }

    /// Forgets everything.
    pub fn clear(&self) {
        *self.lock() = Kept::default();
    }

    /// Every change of `Kept` is complete in itself, so a panic elsewhere leaves it usable.
    fn lock(&self) -> MutexGuard<'_, Kept> {
        self.kept.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Kept {
    fn keep(&mut self, key: &str, index: Index, body: Bytes, lacks: bool) {
        if let Some((_, old, _)) = self.bodies.remove(key) {
            self.bytes -= key.len() + old.len();
        }
        let bytes = key.len() + body.len();
        if self.bytes + bytes > BYTES_MAX {
            self.bodies.clear();
            self.bytes = 0;
        }
        self.bytes += bytes;
        self.bodies.insert(key.to_owned(), (index, body, lacks));
    }
}

/// What an answer of this server depends on besides the state: path and parameters, and the rights of whoever asks.
pub(super) fn shared_key(request: &Request) -> String {
    let rights = request.authorizer.resolved().map(|resolved| resolved.mark.hex());
    key_for(request, rights.as_deref().unwrap_or_default())
}

/// What an answer of others depends on besides their state: path and parameters, and the token.
pub fn key(request: &Request) -> String {
    key_for(request, request.authorizer.token())
}

fn key_for(request: &Request, whose: &str) -> String {
    let mut key = request.path.clone();
    let decides = |name: &str| name != "token" && !TIMING.contains(&name);
    let parameters = request.query.iter().filter(|(name, _)| decides(name));
    // Lengths keep a separator within a value from looking like one between values.
    for (name, value) in parameters {
        key.push_str(&format!("\0{}\0{name}\0{}\0{value}", name.len(), value.len()));
    }
    key + &token_suffix(whose)
}

/// The end of every [`key`] of a token.
pub(super) fn token_suffix(token: &str) -> String {
    format!("\0token={token}")
}

#[cfg(test)]
mod tests {
    use hyper::Method;
    use hyper::header::HeaderMap;

    use super::*;

    fn key_of(uri: &str) -> String {
        let uri = uri.parse().expect("a URI");
        let request = Request::new(Method::GET, &uri, &HeaderMap::new(), Bytes::new(), None).expect("a good request");
        key(&request)
    }

    fn anybody() -> Authorizer {
        Authorizer::new(String::new())
    }

    fn body(fill: u8) -> Vec<u8> {
        vec![fill; 100 * 1024]
    }

    #[test]
    fn a_body_is_made_once_for_each_index() {
        let encoded = BodyCache::default();
        encoded.get_or_encode("a", 7, &anybody(), || body(1));
        assert_eq!(encoded.get_or_encode("a", 7, &anybody(), || unreachable!("it is kept")), body(1));
        assert_eq!(encoded.get_or_encode("a", 8, &anybody(), || body(2)), body(2));
        assert_eq!(encoded.get_or_encode("b", 8, &anybody(), || body(3)), body(3));
    }

    #[test]
    fn what_is_kept_is_bounded() {
        let encoded = BodyCache::default();
        for number in 0..100 {
            encoded.get_or_encode(&number.to_string(), 1, &anybody(), || body(1));
        }
        let kept = encoded.lock();
        assert_eq!(kept.bytes, kept.bodies.iter().map(|(key, (_, body, _))| key.len() + body.len()).sum::<usize>());
        assert!(kept.bytes <= BYTES_MAX);
    }

    #[test]
    fn watchers_of_the_same_share_and_others_do_not() {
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

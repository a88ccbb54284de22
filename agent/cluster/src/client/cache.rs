//! A cache of responses, served while the servers or a remote datacenter are unreachable.

use std::fmt;
use std::sync::{Mutex, MutexGuard, PoisonError};

use agent_core::client::last_seen::StaleCache;
use agent_http::message::Response;
use agent_http::message::response::{Content, names};
use agent_runtime::env::Env;
use bytes::Bytes;
use hyper::StatusCode;
use hyper::header::{AGE, HeaderMap, HeaderValue};

use crate::rpc::frame::DnsAnswer;

/// A cached HTTP response.
#[derive(Clone, Debug)]
pub struct CachedResponse {
    status: StatusCode,
    headers: HeaderMap,
    body: Bytes,
}

/// The latest response to each query, bounded in bytes.
pub struct SharedStaleCache<T> {
    env: Env,
    kept: Mutex<StaleCache<T>>,
}

/// Cached HTTP responses.
pub type StaleResponses = SharedStaleCache<CachedResponse>;

/// Cached DNS answers.
pub type StaleDnsAnswers = SharedStaleCache<DnsAnswer>;

impl<T: Clone> SharedStaleCache<T> {
    /// Creates an empty cache.
    pub fn new(env: Env, bytes_max: usize) -> SharedStaleCache<T> {
        SharedStaleCache { env, kept: Mutex::new(StaleCache::new(bytes_max)) }
    }

    /// Every change of it is complete in itself, so a panic elsewhere leaves it usable.
    fn kept(&self) -> MutexGuard<'_, StaleCache<T>> {
        self.kept.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Evicts all entries.
    pub fn clear(&self) {
        self.kept().clear();
    }
}

impl StaleResponses {
    /// Caches a response, if it is cacheable.
    pub fn remember(&self, question: &str, response: &Response) {
        if response.status == StatusCode::FORBIDDEN {
            return self.kept().forget(question.as_bytes());
        }
        let Content::Whole(body) = &response.body else { return };
        if response.status.is_server_error() || !response.headers.contains_key(&names::INDEX) {
            return;
        }
        let seen = CachedResponse { status: response.status, headers: response.headers.clone(), body: body.clone() };
        let size = body.len() + response.headers.len() * 64;
        self.kept().keep(self.env.now(), question.as_bytes(), seen, size);
    }

    /// Evicts the responses whose question ends with `suffix`.
    pub fn evict_ending_with(&self, suffix: &str) {
        self.kept().evict_by_suffix(suffix.as_bytes());
    }

    /// The cached response to a query, and its age in milliseconds.
    pub fn recall(&self, question: &str) -> Option<(CachedResponse, u64)> {
        let (seen, since) = self.kept().find(question.as_bytes())?;
        let expires_ms = seen.headers.get(&names::TOKEN_EXPIRES).and_then(|ms| ms.to_str().ok()?.parse::<u64>().ok());
        if expires_ms.is_some_and(|expires_ms| self.env.clock.wall_ms() >= expires_ms) {
            return None;
        }
        let age = self.env.now().saturating_since(since);
        Some((seen, u64::try_from(age.as_millis()).unwrap_or(u64::MAX)))
    }
}

impl StaleDnsAnswers {
    /// Caches and returns a fresh answer, or falls back to the cached one after an error.
    pub fn or_cached<E: fmt::Display>(
        &self,
        cache_key: &[u8],
        token: &str,
        answered: Result<DnsAnswer, E>,
    ) -> Option<DnsAnswer> {
        let key = [&token.len().to_be_bytes()[..], token.as_bytes(), cache_key].concat();
        match answered {
            Ok(answer) => {
                let size = answer.packet.len() + size_of::<DnsAnswer>();
                self.kept().keep(self.env.now(), &key, answer.clone(), size);
                Some(answer)
            }
            Err(error) => {
                tracing::debug!(%error, "no server responded to a DNS query; using cached answers");
                self.kept().find(&key).map(|(answer, _)| answer)
            }
        }
    }
}

impl CachedResponse {
    /// The index that its headers name.
    pub fn index(&self) -> Option<u64> {
        self.headers.get(&names::INDEX)?.to_str().ok()?.parse().ok()
    }

    /// The response, with its age in the headers.
    pub fn response(self, age_ms: u64) -> Response {
        let CachedResponse { status, headers, body } = self;
        let mut response = Response { status, headers, body: Content::Whole(body) };
        response.header(&names::LAST_CONTACT, age_ms.max(1).into());
        response.header(&names::KNOWN_LEADER, HeaderValue::from_static("false"));
        response.header(&AGE, (age_ms / 1000).into());
        if response.headers.contains_key(&names::CONSISTENCY) {
            response.header(&names::CONSISTENCY, HeaderValue::from_static("stale"));
        }
        response
    }
}

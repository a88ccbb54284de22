//! A cache of responses, served while the servers or a remote datacenter are unreachable.

use std::time::Duration;

use agent_core::client::last_seen::StaleResponseCache;
use agent_http::message::Response;
use agent_http::message::response::{Content, names};
use agent_runtime::env::Env;
use bytes::Bytes;
use hyper::StatusCode;
use hyper::header::{AGE, HeaderMap, HeaderValue};
use parking_lot::{Mutex, MutexGuard};

use crate::cache_refresh::CacheRefreshes;
use crate::rpc::forward::header_map;
use crate::rpc::frame::{DnsAnswer, DnsReply};

/// A cached HTTP response.
#[derive(Clone, Debug)]
pub struct CachedResponse {
    status: StatusCode,
    headers: HeaderMap,
    body: Bytes,
}

/// A cache of the latest response to each query, bounded in bytes.
pub struct SharedStaleCache<T> {
    env: Env,
    entries: Mutex<StaleResponseCache<T>>,
    pub(super) refreshes: CacheRefreshes,
}

/// Cached HTTP responses.
pub type StaleResponses = SharedStaleCache<CachedResponse>;

/// Cached DNS answers.
pub type StaleDnsAnswers = SharedStaleCache<DnsAnswer>;

impl<T: Clone> SharedStaleCache<T> {
    /// Creates an empty cache.
    pub fn new(env: Env, bytes_max: usize) -> SharedStaleCache<T> {
        SharedStaleCache {
            env,
            entries: Mutex::new(StaleResponseCache::new(bytes_max)),
            refreshes: CacheRefreshes::default(),
        }
    }

    fn entries(&self) -> MutexGuard<'_, StaleResponseCache<T>> {
        self.entries.lock()
    }

    /// Evicts all entries.
    pub fn clear(&self) {
        self.entries().clear();
    }
}

impl CachedResponse {
    /// Whether the response says that the requested data does not exist.
    pub(crate) fn is_negative(&self) -> bool {
        self.status == StatusCode::NOT_FOUND || self.body.trim_ascii() == b"[]"
    }
}

impl StaleResponses {
    /// Caches a response, if it is cacheable.
    pub fn cache_response(&self, question: &str, response: &Response) {
        if response.status == StatusCode::FORBIDDEN || matches!(response.body, Content::Stream(_)) {
            return self.entries().evict(question.as_bytes());
        }
        let Some(cached) = CachedResponse::from_cacheable_response(response) else { return };
        let size = cached.size_bytes();
        let keep = if cached.is_negative() {
            StaleResponseCache::insert_negative_response
        } else {
            StaleResponseCache::insert
        };
        keep(&mut self.entries(), self.env.now(), question.as_bytes(), cached, size);
    }

    /// Evicts the responses whose query ends with `suffix`.
    pub fn evict_by_query_suffix(&self, suffix: &str) {
        self.entries().evict_by_suffix(suffix.as_bytes());
    }

    /// The cached response to a query, and its age in milliseconds.
    pub fn cached_response(&self, question: &str) -> Option<(CachedResponse, u64)> {
        let (cached, since) = self.entries().find(question.as_bytes())?;
        if cached.has_expired(self.env.clock.wall_ms()) {
            return None;
        }
        let age = self.env.now().saturating_since(since);
        Some((cached, u64::try_from(age.as_millis()).unwrap_or(u64::MAX)))
    }
}

impl StaleDnsAnswers {
    /// Caches the answer to a forwarded DNS query.
    pub(super) fn cache_answer(&self, key: &[u8], answer: &DnsAnswer) {
        let names = if let DnsReply::Resolve { names, .. } = &answer.head { &names[..] } else { &[] };
        let names_size: usize = names.iter().map(|name| name.len() + size_of::<String>()).sum();
        let size = answer.packet.len() + names_size + size_of::<DnsAnswer>();
        // Bytes 6 and 7 of a DNS message count its answer records.
        let has_records = !names.is_empty() || answer.packet.get(6..8).is_some_and(|count| count != [0, 0]);
        let keep = if has_records { StaleResponseCache::insert } else { StaleResponseCache::insert_negative_response };
        keep(&mut self.entries(), self.env.now(), key, answer.clone(), size);
    }

    /// The cached answer to a query, and its age.
    pub(super) fn cached_answer(&self, key: &[u8]) -> Option<(DnsAnswer, Duration)> {
        self.entries().find(key).map(|(answer, since)| (answer, self.env.now().saturating_since(since)))
    }
}

impl CachedResponse {
    /// Copies a response, if it is cacheable.
    pub(crate) fn from_cacheable_response(response: &Response) -> Option<CachedResponse> {
        let is_cacheable = !response.status.is_server_error() && response.headers.contains_key(&names::INDEX);
        is_cacheable.then(|| CachedResponse::from_buffered_response(response))?
    }

    /// Copies a response, whether or not it is cacheable. Returns `None` unless its whole body is in memory.
    pub fn from_buffered_response(response: &Response) -> Option<CachedResponse> {
        let Response { status, headers, body: Content::Whole(body) } = response else { return None };
        Some(CachedResponse { status: *status, headers: headers.clone(), body: body.clone() })
    }

    /// The approximate memory use of the response, in bytes.
    pub fn size_bytes(&self) -> usize {
        let headers = self.headers.iter().map(|(name, value)| (name.as_str().len() + value.len()).max(64));
        self.body.len() + headers.sum::<usize>()
    }

    /// The response as it was received.
    pub fn original_response(&self) -> Response {
        Response { status: self.status, headers: self.headers.clone(), body: Content::Whole(self.body.clone()) }
    }

    /// The stored form: the status and the headers in postcard, then the body.
    pub(crate) fn encode(&self) -> Vec<u8> {
        let headers: Vec<_> = self.headers.iter().map(|(name, value)| (name.as_str(), value.as_bytes())).collect();
        let head = postcard::to_vec(&(self.status.as_u16(), headers)).expect("strings and bytes can be serialized");
        [&head[..], &self.body].concat()
    }

    pub(crate) fn decode(bytes: &Bytes) -> Option<CachedResponse> {
        let ((status, headers), body) = postcard::take_from_bytes::<(u16, Vec<_>)>(bytes).ok()?;
        let status = StatusCode::from_u16(status).ok()?;
        Some(CachedResponse { status, headers: header_map(&headers, bytes), body: bytes.slice_ref(body) })
    }

    /// Whether this response has expired. A response expires together with the ACL token that requested it.
    pub fn has_expired(&self, now_ms: u64) -> bool {
        let expires_ms = self.headers.get(&names::TOKEN_EXPIRES).and_then(|ms| ms.to_str().ok()?.parse::<u64>().ok());
        expires_ms.is_some_and(|expires_ms| now_ms >= expires_ms)
    }

    /// The value of the response's `X-Consul-Index` header.
    pub fn index(&self) -> Option<u64> {
        self.headers.get(&names::INDEX)?.to_str().ok()?.parse().ok()
    }

    /// The response, with its age in the headers.
    pub fn into_response_with_age(self, age_ms: u64) -> Response {
        let CachedResponse { status, headers, body } = self;
        let mut response = Response { status, headers, body: Content::Whole(body) };
        set_staleness_headers(&mut response, age_ms);
        response
    }
}

/// Sets the headers that mark a response as stale by `age_ms` milliseconds.
pub fn set_staleness_headers(response: &mut Response, age_ms: u64) {
    response.set_static_header(&names::LAST_CONTACT, age_ms.max(1).into());
    response.set_static_header(&names::KNOWN_LEADER, HeaderValue::from_static("false"));
    response.set_static_header(&AGE, (age_ms / 1000).into());
    if response.headers.contains_key(&names::CONSISTENCY) {
        response.set_static_header(&names::CONSISTENCY, HeaderValue::from_static("stale"));
    }
}

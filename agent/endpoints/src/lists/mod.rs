//! Encodes lists of records at a cost proportional to the size of the change, without stalling the runtime.
//!
//! - A list is encoded only once for each combination of query, permissions and index. Concurrent requests wait for
//!   that result.
//! - After a change, only the batches with changed records are filtered and encoded (`batch`). The rest is copied
//!   from the previous body (`encoder`).
//! - A large list is encoded in slices, between which other tasks run. Only a few such lists are in progress at once.
//!
//! A list's index changes whenever the list may have changed, so a cached body is never stale.

mod batch;
mod encoder;

use std::collections::BTreeMap;
use std::sync::Arc;

use agent_cluster::load_shedding::ResponseBudget;
use agent_core::state::tables::Index;
use agent_core::state::{QueryResult, State};
use agent_http::message::authorize::Authorizer;
use agent_http::message::{ApiError, Request};
use agent_runtime::task::spawn_blocking;
use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{OwnedMutexGuard, Semaphore};

pub use batch::{Batches, ListRecord};
use encoder::{EncodedList, Encoder};

use super::body_cache::cache_key_with_permissions;

/// The maximum number of large lists that are encoded at once. While a list is being encoded, it takes twice the memory
/// of its body.
const CONCURRENT_LARGE_LISTS_MAX: usize = 2;

/// The memory of a cache entry in addition to its key and list, in bytes.
const ENTRY_OVERHEAD_BYTES: usize = 256;

/// A query whose result is a JSON array or object with one element per record.
pub trait ListQuery: Sync {
    /// Returns the index of the result. Computing the index must cost much less than computing the result.
    fn index(&self, state: &State) -> Index;

    /// The records, filtered by the permissions of the request.
    fn batches<'a>(&'a self, state: &'a State, pretty: bool) -> Batches<'a>;
}

/// A callback that returns the latest state.
pub type LatestStateFn<'a> = &'a (dyn Fn() -> Arc<State> + Sync);

/// The encoded lists of an agent, bounded in bytes.
#[derive(Debug)]
pub struct ListCache {
    bytes_max: usize,
    entries: Mutex<ListCacheEntries>,
    large_lists: Semaphore,
    /// Limits encoding to one blocking thread, because the `edge` profile has only 2 blocking threads.
    blocking_thread: Arc<Semaphore>,
}

/// The latest result of a query, shared by all requests that wait for it. The request that holds the lock encodes the
/// list.
type SharedListSlot = Arc<tokio::sync::Mutex<Option<Arc<EncodedList>>>>;

#[derive(Debug, Default)]
struct ListCacheEntries {
    /// The lists by cache key. Each `u64` is the list's key in `by_age`.
    lists: BTreeMap<Arc<str>, (u64, Arc<EncodedList>)>,
    by_age: BTreeMap<u64, Arc<str>>,
    bytes: usize,
    /// The queries in flight by key, each with the number of requests that share it.
    flights: BTreeMap<String, (usize, SharedListSlot)>,
}

impl ListCache {
    /// Creates a cache that holds at most `bytes_max` bytes.
    pub fn new(bytes_max: usize) -> Self {
        let large_lists = Semaphore::new(CONCURRENT_LARGE_LISTS_MAX);
        let blocking_thread = Arc::new(Semaphore::new(1));
        ListCache { bytes_max, entries: Mutex::default(), large_lists, blocking_thread }
    }

    /// Adapts the cache to a memory limit. Large lists are then encoded one at a time, because they are charged only
    /// once they are complete.
    #[must_use]
    pub fn within(self, budget: &ResponseBudget) -> Self {
        let Some(capacity) = budget.capacity() else { return self };
        ListCache { bytes_max: self.bytes_max.min(capacity / 2), large_lists: Semaphore::new(1), ..self }
    }

    /// Returns the encoded list for a request, from the cache if possible.
    ///
    /// `wanted` is the query's current index. The returned list has that index or a later one.
    ///
    /// # Errors
    /// There is not enough memory for the list.
    pub async fn get_or_encode(
        &self,
        request: &Request,
        query: &dyn ListQuery,
        pretty: bool,
        wanted: Index,
        latest: LatestStateFn<'_>,
    ) -> Result<QueryResult<Bytes>, ApiError> {
        // A list sorted by `near` is not shared, because distances change while the index stays the same.
        let key = (!request.has_parameter("near")).then(|| cache_key_with_permissions(request));
        self.get_or_encode_by_key(key, &request.authorizer, query, pretty, wanted, latest).await
    }

    /// Returns a list's body as [`ListCache::get_or_encode`] does, but with a cache key that the caller supplies.
    /// Without a key, the body is not shared.
    pub(crate) async fn get_or_encode_by_key(
        &self,
        key: Option<String>,
        authorizer: &Authorizer,
        query: &dyn ListQuery,
        pretty: bool,
        wanted: Index,
        latest: LatestStateFn<'_>,
    ) -> Result<QueryResult<Bytes>, ApiError> {
        if let Some(list) = key.as_ref().and_then(|key| self.cached_list(key)).filter(|list| list.index == wanted) {
            return Ok(list.to_query_result(authorizer));
        }
        let encode = async |previous: Option<Arc<EncodedList>>| {
            let mut encoder = Encoder::new(authorizer, pretty, previous.as_deref(), &self.large_lists);
            loop {
                if let Some(list) = encoder.encode(query, &latest()).await? {
                    return Ok::<_, ApiError>(list);
                }
                encoder.wait_for_turn().await;
            }
        };
        // Boxed, so that the futures of blocking queries reserve no space for the encoding.
        let list = Box::pin(async {
            let Some(key) = &key else { return encode(None).await.map(Arc::new) };
            let mut turn = self.lock_for_encoding(key).await;
            match turn.last_encoded_list() {
                Some(list) if list.index >= wanted => Ok(list),
                previous => Ok(turn.publish(encode(previous).await?)),
            }
        });
        Ok(list.await?.to_query_result(authorizer))
    }

    /// Returns a body as [`ListCache::get_or_encode`] does, but for a result that `encode` must produce in one piece.
    /// If `is_large` is set, `encode` runs on a blocking thread.
    ///
    /// # Errors
    /// The agent is shutting down.
    pub(crate) async fn get_or_encode_whole_body(
        &self,
        request: &Request,
        wanted: Index,
        is_large: bool,
        encode: Box<dyn FnOnce(&Authorizer) -> QueryResult<Vec<u8>> + Send>,
    ) -> Result<QueryResult<Bytes>, ApiError> {
        let key = cache_key_with_permissions(request);
        let mut turn = self.lock_for_encoding(&key).await;
        if let Some(list) = turn.last_encoded_list().filter(|list| list.index >= wanted) {
            return Ok(list.to_query_result(&request.authorizer));
        }
        let authorizer = request.authorizer.clone_without_token();
        let encode = move || EncodedList::from_whole_body(encode(&authorizer), authorizer.was_access_denied());
        let list = if is_large {
            let permit = Arc::clone(&self.blocking_thread).acquire_owned().await;
            let encoded = spawn_blocking(move || (encode(), drop(permit)).0).await;
            encoded.map_err(|error| ApiError::internal(format!("could not encode the response: {error}")))?
        } else {
            encode()
        };
        Ok(turn.publish(list).to_query_result(&request.authorizer))
    }

    /// Evicts all lists.
    pub fn clear(&self) {
        let mut entries = self.lock();
        *entries = ListCacheEntries { flights: std::mem::take(&mut entries.flights), ..ListCacheEntries::default() };
    }

    fn cached_list(&self, key: &str) -> Option<Arc<EncodedList>> {
        self.lock().lists.get(key).map(|(_, list)| Arc::clone(list))
    }

    /// Locks the list with the cache key `key`, so that only this request encodes it. Requests get the lock in the
    /// order of their arrival.
    async fn lock_for_encoding<'a>(&'a self, key: &'a str) -> EncodingLock<'a> {
        let flight = {
            let mut entries = self.lock();
            let (requests, flight) = entries.flights.entry(key.to_owned()).or_default();
            *requests += 1;
            Arc::clone(flight)
        };
        let membership = SharedListSlotGuard { cache: self, key };
        EncodingLock { result: flight.lock_owned().await, membership }
    }

    fn lock(&self) -> MutexGuard<'_, ListCacheEntries> {
        self.entries.lock()
    }
}

/// The exclusive right to encode the list for one cache key. If the request that holds it is canceled, the next waiting
/// request takes over.
struct EncodingLock<'a> {
    result: OwnedMutexGuard<Option<Arc<EncodedList>>>,
    membership: SharedListSlotGuard<'a>,
}

/// Counts a request as a user of a [`SharedListSlot`] until this guard is dropped.
struct SharedListSlotGuard<'a> {
    cache: &'a ListCache,
    key: &'a str,
}

impl EncodingLock<'_> {
    fn last_encoded_list(&self) -> Option<Arc<EncodedList>> {
        self.result.clone().or_else(|| self.membership.cache.cached_list(self.membership.key))
    }

    /// Caches a newly encoded list, and makes it available to the requests that are waiting for the same cache key.
    /// Those requests get the list even if it is too large for the cache.
    fn publish(&mut self, list: EncodedList) -> Arc<EncodedList> {
        let SharedListSlotGuard { cache, key } = self.membership;
        let list = Arc::new(list);
        cache.lock().insert_and_evict(key, &list, cache.bytes_max);
        Arc::clone(self.result.insert(list))
    }
}

impl Drop for SharedListSlotGuard<'_> {
    fn drop(&mut self) {
        let mut entries = self.cache.lock();
        match entries.flights.get_mut(self.key) {
            Some((requests, _)) if *requests > 1 => *requests -= 1,
            _ => drop(entries.flights.remove(self.key)),
        }
    }
}

impl ListCacheEntries {
    /// Stores a list, and evicts the least recently encoded lists while the cache is over its limit.
    fn insert_and_evict(&mut self, key: &str, list: &Arc<EncodedList>, bytes_max: usize) {
        self.remove(key);
        let bytes = entry_bytes(key, list);
        if bytes > bytes_max || list.is_too_small_to_cache() {
            return;
        }
        while self.bytes + bytes > bytes_max
            && let Some((_, oldest)) = self.by_age.pop_first()
        {
            self.remove(&oldest);
        }
        let key = Arc::<str>::from(key);
        let age = self.by_age.last_key_value().map_or(0, |(age, _)| age + 1);
        self.by_age.insert(age, Arc::clone(&key));
        self.lists.insert(key, (age, Arc::clone(list)));
        self.bytes += bytes;
    }

    fn remove(&mut self, key: &str) {
        if let Some((age, list)) = self.lists.remove(key) {
            self.by_age.remove(&age);
            self.bytes -= entry_bytes(key, &list);
        }
    }
}

fn entry_bytes(key: &str, list: &EncodedList) -> usize {
    ENTRY_OVERHEAD_BYTES + key.len() + list.size_bytes()
}

/// Whether a body has no elements.
pub fn is_empty_json_collection(body: &[u8]) -> bool {
    matches!(body.trim_ascii_end(), b"[]" | b"{}")
}

#[cfg(test)]
mod tests;

//! A cache of the latest responses, which a client agent serves while no server is reachable.
//!
//! The cache is bounded in bytes and evicts the least recently used entry. Negative answers are evicted first, so that
//! lookups of nonexistent names cannot evict the answers that are needed during an outage. Values are opaque.

use std::collections::{BTreeMap, BTreeSet};

use crate::Instant;

/// Responses keyed by request, bounded in bytes.
#[derive(Clone, Debug)]
pub struct StaleResponseCache<V> {
    bytes_max: usize,
    bytes: usize,
    /// A counter that increases each time an entry is used. Each entry stores the counter value of its last use, so the
    /// least recently used entry has the smallest value.
    clock: u64,
    answers: BTreeMap<Box<[u8]>, StaleResponseEntry<V>>,
    by_use: BTreeMap<u64, Box<[u8]>>,
    /// The entries that are negative answers. Each is identified by the `clock` value of its last use, as in `by_use`.
    negative: BTreeSet<u64>,
}

#[derive(Clone, Debug)]
struct StaleResponseEntry<V> {
    value: V,
    bytes: usize,
    used: u64,
    since: Instant,
}

/// The estimated memory that `answers` and `by_use` need for each entry, in addition to its key and value.
const ENTRY_OVERHEAD_BYTES: usize = 192;

impl<V: Clone> StaleResponseCache<V> {
    /// Creates a cache that holds at most `bytes_max` bytes.
    pub fn new(bytes_max: usize) -> Self {
        StaleResponseCache {
            bytes_max,
            bytes: 0,
            clock: 0,
            answers: BTreeMap::new(),
            by_use: BTreeMap::new(),
            negative: BTreeSet::new(),
        }
    }

    /// Caches a response of `size` bytes, replacing any older response to the same request. An entry larger than a
    /// quarter of the capacity is not cached, but still evicts the older response.
    pub fn insert(&mut self, now: Instant, question: &[u8], value: V, size: usize) {
        self.evict(question);
        let bytes = size.saturating_add(2 * question.len()).saturating_add(ENTRY_OVERHEAD_BYTES);
        if bytes > self.bytes_max / 4 {
            return;
        }
        while self.bytes + bytes > self.bytes_max {
            let used = self.negative.first().or(self.by_use.keys().next());
            let Some(oldest) = used.and_then(|used| self.by_use.get(used)).cloned() else { break };
            self.evict(&oldest);
        }
        self.clock += 1;
        self.bytes += bytes;
        self.by_use.insert(self.clock, question.into());
        self.answers.insert(question.into(), StaleResponseEntry { value, bytes, used: self.clock, since: now });
    }

    /// Caches a negative response, which reports that the requested data does not exist. See
    /// [`StaleResponseCache::insert`].
    pub fn insert_negative_response(&mut self, now: Instant, question: &[u8], value: V, size: usize) {
        self.insert(now, question, value, size);
        self.negative.extend(self.answers.get(question).map(|kept| kept.used));
    }

    /// Returns the cached response to a request and the time it was inserted.
    pub fn find(&mut self, question: &[u8]) -> Option<(V, Instant)> {
        let kept = self.answers.get_mut(question)?;
        self.clock += 1;
        let question = self.by_use.remove(&kept.used).unwrap_or_else(|| question.into());
        self.by_use.insert(self.clock, question);
        if self.negative.remove(&kept.used) {
            self.negative.insert(self.clock);
        }
        kept.used = self.clock;
        Some((kept.value.clone(), kept.since))
    }

    /// Whether a key has an entry.
    pub fn contains(&self, key: &[u8]) -> bool {
        self.answers.contains_key(key)
    }

    /// The keys, values and insertion times, least recently used first.
    pub fn entries(&self) -> impl Iterator<Item = (&[u8], &V, Instant)> {
        self.by_use.values().filter_map(|key| self.answers.get(key).map(|entry| (&**key, &entry.value, entry.since)))
    }

    /// The size of all entries.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Evicts all entries.
    pub fn clear(&mut self) {
        *self = StaleResponseCache::new(self.bytes_max);
    }

    /// Evicts all entries whose keys end with `suffix`.
    pub fn evict_by_suffix(&mut self, suffix: &[u8]) {
        let evicted: Vec<_> = self.answers.keys().filter(|question| question.ends_with(suffix)).cloned().collect();
        evicted.iter().for_each(|question| self.evict(question));
    }

    /// Evicts one entry.
    pub fn evict(&mut self, question: &[u8]) {
        if let Some(kept) = self.answers.remove(question) {
            self.by_use.remove(&kept.used);
            self.negative.remove(&kept.used);
            self.bytes -= kept.bytes;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn negative_answers_are_evicted_first() {
        let mut cache = StaleResponseCache::new(10_000);
        cache.insert(Instant::START, b"web", 1, 100);
        for name in 0..400u32 {
            cache.insert_negative_response(Instant::START, &name.to_be_bytes(), 0, 100);
            assert!(cache.find(&name.to_be_bytes()).is_some());
        }
        assert!(cache.contains(b"web") && cache.bytes() <= 10_000);
    }

    #[test]
    fn the_cache_returns_the_latest_response_and_the_time_when_it_was_stored() {
        let mut seen = StaleResponseCache::new(10_000);
        let later = Instant::START + Duration::from_secs(5);
        seen.insert(Instant::START, b"q", 1, 10);
        seen.insert(later, b"q", 2, 10);
        assert_eq!(seen.find(b"q"), Some((2, later)));
        assert_eq!(seen.find(b"other"), None);
    }

    #[test]
    fn the_least_recently_used_entry_is_evicted() {
        let mut seen = StaleResponseCache::new(10_000);
        for number in 0..20_u8 {
            seen.insert(Instant::START, &[number], number, 1_000);
            // Entry 0 is read in every iteration, so it is never evicted.
            assert!(seen.find(&[0]).is_some(), "{number}");
            assert!(seen.bytes() <= 10_000);
        }
        assert_eq!((seen.find(&[1]), seen.find(&[19]).is_some()), (None, true));
    }

    #[test]
    fn an_oversized_response_is_not_cached_and_the_previous_response_is_evicted() {
        let mut seen = StaleResponseCache::new(10_000);
        seen.insert(Instant::START, b"q", 1, 10);
        seen.insert(Instant::START, b"q", 2, 5_000);
        assert_eq!((seen.find(b"q"), seen.bytes()), (None, 0));
    }

    #[test]
    fn eviction_removes_an_entry_from_both_the_cache_and_its_lru_index() {
        let mut seen = StaleResponseCache::new(4_000);
        for number in 0..1_000_u16 {
            seen.insert(Instant::START, &number.to_be_bytes(), number, 300);
        }
        assert_eq!(seen.answers.len(), seen.by_use.len());
        assert!(seen.answers.len() < 10);
    }
}

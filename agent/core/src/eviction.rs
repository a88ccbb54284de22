//! Eviction for caches that keep no usage order. Emptying a full cache instead would make every lookup miss as soon as
//! its users need one entry more than it holds.

use std::collections::BTreeMap;

/// Removes the entry before `key`, or else the last entry. Keys that are looked up in turn then mostly stay cached.
pub fn evict_neighbor<K: Ord + Clone, V>(cache: &mut BTreeMap<K, V>, key: &K) -> Option<(K, V)> {
    let neighbor = cache.range(..key).next_back().or(cache.last_key_value())?.0.clone();
    cache.remove_entry(&neighbor)
}

/// Inserts an entry into a cache of at most `entries_max` entries.
pub fn insert_bounded<K: Ord + Clone, V>(cache: &mut BTreeMap<K, V>, entries_max: usize, key: K, value: V) {
    if cache.len() >= entries_max && !cache.contains_key(&key) {
        evict_neighbor(cache, &key);
    }
    cache.insert(key, value);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cache_that_is_a_little_too_small_still_serves_most_lookups() {
        for stride in [1, 37] {
            let mut cache = BTreeMap::new();
            let mut misses = 0;
            for key in (0..11_000).map(|turn| turn * stride % 110) {
                misses += usize::from(!cache.contains_key(&key));
                insert_bounded(&mut cache, 100, key, ());
            }
            assert!(cache.len() == 100 && misses < 3_500, "{stride}: {misses}");
        }
    }
}

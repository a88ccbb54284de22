//! Tests of the write schedule, ages and eviction of the remote cache.

use super::*;

const START_MS: UnixMs = 1_800_000_000_000;

fn clocks_at_second(seconds: u64) -> ClockReadings {
    ClockReadings { instant: Instant::from_start(Duration::from_secs(seconds)), wall_ms: START_MS + seconds * 1000 }
}

fn empty_cache() -> RemoteDatacenterCache {
    RemoteDatacenterCache::new(Instant::START, PersistedRemoteCache::default())
}

fn key(query: u64) -> CacheKey {
    CacheKey::new(QueryProtocol::Http, &query.to_be_bytes(), "token", "dc2")
}

fn insert(cache: &mut RemoteDatacenterCache, second: u64, query: u64, content: u64) {
    let bytes = content.to_be_bytes().to_vec();
    let fingerprint = Some(*Digest::of(&bytes).as_bytes());
    cache.insert(clocks_at_second(second).instant, &key(query), CacheValue { bytes, fingerprint });
}

fn restart(cache: &mut RemoteDatacenterCache, now: ClockReadings) -> RemoteDatacenterCache {
    let stored = postcard::to_vec(&cache.take_contents_to_save(now).unwrap()).unwrap();
    RemoteDatacenterCache::new(Instant::START, postcard::from_bytes(&stored).unwrap())
}

/// Counts the disk writes in a day during which the cache receives one response each minute.
fn writes_per_day(cache: &mut RemoteDatacenterCache, response: impl Fn(u64) -> (u64, u64)) -> usize {
    let writes = |second: &u64| {
        let (query, content) = response(*second);
        insert(cache, *second, query, content);
        let later = clocks_at_second(second + 30);
        cache.next_save_time().is_some_and(|due| due <= later.instant) && cache.take_contents_to_save(later).is_some()
    };
    (0..86_400).step_by(60).filter(writes).count()
}

#[test]
fn the_cache_is_written_to_disk_only_after_a_change_and_at_a_limited_rate() {
    assert!(empty_cache().take_contents_to_save(clocks_at_second(0)).is_none());
    assert_eq!(writes_per_day(&mut empty_cache(), |_| (0, 0)), 1);
    assert_eq!(writes_per_day(&mut empty_cache(), |second| (second, 0)), 10 + 23);
    let mut flapping = empty_cache();
    assert_eq!(writes_per_day(&mut flapping, |second| (0, second)), 2 + 23);
    insert(&mut flapping, 86_400, 1, 0);
    assert_eq!(
        flapping.next_save_time(),
        Some(clocks_at_second(86_410).instant),
        "other responses are still written soon"
    );
}

#[test]
fn the_age_of_a_cached_response_includes_agent_downtime_unless_the_clock_is_wrong() {
    let age = |saved_ms, wall_ms| {
        let mut cache = empty_cache();
        insert(&mut cache, 0, 0, 0);
        let mut cache = restart(&mut cache, ClockReadings { wall_ms: saved_ms, ..clocks_at_second(100) });
        assert!(cache.take_contents_to_save(clocks_at_second(0)).is_none());
        cache.get(ClockReadings { wall_ms, ..clocks_at_second(5) }, &key(0)).unwrap().1 / 1000
    };
    let saved_ms = clocks_at_second(100).wall_ms;
    let later_ms = clocks_at_second(1_000).wall_ms;
    assert_eq!(age(saved_ms, later_ms), 1_000);
    assert_eq!([age(saved_ms, 5_000), age(100_000, later_ms), age(saved_ms, 2 * START_MS)], [105; 3]);
}

#[test]
fn an_evicted_response_is_also_removed_from_the_cache_file() {
    let evictions: [fn(&mut RemoteDatacenterCache); 3] = [
        |cache| cache.evict(Instant::START, &key(0)),
        |cache| cache.evict_token(Instant::START, "token", "dc2"),
        |cache| _ = cache.remove_datacenter(Instant::START, "dc2"),
    ];
    for evict in evictions {
        let mut cache = empty_cache();
        insert(&mut cache, 0, 0, 0);
        cache.take_contents_to_save(clocks_at_second(0));
        cache.remove_datacenter(Instant::START, "dc3");
        cache.evict_token(Instant::START, "another token", "dc2");
        assert_eq!(cache.next_save_time(), None);
        evict(&mut cache);
        assert_eq!(cache.next_save_time(), Some(clocks_at_second(10).instant));
        assert!(restart(&mut cache, clocks_at_second(10)).get(clocks_at_second(0), &key(0)).is_none());
    }
}

#[test]
fn a_response_without_a_content_digest_is_cached_only_in_memory() {
    let mut cache = empty_cache();
    cache.insert(Instant::START, &key(0), CacheValue { bytes: vec![1], fingerprint: None });
    assert!(cache.get(clocks_at_second(0), &key(0)).is_some() && cache.next_save_time().is_none());
    cache.add_datacenter(Instant::START, "dc2", DatacenterLinkKind::Pool);
    let mut cache = restart(&mut cache, clocks_at_second(10));
    assert!(cache.get(clocks_at_second(0), &key(0)).is_none() && cache.datacenters().contains_key("dc2"));
}

//! The names and last responses of remote datacenters, and the schedule for writing them to disk.
//!
//! Disk writes are rate-limited, because devices have flash storage. A new or changed response is written soon. A
//! response that keeps changing is written hourly. Receiving an unchanged response causes no write until shutdown, so
//! after a power cut that response appears older than it is. Queries and tokens are stored only as digests.

mod schedule;

use std::collections::BTreeMap;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::Instant;
use crate::ca::renewal::EARLIEST_PLAUSIBLE_TIME_MS;
use crate::client::last_seen::StaleCache;
use crate::digest::Digest;
use crate::state::tables::UnixMs;
use schedule::{HOUR, Urgency, WriteSchedule};

/// The memory limits for HTTP responses and for DNS answers, in bytes. Neither kind evicts the other.
const CACHE_BYTES_MAX_BY_PROTOCOL: [usize; 2] = [1 << 20, 256 << 10];

/// The limits on datacenter names: their number, and the length of each.
const DATACENTER_NAMES_MAX: usize = 8_192;
const NAME_BYTES_MAX: usize = 255;

/// The maximum plausible downtime of the agent, in milliseconds. A longer apparent downtime means that the wall clock
/// is wrong.
const PLAUSIBLE_DOWNTIME_MAX_MS: u64 = 2 * 365 * 24 * 3600 * 1000;

/// A reading of the monotonic clock and the wall clock.
#[derive(Clone, Copy, Debug)]
pub struct ClockReadings {
    /// The monotonic clock.
    pub instant: Instant,
    /// The wall clock, which may be wrong.
    pub wall_ms: UnixMs,
}

/// How a remote datacenter is reached. Variants are only appended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum DatacenterLinkKind {
    /// Through the WAN pool.
    Pool,
    /// Through a site connection.
    Fleet,
}

/// The protocol of a query.
#[derive(Clone, Copy, Debug)]
pub enum Protocol {
    /// The HTTP API.
    Http,
    /// DNS.
    Dns,
}

/// Identifies a query to one datacenter with one token.
#[derive(Clone, Debug)]
pub struct CacheKey {
    protocol: Protocol,
    /// The digests of the query, the token and the datacenter.
    bytes: Vec<u8>,
}

impl CacheKey {
    /// Creates a key that reveals neither the query nor the token.
    pub fn new(protocol: Protocol, query: &[u8], token: &str, datacenter: &str) -> CacheKey {
        CacheKey { protocol, bytes: concatenated_digests(&[query, token.as_bytes(), datacenter.as_bytes()]) }
    }
}

fn concatenated_digests(parts: &[&[u8]]) -> Vec<u8> {
    parts.iter().flat_map(|part| *Digest::of_chunks([b"remote cache", *part]).as_bytes()).collect()
}

/// An encoded response.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct CacheValue {
    /// The response, in a format that the caller chooses.
    pub bytes: Vec<u8>,
    /// A digest that is equal for responses with the same content. If it is `None`, the response is not written to
    /// disk.
    pub fingerprint: Option<[u8; 32]>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
struct Entry {
    value: CacheValue,
    /// The age of the response when it was saved to disk; zero if this process received the response.
    saved_age_ms: u64,
    /// The wall time when the response was received. This field is set when the cache is saved, if the wall clock is
    /// plausible.
    received_ms: Option<UnixMs>,
    /// When a response with different content last replaced the cached response for this key.
    #[serde(skip)]
    changed: Option<Instant>,
}

impl Entry {
    /// Returns the entry's age by the wall clock. If that age is implausible, returns the time for which the agent has
    /// held the entry.
    fn age_ms(&self, since: Instant, now: ClockReadings) -> u64 {
        let held = Duration::from_millis(self.saved_age_ms) + now.instant.saturating_since(since);
        let held_ms = u64::try_from(held.as_millis()).unwrap_or(u64::MAX);
        let by_wall = self.received_ms.map_or(0, |received_ms| now.wall_ms.saturating_sub(received_ms));
        if (held_ms..held_ms.saturating_add(PLAUSIBLE_DOWNTIME_MAX_MS)).contains(&by_wall) { by_wall } else { held_ms }
    }
}

/// The stored form of the cache. Fields are only appended.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct PersistedRemoteCache {
    datacenters: BTreeMap<String, DatacenterLinkKind>,
    /// The cached responses by protocol, least recently used first.
    entries: [Vec<(Vec<u8>, Entry)>; 2],
}

/// The names and last responses of remote datacenters.
#[derive(Debug)]
pub struct RemoteCache {
    datacenters: BTreeMap<String, DatacenterLinkKind>,
    entries: [StaleCache<Entry>; 2],
    schedule: WriteSchedule,
}

impl RemoteCache {
    /// Restores a cache from its stored form.
    pub fn new(now: Instant, image: PersistedRemoteCache) -> RemoteCache {
        let mut entries = CACHE_BYTES_MAX_BY_PROTOCOL.map(StaleCache::new);
        for (cache, stored) in entries.iter_mut().zip(image.entries) {
            for (key, entry) in stored {
                let size = entry.value.bytes.len();
                cache.insert(now, &key, entry, size);
            }
        }
        RemoteCache { datacenters: image.datacenters, entries, schedule: WriteSchedule::default() }
    }

    /// The names of the known datacenters.
    pub fn datacenters(&self) -> &BTreeMap<String, DatacenterLinkKind> {
        &self.datacenters
    }

    /// Records that a datacenter exists.
    pub fn add_datacenter(&mut self, now: Instant, name: &str, relation: DatacenterLinkKind) {
        match self.datacenters.get(name) {
            Some(known) if *known == relation => return,
            // The link kind has changed, so the cached responses were authorized by rules that no longer apply.
            Some(_) => _ = self.remove_datacenter(now, name),
            None => {}
        }
        // A site is added only while the cache holds fewer than half the maximum number of names, which leaves capacity
        // for WAN pool datacenters. A new site name triggers no disk write until shutdown, because the site registry
        // also stores the name.
        let (limit, urgency) = match relation {
            DatacenterLinkKind::Pool => (DATACENTER_NAMES_MAX, Urgency::Required),
            DatacenterLinkKind::Fleet => (DATACENTER_NAMES_MAX / 2, Urgency::Shutdown),
        };
        if self.datacenters.len() < limit && name.len() <= NAME_BYTES_MAX {
            self.datacenters.insert(name.to_owned(), relation);
            self.schedule.request(now, urgency);
        }
    }

    /// Evicts a datacenter's name and responses. Returns whether the name was known.
    pub fn remove_datacenter(&mut self, now: Instant, name: &str) -> bool {
        let was_known = self.datacenters.remove(name).is_some();
        if was_known {
            self.schedule.request(now, Urgency::Required);
        }
        self.evict_by_suffix(now, &concatenated_digests(&[name.as_bytes()]));
        was_known
    }

    /// Evicts the responses for a token that a datacenter has rejected.
    pub fn evict_token(&mut self, now: Instant, token: &str, datacenter: &str) {
        self.evict_by_suffix(now, &concatenated_digests(&[token.as_bytes(), datacenter.as_bytes()]));
    }

    /// Evicts one response.
    pub fn evict(&mut self, now: Instant, key: &CacheKey) {
        self.evict_by_suffix(now, &key.bytes);
    }

    fn evict_by_suffix(&mut self, now: Instant, suffix: &[u8]) {
        for cache in &mut self.entries {
            let before = cache.bytes();
            cache.evict_by_suffix(suffix);
            if cache.bytes() != before {
                self.schedule.request(now, Urgency::Required);
            }
        }
    }

    /// Evicts all responses, to free memory.
    pub fn clear(&mut self, now: Instant) {
        // Remove the responses from the cache file too. Evictions search only the responses in memory, so a later
        // eviction could not remove responses that exist only on disk.
        self.evict_by_suffix(now, &[]);
    }

    /// Stores a fresh response.
    pub fn insert(&mut self, now: Instant, key: &CacheKey, value: CacheValue) {
        let cache = &mut self.entries[key.protocol as usize];
        let previous = cache.find(&key.bytes).map(|(entry, _)| entry);
        let was_stored = previous.as_ref().is_some_and(|previous| previous.value.fingerprint.is_some());
        let (urgency, changed) = match previous {
            None => (Urgency::Soon, None),
            Some(previous) if previous.value.fingerprint == value.fingerprint => (Urgency::Shutdown, previous.changed),
            Some(previous) if previous.changed.is_some_and(|at| now < at + HOUR) => (Urgency::Hourly, Some(now)),
            Some(_) => (Urgency::Soon, Some(now)),
        };
        let (size, is_storable) = (value.bytes.len(), value.fingerprint.is_some());
        cache.insert(now, &key.bytes, Entry { value, saved_age_ms: 0, received_ms: None, changed }, size);
        if was_stored || (is_storable && cache.contains(&key.bytes)) {
            self.schedule.request(now, urgency);
        }
    }

    /// A cached response and its age in milliseconds.
    pub fn get(&mut self, now: ClockReadings, key: &CacheKey) -> Option<(Vec<u8>, u64)> {
        let (entry, since) = self.entries[key.protocol as usize].find(&key.bytes)?;
        let age_ms = entry.age_ms(since, now);
        Some((entry.value.bytes, age_ms))
    }

    /// When to call [`RemoteCache::take_image_to_save`], other than at shutdown.
    pub fn deadline(&self) -> Option<Instant> {
        self.schedule.deadline()
    }

    /// Returns the image to write to disk; `None` if the image on disk is current.
    pub fn take_image_to_save(&mut self, now: ClockReadings) -> Option<PersistedRemoteCache> {
        let stored = |(key, entry, since): (&[u8], &Entry, Instant)| {
            let saved_age_ms = entry.age_ms(since, now);
            let by_wall = now.wall_ms.checked_sub(saved_age_ms).filter(|ms| *ms >= EARLIEST_PLAUSIBLE_TIME_MS);
            let entry = Entry { saved_age_ms, received_ms: entry.received_ms.or(by_wall), ..entry.clone() };
            entry.value.fingerprint.is_some().then(|| (key.to_vec(), entry))
        };
        self.schedule.take_pending_write(now.instant).then(|| PersistedRemoteCache {
            datacenters: self.datacenters.clone(),
            entries: self.entries.each_ref().map(|cache| cache.entries().filter_map(stored).collect()),
        })
    }

    /// Schedules another attempt after a failed write.
    pub fn reschedule_failed_save(&mut self, now: Instant) {
        self.schedule.request(now, Urgency::Soon);
    }
}

#[cfg(test)]
mod tests;

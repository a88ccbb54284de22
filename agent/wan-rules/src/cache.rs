//! A persistent cache of the names of remote datacenters, and of their last responses.
//!
//! Disk writes are rate-limited, because devices have flash storage:
//!
//! - A response that is new, or that rarely changes, is written soon.
//! - A response that changes often is written hourly.
//! - An unchanged response causes no write until shutdown. After a power cut, it appears older than it is.
//!
//! Queries and tokens are stored only as digests.

mod schedule;

use std::collections::BTreeMap;
use std::time::Duration;

use agent_core::Instant;
use agent_core::ca::renewal::EARLIEST_PLAUSIBLE_TIME_MS;
use agent_core::client::last_seen::StaleResponseCache;
use agent_core::digest::Digest;
use agent_core::state::tables::UnixMs;
use serde::{Deserialize, Serialize};

use schedule::{HOUR, WriteSchedule, WriteUrgency};

/// The memory limits for HTTP responses and for DNS answers, in bytes. Neither kind evicts the other.
const CACHE_BYTES_MAX_BY_PROTOCOL: [usize; 2] = [1 << 20, 256 << 10];

/// The maximum number of cached datacenter names. `NAME_BYTES_MAX` limits the length of each name.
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

/// How a remote datacenter is reached. This type is stored on disk, so add new variants only at the end.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum DatacenterLinkKind {
    /// The datacenter is reached through the WAN pool.
    Pool,
    /// Through a site connection.
    Fleet,
}

/// The protocol of a query.
#[derive(Clone, Copy, Debug)]
pub enum QueryProtocol {
    /// The HTTP API.
    Http,
    /// DNS.
    Dns,
}

/// Identifies a query to one datacenter with one token.
#[derive(Clone, Debug)]
pub struct CacheKey {
    protocol: QueryProtocol,
    /// The digests of the query, the token and the datacenter.
    bytes: Vec<u8>,
}

impl CacheKey {
    /// Creates a key that reveals neither the query nor the token.
    pub fn new(protocol: QueryProtocol, query: &[u8], token: &str, datacenter: &str) -> CacheKey {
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
    /// A digest of the response's content, used to detect whether the content has changed. If it is `None`, the
    /// response is not written to disk.
    pub fingerprint: Option<[u8; 32]>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
struct Entry {
    value: CacheValue,
    /// The age of the response when it was saved to disk; zero if this process received the response.
    saved_age_ms: u64,
    /// The wall time when the response was received, or `None` if that is not known.
    ///
    /// It is not recorded on receipt. It is computed when the cache is saved, as the current wall time minus the
    /// response's age. If the wall clock is clearly wrong at that point, `None` is saved.
    received_ms: Option<UnixMs>,
    /// When a response with different content last replaced the cached response for this key.
    #[serde(skip)]
    changed: Option<Instant>,
}

impl Entry {
    /// Returns the entry's age. `since` is the time when this process received or loaded the entry.
    ///
    /// The age normally comes from the wall clock, but that clock may be wrong. If it gives an implausible age, the
    /// monotonic clock is used instead. The result then omits any time during which the agent was stopped.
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
    /// The cached HTTP responses and the cached DNS answers. Each list has the least recently used entry first.
    entries: [Vec<(Vec<u8>, Entry)>; 2],
}

/// Caches which remote datacenters exist, and their last response to each query.
#[derive(Debug)]
pub struct RemoteDatacenterCache {
    datacenters: BTreeMap<String, DatacenterLinkKind>,
    entries: [StaleResponseCache<Entry>; 2],
    schedule: WriteSchedule,
}

impl RemoteDatacenterCache {
    /// Restores a cache from its stored form.
    pub fn new(now: Instant, image: PersistedRemoteCache) -> RemoteDatacenterCache {
        let mut entries = CACHE_BYTES_MAX_BY_PROTOCOL.map(StaleResponseCache::new);
        for (cache, stored) in entries.iter_mut().zip(image.entries) {
            for (key, entry) in stored {
                let size = entry.value.bytes.len();
                cache.insert(now, &key, entry, size);
            }
        }
        RemoteDatacenterCache { datacenters: image.datacenters, entries, schedule: WriteSchedule::default() }
    }

    /// The known datacenters by name, each with the way in which it is reached.
    pub fn datacenters(&self) -> &BTreeMap<String, DatacenterLinkKind> {
        &self.datacenters
    }

    /// Records that a datacenter exists.
    pub fn add_datacenter(&mut self, now: Instant, name: &str, relation: DatacenterLinkKind) {
        match self.datacenters.get(name) {
            Some(known) if *known == relation => return,
            // The datacenter was federated and is now a fleet site, or the reverse. Different authorization rules apply
            // to the two, so discard the responses that were cached under the old rules.
            Some(_) => _ = self.remove_datacenter(now, name),
            None => {}
        }
        // The list holds at most `DATACENTER_NAMES_MAX` names. Sites are added only while it is less than half full, so
        // that they cannot crowd out the datacenters of the WAN pool.
        //
        // A new site does not need an early disk write, because the site registry also stores its name. The name is
        // saved at shutdown at the latest.
        let (limit, urgency) = match relation {
            DatacenterLinkKind::Pool => (DATACENTER_NAMES_MAX, WriteUrgency::Required),
            DatacenterLinkKind::Fleet => (DATACENTER_NAMES_MAX / 2, WriteUrgency::AtShutdown),
        };
        if self.datacenters.len() < limit && name.len() <= NAME_BYTES_MAX {
            self.datacenters.insert(name.to_owned(), relation);
            self.schedule.request_write(now, urgency);
        }
    }

    /// Removes a datacenter from the list, and evicts its cached responses. Returns whether the datacenter was listed.
    pub fn remove_datacenter(&mut self, now: Instant, name: &str) -> bool {
        let was_known = self.datacenters.remove(name).is_some();
        if was_known {
            self.schedule.request_write(now, WriteUrgency::Required);
        }
        self.evict_by_key_suffix(now, &concatenated_digests(&[name.as_bytes()]));
        was_known
    }

    /// Evicts the responses for a token that a datacenter has rejected.
    pub fn evict_token(&mut self, now: Instant, token: &str, datacenter: &str) {
        self.evict_by_key_suffix(now, &concatenated_digests(&[token.as_bytes(), datacenter.as_bytes()]));
    }

    /// Evicts one response.
    pub fn evict(&mut self, now: Instant, key: &CacheKey) {
        self.evict_by_key_suffix(now, &key.bytes);
    }

    fn evict_by_key_suffix(&mut self, now: Instant, suffix: &[u8]) {
        for cache in &mut self.entries {
            let before = cache.bytes();
            cache.evict_by_suffix(suffix);
            if cache.bytes() != before {
                self.schedule.request_write(now, WriteUrgency::Required);
            }
        }
    }

    /// Evicts all responses, to free memory.
    pub fn clear(&mut self, now: Instant) {
        // Evict with the empty suffix, which matches every key.
        //
        // Freeing memory alone is not enough: the responses must leave the cache file too, and this call ensures that.
        // A later eviction looks only at the entries in memory. If a response remained only in the file, that eviction
        // would miss it.
        self.evict_by_key_suffix(now, &[]);
    }

    /// Stores a fresh response.
    pub fn insert(&mut self, now: Instant, key: &CacheKey, value: CacheValue) {
        let cache = &mut self.entries[key.protocol as usize];
        let previous = cache.find(&key.bytes).map(|(entry, _)| entry);
        let was_stored = previous.as_ref().is_some_and(|previous| previous.value.fingerprint.is_some());
        let (urgency, changed) = match previous {
            None => (WriteUrgency::Soon, None),
            Some(previous) if previous.value.fingerprint == value.fingerprint => {
                (WriteUrgency::AtShutdown, previous.changed)
            }
            Some(previous) if previous.changed.is_some_and(|at| now < at + HOUR) => (WriteUrgency::Hourly, Some(now)),
            Some(_) => (WriteUrgency::Soon, Some(now)),
        };
        let size = value.bytes.len();
        let is_storable = value.fingerprint.is_some();
        cache.insert(now, &key.bytes, Entry { value, saved_age_ms: 0, received_ms: None, changed }, size);
        if was_stored || (is_storable && cache.contains(&key.bytes)) {
            self.schedule.request_write(now, urgency);
        }
    }

    /// A cached response and its age in milliseconds.
    pub fn get(&mut self, now: ClockReadings, key: &CacheKey) -> Option<(Vec<u8>, u64)> {
        let (entry, since) = self.entries[key.protocol as usize].find(&key.bytes)?;
        let age_ms = entry.age_ms(since, now);
        Some((entry.value.bytes, age_ms))
    }

    /// When to call [`RemoteDatacenterCache::take_contents_to_save`], other than at shutdown.
    pub fn next_save_time(&self) -> Option<Instant> {
        self.schedule.deadline()
    }

    /// Returns the cache contents to write to disk, and marks them as saved. Returns `None` if the file is already
    /// current.
    pub fn take_contents_to_save(&mut self, now: ClockReadings) -> Option<PersistedRemoteCache> {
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
        self.schedule.request_write(now, WriteUrgency::Soon);
    }
}

#[cfg(test)]
mod tests;

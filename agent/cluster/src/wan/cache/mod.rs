//! Serves the last cached responses of unreachable datacenters, even after this server restarts. The caching rules are
//! in [`agent_wan_rules::cache`].

mod dns;
mod file;
mod http;

use std::pin::pin;
use std::sync::Arc;

use agent_core::Instant;
use agent_runtime::env::Env;
use agent_wan_rules::cache::{
    CacheKey, CacheValue, ClockReadings, DatacenterLinkKind, PersistedRemoteCache, RemoteDatacenterCache,
};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;
use tokio::time::sleep_until;

use super::Wan;
use crate::cache_refresh::CacheRefreshes;
pub use dns::RemoteDnsQuery;

/// This server's cache of responses from remote datacenters.
pub(super) struct SharedRemoteCache {
    env: Env,
    cache: Mutex<RemoteDatacenterCache>,
    /// Notified when the deadline for saving the cache to disk changes.
    rescheduled: Notify,
    refreshes: CacheRefreshes,
}

impl SharedRemoteCache {
    pub fn new(env: Env) -> Arc<SharedRemoteCache> {
        let cache = Mutex::new(RemoteDatacenterCache::new(env.now(), PersistedRemoteCache::default()));
        Arc::new(SharedRemoteCache { env, cache, rescheduled: Notify::new(), refreshes: CacheRefreshes::default() })
    }

    fn lock(&self) -> MutexGuard<'_, RemoteDatacenterCache> {
        self.cache.lock()
    }

    fn now(&self) -> ClockReadings {
        ClockReadings { instant: self.env.now(), wall_ms: self.env.clock.wall_ms() }
    }

    /// Changes the cache. If that moves the deadline for saving the cache, wakes the task that saves it.
    pub fn update<T>(&self, change: impl FnOnce(&mut RemoteDatacenterCache, Instant) -> T) -> T {
        let mut cache = self.lock();
        let deadline = cache.next_save_time();
        let result = change(&mut cache, self.env.now());
        if cache.next_save_time() != deadline {
            self.rescheduled.notify_one();
        }
        result
    }

    fn get(&self, key: &CacheKey) -> Option<(Vec<u8>, u64)> {
        self.lock().get(self.now(), key)
    }

    pub fn has_datacenters(&self) -> bool {
        !self.lock().datacenters().is_empty()
    }

    pub fn datacenter_link_kind(&self, datacenter: &str) -> Option<DatacenterLinkKind> {
        self.lock().datacenters().get(datacenter).copied()
    }

    pub fn datacenters(&self, relation: DatacenterLinkKind) -> Vec<String> {
        self.lock()
            .datacenters()
            .iter()
            .filter(|(_, known)| **known == relation)
            .map(|(name, _)| name.clone())
            .collect()
    }

    /// Evicts a federated datacenter (a member of the WAN pool) from the cache. Returns whether the cache had such a
    /// datacenter. A fleet site with the same name is not affected.
    pub fn remove_federated_datacenter(&self, name: &str) -> bool {
        self.datacenter_link_kind(name) == Some(DatacenterLinkKind::Pool)
            && self.update(|cache, now| cache.remove_datacenter(now, name))
    }
}

impl Wan {
    /// Loads the cache from the data directory. Call it before serving queries.
    pub async fn load_cache(&self) {
        let Some(data_dir) = &self.settings.data_dir else { return };
        match file::load(data_dir).await {
            Ok(image) => self.cache.update(|cache, now| *cache = RemoteDatacenterCache::new(now, image)),
            Err(error) => {
                tracing::warn!(%error, "could not load the cached responses of remote datacenters; starting with an empty cache")
            }
        }
    }

    /// Writes the cache to disk whenever a write is due, and a last time when `stop` resolves.
    pub async fn persist_cache(self: Arc<Self>, stop: impl Future<Output = ()>) {
        let Some(data_dir) = &self.settings.data_dir else { return };
        let mut stop = pin!(stop);
        let mut is_stopping = false;
        while !is_stopping {
            let deadline = self.cache.lock().next_save_time();
            tokio::select! {
                biased;
                () = &mut stop => is_stopping = true,
                () = self.cache.rescheduled.notified() => continue,
                () = sleep_until(self.env.to_tokio_instant(deadline.unwrap_or(Instant::START))), if deadline.is_some() => {}
            }
            let Some(image) = self.cache.lock().take_contents_to_save(self.cache.now()) else { continue };
            if let Err(error) = file::store(data_dir, image).await {
                tracing::warn!(%error, "could not save the cached responses of remote datacenters to disk");
                self.cache.update(RemoteDatacenterCache::reschedule_failed_save);
            }
        }
    }

    fn cache_response(&self, datacenter: &str, key: &CacheKey, value: CacheValue) {
        let relation = match self.is_in_pool(datacenter) {
            true => DatacenterLinkKind::Pool,
            false if self.has_fleet_route_to(datacenter) => DatacenterLinkKind::Fleet,
            // The datacenter was removed while the request was in flight.
            false => return,
        };
        self.cache.update(|cache, now| {
            cache.add_datacenter(now, datacenter, relation);
            cache.insert(now, key, value);
        });
    }
}

//! Process-wide locks by key, granted in the order of arrival.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;

/// A guard that releases its lock when dropped.
pub(super) type Guard = tokio::sync::OwnedMutexGuard<()>;

pub(super) struct Locks<K>(Mutex<BTreeMap<K, Weak<tokio::sync::Mutex<()>>>>);

impl<K: Ord> Locks<K> {
    pub(super) const fn new() -> Locks<K> {
        Locks(Mutex::new(BTreeMap::new()))
    }

    pub(super) async fn lock(&self, key: K) -> Guard {
        self.mutex(key).lock_owned().await
    }

    fn mutex(&self, key: K) -> Arc<tokio::sync::Mutex<()>> {
        let mut locks = self.0.lock();
        locks.retain(|_, lock| lock.strong_count() > 0);
        locks.get(&key).and_then(Weak::upgrade).unwrap_or_else(|| {
            let lock = Arc::default();
            locks.insert(key, Arc::downgrade(&lock));
            lock
        })
    }
}

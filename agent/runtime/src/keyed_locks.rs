//! Locks that exist only while they are in use.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use tokio::sync::OwnedMutexGuard;

/// One lock per key. Each lock is granted in the order of arrival.
pub struct KeyedLocks<K>(Mutex<BTreeMap<K, Weak<tokio::sync::Mutex<()>>>>);

impl<K: Ord> KeyedLocks<K> {
    /// Creates a set in which no key is locked.
    #[expect(clippy::new_without_default, reason = "the locks are static")]
    pub const fn new() -> KeyedLocks<K> {
        KeyedLocks(Mutex::new(BTreeMap::new()))
    }

    /// Waits for the lock of `key`.
    pub async fn lock(&self, key: K) -> OwnedMutexGuard<()> {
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

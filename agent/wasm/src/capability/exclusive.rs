//! Exclusive access to devices that serve one user at a time. Jobs wait for their turn in process-wide FIFO queues.
//!
//! A check of a dead device occupies the bus until the check times out. Such a turn counts as stalled. If a job's last
//! turn stalled, the job must pass through an additional queue before it joins the device's main queue. The additional
//! queue admits one job at a time. Other jobs therefore wait for at most one stalled job, no matter how many devices
//! are dead.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::OwnedMutexGuard;
use tokio::time::Instant;

/// A turn counts as stalled once the device has sent nothing for this long. The value is just below the usual timeout
/// of one second.
const STALL_THRESHOLD: Duration = Duration::from_millis(900);

/// The maximum size of [`STALLED_JOBS`].
const STALLED_JOBS_MAX: usize = 4096;

/// The jobs whose last turn stalled.
static STALLED_JOBS: Mutex<BTreeSet<Arc<str>>> = Mutex::new(BTreeSet::new());

/// The queues of one kind of device, by the key that identifies a device.
pub(super) struct DeviceQueues<K> {
    all: Locks<K>,
    stalled: Locks<K>,
}

impl<K: Copy + Ord> DeviceQueues<K> {
    pub(super) const fn new() -> DeviceQueues<K> {
        DeviceQueues { all: Locks::new(), stalled: Locks::new() }
    }

    /// Waits for a turn on a device. `job` identifies the check, notifier or discoverer, and is the same in all of its
    /// runs.
    pub(super) async fn wait(&self, key: K, job: Arc<str>) -> Turn {
        let stalled_last_time = STALLED_JOBS.lock().contains(&job);
        let admission = if stalled_last_time { Some(self.stalled.lock(key).await) } else { None };
        let device = self.all.lock(key).await;
        Turn { job, last_input: Instant::now(), has_stalled: false, _device: device, _admission: admission }
    }
}

/// A guard that grants exclusive use of a device until the guard is dropped.
pub(super) struct Turn {
    job: Arc<str>,
    last_input: Instant,
    has_stalled: bool,
    _device: OwnedMutexGuard<()>,
    _admission: Option<OwnedMutexGuard<()>>,
}

impl Turn {
    /// Records that the device has sent something.
    pub(super) fn record_input(&mut self) {
        self.has_stalled |= self.last_input.elapsed() >= STALL_THRESHOLD;
        self.last_input = Instant::now();
    }
}

impl Drop for Turn {
    fn drop(&mut self) {
        let mut jobs = STALLED_JOBS.lock();
        if self.has_stalled || self.last_input.elapsed() >= STALL_THRESHOLD {
            // Clear the set when it is full, because it accumulates the jobs of checks that have been removed.
            if jobs.len() == STALLED_JOBS_MAX {
                jobs.clear();
            }
            jobs.insert(self.job.clone());
        } else {
            jobs.remove(&self.job);
        }
    }
}

/// One lock per key. Each lock is granted in the order of arrival.
pub(super) struct Locks<K>(Mutex<BTreeMap<K, Weak<tokio::sync::Mutex<()>>>>);

impl<K: Ord> Locks<K> {
    pub(super) const fn new() -> Locks<K> {
        Locks(Mutex::new(BTreeMap::new()))
    }

    pub(super) async fn lock(&self, key: K) -> OwnedMutexGuard<()> {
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

#[cfg(test)]
mod tests {
    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(3);

    /// Takes a turn in which the device is silent for `silence`, and returns how long the job waited.
    async fn take_turn(turns: &DeviceQueues<u8>, job: &str, silence: Duration) -> Duration {
        let arrived = Instant::now();
        let _turn = turns.wait(0, job.into()).await;
        let waited = arrived.elapsed();
        tokio::time::sleep(silence).await;
        waited
    }

    /// Returns how long `job` waits if it arrives after three jobs whose devices are dead.
    async fn wait_behind_dead_devices(turns: &DeviceQueues<u8>, job: &str) -> Duration {
        let dead = |job| take_turn(turns, job, TIMEOUT);
        tokio::join!(biased; dead("a"), dead("b"), dead("c"), take_turn(turns, job, Duration::ZERO)).3
    }

    #[tokio::test(start_paused = true)]
    async fn a_job_waits_for_at_most_one_previously_stalled_job() {
        let turns = DeviceQueues::new();
        assert_eq!(wait_behind_dead_devices(&turns, "healthy").await, 3 * TIMEOUT);
        assert_eq!(wait_behind_dead_devices(&turns, "healthy").await, TIMEOUT);

        take_turn(&turns, "healthy", TIMEOUT).await;
        assert_eq!(wait_behind_dead_devices(&turns, "healthy").await, 3 * TIMEOUT);
        assert_eq!(wait_behind_dead_devices(&turns, "healthy").await, TIMEOUT, "after one good turn");
    }

    #[tokio::test(start_paused = true)]
    async fn a_job_is_not_marked_as_stalled_while_it_receives_regular_input() {
        let mut turn = DeviceQueues::new().wait(0, "many values".into()).await;
        for _ in 0..20 {
            tokio::time::advance(STALL_THRESHOLD / 2).await;
            turn.record_input();
        }
        drop(turn);
        assert!(!STALLED_JOBS.lock().contains("many values"));
    }
}

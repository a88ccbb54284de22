//! Exclusive access to devices that serve one user at a time, such as a serial bus or a Modbus gateway. A job is a
//! check, notifier or discoverer. Jobs wait for their turn in process-wide FIFO queues.
//!
//! Several devices can share one bus. A check of a dead device blocks that bus until the check times out. Such a job is
//! marked as stalled.
//!
//! Only one stalled job at a time may join the queue for a bus. The other stalled jobs wait in a separate queue. A
//! healthy job therefore waits for at most one stalled job, no matter how many devices are dead.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use agent_runtime::keyed_locks::KeyedLocks;
use parking_lot::Mutex;
use tokio::sync::OwnedMutexGuard;
use tokio::time::Instant;

/// How long a device must be silent before the check, notifier or discoverer that uses it counts as stalled. The value
/// is just below one second, which is the usual timeout for a device's response.
const DEVICE_STALL_THRESHOLD: Duration = Duration::from_millis(900);

/// The maximum size of [`STALLED_JOB_IDS`].
const STALLED_JOB_IDS_MAX: usize = 4096;

/// The checks, notifiers and discoverers that stalled the last time they had exclusive access to a device. A stall
/// means that the device sent nothing for `DEVICE_STALL_THRESHOLD`.
static STALLED_JOB_IDS: Mutex<BTreeSet<Arc<str>>> = Mutex::new(BTreeSet::new());

/// The queues of one kind of device, by the key that identifies a device.
pub(super) struct DeviceQueues<K> {
    all: KeyedLocks<K>,
    stalled: KeyedLocks<K>,
}

impl<K: Copy + Ord> DeviceQueues<K> {
    pub(super) const fn new() -> DeviceQueues<K> {
        DeviceQueues { all: KeyedLocks::new(), stalled: KeyedLocks::new() }
    }

    /// Waits for exclusive access to the device `key`. `job` identifies the check, notifier or discoverer, and must not
    /// change from one plugin run to the next.
    pub(super) async fn wait_for_turn(&self, key: K, job: Arc<str>) -> DeviceGuard {
        let stalled_last_time = STALLED_JOB_IDS.lock().contains(&job);
        let admission = if stalled_last_time { Some(self.stalled.lock(key).await) } else { None };
        let device = self.all.lock(key).await;
        DeviceGuard { job, last_input: Instant::now(), has_stalled: false, _device: device, _admission: admission }
    }
}

/// A guard that grants exclusive use of a device until the guard is dropped.
pub(super) struct DeviceGuard {
    job: Arc<str>,
    last_input: Instant,
    has_stalled: bool,
    _device: OwnedMutexGuard<()>,
    _admission: Option<OwnedMutexGuard<()>>,
}

impl DeviceGuard {
    /// Records that data has arrived from the device that this guard locks.
    pub(super) fn record_device_activity(&mut self) {
        self.has_stalled |= self.last_input.elapsed() >= DEVICE_STALL_THRESHOLD;
        self.last_input = Instant::now();
    }
}

impl Drop for DeviceGuard {
    fn drop(&mut self) {
        let mut jobs = STALLED_JOB_IDS.lock();
        if self.has_stalled || self.last_input.elapsed() >= DEVICE_STALL_THRESHOLD {
            // When a check is deleted, nothing removes its ID from this set. To bound the set, clear it when it is
            // full.
            if jobs.len() == STALLED_JOB_IDS_MAX {
                jobs.clear();
            }
            jobs.insert(self.job.clone());
        } else {
            jobs.remove(&self.job);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const CHECK_TIMEOUT: Duration = Duration::from_secs(3);

    /// Waits for the device as `job`, and then holds it for `silence` without receiving data. Returns how long the job
    /// waited.
    async fn wait_and_hold_device(turns: &DeviceQueues<u8>, job: &str, silence: Duration) -> Duration {
        let arrived = Instant::now();
        let _turn = turns.wait_for_turn(0, job.into()).await;
        let waited = arrived.elapsed();
        tokio::time::sleep(silence).await;
        waited
    }

    /// Returns how long `job` waits for its turn. Three other jobs are ahead of it, and each of them holds the device
    /// until `CHECK_TIMEOUT`.
    async fn measure_wait_behind_dead_devices(turns: &DeviceQueues<u8>, job: &str) -> Duration {
        let dead = |job| wait_and_hold_device(turns, job, CHECK_TIMEOUT);
        tokio::join!(biased; dead("a"), dead("b"), dead("c"), wait_and_hold_device(turns, job, Duration::ZERO)).3
    }

    #[tokio::test(start_paused = true)]
    async fn devices_known_to_be_dead_delay_a_healthy_check_by_only_one_timeout() {
        let turns = DeviceQueues::new();
        assert_eq!(measure_wait_behind_dead_devices(&turns, "healthy").await, 3 * CHECK_TIMEOUT);
        assert_eq!(measure_wait_behind_dead_devices(&turns, "healthy").await, CHECK_TIMEOUT);

        wait_and_hold_device(&turns, "healthy", CHECK_TIMEOUT).await;
        assert_eq!(measure_wait_behind_dead_devices(&turns, "healthy").await, 3 * CHECK_TIMEOUT);
        assert_eq!(measure_wait_behind_dead_devices(&turns, "healthy").await, CHECK_TIMEOUT, "after one good turn");
    }

    #[tokio::test(start_paused = true)]
    async fn a_check_that_keeps_receiving_data_is_not_marked_as_stalled() {
        let mut turn = DeviceQueues::new().wait_for_turn(0, "many values".into()).await;
        for _ in 0..20 {
            tokio::time::advance(DEVICE_STALL_THRESHOLD / 2).await;
            turn.record_device_activity();
        }
        drop(turn);
        assert!(!STALLED_JOB_IDS.lock().contains("many values"));
    }
}

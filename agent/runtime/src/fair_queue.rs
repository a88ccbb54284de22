//! Shares a bounded resource between recurring jobs, so that jobs which hang cannot starve the others. The resource is
//! counted in units, such as threads or KiB of memory.
//!
//! Jobs wait in the order of their arrival. The queue records how each job behaved in its last run. Jobs that were slow
//! in that run share at most three quarters of the capacity. Each job reserves as many units as it needed in its last
//! run.

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};
use tokio::time::{Instant, timeout};

/// The time after which a running job counts as slow, and a waiting job counts as delayed.
const SLOW_JOB_THRESHOLD: Duration = Duration::from_secs(1);

/// The maximum number of jobs whose last run is recorded.
const TRACKED_JOBS_MAX: usize = 4096;

/// A queue in which jobs wait for a share of a bounded resource. The resource is counted in units, such as threads or
/// KiB of memory.
#[derive(Debug)]
pub struct FairQueue {
    capacity: u32,
    all: Arc<Semaphore>,
    slow: Arc<Semaphore>,
    history: Mutex<BTreeMap<String, LastJobRun>>,
    delayed: watch::Sender<usize>,
}

#[derive(Clone, Copy, Debug, Default)]
struct LastJobRun {
    was_slow: bool,
    units: u32,
}

/// The reason that a running job cannot add more of the resource to its permit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum GrowPermitError {
    /// Other jobs are using the capacity that this job needs. On its next run, this job gets a larger permit from the
    /// start.
    Busy,
    /// The job needs more than the capacity.
    TooLarge,
}

/// A running job's share of the queue's resource.
#[derive(Debug)]
pub struct Permit {
    queue: Arc<FairQueue>,
    job: String,
    held: OwnedSemaphorePermit,
    _slow: Option<OwnedSemaphorePermit>,
    requested: u32,
    needed: u32,
    started: Instant,
}

impl FairQueue {
    /// Creates a queue for a resource of `capacity` units, such as threads or KiB of memory.
    pub fn new(capacity: u32) -> Arc<FairQueue> {
        let [all, slow] =
            [capacity, capacity_for_slow_jobs(capacity)].map(|units| Arc::new(Semaphore::new(units as usize)));
        Arc::new(FairQueue { capacity, all, slow, history: Mutex::default(), delayed: watch::Sender::default() })
    }

    fn history(&self) -> MutexGuard<'_, BTreeMap<String, LastJobRun>> {
        self.history.lock()
    }

    /// Watches the number of jobs that have waited for more than a second.
    pub fn watch_delayed_job_count(&self) -> watch::Receiver<usize> {
        self.delayed.subscribe()
    }

    /// Sleeps for `time` and counts the job as delayed meanwhile. Use this when the queue has granted a permit, but the
    /// operating system has refused the actual resource, such as memory.
    pub async fn delay_job(&self, time: Duration) {
        let _counted = DelayedJobGuard::new(&self.delayed);
        tokio::time::sleep(time).await;
    }

    /// Waits until the queue has enough free capacity for `job`, and returns the permit.
    ///
    /// The permit holds `requested` units of the resource. If the job needed more units in its last run, the permit
    /// holds that larger amount. It never exceeds the queue's capacity.
    pub async fn acquire(self: &Arc<Self>, job: String, requested: u32) -> Permit {
        let last = self.history().get(&job).copied().unwrap_or_default();
        let units = requested.max(last.units).min(self.capacity);
        let take = |semaphore: &Arc<Semaphore>, units| Arc::clone(semaphore).acquire_many_owned(units);
        let mut acquired = pin!(async {
            let slow = match last.was_slow {
                true => take(&self.slow, units.min(capacity_for_slow_jobs(self.capacity))).await.ok(),
                false => None,
            };
            (slow, take(&self.all, units).await.expect("the semaphore is never closed"))
        });
        let (_slow, held) = match timeout(SLOW_JOB_THRESHOLD, &mut acquired).await {
            Ok(permits) => permits,
            Err(_) => {
                let _counted = DelayedJobGuard::new(&self.delayed);
                acquired.await
            }
        };
        Permit { queue: Arc::clone(self), job, held, _slow, requested, needed: 0, started: Instant::now() }
    }
}

fn capacity_for_slow_jobs(capacity: u32) -> u32 {
    capacity - capacity / 4
}

struct DelayedJobGuard<'a>(&'a watch::Sender<usize>);

impl<'a> DelayedJobGuard<'a> {
    fn new(delayed: &'a watch::Sender<usize>) -> Self {
        delayed.send_modify(|count| *count += 1);
        DelayedJobGuard(delayed)
    }
}

impl Drop for DelayedJobGuard<'_> {
    fn drop(&mut self) {
        self.0.send_modify(|count| *count -= 1);
    }
}

impl Permit {
    /// Grows this permit to `units` units. Never waits, because jobs could deadlock if they waited while holding units.
    ///
    /// # Errors
    /// Other jobs hold the missing units, or `units` exceeds the capacity; see [`GrowPermitError`].
    pub fn grow_to(&mut self, units: u32) -> Result<(), GrowPermitError> {
        if units > self.queue.capacity {
            return Err(GrowPermitError::TooLarge);
        }
        self.needed = self.needed.max(units);
        let missing = units.saturating_sub(self.held.num_permits() as u32);
        let Ok(more) = Arc::clone(&self.queue.all).try_acquire_many_owned(missing) else {
            // On the next run, reserve twice the requested amount. Otherwise a job that grows in small steps could fail
            // again at each step.
            self.needed = self.needed.max(units.saturating_mul(2));
            return Err(GrowPermitError::Busy);
        };
        self.held.merge(more);
        Ok(())
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        let (run, mut history) = (
            LastJobRun { was_slow: self.started.elapsed() >= SLOW_JOB_THRESHOLD, units: self.needed },
            self.queue.history(),
        );
        history.remove(&self.job);
        if run.was_slow || run.units > self.requested {
            if history.len() >= TRACKED_JOBS_MAX {
                history.pop_first();
            }
            history.insert(std::mem::take(&mut self.job), run);
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::sleep;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_quick_job_is_not_delayed_by_hung_jobs() {
        let queue = FairQueue::new(8);
        for number in 0..40 {
            let queue = queue.clone();
            tokio::spawn(async move {
                loop {
                    let _running = queue.acquire(format!("hangs-{number}"), 1).await;
                    sleep(Duration::from_secs(5)).await;
                }
            });
        }
        sleep(Duration::from_secs(61)).await;

        let asked = Instant::now();
        drop(queue.acquire("quick".to_owned(), 2).await);

        assert_eq!((asked.elapsed(), *queue.watch_delayed_job_count().borrow() > 0), (Duration::ZERO, true));
    }

    #[tokio::test(start_paused = true)]
    async fn a_job_reserves_the_capacity_it_requested_in_its_previous_run() {
        let queue = FairQueue::new(8);
        let (other, mut first) = (queue.acquire("other".into(), 5).await, queue.acquire("job".into(), 1).await);
        assert_eq!(
            [3, 4, 9].map(|units| first.grow_to(units)),
            [Ok(()), Err(GrowPermitError::Busy), Err(GrowPermitError::TooLarge)]
        );
        drop(first);

        assert!(timeout(10 * SLOW_JOB_THRESHOLD, queue.acquire("job".into(), 1)).await.is_err());
        drop(other);
        assert_eq!(queue.acquire("job".into(), 1).await.grow_to(8), Ok(()));
        assert_eq!(*queue.watch_delayed_job_count().borrow(), 0);
    }
}

//! Shares a bounded resource between recurring jobs, so that jobs which hang cannot starve the others. The resource is
//! counted in units, such as threads or KiB of memory.
//!
//! Jobs wait in the order of their arrival. The queue records how each job behaved in its last run. Slow jobs share three
//! quarters of the capacity, and those among them that also failed share half of it. Each job reserves as many units as
//! it needed in its last run.
//!
//! When an outage begins, the jobs that hang still count as quick. A job that turns out to be slow therefore moves to
//! the slow share. If that share is full and other jobs are waiting, the job is evicted. It starts again
//! among those that have failed.

use std::collections::BTreeMap;
use std::future::pending;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};
use tokio::time::{Instant, sleep, sleep_until, timeout};

/// The time after which a running job counts as slow, and a waiting job counts as delayed.
const SLOW_JOB_THRESHOLD: Duration = Duration::from_secs(1);

/// How often a slow job outside the slow share tests whether it must give way.
const EVICTION_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The maximum number of jobs whose last run is recorded.
const TRACKED_JOBS_MAX: usize = agent_node_rules::local::CHECKS_MAX;

/// A queue in which jobs wait for a share of a bounded resource. The resource is counted in units, such as threads or
/// KiB of memory.
#[derive(Debug)]
pub struct FairQueue {
    capacity: u32,
    all: Arc<Semaphore>,
    slow: Share,
    /// A part of `slow`.
    hanging: Share,
    history: Mutex<BTreeMap<String, LastJobRun>>,
    delayed: watch::Sender<usize>,
}

/// The part of the capacity that one class of jobs may use.
#[derive(Debug)]
struct Share {
    capacity: u32,
    free: Arc<Semaphore>,
}

impl Share {
    fn new(capacity: u32) -> Share {
        Share { capacity, free: Arc::new(Semaphore::new(capacity as usize)) }
    }

    async fn take(&self, units: u32) -> Option<OwnedSemaphorePermit> {
        Arc::clone(&self.free).acquire_many_owned(units.min(self.capacity)).await.ok()
    }

    fn try_take(&self, units: u32) -> Option<OwnedSemaphorePermit> {
        Arc::clone(&self.free).try_acquire_many_owned(units.min(self.capacity)).ok()
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Pace {
    #[default]
    Quick,
    Slow,
    /// The job was slow, and then failed.
    Hanging,
}

#[derive(Clone, Copy, Debug, Default)]
struct LastJobRun {
    pace: Pace,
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
    slow: Option<OwnedSemaphorePermit>,
    _hanging: Option<OwnedSemaphorePermit>,
    has_failed: bool,
    requested: u32,
    needed: u32,
    started: Instant,
}

impl FairQueue {
    /// Creates a queue for a resource of `capacity` units, such as threads or KiB of memory.
    pub fn new(capacity: u32) -> Arc<FairQueue> {
        Arc::new(FairQueue {
            capacity,
            all: Arc::new(Semaphore::new(capacity as usize)),
            slow: Share::new(capacity - capacity / 4),
            hanging: Share::new(capacity.div_ceil(2)),
            history: Mutex::default(),
            delayed: watch::Sender::default(),
        })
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
        let mut acquired = pin!(async {
            let hanging = if last.pace == Pace::Hanging { self.hanging.take(units).await } else { None };
            let slow = if last.pace == Pace::Quick { None } else { self.slow.take(units).await };
            let held = Arc::clone(&self.all).acquire_many_owned(units).await.expect("the semaphore is never closed");
            (hanging, slow, held)
        });
        let (_hanging, slow, held) = match timeout(SLOW_JOB_THRESHOLD, &mut acquired).await {
            Ok(permits) => permits,
            Err(_) => {
                let _counted = DelayedJobGuard::new(&self.delayed);
                acquired.await
            }
        };
        let queue = Arc::clone(self);
        Permit { queue, job, held, slow, _hanging, has_failed: false, requested, needed: 0, started: Instant::now() }
    }

    /// Runs `attempt` with a permit for `units`. An attempt that is evicted is dropped, and repeated with a new permit.
    pub async fn run<T, F: Future<Output = T>>(
        self: &Arc<Self>,
        job: &str,
        units: u32,
        attempt: impl Fn() -> F,
        is_failure: impl Fn(&T) -> bool,
    ) -> T {
        loop {
            let mut permit = self.acquire(job.to_owned(), units).await;
            let eviction = permit.eviction();
            tokio::select! {
                biased;
                // The box keeps the attempt's state out of the jobs that are still waiting.
                result = Box::pin(attempt()) => {
                    if is_failure(&result) {
                        permit.record_failure();
                    }
                    return result;
                }
                () = eviction => permit.record_failure(),
            }
        }
    }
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
    /// Records that the job has failed. If it was also slow, its next run waits with the jobs that hang.
    pub fn record_failure(&mut self) {
        self.has_failed = true;
    }

    /// Returns a future that completes if the job must give up this permit. Poll it for as long as the job runs.
    pub fn eviction(&self) -> impl Future<Output = ()> + use<> {
        let queue = Arc::clone(&self.queue);
        let is_in_slow_share = self.slow.is_some();
        let units = self.held.num_permits() as u32;
        let slow_from = self.started + SLOW_JOB_THRESHOLD;
        async move {
            if is_in_slow_share {
                return pending().await;
            }
            sleep_until(slow_from).await;
            loop {
                if let Some(_held) = queue.slow.try_take(units) {
                    return pending().await;
                }
                // A semaphore gives its free units to the first job that waits.
                if queue.all.available_permits() == 0 {
                    return;
                }
                sleep(EVICTION_POLL_INTERVAL).await;
            }
        }
    }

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
        let pace = match (self.started.elapsed() >= SLOW_JOB_THRESHOLD, self.has_failed) {
            (false, _) => Pace::Quick,
            (true, false) => Pace::Slow,
            (true, true) => Pace::Hanging,
        };
        let run = LastJobRun { pace, units: self.needed };
        let mut history = self.queue.history();
        history.remove(&self.job);
        if pace != Pace::Quick || run.units > self.requested {
            if history.len() >= TRACKED_JOBS_MAX {
                history.pop_first();
            }
            history.insert(std::mem::take(&mut self.job), run);
        }
    }
}

#[cfg(test)]
mod tests {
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

    /// Starts jobs that each fail after 10 seconds, again and again.
    fn start_outage(queue: &Arc<FairQueue>, jobs: u32) {
        for number in 0..jobs {
            let queue = queue.clone();
            tokio::spawn(async move {
                loop {
                    queue.run(&format!("hangs-{number}"), 1, || sleep(Duration::from_secs(10)), |()| true).await;
                }
            });
        }
    }

    /// Returns how long a job that needs `duration` takes in the queue.
    async fn time_job(queue: &Arc<FairQueue>, job: &str, duration: Duration) -> Duration {
        let asked = Instant::now();
        queue.run(job, 1, || sleep(duration), |()| false).await;
        asked.elapsed()
    }

    #[tokio::test(start_paused = true)]
    async fn a_quick_job_gets_through_when_an_outage_begins() {
        let queue = FairQueue::new(100);
        start_outage(&queue, 200);
        sleep(Duration::from_millis(1)).await;

        assert!(time_job(&queue, "quick", Duration::ZERO).await < Duration::from_secs(6));
    }

    #[tokio::test(start_paused = true)]
    async fn a_slow_job_that_succeeds_does_not_wait_behind_those_that_hang() {
        let queue = FairQueue::new(8);
        let duration = Duration::from_secs(2);
        time_job(&queue, "slow", duration).await;
        start_outage(&queue, 40);
        sleep(Duration::from_secs(300)).await;

        assert_eq!(time_job(&queue, "slow", duration).await, duration);
    }

    #[tokio::test(start_paused = true)]
    async fn a_job_is_not_evicted_while_capacity_is_free() {
        let queue = FairQueue::new(8);
        start_outage(&queue, 6);
        sleep(Duration::from_secs(2)).await;

        let duration = Duration::from_secs(5);
        assert_eq!(time_job(&queue, "new", duration).await, duration);
    }

    #[tokio::test(start_paused = true)]
    async fn a_job_reserves_the_capacity_it_requested_in_its_previous_run() {
        let queue = FairQueue::new(8);
        let other = queue.acquire("other".into(), 5).await;
        let mut first = queue.acquire("job".into(), 1).await;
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

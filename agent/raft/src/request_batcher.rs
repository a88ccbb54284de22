//! Batches concurrent identical requests into rounds that share one result.
//!
//! A request that arrives during a round waits for the next round, because the result of the current round could be too
//! old for a linearizable read. However many reads are concurrent, each read therefore waits for at most two round
//! trips to the leader.

use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use agent_core::backoff::Backoff;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::oneshot;

/// The delay before a failed request is retried.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(2), Duration::from_millis(64));

/// Lets concurrent callers share one request and its result. Each shared request is called a round.
pub(crate) struct RequestBatcher<T> {
    waiting: Mutex<WaitingCallers<T>>,
}

struct WaitingCallers<T> {
    running: bool,
    next: Vec<oneshot::Sender<T>>,
}

impl<T> Default for RequestBatcher<T> {
    fn default() -> Self {
        RequestBatcher { waiting: Mutex::new(WaitingCallers { running: false, next: Vec::new() }) }
    }
}

impl<T: Clone + Send + 'static> RequestBatcher<T> {
    /// Waits for the result of a request that starts after this call. Concurrent callers share that request.
    ///
    /// The closure `ask` sends the request. If `ask` yields no result, it is called again for as long as any caller is
    /// waiting. This method itself therefore returns `None` only if the task that runs `ask` has died.
    pub(crate) async fn wait_for_next_result<A>(self: &Arc<Self>, ask: impl Fn() -> A + Send + 'static) -> Option<T>
    where
        A: Future<Output = Option<T>> + Send + 'static,
    {
        let (sender, answer) = oneshot::channel();
        let must_run = {
            let mut waiting = self.lock_waiting_callers();
            waiting.next.push(sender);
            !std::mem::replace(&mut waiting.running, true)
        };
        if must_run {
            tokio::spawn(serve_waiting_callers(BatcherTaskGuard { rounds: self.clone(), done: false }, ask));
        }
        answer.await.ok()
    }

    fn lock_waiting_callers(&self) -> MutexGuard<'_, WaitingCallers<T>> {
        self.waiting.lock()
    }
}

/// A guard for the background task that sends a `RequestBatcher`'s requests. Even if that task ends abnormally, the
/// guard ensures that the next caller can start a new task.
struct BatcherTaskGuard<T> {
    rounds: Arc<RequestBatcher<T>>,
    /// Whether the task finished normally.
    done: bool,
}

impl<T> Drop for BatcherTaskGuard<T> {
    fn drop(&mut self) {
        if self.done {
            return;
        }
        let mut waiting = self.rounds.waiting.lock();
        waiting.running = false;
        waiting.next.clear();
    }
}

async fn serve_waiting_callers<T, A>(mut runner: BatcherTaskGuard<T>, ask: impl Fn() -> A)
where
    T: Clone + Send + 'static,
    A: Future<Output = Option<T>>,
{
    let mut asking = Vec::new();
    let mut backoff = BACKOFF;
    loop {
        {
            let mut waiting = runner.rounds.lock_waiting_callers();
            asking.append(&mut waiting.next);
            asking.retain(|sender: &oneshot::Sender<T>| !sender.is_closed());
            if asking.is_empty() {
                // Clear `running` while still holding the lock. Otherwise a caller could join after the `is_empty`
                // check and never get a result.
                waiting.running = false;
                drop(waiting);
                runner.done = true;
                return;
            }
        }
        match ask().await {
            Some(answer) => {
                // Ignore send errors, because a caller may have stopped waiting.
                asking.drain(..).for_each(|sender| drop(sender.send(answer.clone())));
                backoff.reset();
            }
            None => tokio::time::sleep(backoff.next_delay()).await,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU32, Ordering};

    use super::*;

    /// Returns a request function. Each call of that function takes one second and yields the call's number, starting
    /// at 1.
    fn slow_request_fn()
    -> impl Fn() -> std::pin::Pin<Box<dyn Future<Output = Option<u32>> + Send>> + Clone + Send + 'static {
        let asked = Arc::new(AtomicU32::new(0));
        move || {
            let asked = asked.clone();
            Box::pin(async move {
                let number = asked.fetch_add(1, Ordering::Relaxed) + 1;
                tokio::time::sleep(Duration::from_secs(1)).await;
                Some(number)
            })
        }
    }

    #[tokio::test(start_paused = true)]
    async fn callers_that_arrive_during_a_round_share_the_result_of_the_next_round() {
        let rounds = Arc::new(RequestBatcher::default());
        let ask = slow_request_fn();
        let join = || {
            tokio::spawn({
                let rounds = rounds.clone();
                let ask = ask.clone();
                async move { rounds.wait_for_next_result(ask).await }
            })
        };
        let first = join();
        tokio::time::sleep(Duration::from_millis(500)).await;
        let later: Vec<_> = (0..100).map(|_| join()).collect();

        assert_eq!(first.await.unwrap(), Some(1));
        for later in later {
            assert_eq!(later.await.unwrap(), Some(2));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn retries_stop_once_no_caller_is_waiting() {
        let rounds = Arc::new(RequestBatcher::<u32>::default());
        let asked = Arc::new(AtomicU32::new(0));
        let count = asked.clone();
        let never = move || {
            count.fetch_add(1, Ordering::Relaxed);
            async { None }
        };

        let answer = tokio::time::timeout(Duration::from_secs(1), rounds.wait_for_next_result(never)).await;

        assert!(answer.is_err());
        tokio::time::sleep(Duration::from_secs(1)).await;
        let before = asked.load(Ordering::Relaxed);
        tokio::time::sleep(Duration::from_secs(60)).await;
        assert_eq!(asked.load(Ordering::Relaxed), before);
        assert_eq!(rounds.wait_for_next_result(|| async { Some(7) }).await, Some(7));
    }

    #[tokio::test]
    async fn a_panic_in_one_request_does_not_block_later_requests() {
        let rounds = Arc::new(RequestBatcher::<u32>::default());

        let broken = rounds.wait_for_next_result(|| async { panic!("a broken round") }).await;

        assert_eq!(broken, None);
        assert_eq!(rounds.wait_for_next_result(|| async { Some(7) }).await, Some(7));
    }
}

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

/// The delay after a failed round.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(2), Duration::from_millis(64));

/// Batches one kind of request into rounds.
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
    /// Waits for the result of a round that starts after this call. `ask` makes one attempt, and is called again if it
    /// returns `None`.
    ///
    /// Retries stop once no caller is waiting. Returns `None` if the task that runs the rounds has died.
    pub(crate) async fn join_next_round<A>(self: &Arc<Self>, ask: impl Fn() -> A + Send + 'static) -> Option<T>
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
            tokio::spawn(run(RoundTaskGuard { rounds: self.clone(), done: false }, ask));
        }
        answer.await.ok()
    }

    fn lock_waiting_callers(&self) -> MutexGuard<'_, WaitingCallers<T>> {
        self.waiting.lock()
    }
}

/// A guard for the task that runs the rounds. Even if that task ends abnormally, the guard ensures that the next caller
/// can start a new task.
struct RoundTaskGuard<T> {
    rounds: Arc<RequestBatcher<T>>,
    /// Whether the task finished normally.
    done: bool,
}

impl<T> Drop for RoundTaskGuard<T> {
    fn drop(&mut self) {
        if self.done {
            return;
        }
        let mut waiting = self.rounds.waiting.lock();
        waiting.running = false;
        waiting.next.clear();
    }
}

async fn run<T, A>(mut runner: RoundTaskGuard<T>, ask: impl Fn() -> A)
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
    fn counting_request()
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
    async fn a_caller_arriving_mid_batch_gets_the_result_of_the_next_batch() {
        let (rounds, ask) = (Arc::new(RequestBatcher::default()), counting_request());
        let join = || {
            tokio::spawn({
                let (rounds, ask) = (rounds.clone(), ask.clone());
                async move { rounds.join_next_round(ask).await }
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

        let answer = tokio::time::timeout(Duration::from_secs(1), rounds.join_next_round(never)).await;

        assert!(answer.is_err());
        tokio::time::sleep(Duration::from_secs(1)).await;
        let before = asked.load(Ordering::Relaxed);
        tokio::time::sleep(Duration::from_secs(60)).await;
        assert_eq!(asked.load(Ordering::Relaxed), before);
        assert_eq!(rounds.join_next_round(|| async { Some(7) }).await, Some(7));
    }

    #[tokio::test]
    async fn a_panic_in_one_batch_does_not_block_later_batches() {
        let rounds = Arc::new(RequestBatcher::<u32>::default());

        let broken = rounds.join_next_round(|| async { panic!("a broken round") }).await;

        assert_eq!(broken, None);
        assert_eq!(rounds.join_next_round(|| async { Some(7) }).await, Some(7));
    }
}

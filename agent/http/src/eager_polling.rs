//! A future that is polled again immediately when it wakes itself.
//!
//! hyper runs both halves of a connection in one task, and wakes that task to pass a request body from one half to the
//! other. Without this wrapper, Tokio would move the task to the back of the queue and wake a second worker thread.

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering};
use std::task::{Context, Poll, Wake, Waker};

use futures_util::task::AtomicWaker;

/// The maximum number of times in a row that the wrapped future is polled before the task yields to other tasks.
const CONSECUTIVE_POLLS_MAX: u32 = 8;

const STATE_IDLE: u8 = 0;
const STATE_POLLING: u8 = 1;
const STATE_WOKEN_DURING_POLL: u8 = 2;

/// The future's waker, which detects wakeups during a poll.
#[derive(Default)]
struct SelfWakeDetector {
    task: AtomicWaker,
    state: AtomicU8,
}

/// Awaits `future`, polling it again immediately if it wakes itself.
pub(crate) async fn poll_eagerly<F: Future + Unpin>(mut future: F) -> F::Output {
    let alarm = Arc::new(SelfWakeDetector::default());
    let waker = Waker::from(Arc::clone(&alarm));
    poll_fn(|context| {
        alarm.task.register(context.waker());
        for _ in 0..CONSECUTIVE_POLLS_MAX {
            alarm.state.store(STATE_POLLING, Ordering::Release);
            if let Poll::Ready(output) = Pin::new(&mut future).poll(&mut Context::from_waker(&waker)) {
                return Poll::Ready(output);
            }
            if alarm.state.swap(STATE_IDLE, Ordering::AcqRel) == STATE_POLLING {
                return Poll::Pending;
            }
        }
        context.waker().wake_by_ref();
        Poll::Pending
    })
    .await
}

impl Wake for SelfWakeDetector {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        let noted =
            self.state.compare_exchange(STATE_POLLING, STATE_WOKEN_DURING_POLL, Ordering::AcqRel, Ordering::Acquire);
        if noted == Err(STATE_IDLE) {
            self.task.wake();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::thread;

    use super::*;

    /// A future that wakes itself until it has been polled `of` times, and then returns the number of polls.
    async fn self_waking_future(of: u32) -> u32 {
        let mut count = 0;
        poll_fn(|context| {
            count += 1;
            if count == of {
                return Poll::Ready(());
            }
            context.waker().wake_by_ref();
            Poll::Pending
        })
        .await;
        count
    }

    #[test]
    fn a_self_waking_future_yields_only_after_the_maximum_number_of_polls() {
        let mut quick = Box::pin(poll_eagerly(Box::pin(self_waking_future(CONSECUTIVE_POLLS_MAX))));
        let context = &mut Context::from_waker(Waker::noop());
        assert_eq!(quick.as_mut().poll(context), Poll::Ready(CONSECUTIVE_POLLS_MAX));
        let mut slow = Box::pin(poll_eagerly(Box::pin(self_waking_future(CONSECUTIVE_POLLS_MAX + 1))));
        assert_eq!(slow.as_mut().poll(context), Poll::Pending);
        assert_eq!(slow.as_mut().poll(context), Poll::Ready(CONSECUTIVE_POLLS_MAX + 1));
    }

    #[tokio::test]
    async fn wakeups_from_another_thread_are_not_lost() {
        let (asks, asked) = std::sync::mpsc::sync_channel::<Waker>(1);
        let other = thread::spawn(move || asked.into_iter().for_each(Waker::wake));
        let mut left = 10_000;
        let woken = poll_fn(|context| {
            left -= 1;
            if left == 0 {
                return Poll::Ready(());
            }
            asks.send(context.waker().clone()).unwrap();
            Poll::Pending
        });
        poll_eagerly(woken).await;
        drop(asks);
        other.join().unwrap();
    }
}

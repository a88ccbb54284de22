//! A watch channel that wakes its waiters in FIFO order.
//!
//! Tokio's watch channel wakes its waiters in random order, so two runs with the same seed would differ. This channel
//! holds its lock only while the value is copied.

use std::collections::VecDeque;
use std::future::Future;
use std::mem;
use std::ops::Deref;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use openraft::async_runtime::watch::{RecvError, SendError, Watch, WatchReceiver, WatchSender};
use openraft::{OptionalSend, OptionalSync};
use parking_lot::{Mutex, MutexGuard, RwLock, RwLockReadGuard};

/// The watch channel implementation for openraft.
#[derive(Debug)]
pub struct FifoWatchChannel;

struct Shared<T> {
    value: RwLock<T>,
    waiters: Mutex<Waiters>,
}

struct Waiters {
    version: u64,
    senders: usize,
    receivers: usize,
    next_ticket: u64,
    queue: VecDeque<(u64, Waker)>,
}

impl<T> Shared<T> {
    fn waiters(&self) -> MutexGuard<'_, Waiters> {
        self.waiters.lock()
    }

    fn read(&self) -> RwLockReadGuard<'_, T> {
        self.value.read()
    }

    /// Modifies the value, and wakes the waiters in order if `modify` returns true.
    fn modify(&self, modify: impl FnOnce(&mut T) -> bool) -> bool {
        let changed = modify(&mut self.value.write());
        if changed {
            let mut waiters = self.waiters();
            waiters.version += 1;
            let queue = mem::take(&mut waiters.queue);
            drop(waiters);
            queue.into_iter().for_each(|(_, waker)| waker.wake());
        }
        changed
    }
}

/// The sending half; clones share the channel.
pub struct FifoWatchSender<T>(Arc<Shared<T>>);

/// The receiving half. A clone inherits the last seen version.
pub struct FifoWatchReceiver<T> {
    shared: Arc<Shared<T>>,
    seen: u64,
}

/// A borrowed value. It blocks senders, so hold it only briefly.
pub struct FifoWatchRef<'a, T>(RwLockReadGuard<'a, T>);

impl<T> Deref for FifoWatchRef<'_, T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.0
    }
}

impl Watch for FifoWatchChannel {
    type Sender<T: OptionalSend + OptionalSync> = FifoWatchSender<T>;
    type Receiver<T: OptionalSend + OptionalSync> = FifoWatchReceiver<T>;
    type Ref<'a, T: OptionalSend + 'a> = FifoWatchRef<'a, T>;

    fn channel<T: OptionalSend + OptionalSync>(init: T) -> (FifoWatchSender<T>, FifoWatchReceiver<T>) {
        let waiters = Waiters { version: 0, senders: 1, receivers: 1, next_ticket: 0, queue: VecDeque::new() };
        let shared = Arc::new(Shared { value: RwLock::new(init), waiters: Mutex::new(waiters) });
        (FifoWatchSender(shared.clone()), FifoWatchReceiver { shared, seen: 0 })
    }
}

impl<T> Clone for FifoWatchSender<T> {
    fn clone(&self) -> Self {
        self.0.waiters().senders += 1;
        FifoWatchSender(self.0.clone())
    }
}

impl<T> Drop for FifoWatchSender<T> {
    fn drop(&mut self) {
        let mut waiters = self.0.waiters();
        waiters.senders -= 1;
        if waiters.senders == 0 {
            let queue = mem::take(&mut waiters.queue);
            drop(waiters);
            queue.into_iter().for_each(|(_, waker)| waker.wake());
        }
    }
}

impl<T: OptionalSend + OptionalSync> WatchSender<FifoWatchChannel, T> for FifoWatchSender<T> {
    fn send(&self, value: T) -> Result<(), SendError<T>> {
        if self.0.waiters().receivers == 0 {
            return Err(SendError(value));
        }
        self.0.modify(|current| {
            *current = value;
            true
        });
        Ok(())
    }

    fn send_if_modified<F>(&self, modify: F) -> bool
    where
        F: FnOnce(&mut T) -> bool,
    {
        self.0.modify(modify)
    }

    fn borrow_watched(&self) -> FifoWatchRef<'_, T> {
        FifoWatchRef(self.0.read())
    }

    fn subscribe(&self) -> FifoWatchReceiver<T> {
        let mut waiters = self.0.waiters();
        waiters.receivers += 1;
        FifoWatchReceiver { shared: self.0.clone(), seen: waiters.version }
    }
}

impl<T> Clone for FifoWatchReceiver<T> {
    fn clone(&self) -> Self {
        self.shared.waiters().receivers += 1;
        FifoWatchReceiver { shared: self.shared.clone(), seen: self.seen }
    }
}

impl<T> Drop for FifoWatchReceiver<T> {
    fn drop(&mut self) {
        self.shared.waiters().receivers -= 1;
    }
}

impl<T: OptionalSend + OptionalSync> WatchReceiver<FifoWatchChannel, T> for FifoWatchReceiver<T> {
    async fn changed(&mut self) -> Result<(), RecvError> {
        ChangedFuture { receiver: self, ticket: None }.await
    }

    fn borrow_watched(&self) -> FifoWatchRef<'_, T> {
        FifoWatchRef(self.shared.read())
    }

    fn borrow_and_update(&mut self) -> FifoWatchRef<'_, T> {
        // Read the version before the value. If a send happens between the two reads, the receiver sees the new value
        // twice instead of missing it.
        self.seen = self.shared.waiters().version;
        FifoWatchRef(self.shared.read())
    }
}

/// A future that waits for a change of the value. It joins the channel's queue of waiters, and leaves the queue when
/// dropped.
struct ChangedFuture<'a, T> {
    receiver: &'a mut FifoWatchReceiver<T>,
    ticket: Option<u64>,
}

impl<T> Future for ChangedFuture<'_, T> {
    type Output = Result<(), RecvError>;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let this = self.get_mut();
        let mut waiters = this.receiver.shared.waiters();
        // An unseen value takes precedence over a closed channel.
        if waiters.version != this.receiver.seen {
            this.receiver.seen = waiters.version;
            return Poll::Ready(Ok(()));
        }
        if waiters.senders == 0 {
            return Poll::Ready(Err(RecvError(())));
        }
        let place = this.ticket.and_then(|ticket| waiters.queue.iter_mut().find(|(id, _)| *id == ticket));
        match place {
            Some((_, waker)) => waker.clone_from(context.waker()),
            None => {
                let ticket = waiters.next_ticket;
                waiters.next_ticket += 1;
                waiters.queue.push_back((ticket, context.waker().clone()));
                this.ticket = Some(ticket);
            }
        }
        Poll::Pending
    }
}

impl<T> Drop for ChangedFuture<'_, T> {
    fn drop(&mut self) {
        if let Some(ticket) = self.ticket {
            self.receiver.shared.waiters().queue.retain(|(id, _)| *id != ticket);
        }
    }
}

#[cfg(test)]
mod tests {
    use parking_lot::Mutex;

    use super::*;

    #[tokio::test]
    async fn waiters_wake_in_fifo_order() {
        let (sender, receiver) = FifoWatchChannel::channel(0);
        let order = Arc::new(Mutex::new(Vec::new()));
        let tasks: Vec<_> = (0..20)
            .map(|number| {
                let mut receiver = receiver.clone();
                let order = order.clone();
                tokio::spawn(async move {
                    receiver.changed().await.unwrap();
                    order.lock().push(number);
                })
            })
            .collect();
        tokio::task::yield_now().await;

        sender.send(1).unwrap();

        for task in tasks {
            task.await.unwrap();
        }
        assert_eq!(*order.lock(), (0..20).collect::<Vec<_>>());
    }

    #[tokio::test]
    async fn a_value_sent_before_the_channel_closes_is_still_delivered() {
        let (sender, mut receiver) = FifoWatchChannel::channel(0);
        sender.send(1).unwrap();
        drop(sender);

        assert!(receiver.changed().await.is_ok());
        assert_eq!(*receiver.borrow_watched(), 1);
        assert!(receiver.changed().await.is_err());
    }

    #[tokio::test]
    async fn dropping_a_pending_future_removes_it_from_the_waiter_queue() {
        let (sender, mut receiver) = FifoWatchChannel::channel(0);
        {
            let mut changed = std::pin::pin!(receiver.changed());
            assert!(std::future::poll_fn(|context| Poll::Ready(changed.as_mut().poll(context).is_pending())).await);
        }

        assert!(sender.0.waiters().queue.is_empty());
    }

    #[test]
    fn send_returns_the_value_in_an_error_if_there_are_no_receivers() {
        let (sender, receiver) = FifoWatchChannel::channel(0);
        drop(receiver);

        assert_eq!(sender.send(5).unwrap_err().0, 5);
    }
}

//! A value with one publisher and many subscribers.
//!
//! Subscribers wake in FIFO order, which keeps simulations deterministic. Reads take no lock.

use std::sync::Arc;

use arc_swap::ArcSwap;
use tokio::sync::Notify;

/// A handle to the latest published value. Clones share the value.
pub(super) struct LatestValue<T> {
    shared: Arc<LatestValueInner<T>>,
}

struct LatestValueInner<T> {
    value: ArcSwap<T>,
    changed: Notify,
}

impl<T> Clone for LatestValue<T> {
    fn clone(&self) -> Self {
        LatestValue { shared: Arc::clone(&self.shared) }
    }
}

impl<T> LatestValue<T> {
    pub fn new(value: T) -> Self {
        LatestValue {
            shared: Arc::new(LatestValueInner { value: ArcSwap::from_pointee(value), changed: Notify::new() }),
        }
    }

    pub fn get(&self) -> Arc<T> {
        self.shared.value.load_full()
    }

    /// Publishes a value. Stores the value before waking subscribers, so that the subscribers read the new value.
    pub fn set(&self, value: T) {
        self.shared.value.store(Arc::new(value));
        self.shared.changed.notify_waiters();
    }

    /// Waits for a value that satisfies `is_wanted`.
    pub async fn wait_for(&self, is_wanted: impl Fn(&T) -> bool) -> Arc<T> {
        loop {
            let mut changed = std::pin::pin!(self.shared.changed.notified());
            // Register before reading the value, so that no change is missed.
            changed.as_mut().enable();
            let value = self.get();
            if is_wanted(&value) {
                return value;
            }
            changed.await;
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::sync::mpsc;

    use super::*;

    #[tokio::test]
    async fn subscribers_wake_in_fifo_order() {
        for _ in 0..20 {
            let published = LatestValue::new(0);
            let (woken, mut order) = mpsc::channel(10);
            for number in 0..10 {
                let published = published.clone();
                let woken = woken.clone();
                tokio::spawn(async move {
                    published.wait_for(|value| *value == 1).await;
                    woken.send(number).await.expect("the test reads them");
                });
            }
            tokio::task::yield_now().await;
            published.set(1);
            drop(woken);
            let mut woke = Vec::new();
            while let Some(number) = order.recv().await {
                woke.push(number);
            }
            assert_eq!(woke, Vec::from_iter(0..10));
        }
    }
}

//! Counts connections and requests up to a limit.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use tokio::sync::Notify;

/// A counter of connections or requests. The limit can change at any time, so callers supply it with each call.
#[derive(Default)]
pub(crate) struct ConcurrencyCounter {
    count: AtomicUsize,
    freed: Notify,
}

/// A guard that counts one connection or request until it is dropped.
pub(crate) struct ConcurrencySlot(Arc<ConcurrencyCounter>);

impl ConcurrencyCounter {
    pub fn try_acquire_slot(self: &Arc<Self>, limit: Option<usize>) -> Option<ConcurrencySlot> {
        let increment = |count: usize| (count < limit.unwrap_or(usize::MAX)).then_some(count + 1);
        self.count
            .try_update(Ordering::AcqRel, Ordering::Acquire, increment)
            .ok()
            .map(|_| ConcurrencySlot(Arc::clone(self)))
    }

    /// Counts a connection or request. If `limit` is reached, waits for a free slot first.
    pub async fn acquire_slot(self: &Arc<Self>, limit: Option<usize>) -> ConcurrencySlot {
        loop {
            // Enable the notification before checking the count, so that the wait does not miss a slot that is released
            // after the check.
            let mut freed = std::pin::pin!(self.freed.notified());
            freed.as_mut().enable();
            if let Some(slot) = self.try_acquire_slot(limit) {
                return slot;
            }
            freed.await;
        }
    }

    pub fn count(&self) -> usize {
        self.count.load(Ordering::Acquire)
    }
}

impl Drop for ConcurrencySlot {
    fn drop(&mut self) {
        self.0.count.fetch_sub(1, Ordering::AcqRel);
        self.0.freed.notify_one();
    }
}

//! An event counter that tasks can wait on.
//!
//! Waiters wake in FIFO order. Tokio's watch channel uses a random order, which would make simulations
//! nondeterministic.

use std::sync::atomic::{AtomicU64, Ordering};

use tokio::sync::Notify;

/// A monotonically increasing counter.
#[derive(Debug, Default)]
pub(super) struct EventCounter {
    value: AtomicU64,
    grown: Notify,
}

impl EventCounter {
    pub fn get(&self) -> u64 {
        self.value.load(Ordering::SeqCst)
    }

    /// Increments the counter and wakes all waiters.
    pub fn increment(&self) {
        self.value.fetch_add(1, Ordering::SeqCst);
        self.grown.notify_waiters();
    }

    /// Waits until the value differs from `seen`, and returns it.
    pub async fn wait_for_change(&self, seen: u64) -> u64 {
        loop {
            let mut grown = std::pin::pin!(self.grown.notified());
            // Register as a waiter before reading the value, so that no notification is missed.
            grown.as_mut().enable();
            let value = self.get();
            if value != seen {
                return value;
            }
            grown.await;
        }
    }
}

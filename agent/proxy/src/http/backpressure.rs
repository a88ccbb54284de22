//! Limits what an HTTP/1 connection buffers for a reader that is slow or has stalled.
//!
//! hyper has one limit for message heads and for its buffers. With room for a large head, each stalled body would fill
//! several buffers of that size, and 200 visitors would exceed the memory of a small device.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll};

/// The size of the largest read. hyper doubles its buffer whenever a read fills it, so this is just below 16 KiB.
pub(super) const READ_BYTES_MAX: u64 = 16_000;

/// Whether a connection's last write was blocked. The body that it sends is not read during that time. The body and the
/// connection must be polled by the same task.
#[derive(Clone, Default)]
pub(super) struct Backpressure(Arc<AtomicBool>);

impl Backpressure {
    pub fn record_write<T>(&self, written: &Poll<T>, cx: &Context<'_>) {
        if self.0.swap(written.is_pending(), Ordering::Relaxed) && written.is_ready() {
            cx.waker().wake_by_ref();
        }
    }

    pub fn is_blocked(&self) -> bool {
        self.0.load(Ordering::Relaxed)
    }
}

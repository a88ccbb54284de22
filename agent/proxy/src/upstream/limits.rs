//! Enforces the connection and request limits of one upstream.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use agent_core::mesh::routing::UpstreamSettings;
use tokio::sync::Notify;

/// The default of `MaxPendingRequests`.
const PENDING_MAX: usize = 1024;

/// Counts something up to a limit. The limit is an argument, because it can change at any time.
#[derive(Default)]
pub(crate) struct Counter {
    count: AtomicUsize,
    freed: Notify,
}

/// One counted connection or request, until it is dropped.
pub(crate) struct Slot(Arc<Counter>);

impl Counter {
    pub fn admit(self: &Arc<Self>, limit: Option<usize>) -> Option<Slot> {
        let increment = |count: usize| (count < limit.unwrap_or(usize::MAX)).then_some(count + 1);
        self.count.fetch_update(Ordering::AcqRel, Ordering::Acquire, increment).ok().map(|_| Slot(Arc::clone(self)))
    }

    pub fn count(&self) -> usize {
        self.count.load(Ordering::Acquire)
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        self.0.count.fetch_sub(1, Ordering::AcqRel);
        self.0.freed.notify_one();
    }
}

/// The requests and TCP connections of one upstream.
#[derive(Default)]
pub(super) struct Limiter {
    pub active: Arc<Counter>,
    pending: Arc<Counter>,
}

impl Limiter {
    /// Admits a request, and waits if all allowed connections are busy. Each connection carries `streams` requests.
    pub async fn admit_request(&self, settings: &UpstreamSettings, streams: usize) -> Result<Slot, &'static str> {
        let connections = settings.max_connections.map_or(usize::MAX, |limit| limit.saturating_mul(streams));
        let requests = settings.max_concurrent_requests.unwrap_or(usize::MAX);
        let limit = Some(connections.min(requests));
        if let Some(slot) = self.active.admit(limit) {
            return Ok(slot);
        }
        if requests <= connections {
            return Err("the upstream has reached MaxConcurrentRequests");
        }
        let pending = self.pending.admit(settings.max_pending_requests.or(Some(PENDING_MAX)));
        let _pending = pending.filter(|_| connections > 0).ok_or("the upstream has reached MaxPendingRequests")?;
        loop {
            // Enabled before the check, so that no release in between is missed.
            let mut freed = std::pin::pin!(self.active.freed.notified());
            freed.as_mut().enable();
            if let Some(slot) = self.active.admit(limit) {
                return Ok(slot);
            }
            freed.await;
        }
    }
}

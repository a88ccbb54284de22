//! Enforces the connection and request limits of one upstream.

use std::sync::Arc;

use agent_mesh_rules::routing::UpstreamSettings;

use crate::counter::{ConcurrencyCounter, ConcurrencySlot};

/// The default of `MaxPendingRequests`.
const DEFAULT_PENDING_REQUESTS_MAX: usize = 1024;

/// Counts and limits the active and pending requests, and the TCP connections, of one upstream.
#[derive(Default)]
pub(super) struct UpstreamLimiter {
    pub active: Arc<ConcurrencyCounter>,
    pending: Arc<ConcurrencyCounter>,
}

impl UpstreamLimiter {
    /// Admits a request, and waits if all allowed connections are busy. Each connection carries `streams` requests.
    pub async fn admit_request(
        &self,
        settings: &UpstreamSettings,
        streams: usize,
    ) -> Result<ConcurrencySlot, &'static str> {
        let connections = settings.max_connections.map_or(usize::MAX, |limit| limit.saturating_mul(streams));
        let requests = settings.max_concurrent_requests.unwrap_or(usize::MAX);
        let limit = Some(connections.min(requests));
        if let Some(slot) = self.active.try_acquire_slot(limit) {
            return Ok(slot);
        }
        if requests <= connections {
            return Err("the upstream has reached MaxConcurrentRequests");
        }
        let pending =
            self.pending.try_acquire_slot(settings.max_pending_requests.or(Some(DEFAULT_PENDING_REQUESTS_MAX)));
        let _pending = pending.filter(|_| connections > 0).ok_or("the upstream has reached MaxPendingRequests")?;
        Ok(self.active.acquire_slot(limit).await)
    }
}

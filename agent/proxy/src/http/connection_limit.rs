//! Enforces one connection limit across all pools that lead to the same service.
//!
//! A service can have several pools for two reasons. A client that uses NTLM or Negotiate gets a pool of its own. And
//! when a pool is replaced, the old pool remains until its requests finish.

use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::timeout;

use super::pool::Connections;
use crate::counter::{ConcurrencyCounter, ConcurrencySlot};

/// How long a request may wait for a free connection.
const QUEUE_TIMEOUT: Duration = Duration::from_secs(30);
const QUEUED_REQUESTS_MAX: usize = 1024;

/// How often the request at the front of the queue looks for an unused connection to close, which frees a slot.
const CONNECTION_EVICTION_INTERVAL: Duration = Duration::from_millis(100);

/// Counts the connections of a group of pools, and queues the requests that wait for one.
#[derive(Default)]
pub(super) struct ConnectionLimiter {
    /// The open connections. An HTTP/1.1 connection counts until it is closed, and an HTTP/2 connection until it
    /// accepts no more requests.
    pub open: Arc<ConcurrencyCounter>,
    /// The requests that wait for a connection.
    pub queued: Arc<ConcurrencyCounter>,
    /// A lock that ensures that queued requests are served in arrival order.
    turn: tokio::sync::Mutex<()>,
    pools: Mutex<Vec<Weak<Mutex<Connections>>>>,
}

impl ConnectionLimiter {
    pub fn add_pool(&self, pool: &Arc<Mutex<Connections>>) {
        let mut pools = self.pools.lock();
        pools.retain(|known| known.strong_count() > 0);
        pools.push(Arc::downgrade(pool));
    }

    /// Waits until all earlier requests in the queue have been served, and then awaits `available`.
    pub async fn wait_in_queue<T>(&self, available: impl Future<Output = T>) -> Result<T, &'static str> {
        let queued = self.queued.try_acquire_slot(Some(QUEUED_REQUESTS_MAX));
        let _queued = queued.ok_or("too many requests are waiting for a free connection")?;
        let served = async {
            let _turn = self.turn.lock().await;
            available.await
        };
        timeout(QUEUE_TIMEOUT, served).await.map_err(|_| "timed out waiting for a free connection")
    }

    /// Waits until fewer than `limit` connections are open, and closes unused connections to free a slot.
    pub async fn acquire_slot_with_eviction(&self, limit: usize) -> ConcurrencySlot {
        loop {
            if let Some(slot) = self.open.try_acquire_slot(Some(limit)) {
                return slot;
            }
            self.close_one_unused_connection();
            if let Ok(slot) = timeout(CONNECTION_EVICTION_INTERVAL, self.open.acquire_slot(Some(limit))).await {
                return slot;
            }
        }
    }

    fn close_one_unused_connection(&self) {
        for pool in self.pools.lock().iter().filter_map(Weak::upgrade) {
            if pool.lock().close_one_unused() {
                return;
            }
        }
    }
}

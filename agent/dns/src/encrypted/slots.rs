//! Limits concurrent connections. At the limit, the oldest connection is evicted, so idle clients cannot lock out new
//! clients.

use std::collections::VecDeque;
use std::future::Future;

use tokio::task::{AbortHandle, JoinSet};

/// The maximum number of open connections per listen address.
pub(super) const CONNECTIONS_MAX: usize = 512;

/// The connections of one listen address. Dropping this value closes the connections.
#[derive(Default)]
pub(super) struct ConnectionSlots {
    open: JoinSet<()>,
    /// The connections in arrival order. Some may have finished.
    by_age: VecDeque<AbortHandle>,
}

impl ConnectionSlots {
    /// Whether the next connection must evict an open connection.
    fn is_at_capacity(&mut self) -> bool {
        while self.open.try_join_next().is_some() {}
        self.open.len() >= CONNECTIONS_MAX
    }

    /// Serves a connection, and closes the oldest connection if the limit is reached.
    pub(super) fn admit(&mut self, connection: impl Future<Output = ()> + Send + 'static) {
        if self.is_at_capacity() {
            while let Some(oldest) = self.by_age.pop_front() {
                if !oldest.is_finished() {
                    oldest.abort();
                    break;
                }
            }
        }
        if self.by_age.len() >= 2 * CONNECTIONS_MAX {
            self.by_age.retain(|connection| !connection.is_finished());
        }
        self.by_age.push_back(self.open.spawn(connection));
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicUsize, Ordering};

    use super::*;

    #[tokio::test]
    async fn the_oldest_connection_is_evicted_at_the_limit() {
        struct DropCounter(Arc<AtomicUsize>);
        impl Drop for DropCounter {
            fn drop(&mut self) {
                self.0.fetch_add(1, Ordering::Relaxed);
            }
        }
        let mut places = ConnectionSlots::default();
        let old = Arc::default();
        let new = Arc::default();
        let waiting = |ended: &Arc<AtomicUsize>| {
            let counted = DropCounter(Arc::clone(ended));
            async move {
                let _counted = counted;
                std::future::pending::<()>().await;
            }
        };
        for _ in 0..CONNECTIONS_MAX {
            places.admit(waiting(&old));
        }
        tokio::task::yield_now().await;
        assert_eq!(old.load(Ordering::Relaxed), 0);

        for _ in 0..3 * CONNECTIONS_MAX {
            places.admit(async {});
            tokio::task::yield_now().await;
        }
        places.admit(waiting(&new));
        for _ in 0..10 {
            tokio::task::yield_now().await;
        }

        assert!(old.load(Ordering::Relaxed) > 0, "some had to go");
        assert_eq!(new.load(Ordering::Relaxed), 0, "the newest stays");
        assert!(places.by_age.len() <= 2 * CONNECTIONS_MAX);
    }
}

//! The accept loop of a listener, with graceful shutdown.
//!
//! The caller decides which connections to admit and spawns their tasks.

use std::collections::BTreeMap;
use std::future::Future;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::task::JoinSet;

use crate::env::{Listener, Stream};
use crate::exhaustion;

/// The delay after a failed accept. The usual cause is a lack of file descriptors, and waiting gives open connections
/// time to close and free some.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(50);

/// Accepts connections until `stop` resolves, then waits up to `drain` for the open connections to finish. Passes each
/// new connection and the set of open connections to `admit`. `what` names the connections in the log.
pub async fn accept_connections(
    listener: Box<dyn Listener>,
    what: &str,
    mut admit: impl FnMut(&mut JoinSet<()>, Box<dyn Stream>, Option<SocketAddr>),
    stop: impl Future<Output = ()>,
    drain: Duration,
) {
    let mut open = JoinSet::new();
    let mut stop = std::pin::pin!(stop);
    loop {
        let accepted = tokio::select! {
            biased;
            () = &mut stop => break,
            Some(_) = open.join_next() => continue,
            accepted = listener.accept() => accepted,
        };
        match accepted {
            Ok((stream, peer)) => admit(&mut open, stream, peer),
            Err(error) => {
                if !exhaustion::report_if_descriptor_shortage(&error) {
                    tracing::warn!(error = %error, "could not accept {what}");
                }
                tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
            }
        }
    }
    drop(listener);
    let drained = async { while open.join_next().await.is_some() {} };
    // Tasks that do not finish in time, such as blocking queries, are aborted when the set is dropped.
    let _ = tokio::time::timeout(drain, drained).await;
}

/// Counts open connections by source address.
#[derive(Clone, Default)]
pub struct ConnectionsPerAddress(Arc<Mutex<BTreeMap<IpAddr, usize>>>);

/// A guard that keeps one connection in its source address's count until the guard is dropped.
pub struct ConnectionSlot {
    counts: ConnectionsPerAddress,
    address: IpAddr,
}

impl ConnectionsPerAddress {
    /// Counts a connection, unless the address already has `max` connections.
    pub fn try_acquire_slot(&self, address: IpAddr, max: usize) -> Option<ConnectionSlot> {
        let mut counts = self.0.lock();
        let count = counts.get(&address).copied().unwrap_or(0);
        (count < max).then(|| {
            counts.insert(address, count + 1);
            ConnectionSlot { counts: self.clone(), address }
        })
    }
}

impl ConnectionSlot {
    /// Whether the source address has another connection.
    pub fn shares_address(&self) -> bool {
        self.counts.0.lock().get(&self.address).is_some_and(|count| *count > 1)
    }
}

impl Drop for ConnectionSlot {
    fn drop(&mut self) {
        let mut counts = self.counts.0.lock();
        if let Some(count @ 2..) = counts.remove(&self.address) {
            counts.insert(self.address, count - 1);
        }
    }
}

//! Closes the connections of dead callers (callers that have lost power). This happens when other callers are blocked
//! by the connection limit.
//!
//! TCP keeps retransmitting to a dead caller for about 15 minutes. The catalog cannot identify dead callers, because
//! the proxy does not know which node a connection comes from.

use std::convert::Infallible;
use std::net::SocketAddr;
use std::time::Duration;

use agent_runtime::env::{Env, Listener};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use super::LocalService;
use crate::listener::Caller;

/// The minimum time between two searches for dead callers, which have stopped acknowledging packets.
const DEAD_CALLER_SEARCH_INTERVAL: Duration = Duration::from_secs(2);

/// Makes an inbound listener probe its idle callers. Without probes, an idle caller and a dead one look the same.
pub(crate) fn enable_keepalive_probes(listener: &dyn Listener) {
    if let Err(error) = listener.probe_idle_peers() {
        tracing::warn!(address = %listener.local_address(), %error, "could not enable keepalive probes for callers");
    }
}

/// Finds the dead callers of one service: those that have stopped acknowledging TCP packets.
#[derive(Default)]
pub(super) struct DeadCallerDetector {
    last_search: Mutex<Option<Instant>>,
    found: watch::Sender<Vec<SocketAddr>>,
}

impl DeadCallerDetector {
    /// Resolves when this detector finds that `caller` has stopped responding. Results from before this call are
    /// ignored.
    pub async fn until_caller_is_dead(&self, caller: Caller) {
        let address = caller.address.map(|address| SocketAddr::new(address.ip().to_canonical(), address.port()));
        let mut found = self.found.subscribe();
        // The channel stays open, because `self` has the sender.
        while found.changed().await.is_ok() && !address.is_some_and(|address| found.borrow().contains(&address)) {}
    }

    /// Searches for callers that have stopped acknowledging packets, unless the last search was recent.
    pub async fn find_dead_callers(&self, env: &Env) {
        if self.try_start_dead_caller_search() {
            let peers = env.network.unresponsive_peers().await;
            if !peers.is_empty() {
                self.found.send_replace(peers);
            }
        }
    }

    /// Searches for unresponsive callers periodically while requests are waiting for a connection to `service`.
    pub async fn monitor_callers_while_requests_wait(&self, env: &Env, service: &LocalService) -> Infallible {
        loop {
            sleep(DEAD_CALLER_SEARCH_INTERVAL).await;
            if service.has_waiting_requests() {
                self.find_dead_callers(env).await;
            }
        }
    }

    fn try_start_dead_caller_search(&self) -> bool {
        let mut last = self.last_search.lock();
        let is_due = last.is_none_or(|last| last.elapsed() >= DEAD_CALLER_SEARCH_INTERVAL);
        if is_due {
            *last = Some(Instant::now());
        }
        is_due
    }
}

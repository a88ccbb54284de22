//! Ends the connections of a gateway's clients that have vanished. TCP would retransmit to them for 16 minutes.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use agent_runtime::env::Env;
use tokio::sync::Mutex;
use tokio::time::{Instant, timeout};

use crate::listener::Caller;

const SEARCH_INTERVAL: Duration = Duration::from_secs(15);

/// A client must be unresponsive in this many searches in a row, so that it survives a short outage.
const SEARCHES_UNTIL_DEAD: usize = 4;

/// The last search for unresponsive peers, which the connections of a listener share.
#[derive(Default)]
pub(super) struct DeadVisitorDetector(Mutex<Option<(Instant, BTreeSet<SocketAddr>)>>);

impl DeadVisitorDetector {
    /// Runs `connection` until it ends, or until `caller` has acknowledged nothing for about a minute.
    pub async fn run_while_alive(self: Arc<Self>, env: Env, caller: Caller, connection: impl Future<Output = ()>) {
        let Some(address) = caller.address else { return connection.await };
        let address = SocketAddr::new(address.ip().to_canonical(), address.port());
        let mut searches = 0;
        let mut connection = pin!(connection);
        while searches < SEARCHES_UNTIL_DEAD && timeout(SEARCH_INTERVAL, &mut connection).await.is_err() {
            // The search may wait for a thread, which must not stall the connection.
            tokio::select! {
                biased;
                () = &mut connection => return,
                is_silent = self.is_unresponsive(&env, address) => searches = if is_silent { searches + 1 } else { 0 },
            }
        }
    }

    async fn is_unresponsive(&self, env: &Env, address: SocketAddr) -> bool {
        let mut last = self.0.lock().await;
        if last.as_ref().is_none_or(|(at, _)| at.elapsed() >= SEARCH_INTERVAL) {
            *last = Some((Instant::now(), env.network.unresponsive_peers().await.into_iter().collect()));
        }
        last.as_ref().is_some_and(|(_, peers)| peers.contains(&address))
    }
}

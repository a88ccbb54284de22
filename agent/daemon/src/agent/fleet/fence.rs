//! Keeps the keys of other revisions from a hub's templates.
//!
//! A revision changes keys and definitions in one Raft write, but a node learns of them through separate queries. The
//! templates start after the node has their definitions, and never read stale keys, so their keys cannot be too old. To
//! rule out keys that are too new, the node asks after each read whether the applied bundle still has the index at which
//! the node got the definitions. Comparing revision numbers would miss a revision that was undone in between.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use agent_api::Error;
use agent_core::backoff::Backoff;
use agent_core::state::State;
use agent_core::state::tables::Index;
use agent_endpoints::Api;
use agent_endpoints::own_api::OwnApi;
use tokio::sync::{Mutex, Notify};
use tokio::time::sleep;

use super::source::{SiteBundle, definitions_call};

/// The delay between comparisons while the node waits for newer definitions.
const BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(60));

/// Confirms that the site still has the bundle that a set of templates came from.
pub(in crate::agent) struct RevisionFence {
    api: Arc<Api>,
    bundle: SiteBundle,
    refetch: Arc<Notify>,
    /// The number of queries that have started.
    started: AtomicU64,
    /// The number of the last query that confirmed the bundle. Locked during a query, so that the reads that end
    /// meanwhile share the next query.
    confirmed: Mutex<u64>,
}

impl RevisionFence {
    pub(super) fn new(api: Arc<Api>, bundle: SiteBundle, refetch: Arc<Notify>) -> RevisionFence {
        RevisionFence { api, bundle, refetch, started: AtomicU64::new(0), confirmed: Mutex::new(0) }
    }

    /// Resolves if all reads that have ended so far saw the keys of the templates' own bundle. Otherwise waits, because
    /// newer definitions will replace the templates.
    pub async fn confirm(&self) -> Result<(), Error> {
        if self.bundle == SiteBundle::Suspended {
            return std::future::pending().await;
        }
        let started_before = self.started.load(Ordering::SeqCst);
        let (mut confirmed, mut backoff) = (self.confirmed.lock().await, BACKOFF);
        while *confirmed <= started_before {
            let number = self.started.fetch_add(1, Ordering::SeqCst) + 1;
            if SiteBundle::Applied(self.current_index().await?) == self.bundle {
                *confirmed = number;
            } else {
                sleep(backoff.next_delay()).await;
                // A change of the agent token also changes the index, but may not end the query for the definitions.
                self.refetch.notify_one();
            }
        }
        Ok(())
    }

    async fn current_index(&self) -> Result<Index, Error> {
        if let Api::Server(server) = &*self.api
            && !server.store.is_behind()
        {
            server.server().barrier().await.map_err(|error| Error::Transport(error.to_string()))?;
            return Ok(server.store.read(State::applied_index));
        }
        // Servers of 0.7 ignore the parameter, and send the definitions along with the same index.
        let call = definitions_call(&self.api).with("index-only", "");
        let request = OwnApi::new(Arc::clone(&self.api)).agent_client().request(call, |raw| raw.ok().map(drop));
        Ok(request.send().await?.index)
    }
}

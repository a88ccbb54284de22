//! Prevents a hub's templates from rendering KV keys that belong to another revision.
//!
//! A revision changes keys and definitions in one Raft write, but a node learns of keys and definitions through
//! separate queries. The keys cannot be older than the definitions, because the templates start only after the node has
//! received the definitions, and templates never use stale reads. To rule out newer keys, the node checks the index of
//! the applied bundle after each read. That index must be the same as when the node received the definitions. Comparing
//! revision numbers instead would miss a revision that was applied and then undone before the check.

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

/// The delay between checks of the bundle's index while the node waits for newer definitions.
const BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(60));

/// Confirms that the site still has the bundle that a set of templates came from.
pub(in crate::agent) struct RevisionFence {
    api: Arc<Api>,
    bundle: SiteBundle,
    refetch: Arc<Notify>,
    /// The number of queries that have started.
    started: AtomicU64,
    /// The sequence number of the last query that confirmed the bundle. The mutex is held while a query is in flight.
    /// Template reads that finish during the query therefore wait for the mutex, and one further query confirms them
    /// all.
    confirmed: Mutex<u64>,
}

impl RevisionFence {
    pub(super) fn new(api: Arc<Api>, bundle: SiteBundle, refetch: Arc<Notify>) -> RevisionFence {
        RevisionFence { api, bundle, refetch, started: AtomicU64::new(0), confirmed: Mutex::new(0) }
    }

    /// Resolves once it is confirmed that all template reads completed so far returned keys from the templates' own
    /// bundle. If the bundle has changed, this function keeps waiting, because newer definitions will replace the
    /// templates.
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
                // Request a refetch of the definitions. A change of the agent token also changes the bundle's index,
                // but might not wake the blocking query for the definitions.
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
        // Servers of version 0.7 ignore `index-only`. They return the same index, but also send the definitions.
        let call = definitions_call(&self.api).with("index-only", "");
        let request = OwnApi::new(Arc::clone(&self.api)).agent_client().request(call, |raw| raw.ok().map(drop));
        Ok(request.send().await?.index)
    }
}

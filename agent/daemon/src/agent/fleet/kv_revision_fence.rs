//! Prevents a hub's templates from rendering KV keys that belong to another revision.
//!
//! A revision changes keys and definitions in one Raft write, but a node reads them with separate queries.
//!
//! The keys cannot be older than the definitions: the templates start only after the node has received the definitions,
//! and they never use stale reads.
//!
//! The keys could be newer. After each read, the node therefore verifies that the Raft index of the applied bundle has
//! not changed since it received the definitions. Comparing revision numbers instead would miss a revision that was
//! applied and then undone in between.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use agent_api::Error;
use agent_core::backoff::Backoff;
use agent_core::state::State;
use agent_core::state::tables::Index;
use agent_endpoints::Api;
use agent_endpoints::in_process_api::InProcessApi;
use agent_fleet_records::applied::AppliedRecords;
use tokio::sync::{Mutex, Notify};
use tokio::time::sleep;

use super::source::{BundleStatus, definitions_request};

/// The delay between repeated queries for the bundle's index. If the bundle has changed, the query is repeated until
/// the node receives the new definitions.
const INDEX_QUERY_BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(60));

/// Lets the hub's templates check that the site has not applied another bundle since they were started.
pub(in crate::agent) struct KvRevisionFence {
    api: Arc<Api>,
    bundle: BundleStatus,
    refetch: Arc<Notify>,
    /// How many queries for the applied bundle's Raft index have been started. Each query takes its sequence number
    /// from this counter.
    started: AtomicU64,
    /// The sequence number of the last query that found the bundle unchanged.
    ///
    /// Several templates may call `verify_bundle_unchanged` at once. Each needs a query that started after its own call
    /// began, because an earlier query could have missed a change. The mutex is held during a query, so calls that
    /// arrive in the meantime queue up. The first of them sends a new query, and the others reuse its result.
    confirmed: Mutex<u64>,
}

impl KvRevisionFence {
    pub(super) fn new(api: Arc<Api>, bundle: BundleStatus, refetch: Arc<Notify>) -> KvRevisionFence {
        KvRevisionFence { api, bundle, refetch, started: AtomicU64::new(0), confirmed: Mutex::new(0) }
    }

    /// Checks that the keys that the templates have read so far belong to the same bundle as the templates. It sends a
    /// new query, and returns `Ok` if the site has not applied another bundle.
    ///
    /// If the site has, the keys may be too new and must not be rendered. This function then keeps waiting, until the
    /// node receives the new definitions and replaces the templates.
    pub async fn verify_bundle_unchanged(&self) -> Result<(), Error> {
        if self.bundle == BundleStatus::Suspended {
            return std::future::pending().await;
        }
        let started_before = self.started.load(Ordering::SeqCst);
        let mut confirmed = self.confirmed.lock().await;
        let mut backoff = INDEX_QUERY_BACKOFF;
        while *confirmed <= started_before {
            let number = self.started.fetch_add(1, Ordering::SeqCst) + 1;
            if BundleStatus::Applied(self.fetch_applied_bundle_index().await?) == self.bundle {
                *confirmed = number;
            } else {
                sleep(backoff.next_delay()).await;
                // The applied bundle's Raft index is not the one that these templates were started with, so the node
                // needs to fetch the definitions again. A blocking query normally does that, but it can miss the
                // change. For example, a new agent token also changes the index, but might not wake that query.
                self.refetch.notify_one();
            }
        }
        Ok(())
    }

    async fn fetch_applied_bundle_index(&self) -> Result<Index, Error> {
        if let Api::Server(server) = &*self.api
            && !server.store.is_behind_leader()
        {
            server.server().barrier().await.map_err(|error| Error::Transport(error.to_string()))?;
            return Ok(server.store.read(State::applied_bundle_index));
        }
        let call = definitions_request(&self.api).with("index-only", "");
        let request = InProcessApi::new(Arc::clone(&self.api)).agent_client().request(call, |raw| raw.ok().map(drop));
        Ok(request.send().await?.index)
    }
}

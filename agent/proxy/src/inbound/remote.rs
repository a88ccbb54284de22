//! Queries the servers to authorize each caller, and caches the decisions for use during outages.
//!
//! This module is the fallback for Consul's servers, which provide no inbound policy, and for a token that may not read
//! the policy. The servers then only allow or deny a whole connection. Per-request (HTTP) rules therefore do not work
//! here: a caller whose intention has such rules is denied.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use agent_api::{BlockingQuery, Error, Rejection};
use agent_core::eviction::insert_bounded;
use agent_mesh_rules::authority::SpiffeId;
use agent_mesh_rules::authorization::Connection;
use agent_runtime::task::SpawnBoxed;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};

use crate::source::{ProxySource, log_failure};

/// How long a cached decision is reused. Decisions must expire, because the proxy would otherwise miss the deletion of
/// a peering, which does not change any intentions.
const DECISION_TTL: Duration = Duration::from_secs(5);

/// How long a connection waits for a cached decision to be refreshed.
const DECISION_REFRESH_TIMEOUT: Duration = Duration::from_millis(500);

/// The maximum number of cached decisions.
const CACHED_DECISIONS_MAX: usize = 4_096;

/// Decides which clients a service accepts.
pub(super) struct RemoteAuthorizer {
    service: String,
    source: Arc<dyn ProxySource>,
    /// A counter that increases whenever all cached authorization decisions become invalid.
    pub generation: watch::Receiver<u64>,
    /// The last decision for each caller, by SPIFFE ID and peer name. While the servers are unreachable, a decision
    /// stays in use even after `DECISION_TTL`. It becomes invalid when the intentions change, which increments
    /// `self.generation`.
    decisions: Mutex<BTreeMap<(String, String), CachedDecision>>,
    _task: JoinSet<()>,
}

#[derive(Clone, Copy)]
struct CachedDecision {
    generation: u64,
    at: Instant,
    allowed: bool,
}

impl RemoteAuthorizer {
    pub fn start(source: Arc<dyn ProxySource>, service: &str) -> Self {
        let (tx, generation) = watch::channel(0);
        let mut task = JoinSet::new();
        task.spawn_boxed(watch_intention_changes(source.intention_changes(service), tx));
        RemoteAuthorizer { service: service.to_owned(), source, generation, decisions: Mutex::default(), _task: task }
    }

    pub async fn allows(&self, client: &SpiffeId, peer: &str) -> Result<bool, Error> {
        let key = (client.uri(), peer.to_owned());
        let generation = *self.generation.borrow();
        let cached = self.decisions().get(&key).copied().filter(|cached| cached.generation == generation);
        let allowed = match cached {
            Some(cached) if cached.at.elapsed() < DECISION_TTL => return Ok(cached.allowed),
            Some(cached) => timeout(DECISION_REFRESH_TIMEOUT, self.query(client, peer))
                .await
                .ok()
                .and_then(Result::ok)
                .unwrap_or(cached.allowed),
            None => self.query(client, peer).await?,
        };
        let decision = CachedDecision { generation, at: Instant::now(), allowed };
        insert_bounded(&mut self.decisions(), CACHED_DECISIONS_MAX, key, decision);
        Ok(allowed)
    }

    async fn query(&self, client: &SpiffeId, peer: &str) -> Result<bool, Error> {
        let service = self.service.as_str();
        match self.source.authorize(Connection { target: service, client, peer }).await {
            Ok(decision) if decision.allowed => return Ok(true),
            Ok(decision) => tracing::debug!(service, from = client.uri(), reason = decision.reason, "caller denied"),
            // Reject the caller if the proxy's token is denied. Reusing a cached decision, as during an outage, would
            // ignore every later deny intention.
            Err(error) if is_denial(&error) => {
                tracing::warn!(
                    service,
                    "connection rejected: the proxy's ACL token was deleted or lacks the service:write permission"
                );
            }
            Err(error) => return Err(error),
        }
        Ok(false)
    }

    fn decisions(&self) -> MutexGuard<'_, BTreeMap<(String, String), CachedDecision>> {
        self.decisions.lock()
    }
}

/// Increments `generation`, which invalidates the cached decisions, when intentions change or the proxy's token is
/// rejected.
async fn watch_intention_changes(mut query: BlockingQuery<()>, generation: watch::Sender<u64>) {
    let mut previous = None;
    loop {
        let index = match query.next().await.inspect_err(|error| log_failure("intentions", error)) {
            Ok(response) => Some(response.index),
            Err(error) if is_denial(&error) => None,
            Err(_) => continue,
        };
        if index != previous {
            previous = index;
            generation.send_modify(|generation| *generation += 1);
        }
    }
}

pub(super) fn is_denial(error: &Error) -> bool {
    error.rejection().is_some_and(Rejection::is_denial)
}

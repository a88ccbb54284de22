//! The queue of diagnostic queries at a site's leader. A query stays in the queue until its node replies.
//!
//! On every node, this module also stores the current value of `fleet.allow_diagnostics`.

use std::time::Duration;

use agent_monitor_rules::diagnostics::{DiagnosticsQuery, NodeDiagnostics};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{Semaphore, oneshot, watch};
use tokio::time::timeout;

use super::NodeError;

/// The maximum number of concurrent requests from hubs.
const CONCURRENT_HUB_REQUESTS_MAX: usize = 4;

/// How long the leader waits for a node to pick up a diagnostic query. Nodes get their queries by long polling.
const QUERY_PICKUP_TIMEOUT: Duration = Duration::from_secs(2);

/// How much longer the leader waits after `QUERY_PICKUP_TIMEOUT`, if the node has picked up a query but not replied
/// yet.
///
/// `doctor` takes 3 s if a server is down, so this must be longer than that. The two timeouts together must be shorter
/// than the hub's timeout of 10 s.
const REPLY_TIMEOUT: Duration = Duration::from_secs(5);

/// An agent's state for `lictor site logs` and `lictor site doctor`.
pub struct DiagnosticsState {
    /// The setting `fleet.allow_diagnostics`.
    pub(super) is_allowed: watch::Sender<bool>,
    /// Limits the concurrent requests from hubs to `CONCURRENT_HUB_REQUESTS_MAX`, which also bounds the length of
    /// `pending`.
    pub(super) requests: Semaphore,
    /// The queries without a reply, oldest first.
    pending: Mutex<Vec<PendingQuery>>,
    added: watch::Sender<()>,
    /// On a server: whether its configuration lets the hub repair it.
    pub allows_repair: watch::Sender<Option<bool>>,
}

struct PendingQuery {
    node: String,
    query: DiagnosticsQuery,
    is_delivered: bool,
    reply: oneshot::Sender<NodeDiagnostics>,
}

impl DiagnosticsState {
    /// Creates an agent's diagnostics state. `is_allowed` is the initial value of `fleet.allow_diagnostics`.
    pub fn new(is_allowed: bool) -> DiagnosticsState {
        DiagnosticsState {
            allows_repair: watch::Sender::default(),
            is_allowed: watch::Sender::new(is_allowed),
            requests: Semaphore::new(CONCURRENT_HUB_REQUESTS_MAX),
            pending: Mutex::default(),
            added: watch::Sender::new(()),
        }
    }

    /// Applies a reloaded value of `fleet.allow_diagnostics`.
    pub fn set_allowed(&self, is_allowed: bool) {
        self.is_allowed.send_if_modified(|current| std::mem::replace(current, is_allowed) != is_allowed);
    }

    /// Offers a query to a node, and waits for the reply. A slow link to the node gets `extra_time`.
    pub(super) async fn query_node(
        &self,
        node: &str,
        query: DiagnosticsQuery,
        extra_time: Duration,
    ) -> Result<NodeDiagnostics, NodeError> {
        let (reply, mut rx) = oneshot::channel();
        self.lock_pending().push(PendingQuery { node: node.to_owned(), query, is_delivered: false, reply });
        self.added.send_replace(());
        if let Ok(Ok(reply)) = timeout(QUERY_PICKUP_TIMEOUT + extra_time, &mut rx).await {
            return Ok(reply);
        }
        // Keep waiting if any query was delivered to the node, because the node may be busy with another caller's
        // query.
        let is_working = self.lock_pending().iter().any(|pending| pending.node == node && pending.is_delivered);
        match timeout(if is_working { REPLY_TIMEOUT } else { Duration::ZERO }, rx).await {
            Ok(Ok(reply)) => Ok(reply),
            _ if is_working => Err(NodeError::TimedOut),
            _ => Err(NodeError::NotListening),
        }
    }

    /// Waits until there is a query for `node`, and returns the query. The query stays pending until the node replies,
    /// because the node's connection may be dead, in which case the query must be delivered again.
    pub(super) async fn next_query(&self, node: &str) -> DiagnosticsQuery {
        let mut added = self.added.subscribe();
        loop {
            if let Some(query) = self.deliver_next_query(node) {
                return query;
            }
            // Ignore the result: `changed` cannot fail, because the sender lives as long as `self`.
            let _ = added.changed().await;
        }
    }

    /// Passes on a node's reply. Ignores a reply that is late, or that answers the query of another node.
    pub(super) fn accept_reply(&self, node: &str, id: u64, reply: NodeDiagnostics) {
        let mut queries = self.lock_pending();
        if let Some(position) = queries.iter().position(|pending| pending.node == node && pending.query.id == id) {
            // Ignore a send error, because the query's caller may have stopped waiting.
            let _ = queries.remove(position).reply.send(reply);
        }
    }

    fn deliver_next_query(&self, node: &str) -> Option<DiagnosticsQuery> {
        let mut queries = self.lock_pending();
        let pending = queries.iter_mut().find(|pending| pending.node == node)?;
        pending.is_delivered = true;
        Some(pending.query.clone())
    }

    /// Locks the queries, and removes those whose callers have stopped waiting.
    fn lock_pending(&self) -> MutexGuard<'_, Vec<PendingQuery>> {
        let mut queries = self.pending.lock();
        queries.retain(|pending| !pending.reply.is_closed());
        queries
    }
}

#[cfg(test)]
mod tests {
    use agent_monitor_rules::diagnostics::DiagnosticsKind;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_the_queried_node_can_reply_to_a_diagnostic_query() {
        let leader = &DiagnosticsState::new(false);
        let query = DiagnosticsQuery { id: 7, subject: DiagnosticsKind::Doctor, limits: Vec::new(), bytes_max: 0 };
        assert_eq!(leader.query_node("till", query.clone(), Duration::ZERO).await, Err(NodeError::NotListening));
        for (sender, expected) in [("other", Err(NodeError::TimedOut)), ("till", Ok(NodeDiagnostics::default()))] {
            let reply = async {
                let id = leader.next_query("till").await.id;
                leader.accept_reply(sender, id, NodeDiagnostics::default());
            };
            assert_eq!(tokio::join!(leader.query_node("till", query.clone(), Duration::ZERO), reply).0, expected);
        }
    }
}

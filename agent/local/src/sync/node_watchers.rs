//! Watches the catalog records of this node and of the nodes that alias checks refer to.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use agent_cluster::catalog::Catalog;
use agent_core::backoff::Backoff;
use agent_core::state::tables::NodeName;
use agent_node_rules::local::Input;
use agent_node_rules::local::anti_entropy::CatalogNodeRecords;
use agent_runtime::task::SpawnBoxed;
use tokio::sync::mpsc;
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::Instant;

/// The maximum backoff after a failed catalog read. The backoff starts low, at [`READ_INTERVAL_MIN`], and then doubles,
/// because an outage is often short: restarted servers elect a leader within seconds.
const RETRY_DELAY_MAX: Duration = Duration::from_secs(15);

/// How long the last records of a node count while they cannot be read again.
const UNREADABLE_AFTER: Duration = Duration::from_secs(60);

/// The minimum interval between reads of one node, which bounds the cost of a node that changes constantly.
const READ_INTERVAL_MIN: Duration = Duration::from_secs(1);

/// The extra delay between catalog reads of a node, for each service or check on that node.
///
/// Each response contains all of the node's records, so a node with more records is read less often.
const READ_DELAY_PER_RECORD: Duration = Duration::from_millis(1);

/// The tasks that watch the catalog records of nodes, one task per node. Dropping this value aborts the tasks.
pub(super) struct NodeWatchers {
    catalog: Arc<dyn Catalog>,
    reports: mpsc::Sender<Input>,
    tasks: JoinSet<()>,
    handles: BTreeMap<NodeName, AbortHandle>,
}

impl NodeWatchers {
    pub(super) fn new(catalog: Arc<dyn Catalog>, reports: mpsc::Sender<Input>) -> Self {
        NodeWatchers { catalog, reports, tasks: JoinSet::new(), handles: BTreeMap::new() }
    }

    /// Replaces the set of watched nodes with `nodes`.
    pub(super) fn watch(&mut self, nodes: Vec<NodeName>) {
        self.handles.retain(|node, handle| {
            let stays = nodes.contains(node);
            if !stays {
                handle.abort();
            }
            stays
        });
        while self.tasks.try_join_next().is_some() {}
        for node in nodes {
            if !self.handles.contains_key(&node) {
                let mirrored = |node, remote| match remote {
                    Some(remote) => Some(Input::AliasNode { node, remote }),
                    None => Some(Input::AliasNodeUnreadable(node)),
                };
                let following = watch_node_records(self.catalog.clone(), node.clone(), self.reports.clone(), mirrored);
                self.handles.insert(node, self.tasks.spawn_boxed(following));
            }
        }
    }
}

/// Reports the catalog records of `node` as an [`Input`], initially and on every change. Reports `None`
/// instead when reads have failed for [`UNREADABLE_AFTER`].
pub(super) async fn watch_node_records(
    catalog: Arc<dyn Catalog>,
    node: NodeName,
    reports: mpsc::Sender<Input>,
    input: fn(NodeName, Option<Box<CatalogNodeRecords>>) -> Option<Input>,
) {
    let mut past = 0;
    let mut servers = 0;
    let mut backoff = Backoff::new(READ_INTERVAL_MIN, RETRY_DELAY_MAX);
    let mut failing_since = None;
    loop {
        let read = tokio::select! {
            biased;
            // Start over, because the new servers' indexes may be unrelated to the previous servers' indexes.
            () = catalog.wait_for_new_server(&mut servers) => {
                past = 0;
                continue;
            }
            read = catalog.read(&node, past) => read,
        };
        let (report, pause) = match read {
            Ok((index, remote)) => {
                past = index;
                backoff.reset();
                failing_since = None;
                let records = u32::try_from(remote.services.len() + remote.checks.len()).unwrap_or(u32::MAX);
                (input(node.clone(), Some(Box::new(remote))), READ_INTERVAL_MIN + READ_DELAY_PER_RECORD * records)
            }
            Err(_) => {
                past = 0;
                let is_unreadable = failing_since.get_or_insert_with(Instant::now).elapsed() >= UNREADABLE_AFTER;
                (is_unreadable.then(|| input(node.clone(), None)).flatten(), backoff.next_delay())
            }
        };
        if let Some(report) = report
            && reports.send(report).await.is_err()
        {
            return;
        }
        tokio::select! {
            biased;
            () = catalog.wait_for_new_server(&mut servers) => past = 0,
            () = tokio::time::sleep(pause) => {}
        }
    }
}

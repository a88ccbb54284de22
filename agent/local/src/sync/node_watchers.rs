//! Watches the catalog records of this node and of the nodes that alias checks refer to.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use agent_cluster::catalog::Catalog;
use agent_core::backoff::Backoff;
use agent_core::local::Input;
use agent_core::local::anti_entropy::CatalogNodeRecords;
use agent_core::state::tables::NodeName;
use agent_runtime::task::SpawnBoxed;
use tokio::sync::mpsc;
use tokio::task::{AbortHandle, JoinSet};

/// The maximum backoff after a failed catalog read. The backoff starts low, at [`READ_INTERVAL_MIN`], and then doubles,
/// because an outage is often short: restarted servers elect a leader within seconds.
const RETRY_DELAY_MAX: Duration = Duration::from_secs(15);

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
                let mirrored = |node, remote| Input::AliasNode { node, remote };
                let following = watch_node_records(self.catalog.clone(), node.clone(), self.reports.clone(), mirrored);
                self.handles.insert(node, self.tasks.spawn_boxed(following));
            }
        }
    }
}

/// Reports the catalog records of `node` as an [`Input`], initially and on every change.
pub(super) async fn watch_node_records(
    catalog: Arc<dyn Catalog>,
    node: NodeName,
    reports: mpsc::Sender<Input>,
    input: fn(NodeName, Box<CatalogNodeRecords>) -> Input,
) {
    let (mut past, mut servers, mut backoff) = (0, 0, Backoff::new(READ_INTERVAL_MIN, RETRY_DELAY_MAX));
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
        let pause = match read {
            Ok((index, remote)) => {
                past = index;
                backoff.reset();
                let records = remote.services.len() + remote.checks.len();
                if reports.send(input(node.clone(), Box::new(remote))).await.is_err() {
                    return;
                }
                READ_INTERVAL_MIN + READ_DELAY_PER_RECORD * u32::try_from(records).unwrap_or(u32::MAX)
            }
            Err(_) => {
                past = 0;
                backoff.next_delay()
            }
        };
        tokio::select! {
            biased;
            () = catalog.wait_for_new_server(&mut servers) => past = 0,
            () = tokio::time::sleep(pause) => {}
        }
    }
}

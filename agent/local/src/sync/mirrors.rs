//! Watches the catalog records of this node and of the nodes that alias checks refer to.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use agent_cluster::catalog::Catalog;
use agent_core::local::Input;
use agent_core::local::anti_entropy::Remote;
use agent_core::state::tables::NodeName;
use tokio::sync::mpsc;
use tokio::task::{AbortHandle, JoinSet};

/// The longest wait before the catalog is read again after it could not be. The first is [`PAUSE`], and each one twice the
/// last: servers that begin anew have a leader within seconds.
const RETRY_MAX: Duration = Duration::from_secs(15);

/// The least time between two reads of one node, so that one which changes all the time costs no more than that.
const PAUSE: Duration = Duration::from_secs(1);

/// What each service and check adds to that: an answer has them all.
const PAUSE_PER_RECORD: Duration = Duration::from_millis(1);

/// One task per mirrored node. Dropping it ends them.
pub(super) struct Mirrors {
    catalog: Arc<dyn Catalog>,
    reports: mpsc::Sender<Input>,
    tasks: JoinSet<()>,
    handles: BTreeMap<NodeName, AbortHandle>,
}

impl Mirrors {
    pub(super) fn new(catalog: Arc<dyn Catalog>, reports: mpsc::Sender<Input>) -> Self {
        Mirrors { catalog, reports, tasks: JoinSet::new(), handles: BTreeMap::new() }
    }

    /// Follows exactly `nodes` from now on.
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
                let following = follow(self.catalog.clone(), node.clone(), self.reports.clone(), mirrored);
                self.handles.insert(node, self.tasks.spawn(following));
            }
        }
    }
}

/// Reports what the catalog says of `node` as an [`Input`], now and whenever that changes.
pub(super) async fn follow(
    catalog: Arc<dyn Catalog>,
    node: NodeName,
    reports: mpsc::Sender<Input>,
    input: fn(NodeName, Box<Remote>) -> Input,
) {
    let (mut past, mut servers, mut retry) = (0, 0, PAUSE);
    loop {
        let read = tokio::select! {
            biased;
            // Their indexes may have nothing to do with those of the servers before them.
            () = catalog.servers_changed(&mut servers) => {
                past = 0;
                continue;
            }
            read = catalog.read(&node, past) => read,
        };
        let pause = match read {
            Ok((index, remote)) => {
                (past, retry) = (index, PAUSE);
                let records = remote.services.len() + remote.checks.len();
                if reports.send(input(node.clone(), Box::new(remote))).await.is_err() {
                    return;
                }
                PAUSE + PAUSE_PER_RECORD * u32::try_from(records).unwrap_or(u32::MAX)
            }
            Err(_) => {
                let pause = retry;
                (past, retry) = (0, (retry * 2).min(RETRY_MAX));
                pause
            }
        };
        tokio::select! {
            biased;
            () = catalog.servers_changed(&mut servers) => past = 0,
            () = tokio::time::sleep(pause) => {}
        }
    }
}

//! Copies the shortages of Raft's disk and of the plugin host to the agent's list.

use std::sync::Arc;
use std::time::Duration;

use agent_core::shortage::Resource;
use agent_endpoints::Api;
use tokio::time::timeout;

/// A shortage of plugin memory ends when no run has been delayed for this long. Checks run in bursts, and each change
/// costs a report to the hub.
const PLUGIN_CALM: Duration = Duration::from_secs(60);

/// Runs until the future is dropped.
pub(super) async fn follow(api: Arc<Api>) {
    tokio::join!(follow_disk(&api), follow_plugins(&api));
}

async fn follow_disk(api: &Api) {
    let Api::Server(server) = api else { return };
    let mut shortage = server.consensus.disk_shortage();
    loop {
        api.shortages.set(Resource::Disk, shortage.borrow_and_update().clone());
        if shortage.changed().await.is_err() {
            return;
        }
    }
}

async fn follow_plugins(api: &Api) {
    let Some(plugins) = &api.plugins else { return };
    let mut delayed = plugins.delayed_runs().await;
    while delayed.wait_for(|count| *count > 0).await.is_ok() {
        let detail = "plugin runs are delayed because other runs use all of plugin_memory_max";
        api.shortages.set(Resource::PluginMemory, Some(detail.to_owned()));
        while matches!(timeout(PLUGIN_CALM, delayed.changed()).await, Ok(Ok(()))) || *delayed.borrow() > 0 {}
        api.shortages.set(Resource::PluginMemory, None);
    }
}

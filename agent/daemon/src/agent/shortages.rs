//! Copies the resource shortages that other components detect into the agent's list of shortages.

use std::sync::Arc;
use std::time::Duration;

use agent_endpoints::Api;
use agent_node_rules::shortage::Resource;
use agent_runtime::{exhaustion, resolver};
use tokio::sync::watch;
use tokio::time::timeout;

/// How long an intermittent shortage must be absent before it is cleared. The delay is needed because load comes in
/// bursts, and each change to the list of shortages causes a report to the hub.
const SHORTAGE_COOLDOWN: Duration = Duration::from_secs(60);

/// Keeps the agent's list of shortages current until the future is dropped.
pub(super) async fn track_shortages(api: Arc<Api>) {
    let lookups = "host name lookups are delayed because a name server does not respond to many others";
    let files = "connections and checks are delayed because the limit on open files is reached";
    let threads = "checks are delayed because the limit on threads and processes is reached";
    tokio::join!(
        track_disk_shortage(&api),
        track_plugin_memory_shortage(&api),
        track_intermittent_shortage(
            &api,
            Resource::Resolver,
            lookups,
            resolver::watch_delayed_lookup_count(),
            |count| *count > 0
        ),
        track_intermittent_shortage(
            &api,
            Resource::OpenFiles,
            files,
            exhaustion::subscribe_to_descriptor_shortage(),
            |()| false
        ),
        track_intermittent_shortage(
            &api,
            Resource::Threads,
            threads,
            exhaustion::subscribe_to_thread_shortage(),
            |()| false
        ),
    );
}

async fn track_disk_shortage(api: &Api) {
    let mut records = api.local.disk_shortage();
    let mut raft = match api {
        Api::Server(server) => server.consensus.disk_shortage(),
        Api::Client(_) => records.clone(),
    };
    loop {
        let [of_raft, of_records] = [&mut raft, &mut records].map(|shortage| shortage.borrow_and_update().clone());
        api.shortages.set(Resource::Disk, of_raft.or(of_records));
        tokio::select! {
            biased;
            Ok(()) = raft.changed() => {}
            Ok(()) = records.changed() => {}
            else => return,
        }
    }
}

async fn track_plugin_memory_shortage(api: &Api) {
    let Some(plugins) = &api.plugins else { return };
    let detail = "plugin runs are delayed because plugin_memory_max or the system's memory is used up";
    track_intermittent_shortage(
        api,
        Resource::PluginMemory,
        detail,
        plugins.watch_runs_waiting_for_memory().await,
        |count| *count > 0,
    )
    .await;
}

/// Tracks a shortage of `resource` that comes and goes.
///
/// The shortage is reported whenever `signal` changes, or if `is_short` returns `true` for its current value. It is
/// cleared once `signal` has not changed for `SHORTAGE_COOLDOWN` and `is_short` returns `false`.
async fn track_intermittent_shortage<T>(
    api: &Api,
    resource: Resource,
    detail: &str,
    mut signal: watch::Receiver<T>,
    is_short: fn(&T) -> bool,
) {
    while is_short(&signal.borrow()) || signal.changed().await.is_ok() {
        api.shortages.set(resource, Some(detail.to_owned()));
        while matches!(timeout(SHORTAGE_COOLDOWN, signal.changed()).await, Ok(Ok(()))) || is_short(&signal.borrow()) {}
        api.shortages.set(resource, None);
    }
}

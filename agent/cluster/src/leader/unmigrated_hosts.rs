//! Probes the hosts that still run Consul. The rules are in [`agent_core::migration::liveness`].

use std::collections::BTreeSet;
use std::io::ErrorKind::{ConnectionRefused, HostUnreachable, NetworkUnreachable, TimedOut};
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use agent_core::migration::import_status;
use agent_core::migration::liveness::{FailedProbes, PROBE_INTERVAL, hosts_to_probe};
use agent_core::state::State;
use agent_core::state::tables::Collection;
use agent_core::watch::Topic;
use agent_runtime::env::Env;
use agent_runtime::task::SpawnBoxed;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::{Deps, Leader, write_or_warn};

/// A snapshot has no gossip ports, so this default is tried besides the leader's own port.
const DEFAULT_GOSSIP_PORT: u16 = 8301;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
const CONCURRENT_PROBES_MAX: usize = 64;

pub(super) async fn probe_unmigrated_hosts(deps: &Deps, leader: &Leader) {
    // Every import writes a setting after the catalog.
    let mut imported = deps.store.watch(&[Topic::documents(Collection::Setting)]);
    let mut failures = FailedProbes::default();
    let is_pending = |state: &State| import_status(state).is_some_and(|status| status.pending);
    loop {
        let hosts = deps.store.read(|state| if is_pending(state) { Vec::new() } else { hosts_to_probe(state) });
        for batch in hosts.chunks(CONCURRENT_PROBES_MAX) {
            let mut probes = JoinSet::new();
            for (node, address) in batch.iter().cloned() {
                let env = deps.env.clone();
                let port = deps.gossip.port();
                probes.spawn_boxed(async move { Some((node, is_reachable(&env, address, port).await?)) });
            }
            for (node, is_reachable) in probes.join_all().await.into_iter().flatten() {
                if let Some(command) = deps.store.read(|state| failures.record(state, &node, is_reachable)) {
                    write_or_warn(leader, command, "update the health of a host that runs Consul").await;
                }
            }
        }
        if hosts.is_empty() { (&mut imported).await } else { sleep(PROBE_INTERVAL).await }
    }
}

/// Returns `None` if this server could not try, for example for lack of file descriptors.
async fn is_reachable(env: &Env, address: IpAddr, own_port: u16) -> Option<bool> {
    for port in BTreeSet::from([own_port, DEFAULT_GOSSIP_PORT]) {
        let connected = timeout(CONNECT_TIMEOUT, env.network.connect(SocketAddr::new(address, port))).await;
        match connected.map_or(Err(TimedOut), |result| result.map_err(|error| error.kind())) {
            Ok(_) => return Some(true),
            Err(ConnectionRefused | HostUnreachable | NetworkUnreachable | TimedOut) => {}
            Err(_) => return None,
        }
    }
    Some(false)
}

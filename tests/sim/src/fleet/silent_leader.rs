//! Busy client agents send their requests straight to the leader. This scenario makes that leader useless to them.

use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::model::Node;
use super::{Plan, simulate};
use crate::federation::api::Api;
use crate::federation::driver::SimulationDriver;
use crate::federation::host::HostId;
use crate::world::Report;

const CLIENT_AGENTS: u8 = 4;
const TIME_BEFORE_THE_FAULT: Duration = Duration::from_secs(15);
/// Longer than the time for which a client agent avoids a server that has failed.
const FAULT_TIME: Duration = Duration::from_secs(150);
const PAUSE: Duration = Duration::from_millis(250);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);

/// The agents that the leader cannot reach during the fault.
#[derive(Clone, Copy, Debug)]
pub enum CutFrom {
    /// It loses its quorum, and still responds to client agents.
    Servers,
    /// It stays the leader, and gossip reaches it through the other servers.
    ClientAgents,
    /// It seems to have lost power.
    Everyone,
}

/// Checks that no client agent fails more than the one write and the one read that the leader already has. Call outside
/// a runtime.
pub fn run(seed: u64, cut_from: CutFrom) -> Report {
    simulate(seed, Plan { hub_is_cluster: true, hub_has_acls: true, ..Plan::default() }, |fleet| {
        fleet.install_hub()?;
        let clients = fleet.add_client_agents_to_hub(CLIENT_AGENTS)?;
        fleet.run_for(Duration::from_secs(30))?;
        let api = Api::new(&fleet.ground).with_timeout(REQUEST_TIMEOUT);
        let users = clients.iter().flat_map(|client| [(*client, "PUT kv/key"), (*client, "GET kv/key")]);
        fleet.send_management_request("PUT kv/key", "")?;
        let users: Vec<_> =
            users.map(|(client, request)| fleet.users().spawn(list_failures(api.clone(), client, request))).collect();
        fleet.run_for(TIME_BEFORE_THE_FAULT)?;

        let servers = fleet.hub_servers_from_leader();
        let others = match cut_from {
            CutFrom::Servers => servers[1..].to_vec(),
            CutFrom::ClientAgents => clients,
            CutFrom::Everyone => [&servers[1..], &clients].concat(),
        };
        let leader = servers[0].ip();
        let hosts: Vec<_> = others.iter().map(|node| node.ip()).chain([leader]).collect();
        fleet.ground.net.set_partitions(&hosts, |from, to| from == leader || to == leader);

        let mut wrong = Vec::new();
        for user in users {
            let failures = fleet.complete(async move { Ok(user.await.expect("users do not panic")) })?;
            if failures.len() > 1 {
                wrong.push(format!("silent leader: cut from {cut_from:?}: {failures:?}"));
            }
        }
        if wrong.is_empty() { Ok(()) } else { Err(wrong.join("\n")) }
    })
}

async fn list_failures(api: Api, client: Node, request: &'static str) -> Vec<String> {
    let start = Instant::now();
    let mut failures = Vec::new();
    while start.elapsed() < TIME_BEFORE_THE_FAULT + FAULT_TIME {
        let sent = start.elapsed();
        if let Err(error) = api.send_ok(client, request, "").await {
            failures.push(format!("from {sent:.1?} to {:.1?}: {error}", start.elapsed()));
        }
        sleep(PAUSE).await;
    }
    failures
}

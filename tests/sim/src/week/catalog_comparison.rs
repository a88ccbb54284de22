//! Compares every server's catalog with the actual state of the site.

use std::collections::BTreeMap;
use std::time::Duration;

use agent_core::state::State;
use agent_core::state::catalog::{SERF_HEALTH, SERVER_SERVICE};
use agent_core::state::tables::{Node, Status};
use agent_raft::Server;

use super::WeekSimulation;
use super::host::Host;
use super::services::port;

/// The timeout for the catalog to become correct.
pub const CONVERGENCE_TIMEOUT: Duration = Duration::from_secs(120);

/// The name of an external node, which is registered through the API and has no agent.
pub const EXTERNAL_NODE_NAME: &str = "printer";

/// The address of the external node.
pub const EXTERNAL_NODE_ADDRESS: &str = "10.0.0.200";

/// A node's catalog entry: its ID, its address, its services with their ports, and its checks.
type NodeEntry = (String, String, BTreeMap<String, u16>, BTreeMap<String, Status>);

impl WeekSimulation {
    /// Describes a discrepancy between a server's view and the actual state, if any. While a host is down, the Raft
    /// membership is not checked, and absent nodes may be listed as failed.
    pub(super) fn find_discrepancy(&self) -> Option<String> {
        let all_there = self.hosts.iter().all(Host::is_reachable);
        let mut leader = None;
        for server in self.servers().filter(|host| host.is_reachable()) {
            let name = &server.name;
            let Some((consensus, store)) = server.life.as_ref().and_then(|life| life.consensus().zip(life.store()))
            else {
                return Some(format!("{name} has not started"));
            };
            if all_there && let Some(what) = self.describe_wrong_raft_members(consensus.servers()) {
                return Some(format!("Raft on {name}: {what}"));
            }
            let known = server.life.as_ref().and_then(|life| life.inspect_consensus(|raft| raft.known_leader())?);
            let Some(known) = known else { return Some(format!("{name} knows no leader")) };
            let leader = leader.get_or_insert_with(|| known.clone());
            if leader.id != known.id {
                return Some(format!("{name} takes {} for the leader, another server {}", known.node, leader.node));
            }
            if let Some(what) = self.describe_wrong_catalog_entry(&store.snapshot(), all_there) {
                return Some(format!("the catalog of {name}: {what}"));
            }
        }
        None
    }

    /// Checks that the Raft members are exactly the site's servers, and that all are voters. Only then can the cluster
    /// survive the loss of any one server.
    fn describe_wrong_raft_members(&self, mut members: Vec<Server>) -> Option<String> {
        let mut servers: Vec<Server> = self.servers().map(Host::server).collect();
        members.sort_by(|a, b| a.id.cmp(&b.id));
        servers.sort_by(|a, b| a.id.cmp(&b.id));
        (members != servers).then(|| format!("the members are {members:?}, the servers {servers:?}"))
    }

    /// Describes a wrong or missing catalog entry, if any.
    fn describe_wrong_catalog_entry(&self, state: &State, all_there: bool) -> Option<String> {
        for node in state.nodes.values().filter(|node| node.name != EXTERNAL_NODE_NAME) {
            let host = self.hosts.iter().find(|host| host.name == node.name && host.is_reachable());
            let shown = catalog_entry(state, node);
            match host.map(expected_entry) {
                Some(truth) if truth == shown => {}
                Some(truth) => return Some(format!("{} is\n    {shown:?}, but should be\n    {truth:?}", node.name)),
                // An absent host may stay listed because it may return, but it must be marked critical.
                None if !all_there && shown.3.get(SERF_HEALTH) == Some(&Status::Critical) => {}
                None => return Some(format!("there is no {} as in {shown:?}", node.name)),
            }
        }
        let is_listed = |name: &str| state.nodes.values().any(|node| node.name == name);
        let missing =
            self.hosts.iter().filter(|host| host.is_reachable()).map(|host| &*host.name).chain([EXTERNAL_NODE_NAME]);
        missing.into_iter().find(|name| !is_listed(name)).map(|name| format!("{name} is missing"))
    }
}

fn catalog_entry(state: &State, node: &Node) -> NodeEntry {
    (
        node.id.clone(),
        node.address.clone(),
        state.services.records_on_node(&node.name).map(|service| (service.id.clone(), service.port)).collect(),
        state.checks.records_on_node(&node.name).map(|check| (check.id.clone(), check.status)).collect(),
    )
}

fn expected_entry(host: &Host) -> NodeEntry {
    let served = host.services.all();
    let mut services: BTreeMap<_, _> = served.iter().map(|(name, _)| ((*name).to_owned(), port(name))).collect();
    if host.is_server {
        services.insert(SERVER_SERVICE.to_owned(), host.server().address.port());
    }
    let mut checks: BTreeMap<_, _> = served.iter().map(|(name, status)| (format!("service:{name}"), *status)).collect();
    checks.insert(SERF_HEALTH.to_owned(), Status::Passing);
    (host.id.clone(), host.ip().to_string(), services, checks)
}

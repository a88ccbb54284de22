//! Verifies that the catalog matches an agent's local state shortly after the agent is able to reach a leader.
//!
//! A run has several rounds of faults. Each round powers off hosts, partitions them, and changes configuration files,
//! registrations and the catalog, all in random order. Then all hosts come back.
//!
//! The agents have no certificates. So when ACLs are enabled, a client agent needs its token to see its own catalog
//! records.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

use agent_core::split_mix::shuffle;
use agent_core::state::catalog::{SERF_HEALTH, SERVER_SERVICE};
use agent_core::state::tables::{Check, Service};
use agent_node_rules::local::anti_entropy::CatalogNodeRecords;
use agent_runtime::env::Random;
use serde_json::{Value, json};
use tokio::runtime::Runtime;

use crate::agents::hosts::SharedEnvironment;
use crate::agents::net::NetworkConditions;
use crate::environment::SimRandom;
use crate::federation::api::{AGENT_TOKEN, Api, ROOT_TOKEN};
use crate::federation::driver::{self, STEP_MS, SimulationDriver};
use crate::federation::host::{Host, HostId};
use crate::world::Report;

/// The time limit for the catalog to match the local state. It is long enough for the retry of a failed sync, but too
/// short for the periodic full sync.
const CONVERGENCE_TIME_LIMIT: Duration = Duration::from_secs(40);

/// The time limit for the catalog to match the local state after a client agent starts in a healthy cluster. The limit
/// is so short that the agent's first sync has to succeed.
const FIRST_SYNC_TIME_LIMIT: Duration = Duration::from_secs(1);

/// The time limit for a failed service to disappear from the catalog when ACLs prevent the agent from updating the
/// service's check.
const SERVICE_REMOVAL_TIME_LIMIT: Duration = Duration::from_secs(5);

/// A network whose delays span several simulation steps, so that concurrent requests finish in any order.
const VARIABLE_DELAY_NETWORK: NetworkConditions =
    NetworkConditions { delay_us_max: 40_000, ..NetworkConditions::RELIABLE };

const COMPARISON_INTERVAL: Duration = Duration::from_millis(250);
const FAULT_ROUND_COUNT: usize = 4;
const EVENTS_PER_FAULT_ROUND: usize = 6;
const SERVICE_TOKEN: &str = "00000000-0000-4000-8000-200000000001";
const SERVICE_TOKEN_ACCESSOR: &str = "00000000-0000-4000-8000-200000000002";
const CLIENTS: [Node; 2] = [Node::Client(0), Node::Client(1)];

/// An injected bug.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum InjectedBug {
    /// Client agents compare their local state with a catalog response from which ACLs have filtered out all services.
    HiddenServices,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Node {
    Server(u8),
    Client(u8),
}

impl HostId for Node {
    fn name(self) -> String {
        match self {
            Node::Server(number) => format!("server-{number}"),
            Node::Client(number) => format!("client-{number}"),
        }
    }

    fn ip(self) -> IpAddr {
        IpAddr::from(match self {
            Node::Server(number) => [10, 2, 0, 1 + number],
            Node::Client(number) => [10, 2, 0, 11 + number],
        })
    }
}

struct Datacenter {
    ground: SharedEnvironment,
    random: SimRandom,
    users: Runtime,
    servers: Vec<Node>,
    hosts: Vec<Host<Node>>,
}

/// Runs one seed. Odd seeds have three servers instead of one, and every fifth seed has no ACLs. Call outside a
/// runtime.
pub fn run(seed: u64, bug: Option<InjectedBug>) -> Report {
    let (ground, random, users) = driver::create_environment(seed);
    let servers = (0..if seed.is_multiple_of(2) { 1 } else { 3 }).map(Node::Server).collect();
    let mut world = Datacenter { ground, random, users, servers, hosts: Vec::new() };
    let has_acls = seed % 5 != 4;
    let verdict = world.set_up_cluster(has_acls, bug).and_then(|()| {
        CLIENTS.into_iter().try_for_each(|client| world.restart_with_edited_files(client))?;
        world.ground.net.set_conditions(VARIABLE_DELAY_NETWORK);
        (0..FAULT_ROUND_COUNT).try_for_each(|_| world.run_fault_round())?;
        if has_acls { world.check_failed_service_is_removed() } else { Ok(()) }
    });
    world.hosts.iter_mut().for_each(|host| host.cut_power(&world.ground));
    Report {
        digest: world.ground.trace.digest(),
        broken: verdict.err().into_iter().collect(),
        tail: world.ground.trace.tail(),
    }
}

impl Datacenter {
    fn set_up_cluster(&mut self, has_acls: bool, bug: Option<InjectedBug>) -> Result<(), String> {
        for node in self.nodes() {
            let mut config = configuration(node, &self.servers, has_acls);
            config["services"] = self.random_service_files();
            self.hosts.push(Host::with_config(node, config, self.random.u64(), &self.ground));
        }
        self.servers.clone().into_iter().for_each(|node| self.boot(node));
        if has_acls {
            let services = if bug == Some(InjectedBug::HiddenServices) { "deny" } else { "read" };
            let rules = format!(
                r#"node_prefix "client-" {{ policy = "write" }} service_prefix "" {{ policy = "{services}" }}"#
            );
            let policy = json!({"Name": "client", "Rules": rules});
            self.request(Node::Server(0), ROOT_TOKEN, "PUT acl/policy", policy.to_string())?;
            let token = json!({"SecretID": AGENT_TOKEN, "Policies": [{"Name": "client"}]});
            self.request(Node::Server(0), ROOT_TOKEN, "PUT acl/token", token.to_string())?;
        }
        self.heal_and_check_convergence()
    }

    fn restart_with_edited_files(&mut self, client: Node) -> Result<(), String> {
        self.power_off_and_change_services(client);
        self.boot(client);
        self.run_for(FIRST_SYNC_TIME_LIMIT)?;
        self.wait_for_matching_catalog(Duration::ZERO)
    }

    fn run_fault_round(&mut self) -> Result<(), String> {
        for _ in 0..EVENTS_PER_FAULT_ROUND {
            self.play_random_event()?;
            self.wait_random_time()?;
        }
        self.heal_and_check_convergence()
    }

    /// Deletes a service's token and then marks the service's check as failed. The service must disappear from the
    /// catalog, and must reappear when it is registered with a new token.
    fn check_failed_service_is_removed(&mut self) -> Result<(), String> {
        let server = Node::Server(0);
        let node = self.shuffled(self.nodes())[0];
        let identities = json!([{"ServiceName": "till"}]);
        let token =
            json!({"AccessorID": SERVICE_TOKEN_ACCESSOR, "SecretID": SERVICE_TOKEN, "ServiceIdentities": identities});
        self.request(server, ROOT_TOKEN, "PUT acl/token", token.to_string())?;
        let service = json!({"name": "till", "check": {"ttl": "24h", "status": "passing"}}).to_string();
        self.request(node, SERVICE_TOKEN, "PUT agent/service/register", service.clone())?;
        self.wait_for_matching_catalog(CONVERGENCE_TIME_LIMIT)?;
        self.request(server, ROOT_TOKEN, &format!("DELETE acl/token/{SERVICE_TOKEN_ACCESSOR}"), "")?;
        self.request(node, ROOT_TOKEN, "PUT agent/check/fail/service:till", "")?;
        self.run_for(SERVICE_REMOVAL_TIME_LIMIT)?;
        let mut stores = self.hosts.iter().filter_map(|host| host.life.as_ref()?.store());
        if stores
            .any(|store| store.read(|state| CatalogNodeRecords::of(state, &node.name()).services.contains_key("till")))
        {
            return Err(format!("withdrawal: the catalog still has the failed service of {}", node.name()));
        }
        self.request(node, ROOT_TOKEN, "PUT agent/service/register", service)?;
        self.wait_for_matching_catalog(CONVERGENCE_TIME_LIMIT)
    }

    fn play_random_event(&mut self) -> Result<(), String> {
        let node = self.shuffled(self.nodes())[0];
        let name = format!("api-{}", self.random.below(2));
        match self.random.below(10) {
            0..3 => self.power_off_and_change_services(node),
            3 => self.servers.clone().into_iter().for_each(|server| self.power_off_and_change_services(server)),
            4 => self.boot(node),
            5 => {
                self.ground.trace.note(format_args!("{} is cut off", node.name()));
                let addresses: Vec<IpAddr> = self.nodes().into_iter().map(Node::ip).collect();
                self.ground.net.set_partitions(&addresses, |from, to| [from, to].contains(&node.ip()));
            }
            6 => return self.try_request(node, "PUT agent/service/register", &self.random_service(&name)),
            7 => return self.try_request(node, &format!("PUT agent/service/deregister/{name}"), &Value::Null),
            8 => {
                let stray = json!({"Node": node.name(), "SkipNodeUpdate": true, "Service": {"Service": "stray"}});
                return self.try_request(Node::Server(0), "PUT catalog/register", &stray);
            }
            _ => return self.try_request(Node::Server(0), "PUT catalog/deregister", &json!({"Node": node.name()})),
        }
        Ok(())
    }

    /// Waits for a random time, which may be shorter or longer than the time that gossip needs to detect a failure.
    fn wait_random_time(&mut self) -> Result<(), String> {
        let limit_ms = if self.random.below(3) == 0 { 12_000 } else { 300 };
        self.run_for(Duration::from_millis(self.random.below(limit_ms)))
    }

    /// Sends one request, which may fail because a host is unreachable or the servers have no quorum.
    fn try_request(&mut self, node: Node, request: &str, body: &Value) -> Result<(), String> {
        let api = Api::new(&self.ground);
        let line = request.to_owned();
        let body = body.to_string();
        let status =
            self.complete(async move { Ok(api.send(node, &line, body).await.ok().map(|response| response.status)) })?;
        self.ground.trace.note(format_args!("{}: {request}: {status:?}", node.name()));
        Ok(())
    }

    fn power_off_and_change_services(&mut self, node: Node) {
        self.ground.trace.note(format_args!("{} is switched off and gets other files", node.name()));
        let services = self.random_service_files();
        let host = self.hosts.iter_mut().find(|host| host.node == node).expect("every node has a host");
        host.cut_power(&self.ground);
        host.config["services"] = services;
    }

    fn random_service_files(&self) -> Value {
        let names = ["web", "db", "cache"].into_iter().filter(|_| self.random.below(2) == 0);
        let with_token = |name| {
            let mut service = self.random_service(name);
            service["token"] = json!(ROOT_TOKEN);
            service
        };
        names.map(with_token).collect()
    }

    fn random_service(&self, name: &str) -> Value {
        let status = if self.random.below(2) == 0 { "passing" } else { "critical" };
        json!({"name": name, "port": 80 + self.random.below(2), "check": {"ttl": "24h", "status": status}})
    }

    /// Ends all faults, waits until every agent reaches a leader, and then requires that the catalog converges.
    fn heal_and_check_convergence(&mut self) -> Result<(), String> {
        self.ground.net.heal();
        for node in self.shuffled(self.nodes()) {
            self.boot(node);
            self.wait_random_time()?;
        }
        for node in self.nodes() {
            self.request(node, ROOT_TOKEN, "GET catalog/nodes?consistent", "")?;
        }
        self.wait_for_matching_catalog(CONVERGENCE_TIME_LIMIT)
    }

    fn wait_for_matching_catalog(&mut self, limit: Duration) -> Result<(), String> {
        let mut waited = Duration::ZERO;
        while let Some(difference) = self.hosts.iter().find_map(|host| self.difference_from_catalog(host)) {
            if waited >= limit {
                return Err(format!("convergence: {difference}"));
            }
            self.run_for(COMPARISON_INTERVAL)?;
            waited += COMPARISON_INTERVAL;
        }
        self.ground.trace.note(format_args!("the catalog matches after {waited:?}"));
        Ok(())
    }

    /// Compares the local state of a running host with each server's catalog, and describes the first difference.
    fn difference_from_catalog(&self, host: &Host<Node>) -> Option<String> {
        let view = host.life.as_ref().and_then(|life| life.with_agent(|agent| agent.local().view()));
        let view = view.expect("every agent has started");
        let local = describe_services_and_checks(
            view.services.values().map(|local| &local.service),
            view.checks.values().map(|local| &local.check),
        );
        self.hosts.iter().filter_map(|server| server.life.as_ref()?.store()).find_map(|store| {
            let records = store.read(|state| CatalogNodeRecords::of(state, &host.name));
            let listed = describe_services_and_checks(
                records.services.values().map(AsRef::as_ref),
                records.checks.values().map(AsRef::as_ref),
            );
            (listed != local).then(|| format!("{} has {local:?}, but the catalog has {listed:?}", host.name))
        })
    }

    /// Starts the agent of a node, unless it is running.
    fn boot(&mut self, node: Node) {
        if let Some(host) = self.hosts.iter_mut().find(|host| host.node == node && host.life.is_none()) {
            host.boot(&self.ground);
        }
    }

    fn nodes(&self) -> Vec<Node> {
        self.servers.iter().copied().chain(CLIENTS).collect()
    }

    fn shuffled(&self, mut nodes: Vec<Node>) -> Vec<Node> {
        shuffle(&mut nodes, self.random.u64());
        nodes
    }
}

impl SimulationDriver for Datacenter {
    fn ground(&self) -> &SharedEnvironment {
        &self.ground
    }

    fn users(&self) -> &Runtime {
        &self.users
    }

    fn step(&mut self) -> Result<(), String> {
        driver::advance_simulation(&self.ground, &mut self.hosts, &self.users, STEP_MS)
    }
}

/// Describes each service and check, except those that the leader maintains.
fn describe_services_and_checks<'a>(
    services: impl Iterator<Item = &'a Service>,
    checks: impl Iterator<Item = &'a Check>,
) -> BTreeSet<String> {
    let services = services.filter(|service| service.id != SERVER_SERVICE);
    let services = services.map(|service| format!("{} on port {}", service.id, service.port));
    let checks = checks.filter(|check| check.id != SERF_HEALTH);
    services.chain(checks.map(|check| format!("{} is {}", check.id, check.status.as_str()))).collect()
}

fn configuration(node: Node, servers: &[Node], has_acls: bool) -> Value {
    let is_server = servers.contains(&node);
    let others: Vec<IpAddr> = servers.iter().filter(|server| **server != node).map(|server| server.ip()).collect();
    let mut config = json!({
        "node_name": node.name(),
        "server": is_server,
        "advertise_addr": node.ip(),
        "client_addr": "0.0.0.0",
        "ports": {"dns": -1},
        "retry_join": others,
    });
    let mut tokens = json!({"agent": AGENT_TOKEN});
    if is_server {
        config["bootstrap_expect"] = json!(servers.len());
        tokens = json!({"initial_management": ROOT_TOKEN, "agent": ROOT_TOKEN});
    }
    if has_acls {
        config["acl"] = json!({"enabled": true, "default_policy": "deny", "tokens": tokens});
    }
    config
}

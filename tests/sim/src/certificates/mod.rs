//! CA rotation and revocation, with whole agents that require mTLS.
//!
//! A thief is an ordinary agent that runs on a copy of a stolen disk. If the disk belonged to a cluster's only server,
//! the thief becomes the leader of its own cluster. The thief then issues new certificates with the stolen CA key, and
//! impersonates the hub to sites.

pub mod absence;
pub mod revocation;
pub mod rotation;

use std::net::IpAddr;
use std::time::Duration;

use agent_runtime::env::Random;
use serde_json::{Value, json};
use tokio::runtime::Runtime;
use tokio::time::Instant;

use crate::agents::hosts::SharedEnvironment;
use crate::environment::SimRandom;
use crate::federation::api::{Api, RECOVERY_TIMEOUT, retry};
use crate::federation::driver::{self, STEP_MS, SimulationDriver};
use crate::federation::host::{Host, HostId};
use crate::world::Report;

/// The lifetime of a certificate. After a CA rotation, the former CA stays fully trusted for the same time.
const CERTIFICATE_LIFETIME: Duration = Duration::from_secs(120);

/// The time limit for connected agents and sites to learn of a new CA. The limit is deliberately short, so that waiting
/// for the next scheduled certificate renewal would be too slow.
const CA_PROPAGATION_TIMEOUT: Duration = Duration::from_secs(15);

/// The DNS name at which sites dial the hub.
const HUB_NAME: &str = "hub.test";

const IDLE_STEP_MS: u64 = 50;

const HUB: [Node; 4] = [Node::hub("s0", 1), Node::hub("s1", 2), Node::hub("s2", 3), Node::hub("s3", 4)];
const CLIENT: Node = Node::hub("client", 11);
const ABSENT_CLIENT: Node = Node::hub("absent", 12);
const SITE: Node = Node { datacenter: "shop", name: "shop", number: 21 };
const ABSENT_SITE: Node = Node { datacenter: "closed", name: "closed", number: 22 };
const THIEF: Node = Node::hub("thief", 31);
/// A client agent with a forged certificate. [`THIEF`] signs that certificate with a stolen CA key.
const FORGED_CLIENT: Node = Node::hub("forged", 32);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Node {
    datacenter: &'static str,
    name: &'static str,
    number: u8,
}

impl Node {
    const fn hub(name: &'static str, number: u8) -> Node {
        Node { datacenter: "hub", name, number }
    }
}

impl HostId for Node {
    fn name(self) -> String {
        self.name.to_owned()
    }

    fn ip(self) -> IpAddr {
        IpAddr::from([10, 1, 0, self.number])
    }
}

struct World {
    ground: SharedEnvironment,
    random: SimRandom,
    hosts: Vec<Host<Node>>,
    users: Runtime,
}

fn simulate(seed: u64, story: impl FnOnce(&mut World) -> Result<(), String>) -> Report {
    let (ground, random, users) = driver::create_environment(seed);
    let mut world = World { ground, random, hosts: Vec::new(), users };
    let broken = story(&mut world).err().into_iter().collect();
    world.hosts.iter_mut().for_each(|host| host.cut_power(&world.ground));
    Report { digest: world.ground.trace.digest(), broken, tail: world.ground.trace.tail() }
}

/// Methods that set up the hosts.
impl World {
    fn new_host(&self, node: Node, settings: Value) -> Host<Node> {
        let mut config = json!({
            "node_name": node.name,
            "datacenter": node.datacenter,
            "advertise_addr": node.ip(),
            "advertise_addr_wan": node.ip(),
            "client_addr": "0.0.0.0",
            "ports": { "dns": -1 },
            "encrypt": "pUqJrVyVRj5jsiYEkM/tFQYfWyJIv4s3XkvDwy7Cu5s=",
            "verify_incoming": true,
            "verify_outgoing": true,
            "verify_server_hostname": true,
            "certificate_lifetime": format!("{}s", CERTIFICATE_LIFETIME.as_secs()),
            "performance": { "raft_multiplier": 10 },
        });
        settings.as_object().into_iter().flatten().for_each(|(key, value)| config[key] = value.clone());
        Host::with_config(node, config, self.random.u64(), &self.ground)
    }

    fn start(&mut self, mut host: Host<Node>) -> Result<(), String> {
        let node = host.node;
        host.boot(&self.ground);
        self.hosts.push(host);
        self.request(node, "", "GET agent/self", "").map(drop)
    }

    fn invite(&mut self, at: Node, options: Value) -> Result<Value, String> {
        Ok(self.request(at, "", "PUT operator/invitation", options.to_string())?.json()["Invitation"].take())
    }

    /// Starts the first server of the hub, and returns an invitation for sites. Also writes the KV key `owner`, which
    /// identifies the real hub, and lets sites read it.
    fn install_hub(&mut self) -> Result<Value, String> {
        self.ground.net.set_dns_name(HUB_NAME, HUB[0].ip());
        self.start(
            self.new_host(HUB[0], json!({ "server": true, "bootstrap": true, "wan": { "addresses": [HUB_NAME] } })),
        )?;
        self.request(HUB[0], "", "PUT kv/owner", "\"operator\"")?;
        self.request(
            HUB[0],
            "",
            "PUT sites/policy/owner",
            json!({ "Rules": r#"key "owner" { policy = "read" }"# }).to_string(),
        )?;
        self.invite(HUB[0], json!({ "Site": true, "Uses": 3 }))
    }

    fn add_servers(&mut self, servers: &[Node]) -> Result<(), String> {
        for node in servers {
            let join = [self.invite(HUB[0], json!({ "Server": true }))?];
            let settings = json!({ "server": true, "retry_join": join, "wan": { "addresses": [HUB_NAME] } });
            self.start(self.new_host(*node, settings))?;
        }
        self.wait_for_voters(HUB[0], servers.len() + 1)
    }

    fn add_client(&mut self, node: Node, invitation: &Value) -> Result<(), String> {
        self.start(self.new_host(node, json!({ "retry_join": [invitation] })))?;
        self.expect_write_accepted(node)
    }

    /// Starts a datacenter with one server, which joins the hub with a site invitation or a WAN invitation.
    fn add_datacenter(&mut self, node: Node, invitation: &Value) -> Result<(), String> {
        self.start(self.new_host(node, json!({ "server": true, "bootstrap": true, "retry_join_wan": [invitation] })))?;
        self.expect_hub_reachable(node, "operator")
    }

    /// Starts [`THIEF`] on a copy of the disk of `victim`.
    fn start_thief_with_disk_of(&mut self, victim: Node) -> Result<(), String> {
        let mut settings = self.host(victim).config.clone();
        (settings["advertise_addr"], settings["advertise_addr_wan"]) = (json!(THIEF.ip()), json!(THIEF.ip()));
        let mut thief = self.new_host(THIEF, settings);
        thief.copy_disk(self.host(victim));
        self.start(thief)
    }

    /// Simulates the theft of the CA key. Call this while the hub has only one server.
    ///
    /// Starts the agent `THIEF` on a copy of that server's disk. The copy issues a certificate to [`FORGED_CLIENT`].
    /// Then both agents are powered off.
    fn steal_ca_key(&mut self) -> Result<(), String> {
        self.start_thief_with_disk_of(HUB[0])?;
        self.request(THIEF, "", "PUT kv/owner", "\"thief\"")?;
        let invitation = self.invite(THIEF, json!({}))?;
        self.add_client(FORGED_CLIENT, &invitation)?;
        self.cut_power(&[THIEF, FORGED_CLIENT]);
        self.host(FORGED_CLIENT).config["retry_join"] = json!([HUB[1].ip()]);
        Ok(())
    }

    fn host(&mut self, node: Node) -> &mut Host<Node> {
        self.hosts.iter_mut().find(|host| host.node == node).expect("every node has a host")
    }

    fn cut_power(&mut self, nodes: &[Node]) {
        self.hosts.iter_mut().filter(|host| nodes.contains(&host.node)).for_each(|host| host.cut_power(&self.ground));
    }

    fn boot(&mut self, nodes: &[Node]) {
        self.hosts.iter_mut().filter(|host| nodes.contains(&host.node)).for_each(|host| host.boot(&self.ground));
    }

    fn restart(&mut self, nodes: &[Node]) {
        self.cut_power(nodes);
        self.boot(nodes);
    }
}

/// Methods that check the expected outcomes.
impl World {
    /// Sends a request without retries, because retrying a rotation request would rotate the CA again.
    fn request_without_retry(&mut self, node: Node, request: &str) -> Result<Value, String> {
        let api = Api::new(&self.ground);
        let request = request.to_owned();
        self.complete(async move { Ok(api.send_ok(node, &request, "").await?.json()) })
    }

    /// Waits until the response to `request` satisfies `is_expected`.
    fn wait_for(
        &mut self,
        node: Node,
        request: &str,
        limit: Duration,
        is_expected: impl Fn(&Value) -> bool + Send + Sync + 'static,
    ) -> Result<(), String> {
        self.ground.trace.note(format_args!("waiting for {request} at {}", node.name));
        let api = Api::new(&self.ground);
        let request = request.to_owned();
        self.complete(async move {
            let attempt = || async {
                let found = api.send_ok(node, &request, "").await?.json();
                if is_expected(&found) { Ok(()) } else { Err(format!("{}: {request}: {found}", node.name)) }
            };
            retry("expectation", Instant::now() + limit, attempt).await
        })
    }

    /// Fails if `request` succeeds at any time within [`CA_PROPAGATION_TIMEOUT`].
    fn expect_request_to_keep_failing(&mut self, node: Node, request: &str) -> Result<(), String> {
        self.request(node, "", "GET agent/self", "")?;
        let end_us = self.ground.clock.deadline_us(CA_PROPAGATION_TIMEOUT);
        while self.ground.clock.elapsed_us() < end_us {
            if let Ok(found) = self.request_without_retry(node, request) {
                return Err(format!("rejection: {}: {request} returned {found}", node.name));
            }
            self.run_for(Duration::from_secs(1))?;
        }
        Ok(())
    }

    fn expect_write_accepted(&mut self, node: Node) -> Result<(), String> {
        self.wait_for(node, "PUT kv/probe", RECOVERY_TIMEOUT, |_| true)
    }

    fn expect_write_rejected(&mut self, node: Node) -> Result<(), String> {
        self.expect_request_to_keep_failing(node, "PUT kv/probe")
    }

    /// Waits until `node` reaches the expected hub. `node` is a site or a federated datacenter.
    ///
    /// The hub's KV key `owner` must have the given value: `"operator"` at the real hub, or `"thief"` at the fake hub.
    fn expect_hub_reachable(&mut self, node: Node, owner: &'static str) -> Result<(), String> {
        self.wait_for(node, "GET kv/owner?raw&consistent&dc=hub", RECOVERY_TIMEOUT, move |found| found == owner)
    }

    fn expect_hub_unreachable(&mut self, node: Node) -> Result<(), String> {
        self.expect_request_to_keep_failing(node, "GET kv/owner?raw&consistent&dc=hub")
    }

    fn wait_for_voters(&mut self, at: Node, count: usize) -> Result<(), String> {
        self.wait_for(at, "GET operator/raft/configuration", RECOVERY_TIMEOUT, move |found| {
            let servers = found["Servers"].as_array().map_or(&[][..], Vec::as_slice);
            servers.len() == count && servers.iter().all(|server| server["Voter"] == true)
        })
    }

    /// Waits until these nodes have a certificate from the current CA.
    fn expect_current_ca(&mut self, at: Node, nodes: &[Node]) -> Result<(), String> {
        let names: Vec<_> = nodes.iter().map(|node| json!(node.name)).collect();
        self.wait_for(at, "GET operator/ca", CA_PROPAGATION_TIMEOUT, move |found| {
            found["CAs"][0]["Nodes"].as_array().is_some_and(|moved| names.iter().all(|name| moved.contains(name)))
        })
    }

    /// Waits until `node` has disappeared from both the member list and the catalog of the server `at`.
    fn expect_removed_from_cluster(&mut self, at: Node, node: Node) -> Result<(), String> {
        for (request, field) in [("GET agent/members", "Name"), ("GET catalog/nodes", "Node")] {
            self.wait_for(at, request, CA_PROPAGATION_TIMEOUT, move |found| {
                found.as_array().is_some_and(|all| all.iter().all(|listed| listed[field] != node.name))
            })?;
        }
        Ok(())
    }
}

impl SimulationDriver for World {
    fn ground(&self) -> &SharedEnvironment {
        &self.ground
    }

    fn users(&self) -> &Runtime {
        &self.users
    }

    fn step(&mut self) -> Result<(), String> {
        let SharedEnvironment { clock, net, .. } = &self.ground;
        let is_idle = net.next_event_time_us().is_none_or(|due| due > clock.elapsed_us() + IDLE_STEP_MS * 1_000);
        driver::advance_simulation(
            &self.ground,
            &mut self.hosts,
            &self.users,
            if is_idle { IDLE_STEP_MS } else { STEP_MS },
        )
    }
}

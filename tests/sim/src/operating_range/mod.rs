//! Simulates a secured datacenter with default timing, whose links and disks are slow from the first boot.
//!
//! Other simulations check that agents recover once a fault has ended. Here the conditions never improve, and the work
//! must still complete. While the cluster has a leader, a request must succeed at its first attempt.

pub mod locks;
pub mod uneven;

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

use agent_raft::Consensus;
use agent_runtime::env::Random;
use bytes::Bytes;
use serde_json::{Value, json};
use tokio::runtime::Runtime;

use crate::agents::hosts::SharedEnvironment;
use crate::agents::slow_links::LinkConditions;
use crate::client::Response;
use crate::disk::FlushLatency;
use crate::environment::SimRandom;
use crate::federation::api::{Api, ROOT_TOKEN};
use crate::federation::driver::{self, STEP_MS, SimulationDriver};
use crate::federation::host::{Host, HostId};
use crate::world::Report;

/// The limit for work that moves little data, such as a join or an election.
const SHORT: Duration = Duration::from_secs(180);

/// The limit for a request, and for catching up. The largest value needs minutes on the worst uplink.
const LONG: Duration = Duration::from_secs(1_200);

const LARGEST_VALUE_BYTES: usize = 512 << 10;

const GOOD_LINK: LinkConditions = LinkConditions { round_trip_ms: 20, kbit_per_second: 10_000, lost: 0 };

const SERVERS: [Node; 3] = [Node(0), Node(1), Node(2)];
const CLIENT: Node = Node(3);

/// The conditions of a run.
#[derive(Clone, Copy, Debug)]
pub struct Plan {
    /// The link between each pair of servers.
    pub between_servers: LinkConditions,
    /// The link of the client agent.
    pub uplink: LinkConditions,
    /// The time of each flush.
    pub flush_ms: u64,
    /// Whether the agents have a memory limit. Only its budget for responses applies, because they share a process.
    pub has_memory_limit: bool,
}

impl Plan {
    const GOOD: Plan = Plan { between_servers: GOOD_LINK, uplink: GOOD_LINK, flush_ms: 1, has_memory_limit: false };

    /// All limits of the operating range at once.
    pub const WORST: Plan = Plan {
        between_servers: LinkConditions::WORST_BETWEEN_SERVERS,
        uplink: LinkConditions::WORST_UPLINK,
        flush_ms: 1_000,
        has_memory_limit: true,
    };

    /// Draws conditions from the whole range. Every fourth seed has the worst.
    pub fn from_seed(seed: u64) -> Plan {
        let random = SimRandom::new(seed);
        let worst = Plan::WORST;
        if seed.is_multiple_of(4) {
            return worst;
        }
        Plan {
            between_servers: worst.between_servers.draw_up_to(&random),
            uplink: worst.uplink.draw_up_to(&random),
            flush_ms: random.below(2 * worst.flush_ms).min(worst.flush_ms),
            has_memory_limit: seed.is_multiple_of(2),
        }
    }
}

/// Runs joins, a lock, the largest value, a failover, a snapshot transfer and a restore. Call outside a runtime.
pub fn run(seed: u64, plan: Plan) -> Report {
    World::simulate(seed, plan, |world| {
        let session = world.take_lock()?;
        world.write(CLIENT, "large", LARGEST_VALUE_BYTES)?;
        world.verify_values(CLIENT)?;
        world.replace_leader()?;
        world.verify_lock(&session)?;
        world.restore()?;
        SERVERS.into_iter().try_for_each(|server| world.verify_values(server))
    })
}

/// Transfers the leadership several times, and then cuts off the leader for longer than any timer. Call outside a runtime.
pub fn run_leadership_changes(seed: u64, plan: Plan) -> Report {
    World::simulate(seed, plan, |world| {
        (0..4).try_for_each(|_| world.transfer_leadership())?;
        let former = world.leader()?;
        world.write(former, "before", 1)?;
        world
            .ground
            .net
            .set_partitions(&SERVERS.map(Node::ip), |from, to| (from == former.ip()) != (to == former.ip()));
        world.run_for(SHORT)?;
        world.write(Node((former.0 + 1) % 3), "during", 1)?;
        world.expect_text(former, "GET kv/during", "No cluster leader")?;
        world.ground.net.heal();
        world.wait_for("recovery", former, "GET kv/during")?;
        world.verify_values(former)
    })
}

/// Renews a session at a client agent and at a follower, while the largest value fills their links. Each renewal must be
/// in time for `lictor lock`. Call outside a runtime.
pub fn run_renewals_beside_bulk_data(seed: u64) -> Report {
    let uplink = LinkConditions { round_trip_ms: 300, kbit_per_second: 64, lost: 0 };
    let between_servers = LinkConditions { kbit_per_second: 1_000, ..uplink };
    World::simulate(seed, Plan { between_servers, uplink, flush_ms: 1, has_memory_limit: seed % 2 == 1 }, |world| {
        let renewal = format!("PUT session/renew/{}", world.take_lock()?);
        let follower = Node((world.leader()?.0 + 1) % 3);
        for (request, bytes) in [("PUT kv/large", LARGEST_VALUE_BYTES), ("GET kv/large?raw", 0)] {
            let api = Api::new(&world.ground).with_timeout(LONG);
            let bulk = world.users.spawn(async move { api.send_ok(CLIENT, request, vec![7; bytes]).await });
            for node in [CLIENT, follower].into_iter().cycle().take_while(|_| !bulk.is_finished()) {
                let api = Api::new(&world.ground).with_timeout(Duration::from_secs(5));
                let renewal = renewal.clone();
                world.complete(async move { api.send_ok(node, &renewal, "").await })?;
            }
            world.complete(async { bulk.await.expect("users do not panic") })?;
        }
        Ok(())
    })
}

/// Delays each new connection of a client agent as much as two lost packets do on the worst uplink. The first renewal
/// needs a new connection, and must succeed. Call outside a runtime.
pub fn run_late_connections(seed: u64) -> Report {
    World::simulate(seed, Plan::GOOD, |world| {
        world.run_for(Duration::from_secs(30))?;
        let session = world.call(SERVERS[0], "PUT session/create", r#"{"NodeChecks": []}"#)?.json();
        let late = LinkConditions { round_trip_ms: 5_000, ..GOOD_LINK };
        world.ground.net.set_link(&[CLIENT.ip()], &SERVERS.map(Node::ip), late);
        world.call(CLIENT, &format!("PUT session/renew/{}", session["ID"].as_str().unwrap_or_default()), "").map(drop)
    })
}

/// Cuts each server's power in the middle of a client agent's blocking query. A query that moves to another server must
/// not start its wait time again. Call outside a runtime.
pub fn run_interrupted_blocking_queries(seed: u64) -> Report {
    World::simulate(seed, Plan::GOOD, |world| {
        let wait = Duration::from_secs(96);
        world.write(CLIENT, "quiet", 1)?;
        let index = world.call(CLIENT, "GET kv/quiet", "")?.index.unwrap_or_default();
        for server in 0..SERVERS.len() {
            let api = Api::new(&world.ground).with_timeout(wait + wait / 8);
            let query = format!("GET kv/quiet?index={index}&wait={}s", wait.as_secs());
            let reader = world.users.spawn(async move { api.send_ok(CLIENT, &query, "").await });
            world.run_for(wait / 2)?;
            world.hosts[server].cut_power(&world.ground);
            world.complete(async { reader.await.expect("users do not panic") })?;
            world.hosts[server].boot(&world.ground);
        }
        Ok(())
    })
}

/// Sends more large reads over a slow uplink than the agents have memory for. A slow link must not count as a stalled
/// reader, and an outage must release the memory of its responses. Call outside a runtime.
pub fn run_readers_beyond_the_memory(seed: u64) -> Report {
    let uplink = LinkConditions { round_trip_ms: 600, kbit_per_second: 256, lost: 0 };
    World::simulate(seed, Plan { uplink, ..Plan::WORST }, |world| {
        let leader = world.leader()?;
        ["list/a", "list/b", "list/c"].into_iter().try_for_each(|key| world.write(leader, key, 280_000))?;
        let session = world.take_lock()?;
        let expected = world.call(leader, "GET kv/list/?recurse", "")?.body;
        let start_reader = |world: &World| {
            let api = Api::new(&world.ground).with_timeout(LONG);
            world.users.spawn(async move { api.send(CLIENT, "GET kv/list/?recurse", "").await })
        };
        let mut readers = Vec::from_iter((0..8).map(|_| start_reader(world)));
        for _ in 0..12 {
            world.run_for(Duration::from_secs(3))?;
            world.call(CLIENT, &format!("PUT session/renew/{session}"), "")?;
            readers.push(start_reader(world));
        }
        let mut outcomes = BTreeSet::new();
        for reader in readers {
            let response = world.complete(async { reader.await.expect("users do not panic") })?;
            outcomes.insert((response.status, response.body == expected));
        }
        if outcomes != BTreeSet::from([(200, true), (503, false)]) {
            return Err(format!("readers: expected complete lists and refusals, but got {outcomes:?}"));
        }
        world.verify_lock(&session)?;

        (0..8).for_each(|_| drop(start_reader(world)));
        world.run_for(Duration::from_secs(10))?;
        let all = [0, 1, 2, 3].map(|number| Node(number).ip());
        world.ground.net.set_partitions(&all, |from, to| (from == CLIENT.ip()) != (to == CLIENT.ip()));
        world.run_for(SHORT)?;
        SERVERS.into_iter().try_for_each(|server| world.call(server, "GET kv/list/?recurse", "").map(drop))?;
        world.ground.net.heal();
        world.wait_for("recovery", CLIENT, "GET kv/list/?recurse").map(drop)
    })
}

/// Narrows the servers' links to far below the range. The stuck write must be reported, and must finish once the links
/// have recovered. Call outside a runtime.
pub fn run_beyond_the_range(seed: u64) -> Report {
    World::simulate(seed, Plan::GOOD, |world| {
        let leader = world.leader()?;
        let api = Api::new(&world.ground).with_timeout(LONG);
        world.link_servers(LinkConditions { kbit_per_second: 64, lost: 50, ..GOOD_LINK });
        let write =
            world.users.spawn(async move { api.send_ok(leader, "PUT kv/stuck", vec![7; LARGEST_VALUE_BYTES]).await });
        world.run_for(Duration::from_secs(30))?;
        world.expect_text(leader, "GET operator/autopilot/health", r#""Healthy":false,"FailureTolerance":0"#)?;
        world.expect_text(leader, "GET operator/autopilot/health", r#""Cause":"replication of 524"#)?;
        world.expect_text(CLIENT, "GET agent/doctor", "holds up all writes: replication of 524")?;
        world.link_servers(GOOD_LINK);
        world.complete(async { write.await.expect("users do not panic") })?;
        world.wait_for("health", leader, "GET operator/autopilot/health").map(drop)
    })
}

/// Writes values that hold up the heartbeats for seconds, on equally narrow links. Only the leader's links are full, but
/// it must not count as sick. Call outside a runtime.
pub fn run_narrow_links(seed: u64) -> Report {
    World::simulate(seed, Plan::GOOD, |world| {
        let leader = world.leader()?;
        world.link_servers(LinkConditions { kbit_per_second: 16, ..GOOD_LINK });
        world.run_for(Duration::from_secs(10))?;
        [15 << 10, 17 << 10, 64 << 10].into_iter().try_for_each(|bytes| world.write(leader, "large", bytes))?;
        if world.leader()? == leader { Ok(()) } else { Err("election: the leader was replaced".to_owned()) }
    })
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Node(u8);

impl HostId for Node {
    fn name(self) -> String {
        format!("n{}", self.0)
    }

    fn ip(self) -> IpAddr {
        [10, 1, 0, 1 + self.0].into()
    }
}

struct World {
    ground: SharedEnvironment,
    random: SimRandom,
    hosts: Vec<Host<Node>>,
    users: Runtime,
    /// The acknowledged writes.
    values: Vec<(&'static str, Bytes)>,
}

impl World {
    fn simulate(seed: u64, plan: Plan, story: impl FnOnce(&mut World) -> Result<(), String>) -> Report {
        let (ground, random, users) = driver::create_environment(seed);
        ground.trace.note(format_args!("{plan:?}"));
        let mut world = World { ground, random, hosts: Vec::new(), users, values: Vec::new() };
        let broken = world.set_up(plan).and_then(|()| story(&mut world)).err().into_iter().collect();
        world.hosts.iter_mut().for_each(|host| host.cut_power(&world.ground));
        Report { digest: world.ground.trace.digest(), broken, tail: world.ground.trace.tail() }
    }

    fn set_up(&mut self, plan: Plan) -> Result<(), String> {
        self.link_servers(plan.between_servers);
        self.ground.net.set_link(&[CLIENT.ip()], &SERVERS.map(Node::ip), plan.uplink);
        for node in SERVERS.into_iter().chain([CLIENT]) {
            let mut config = configuration(node);
            if plan.has_memory_limit {
                config["limits"] = json!({ "memory": "16MiB" });
            }
            if node == SERVERS[0] {
                config["acl"]["tokens"]["initial_management"] = json!(ROOT_TOKEN);
            } else {
                let kind = json!({ "Server": node != CLIENT }).to_string();
                config["retry_join"] =
                    json!([self.call(SERVERS[0], "PUT operator/invitation", kind)?.json()["Invitation"]]);
            }
            let mut host = Host::with_config(node, config, self.random.u64(), &self.ground);
            host.disks.set_flush_latency(FlushLatency {
                flush_us_min: plan.flush_ms * 1_000,
                flush_us_max: plan.flush_ms * 1_000,
            });
            host.boot(&self.ground);
            self.hosts.push(host);
            self.wait_for("join", node, "GET acl/token/self")?;
        }
        let voters = |raft: Consensus| raft.servers().iter().filter(|server| server.voter).count();
        self.run_until("promotion", SHORT, |world| {
            SERVERS.iter().all(|node| world.holds(*node, |raft| voters(raft) == 3))
        })
    }

    fn link_servers(&self, conditions: LinkConditions) {
        for (left, right) in [(0, 1), (0, 2), (1, 2)] {
            self.ground.net.set_link(&[Node(left).ip()], &[Node(right).ip()], conditions);
        }
    }

    /// Takes a lock with a session that ends if gossip ever takes the client agent for failed.
    fn take_lock(&mut self) -> Result<String, String> {
        self.run_for(Duration::from_secs(30))?;
        let session = self.call(CLIENT, "PUT session/create", "")?.json()["ID"].as_str().unwrap_or_default().to_owned();
        self.expect_text(CLIENT, &format!("PUT kv/lock?acquire={session}"), "true")?;
        self.call(CLIENT, &format!("PUT session/renew/{session}"), "").map(|_| session)
    }

    fn verify_lock(&mut self, session: &str) -> Result<(), String> {
        let leader = self.leader()?;
        let rival = self.call(leader, "PUT session/create", "")?.json()["ID"].as_str().unwrap_or_default().to_owned();
        self.expect_text(leader, &format!("PUT kv/lock?acquire={rival}"), "false")?;
        self.expect_text(CLIENT, "GET kv/lock?consistent", session)
    }

    /// Cuts the leader's power. When it returns, it lacks entries, which half of the runs have compacted.
    fn replace_leader(&mut self) -> Result<(), String> {
        let former = self.leader()?;
        self.hosts[usize::from(former.0)].cut_power(&self.ground);
        let leader = self.leader()?;
        let follower = SERVERS.into_iter().find(|node| ![former, leader].contains(node)).expect("there are three");
        self.write(follower, "after-failover", LARGEST_VALUE_BYTES)?;
        let process = self.hosts[usize::from(leader.0)].life.as_ref().expect("the leader runs");
        let raft = process.consensus().expect("the leader is a server");
        let index = raft.stats().applied_index;
        if self.random.chance_per_mille(500) {
            process.spawn(async move { raft.compact().await });
        }
        self.write(leader, "small", 1)?;
        self.run_for(Duration::from_secs(10))?;
        self.hosts[usize::from(former.0)].boot(&self.ground);
        self.run_until("contact", SHORT, |world| world.holds(former, |raft| raft.has_leader()))?;
        self.write(former, "while-catching-up", 1)?;
        self.call(former, "GET kv/while-catching-up", "")?;
        self.run_until("catch-up", LONG, |world| world.holds(former, |raft| raft.stats().applied_index > index))?;
        self.wait_for("health", former, "GET operator/autopilot/health").map(drop)
    }

    /// Asks any server for a transfer. The new leader must keep its term.
    fn transfer_leadership(&mut self) -> Result<(), String> {
        self.run_for(Duration::from_secs(15))?;
        let former = self.leader()?;
        let asked = Node(self.random.below(3) as u8);
        self.call(asked, "POST operator/raft/transfer-leader", "")?;
        self.call(asked, "PUT kv/after-transfer", "")?;
        let leader = self.leader()?;
        for _ in 0..20 {
            if leader == former || !self.holds(leader, |raft| raft.leadership().is_self) {
                return Err(format!("transfer: {leader:?} did not keep the leadership that {former:?} gave up"));
            }
            self.run_for(Duration::from_secs(1))?;
        }
        Ok(())
    }

    fn restore(&mut self) -> Result<(), String> {
        let follower = Node((self.leader()?.0 + 1) % 3);
        let archive = self.call(follower, "GET snapshot", "")?.body;
        self.call(follower, "DELETE kv/large", "")?;
        self.call(follower, "PUT snapshot", archive).map(drop)
    }

    fn write(&mut self, node: Node, key: &'static str, bytes: usize) -> Result<(), String> {
        let value: Bytes = std::iter::repeat_with(|| self.random.u64().to_le_bytes()).flatten().take(bytes).collect();
        self.call(node, &format!("PUT kv/{key}"), value.clone())?;
        self.values.push((key, value));
        Ok(())
    }

    fn verify_values(&mut self, node: Node) -> Result<(), String> {
        for (key, value) in self.values.clone() {
            if self.call(node, &format!("GET kv/{key}?raw"), "")?.body != value {
                return Err(format!("durability: {node:?} has another value for {key}"));
            }
        }
        Ok(())
    }

    /// Sends a request once.
    fn call(&mut self, node: Node, request: &str, body: impl Into<Bytes>) -> Result<Response, String> {
        self.ground.trace.note(format_args!("{node:?}: {request}"));
        let (api, request, body): (_, _, Bytes) =
            (Api::new(&self.ground).with_timeout(LONG), request.to_owned(), body.into());
        self.complete(async move { api.send_ok(node, &request, body).await })
    }

    fn expect_text(&mut self, node: Node, request: &str, text: &str) -> Result<(), String> {
        let api = Api::new(&self.ground).with_timeout(LONG);
        let sent = request.to_owned();
        let response = self.complete(async move { api.send(node, &sent, "").await })?;
        let body = String::from_utf8_lossy(&response.body);
        if body.contains(text) { Ok(()) } else { Err(format!("{node:?}: {request}: expected {text} in {body}")) }
    }

    /// Repeats a request until it succeeds.
    fn wait_for(&mut self, check: &str, node: Node, request: &str) -> Result<Response, String> {
        let deadline = self.ground.clock.deadline_us(SHORT);
        loop {
            match self.call(node, request, "") {
                Err(_) if self.ground.clock.elapsed_us() < deadline => self.run_for(Duration::from_secs(5))?,
                result => return result.map_err(|error| format!("{check}: {error}")),
            }
        }
    }

    fn run_until(&mut self, check: &str, limit: Duration, holds: impl Fn(&World) -> bool) -> Result<(), String> {
        let deadline = self.ground.clock.deadline_us(limit);
        while !holds(self) {
            if self.ground.clock.elapsed_us() > deadline {
                return Err(format!("{check}: not complete after {limit:?}"));
            }
            self.run_for(Duration::from_millis(200))?;
        }
        self.ground.trace.note(format_args!("{check} is complete"));
        Ok(())
    }

    fn leader(&mut self) -> Result<Node, String> {
        let find =
            |world: &World| SERVERS.into_iter().find(|node| world.holds(*node, |raft| raft.leader_term().is_some()));
        self.run_until("election", Duration::from_secs(60), |world| find(world).is_some())?;
        Ok(find(self).expect("the leader was just found"))
    }

    fn holds(&self, node: Node, condition: impl FnOnce(Consensus) -> bool) -> bool {
        self.hosts[usize::from(node.0)].life.as_ref().and_then(|life| life.inspect_consensus(condition)) == Some(true)
    }
}

fn configuration(node: Node) -> Value {
    json!({
        "node_name": node.name(),
        "server": node != CLIENT,
        "bootstrap": node == SERVERS[0],
        "advertise_addr": node.ip(),
        "client_addr": "0.0.0.0",
        "ports": { "dns": -1 },
        "encrypt": "pUqJrVyVRj5jsiYEkM/tFQYfWyJIv4s3XkvDwy7Cu5s=",
        "verify_incoming": true,
        "verify_outgoing": true,
        "acl": { "enabled": true, "default_policy": "deny", "tokens": { "agent": ROOT_TOKEN } },
    })
}

impl SimulationDriver for World {
    fn ground(&self) -> &SharedEnvironment {
        &self.ground
    }

    fn users(&self) -> &Runtime {
        &self.users
    }

    fn step(&mut self) -> Result<(), String> {
        driver::advance_simulation(&self.ground, &mut self.hosts, &self.users, 2 * STEP_MS)
    }
}

//! Counts the round trips and flushes for which requests wait in a cluster with ACLs.

use std::time::Duration;

use serde_json::json;

use super::model::Node;
use super::{Fleet, Plan, simulate};
use crate::agents::slow_links::LinkConditions;
use crate::disk::FlushLatency;
use crate::federation::api::ROOT_TOKEN;
use crate::federation::driver::{STEP_MS, SimulationDriver};
use crate::federation::host::HostId;
use crate::world::Report;

/// The time of one round trip or one flush. It is shorter than the interval of heartbeats, and much longer than the
/// simulator's steps, which delay every message.
const DELAY_MS: u64 = 200;

const LINK: LinkConditions = LinkConditions { round_trip_ms: DELAY_MS, kbit_per_second: 100_000, lost: 0 };

/// The pause before each attempt. The short ones make a series of writes, and the others shift it against heartbeats.
const PAUSES_MS: [u64; 6] = [130, 130, 130, 330, 530, 730];

/// Client agents prefer different servers, so several make sure that one prefers a follower.
const CLIENT_AGENTS: u8 = 3;

/// The part of the system that is slow in a run.
#[derive(Clone, Copy, Debug)]
pub enum Delay {
    /// The links within the datacenter.
    Lan,
    /// The disks of its servers.
    Flush,
    /// The link to the other datacenter.
    Wan,
}

/// A request, its body, its LAN round trips at the leader, a follower and a client agent, and its flushes. In the
/// request, `@` stands for a session. In the body, it stands for a unique text.
type Expectation = (&'static str, &'static str, [u64; 3], u64);

/// This request counts as complete once the leader's catalog has the change.
const ANTI_ENTROPY: &str = "PUT agent/service/register";

const LOCAL_REQUESTS: [Expectation; 8] = [
    ("PUT kv/plain", "@", [1, 2, 2], 1),
    ("PUT kv/lock?acquire=@", "@", [1, 2, 2], 1),
    ("PUT session/renew/@", "", [1, 2, 2], 0),
    ("GET kv/plain", "", [0, 1, 1], 0),
    ("GET kv/plain?consistent", "", [1, 2, 2], 0),
    ("DELETE kv/plain", "", [1, 2, 2], 1),
    // A follower catches up before it authorizes these writes.
    ("PUT session/create", "", [1, 3, 2], 1),
    (ANTI_ENTROPY, r#"{"Name": "web", "Tags": ["@"]}"#, [1, 3, 2], 1),
];

/// Each takes one round trip on the WAN, at every agent.
const REMOTE_REQUESTS: [&str; 3] =
    ["PUT kv/plain?dc=shop-0", "GET kv/plain?dc=shop-0", "GET kv/plain?dc=shop-0&consistent"];

/// Runs the requests, and compares their times with the expected number of delays. Call outside a runtime.
pub fn run(delay: Delay) -> Report {
    simulate(0, Plan { hub_is_cluster: true, hub_has_acls: true, ..Plan::default() }, |fleet| {
        if let Delay::Wan = delay { fleet.install_hub_and_sites() } else { fleet.install_hub() }?;
        let session = fleet.send_management_request("PUT session/create", r#"{"TTL": "1h"}"#)?.json();
        let mut agents = fleet.hub_servers();
        let servers = agents.len();
        agents.extend(fleet.add_client_agents_to_hub(CLIENT_AGENTS)?);
        fleet.slow_down(delay, &agents, servers);
        fleet.run_for(Duration::from_secs(30))?;
        agents[..servers].copy_from_slice(&fleet.hub_servers_from_leader());
        let requests = match delay {
            Delay::Lan => LOCAL_REQUESTS.map(|(request, body, round_trips, _)| (request, body, round_trips)).to_vec(),
            Delay::Flush => LOCAL_REQUESTS.map(|(request, body, _, flushes)| (request, body, [flushes; 3])).to_vec(),
            Delay::Wan => REMOTE_REQUESTS.map(|request| (request, "", [1; 3])).to_vec(),
        };
        let mut wrong = Vec::new();
        for (request, body, expected) in requests {
            let request = request.replace('@', session["ID"].as_str().unwrap_or_default());
            for (place, agent) in agents.iter().enumerate() {
                let expected = expected[usize::from(place > 0) + usize::from(place >= servers)];
                let fastest_ms = fleet.fastest_ms((*agent, agents[0]), &request, body)?;
                if fastest_ms / DELAY_MS != expected {
                    wrong.push(format!("waits: {request} at {agent:?} takes {fastest_ms} ms, not {expected} delays"));
                }
            }
        }
        if wrong.is_empty() { Ok(()) } else { Err(wrong.join("\n")) }
    })
}

impl Fleet {
    /// Returns the hub's servers, with the leader first.
    pub(super) fn hub_servers_from_leader(&mut self) -> Vec<Node> {
        let mut servers = self.hub_servers();
        servers
            .sort_by_key(|node| self.host(*node).life.as_ref()?.inspect_consensus(|raft| raft.leader_term().is_none()));
        servers
    }

    pub(super) fn add_client_agents_to_hub(&mut self, count: u8) -> Result<Vec<Node>, String> {
        (0..count).map(|number| self.add_client_agent_to_hub(10 + number)).collect()
    }

    fn add_client_agent_to_hub(&mut self, number: u8) -> Result<Node, String> {
        let invitation = self.send_management_request("PUT operator/invitation", "{}")?.json()["Invitation"].take();
        let node = Node::Hub { subnet: 0, number };
        let mut host = self.new_host(node);
        host.config["server"] = json!(false);
        host.config["retry_join"] = json!([invitation]);
        self.start(host).map(|()| node)
    }

    /// `agents` are the hub's, and start with its `servers`.
    fn slow_down(&mut self, delay: Delay, agents: &[Node], servers: usize) {
        self.step_ms_max = STEP_MS;
        let ips = |nodes: &[Node]| -> Vec<_> { nodes.iter().map(|node| node.ip()).collect() };
        let net = &self.ground.net;
        let hub = ips(agents);
        let flush = FlushLatency { flush_us_min: DELAY_MS * 1000, flush_us_max: DELAY_MS * 1000 + 1 };
        match delay {
            Delay::Lan => (1..hub.len()).for_each(|place| net.set_link(&hub[..place], &[hub[place]], LINK)),
            Delay::Flush => agents[..servers].iter().for_each(|node| self.host(*node).disks.set_flush_latency(flush)),
            Delay::Wan => net.set_link(&hub, &ips(&self.nodes(|node| node.site().is_some())), LINK),
        }
    }

    /// A request that needs a quorum's confirmation also waits for a heartbeat that happens to be in flight, and a
    /// client agent's first write may go through a follower.
    fn fastest_ms(&mut self, (agent, leader): (Node, Node), request: &str, body: &str) -> Result<u64, String> {
        let mut times = [0; PAUSES_MS.len()];
        for (time, pause_ms) in times.iter_mut().zip(PAUSES_MS) {
            self.run_for(Duration::from_millis(pause_ms))?;
            let start_us = self.ground.clock.elapsed_us();
            let tag = format!("at-{start_us}");
            self.request(agent, ROOT_TOKEN, request, body.replace('@', &tag))?;
            let listing = format!("GET catalog/service/web?stale&tag={tag}");
            while request == ANTI_ENTROPY && self.request(leader, ROOT_TOKEN, &listing, "")?.json()[0].is_null() {
                if self.ground.clock.elapsed_us() - start_us > 100 * DELAY_MS * 1000 {
                    return Err(format!("waits: the registration at {agent:?} does not reach the catalog"));
                }
            }
            *time = (self.ground.clock.elapsed_us() - start_us) / 1000;
        }
        Ok(times.into_iter().fold(u64::MAX, u64::min))
    }
}

//! All nodes of a site lose power, and return in any order, with or without a quorum and an uplink.
//!
//! The site has three servers and two client agents. Three nodes run a service: one server and both client agents. Each
//! service calls all three services through the mesh. Just before each power cut, an intention denies one of these
//! calls.

use std::convert::Infallible;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use agent_core::split_mix::shuffle;
use agent_runtime::env::{ListenAddress, Network, Random};
use bytes::Bytes;
use http_body_util::Empty;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use serde_json::{Value, json};
use tokio::runtime::Runtime;

use crate::agents::clients::request_with_timeout;
use crate::agents::hosts::SharedEnvironment;
use crate::agents::shared_client_state::CLIENT_IP;
use crate::agents::sockets::HostNetwork;
use crate::client::Client;
use crate::environment::SimRandom;
use crate::federation::api::ROOT_TOKEN;
use crate::federation::driver::{self, STEP_MS, SimulationDriver};
use crate::federation::host::{Host, HostId};
use crate::trace::Trace;
use crate::world::Report;

/// The time limit for the mesh to work after a start. Once both nodes have run for this long, an allowed request
/// between them must succeed.
const START_TIME_LIMIT: Duration = Duration::from_secs(5);

/// The time limit for a change to reach the proxies while all nodes run.
const CONVERGENCE_TIME_LIMIT: Duration = Duration::from_secs(60);

const MESH_CALL_TIME_LIMIT: Duration = Duration::from_secs(1);
const MESH_CALL_INTERVAL: Duration = Duration::from_millis(250);
const SERVICE_PORT: u16 = 9000;

const SERVERS: [Node; 3] = [Node::Server(0), Node::Server(1), Node::Server(2)];
const CLIENTS: [Node; 2] = [Node::Client(0), Node::Client(1)];

/// The nodes that run a service. Each service has the name of its node.
const NODES_WITH_SERVICES: [Node; 3] = [SERVERS[1], CLIENTS[0], CLIENTS[1]];

/// An injected bug.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum InjectedBug {
    /// The last change before a power cut is acknowledged, but does not reach the disk.
    UnsyncedFiles,
    /// Saved data does not survive a power cut.
    LostFiles,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Node {
    Hub,
    Server(u8),
    Client(u8),
}

impl HostId for Node {
    fn name(self) -> String {
        match self {
            Node::Hub => "hub".to_owned(),
            Node::Server(number) => format!("server-{number}"),
            Node::Client(number) => format!("client-{number}"),
        }
    }

    fn ip(self) -> IpAddr {
        IpAddr::from(match self {
            Node::Hub => [10, 1, 0, 1],
            Node::Server(number) => [10, 2, 0, 1 + number],
            Node::Client(number) => [10, 2, 0, 11 + number],
        })
    }
}

impl Node {
    /// Returns the upstream port for this node's service. Each caller's proxy listens on this port, and forwards to
    /// that service.
    fn upstream_port(self) -> u16 {
        9190 + NODES_WITH_SERVICES.iter().take_while(|node| **node != self).count() as u16
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct MeshCall {
    from: Node,
    to: Node,
}

fn all_mesh_calls() -> Vec<MeshCall> {
    NODES_WITH_SERVICES.iter().flat_map(|&from| NODES_WITH_SERVICES.map(|to| MeshCall { from, to })).collect()
}

struct Site {
    ground: SharedEnvironment,
    random: SimRandom,
    users: Runtime,
    hosts: Vec<Host<Node>>,
    /// The running nodes, with the time of their start in microseconds.
    running: Vec<(Node, u64)>,
    denied: Option<MeshCall>,
    has_acls: bool,
    bug: Option<InjectedBug>,
}

/// Runs one seed with two power cuts. After one of the cuts, a quorum of servers comes back; after the other cut, too
/// few servers come back for a quorum. Call outside a runtime.
pub fn run(seed: u64, bug: Option<InjectedBug>) -> Report {
    let (ground, random, users) = driver::create_environment(seed);
    let (hosts, running) = Default::default();
    let mut site = Site { ground, random, users, hosts, running, denied: None, has_acls: seed.is_multiple_of(2), bug };
    let verdict = site.install().and_then(|()| {
        site.simulate_power_cut(false, seed % 4 < 2)?;
        site.simulate_power_cut(true, seed % 4 >= 2)
    });
    site.hosts.iter_mut().for_each(|host| host.cut_power(&site.ground));
    Report {
        digest: site.ground.trace.digest(),
        broken: verdict.err().into_iter().collect(),
        tail: site.ground.trace.tail(),
    }
}

impl Site {
    fn install(&mut self) -> Result<(), String> {
        self.add_host(Node::Hub, &json!({}))?;
        let hub = self.invite(Node::Hub, &json!({"Site": true, "Uses": 1, "Names": "shop"}))?;
        self.add_host(SERVERS[0], &json!({"retry_join_wan": [hub]}))?;
        let defaults = json!({"Kind": "proxy-defaults", "Name": "global", "Config": {"protocol": "http"}});
        self.request(SERVERS[0], ROOT_TOKEN, "PUT config", defaults.to_string())?;
        for node in SERVERS.into_iter().skip(1).chain(CLIENTS) {
            let is_server = SERVERS.contains(&node);
            let mut joins = json!({"retry_join": [self.invite(SERVERS[0], &json!({"Server": is_server}))?]});
            if is_server {
                joins["retry_join_wan"] = json!([hub]);
            }
            self.add_host(node, &joins)?;
        }
        self.request(Node::Hub, ROOT_TOKEN, "GET catalog/nodes?dc=shop", "")?;
        self.wait_for_voters()?;
        NODES_WITH_SERVICES.into_iter().try_for_each(|node| self.write_intentions(node))?;
        self.wait_for_expected_statuses(&all_mesh_calls())
    }

    fn invite(&mut self, node: Node, invitation: &Value) -> Result<Value, String> {
        Ok(self.request(node, ROOT_TOKEN, "PUT operator/invitation", invitation.to_string())?.json()["Invitation"]
            .take())
    }

    fn add_host(&mut self, node: Node, joins: &Value) -> Result<(), String> {
        let mut config = configuration(node, self.has_acls);
        joins.as_object().into_iter().flatten().for_each(|(key, value)| config[key] = value.clone());
        self.hosts.push(Host::with_config(node, config, self.random.u64(), &self.ground));
        self.boot(node);
        self.request(node, "", "GET status/leader", "").map(drop)
    }

    fn wait_for_voters(&mut self) -> Result<(), String> {
        let deadline_us = self.ground.clock.deadline_us(CONVERGENCE_TIME_LIMIT);
        while self.ground.clock.elapsed_us() < deadline_us {
            let raft = self.request(SERVERS[0], ROOT_TOKEN, "GET operator/raft/configuration", "")?.json();
            let voters = raft["Servers"].as_array().into_iter().flatten().filter(|server| server["Voter"] == true);
            if voters.count() == SERVERS.len() {
                return Ok(());
            }
            self.run_for(Duration::from_secs(1))?;
        }
        Err("convergence: not all servers have become voters".to_owned())
    }

    fn simulate_power_cut(&mut self, has_quorum: bool, has_uplink: bool) -> Result<(), String> {
        self.ground.trace.note(format_args!("power cut, then quorum: {has_quorum}, uplink: {has_uplink}"));
        let denied = self.set_random_deny_intention()?;
        self.cut_power_of_site(denied.to)?;
        let addresses: Vec<_> = self.hosts.iter().map(|host| host.node.ip()).collect();
        self.ground.net.set_partitions(&addresses, |from, to| !has_uplink && [from, to].contains(&Node::Hub.ip()));

        let servers = if has_quorum { 2 + self.random.below(2) } else { self.random.below(2) };
        let returning = [SERVERS[1], SERVERS[2], SERVERS[0]].into_iter().take(servers as usize).chain(CLIENTS);
        for node in self.shuffled(returning) {
            self.boot(node);
            self.check_mesh_calls_for(Duration::from_millis(self.random.below(8_000)))?;
        }
        self.check_mesh_calls_for(3 * START_TIME_LIMIT)?;

        self.ground.net.heal();
        SERVERS.into_iter().for_each(|node| self.boot(node));
        self.check_mesh_calls_for(3 * START_TIME_LIMIT)
    }

    /// Adds an intention that denies a random call between two services. The previous denial, if any, is removed first.
    /// Returns the newly denied call as soon as a proxy has rejected it.
    fn set_random_deny_intention(&mut self) -> Result<MeshCall, String> {
        if let Some(call) = self.denied.take() {
            self.write_intentions(call.to)?;
            self.wait_for_expected_statuses(&all_mesh_calls())?;
        }
        let call = self.shuffled(all_mesh_calls())[0];
        if self.bug == Some(InjectedBug::UnsyncedFiles) {
            self.hosts.iter().for_each(|host| host.disks.discard_writes_to_cache_files());
        }
        self.denied = Some(call);
        self.write_intentions(call.to)?;
        self.wait_for_expected_statuses(&[call]).map(|()| call)
    }

    /// Switches off `first` immediately, and then the other nodes. Some nodes may keep running long enough to notice
    /// that others have failed.
    fn cut_power_of_site(&mut self, first: Node) -> Result<(), String> {
        let delay_ms_max = if self.random.below(4) == 0 { 100 } else { 12_000 };
        for node in [vec![first], self.shuffled(SERVERS.into_iter().chain(CLIENTS))].concat() {
            let host = self.hosts.iter_mut().find(|host| host.node == node).expect("every node has a host");
            host.cut_power(&self.ground);
            if self.bug == Some(InjectedBug::LostFiles) {
                host.disks.erase_files();
            }
            self.running.retain(|(other, _)| *other != node);
            self.run_for(Duration::from_millis(self.random.below(delay_ms_max)))?;
        }
        Ok(())
    }

    fn shuffled<T>(&self, items: impl IntoIterator<Item = T>) -> Vec<T> {
        let mut items: Vec<T> = items.into_iter().collect();
        shuffle(&mut items, self.random.u64());
        items
    }

    /// Starts the agent and the service of a node, unless they are running.
    fn boot(&mut self, node: Node) {
        let Some(host) = self.hosts.iter_mut().find(|host| host.node == node && host.life.is_none()) else { return };
        host.boot(&self.ground);
        let network = HostNetwork { net: self.ground.net.clone(), host: node.ip().into() };
        host.life.as_ref().expect("the host has booted").spawn(run_service(network));
        self.running.push((node, self.ground.clock.elapsed_us()));
    }

    fn write_intentions(&mut self, to: Node) -> Result<(), String> {
        let source = |from: Node| json!({"Name": from.name(), "Action": if self.denied == Some(MeshCall { from, to }) { "deny" } else { "allow" }});
        let entry =
            json!({"Kind": "service-intentions", "Name": to.name(), "Sources": NODES_WITH_SERVICES.map(source)});
        self.request(SERVERS[0], ROOT_TOKEN, "PUT config", entry.to_string()).map(drop)
    }

    fn expected_status(&self, call: MeshCall) -> u16 {
        if self.denied == Some(call) { 403 } else { 200 }
    }

    fn wait_for_expected_statuses(&mut self, calls: &[MeshCall]) -> Result<(), String> {
        let deadline_us = self.ground.clock.deadline_us(CONVERGENCE_TIME_LIMIT);
        loop {
            match self.send(calls)?.into_iter().find(|(call, status, _)| *status != Some(self.expected_status(*call))) {
                None => return Ok(()),
                Some((call, status, _)) if self.ground.clock.elapsed_us() > deadline_us => {
                    return Err(format!("convergence: {call:?} still gets {status:?}"));
                }
                Some(_) => self.run_for(Duration::from_millis(STEP_MS))?,
            }
        }
    }

    /// For the duration `time`, keeps sending a mesh request between every pair of services on running nodes, and
    /// checks each result.
    fn check_mesh_calls_for(&mut self, time: Duration) -> Result<(), String> {
        let end_us = self.ground.clock.deadline_us(time);
        while self.ground.clock.elapsed_us() < end_us {
            let calls: Vec<MeshCall> =
                all_mesh_calls().into_iter().filter(|call| self.latest_start_time_us(*call).is_some()).collect();
            for (call, status, ended_us) in self.send(&calls)? {
                let uptime = Duration::from_micros(ended_us - self.latest_start_time_us(call).unwrap_or_default());
                if self.denied == Some(call) && status == Some(200) {
                    return Err(format!("denial: {call:?} succeeds after a power cut"));
                }
                if status != Some(self.expected_status(call)) && uptime > START_TIME_LIMIT {
                    return Err(format!(
                        "availability: {call:?} gets {status:?} {uptime:?} after the start of its nodes"
                    ));
                }
            }
            self.run_for(MESH_CALL_INTERVAL)?;
        }
        Ok(())
    }

    /// Returns the later of two start times: that of the calling node and that of the called node. Returns `None` if
    /// either node is off.
    fn latest_start_time_us(&self, call: MeshCall) -> Option<u64> {
        let of = |node| {
            self.running
                .iter()
                .find(|(other, _)| *other == node)
                .map(|(_, both_running_since_us)| *both_running_since_us)
        };
        Some(of(call.from)?.max(of(call.to)?))
    }

    /// Sends calls concurrently. Returns each call with its status and its completion time.
    fn send(&mut self, calls: &[MeshCall]) -> Result<Vec<(MeshCall, Option<u16>, u64)>, String> {
        let network = Arc::new(HostNetwork { net: self.ground.net.clone(), host: CLIENT_IP.into() });
        let trace = Trace::with_clock(&self.ground.clock);
        let spawn = |&call: &MeshCall| {
            let address = SocketAddr::new(call.from.ip(), call.to.upstream_port());
            let mut client = Client::new("caller", address, network.clone(), &trace);
            let clock = self.ground.clock.clone();
            self.users.spawn(async move {
                let response = request_with_timeout(&mut client, "GET", "/", "", MESH_CALL_TIME_LIMIT).await;
                (call, response.map(|response| response.status), clock.elapsed_us())
            })
        };
        let tasks: Vec<_> = calls.iter().map(spawn).collect();
        tasks.into_iter().map(|task| self.complete(async { task.await.map_err(|error| error.to_string()) })).collect()
    }
}

impl SimulationDriver for Site {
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

fn configuration(node: Node, has_acls: bool) -> Value {
    let mut config = json!({
        "node_name": node.name(),
        "datacenter": if node == Node::Hub { "hub" } else { "shop" },
        "server": !CLIENTS.contains(&node),
        "bootstrap": node == Node::Hub || node == SERVERS[0],
        "advertise_addr": node.ip(),
        "advertise_addr_wan": node.ip(),
        "client_addr": "0.0.0.0",
        "ports": {"dns": -1},
        "connect": {"sidecars": true},
    });
    if has_acls {
        let tokens = json!({"initial_management": ROOT_TOKEN, "agent": ROOT_TOKEN});
        config["acl"] = json!({"enabled": true, "default_policy": "deny", "tokens": tokens});
    }
    if NODES_WITH_SERVICES.contains(&node) {
        let upstream = |to: Node| json!({"destination_name": to.name(), "local_bind_address": node.ip(), "local_bind_port": to.upstream_port()});
        let proxy = json!({"local_service_address": node.ip(), "upstreams": NODES_WITH_SERVICES.map(upstream)});
        let connect = json!({"sidecar_service": {"proxy": proxy}});
        config["service"] = json!({"name": node.name(), "port": SERVICE_PORT, "token": ROOT_TOKEN, "connect": connect});
    }
    config
}

/// Responds to every request with status 200.
async fn run_service(network: HostNetwork) {
    let address = ListenAddress::Tcp(SocketAddr::new(network.host.ip(), SERVICE_PORT));
    let listener = network.listen(&address).await.expect("the port is free");
    while let Ok((stream, _)) = listener.accept().await {
        let respond = |_| async { Ok::<_, Infallible>(hyper::Response::new(Empty::<Bytes>::new())) };
        let connection = http1::Builder::new().serve_connection(TokioIo::new(stream), service_fn(respond));
        tokio::spawn(async move { drop(connection.await) });
    }
}

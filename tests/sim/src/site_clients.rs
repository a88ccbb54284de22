//! Scenarios in which client agents join a site through the site's hub. They cover admission, approval, a
//! replaced server, an offline hub, and hosts without a valid invitation.
//!
//! The simulated network has no multicast, so every client agent tries the addresses of both the old and the new
//! server.

use std::fs;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use agent_cluster::ca::reenrollment::Reenrollment;
use agent_cluster::ca::site_client::{JoinError, JoinRequest, SiteJoinOutcome, join};
use agent_core::ca::invitation::Invitation;
use agent_fleet_records::former_ca::FormerCaDependents;
use agent_runtime::env::{BoxFuture, Clock, Random};
use serde_json::{Value, json};
use tokio::runtime::Runtime;
use tokio::task::JoinHandle;

use crate::agents::hosts::SharedEnvironment;
use crate::environment::SimRandom;
use crate::federation::driver::{self, STEP_MS, SimulationDriver};
use crate::federation::host::{Host, HostId};
use crate::world::Report;

const STEP_MS_MAX: u64 = 200;

/// The time limit for a client agent to reconnect after its server was replaced, or after the agent was approved. The
/// limit allows the agent's retry backoff to double a few times.
const CLIENT_RECONNECT_TIME_LIMIT: Duration = Duration::from_secs(150);

const GOSSIP_KEYS: [&str; 2] =
    ["pUqJrVyVRj5jsiYEkM/tFQYfWyJIv4s3XkvDwy7Cu5s=", "q83vEjRWeJCrze8SNFZ4kKvN7xI0VniQq83vEjRWeJA="];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Node {
    Hub,
    Server(u8),
    Till(u8),
}

impl HostId for Node {
    fn name(self) -> String {
        match self {
            Node::Hub => "hub".to_owned(),
            Node::Server(_) => "box".to_owned(),
            Node::Till(number) => format!("till-{number}"),
        }
    }

    fn ip(self) -> IpAddr {
        IpAddr::from(match self {
            Node::Hub => [10, 1, 0, 1],
            Node::Server(number) => [10, 2, 0, 1 + number],
            Node::Till(number) => [10, 2, 0, 100 + number],
        })
    }
}

const OLD_SERVER: Node = Node::Server(0);
const NEW_SERVER: Node = Node::Server(1);

fn fake_server_discovery(_hub: String, _site: String) -> BoxFuture<'static, Vec<SocketAddr>> {
    Box::pin(async { [OLD_SERVER, NEW_SERVER].map(|server| SocketAddr::new(server.ip(), 8300)).to_vec() })
}

fn ensure(condition: bool, expectation: impl ToString) -> Result<(), String> {
    if condition { Ok(()) } else { Err(format!("expected: {}", expectation.to_string())) }
}

struct Shop {
    ground: SharedEnvironment,
    random: SimRandom,
    users: Runtime,
    hosts: Vec<Host<Node>>,
}

fn simulate(seed: u64, story: fn(&mut Shop) -> Result<(), String>) -> Report {
    let (ground, random, users) = driver::create_environment(seed);
    let mut shop = Shop { ground, random, users, hosts: Vec::new() };
    let broken = story(&mut shop).err().into_iter().collect();
    shop.hosts.iter_mut().for_each(|host| host.cut_power(&shop.ground));
    Report { digest: shop.ground.trace.digest(), broken, tail: shop.ground.trace.tail() }
}

/// Checks that a client agent does not enroll again after an outage of its server. Then rotates the hub's CA and
/// replaces the server. The client agent must switch to the new server only after the hub has accepted that server.
pub fn run_server_replacement(seed: u64) -> Report {
    simulate(seed, |shop| {
        let image = shop.start_hub_and_server(json!({}))?;
        let till = Node::Till(0);
        shop.add_host(till, json!({}));
        let wall = shop.host(till).wall.clone();
        wall.set_offset_ms(-wall.wall_ms().cast_signed());
        let joined = shop.send_join_request(till, "till-0", &image)?.map_err(|error| error.to_string())?;
        ensure(joined.site == "shop" && !joined.is_pending, "a till is admitted while its clock shows 1970")?;
        wall.set_offset_ms(0);
        let watcher = shop.start_client_agent(till)?;

        shop.cut_power(OLD_SERVER);
        shop.run_for(Duration::from_secs(60))?;
        shop.boot(OLD_SERVER);
        shop.run_for(Duration::from_secs(40))?;
        shop.request(till, "", "PUT kv/sale", "1")?;
        ensure(!watcher.is_finished(), "an outage causes no enrollment")?;

        shop.request(Node::Hub, "", "POST operator/ca/rotate", "")?;
        shop.cut_power(OLD_SERVER);
        shop.start_server(NEW_SERVER, &image);
        shop.run_for(Duration::from_secs(60))?;
        ensure(!watcher.is_finished(), "a server that waits for approval gets no tills")?;
        shop.request(Node::Hub, "", &format!("DELETE operator/invitation/{:x}", image.id), "")?;
        shop.request(Node::Hub, "", "PUT sites/replace/shop", "")?;
        shop.wait_for(&watcher, "the till enrolls at the new server")?;
        shop.cut_power(till);
        shop.start_client_agent(till).map(drop)
    })
}

/// Keeps a client agent switched off while the gossip key and the hub's CA are rotated. Checks that the agent then
/// catches up, and keeps working after the former CA is removed.
pub fn run_client_offline_during_rotations(seed: u64) -> Report {
    simulate(seed, |shop| {
        let image = shop.start_hub_and_server(json!({}))?;
        let till = Node::Till(0);
        shop.add_host(till, json!({}));
        shop.send_join_request(till, "till-0", &image)?.map_err(|error| error.to_string())?;
        shop.start_client_agent(till)?.abort();
        shop.cut_power(till);
        shop.run_for(Duration::from_secs(60))?;

        let [old_key, new_key] = GOSSIP_KEYS.map(|key| json!({ "Key": key }).to_string());
        for (method, key) in [("POST", &new_key), ("PUT", &new_key), ("DELETE", &old_key)] {
            shop.request(OLD_SERVER, "", &format!("{method} operator/keyring"), key.clone())?;
        }
        shop.request(Node::Hub, "", "POST operator/ca/rotate", "")?;
        shop.run_for(Duration::from_secs(10))?;
        ensure(
            shop.nodes_that_need_the_former_ca() == ["till-0.shop"],
            "the hub knows that the till needs its former CA",
        )?;

        shop.boot(till);
        shop.request(till, "", "GET agent/self", "")?;
        let watcher = shop.watch_for_restart(till)?;
        shop.wait_for(&watcher, "the till fetches the gossip key")?;
        shop.cut_power(till);
        let watcher = shop.start_client_agent(till)?;
        shop.run_for(Duration::from_secs(60))?;
        ensure(!watcher.is_finished(), "the hub's new CA needs no restart")?;
        ensure(shop.nodes_that_need_the_former_ca().is_empty(), "the till has pinned the hub's new CA")?;

        let store = shop.host(Node::Hub).life.as_ref().and_then(|life| life.store()).ok_or("the hub is down")?;
        let former = store.read(|state| state.former_cas()[0].fingerprint());
        shop.request(Node::Hub, "", &format!("DELETE operator/invitation/{:x}", image.id), "")?;
        shop.request(Node::Hub, "", &format!("DELETE operator/ca/former/{former}"), "")?;
        let created =
            shop.request(Node::Hub, "", "PUT operator/invitation", json!({ "Site": true }).to_string())?.json();
        let spare =
            Invitation::parse(created["Invitation"].as_str().unwrap_or_default()).map_err(|error| error.to_string())?;
        shop.cut_power(OLD_SERVER);
        shop.start_server(NEW_SERVER, &spare);
        shop.request(Node::Hub, "", "PUT sites/replace/shop", "")?;
        shop.wait_for(&watcher, "the till enrolls at the new server")
    })
}

/// Checks that a client agent keeps waiting for approval during a hub outage. Also checks that the site revokes the
/// agent when the operator later removes it at the hub.
pub fn run_client_approval(seed: u64) -> Report {
    simulate(seed, |shop| {
        let image = shop.start_hub_and_server(json!({ "Approve": true }))?;
        let till = Node::Till(0);
        shop.add_host(till, json!({}));
        let joined = shop.send_join_request(till, "till-0", &image)?.map_err(|error| error.to_string())?;
        ensure(joined.is_pending, "the till is pending")?;
        let repeated = shop.send_join_request(till, "till-0", &image)?.map_err(|error| error.to_string())?;
        ensure(repeated == joined, "a repeated join keeps the device key")?;
        let reenrollment = shop.load_reenrollment(till)?;
        let waiting = shop.users.spawn(async move { reenrollment.wait_for_admission().await });
        shop.run_for(Duration::from_secs(10))?;

        shop.cut_power(Node::Hub);
        shop.run_for(Duration::from_secs(120))?;
        let late = Node::Till(1);
        shop.add_host(late, json!({}));
        let offline = shop.send_join_request(late, "till-1", &image)?;
        ensure(matches!(offline, Err(JoinError::Unreachable(_))), format!("no hub, no admission: {offline:?}"))?;
        ensure(shop.is_data_dir_empty(late) && !waiting.is_finished(), "no till has joined without the hub")?;

        shop.boot(Node::Hub);
        shop.request(Node::Hub, "", "GET kv/ready?dc=shop", "")?;
        let approval = format!("PUT sites/clients/shop?node=till-0&fingerprint={}", joined.fingerprint);
        shop.request(Node::Hub, "", &approval, "")?;
        shop.wait_for(&waiting, "the approved till gets its certificate")?;
        shop.start_client_agent(till)?;

        shop.request(Node::Hub, "", "DELETE sites/clients/shop?node=till-0", "")?;
        shop.run_for(Duration::from_secs(5))?;
        let store = shop.host(OLD_SERVER).life.as_ref().and_then(|life| life.store());
        ensure(store.is_some_and(|store| store.read(|state| state.is_revoked("till-0"))), "the site revokes the till")?;
        let removed = shop.send_join_request(till, "till-0", &image)?;
        ensure(matches!(removed, Err(JoinError::Rejected(_))), format!("a removed till stays out: {removed:?}"))
    })
}

/// Checks that the site rejects hosts that lack the invitation's secret, and nodes that it has revoked. Also checks
/// that the attempts without the secret cause little traffic.
pub fn run_unauthorized_joins(seed: u64) -> Report {
    simulate(seed, |shop| {
        let image = shop.start_hub_and_server(json!({}))?;
        let till = Node::Till(0);
        let stranger = Node::Till(1);
        shop.add_host(till, json!({}));
        shop.add_host(stranger, json!({}));
        shop.send_join_request(till, "till-0", &image)?.map_err(|error| error.to_string())?;

        let guessed = Invitation { secret: [0; 16], ..image.clone() };
        let before = shop.ground.net.uplink_bytes(OLD_SERVER.ip());
        for attempt in 0..150 {
            let result = shop.send_join_request(stranger, &format!("stranger-{attempt}"), &guessed)?;
            ensure(result.is_err() && shop.is_data_dir_empty(stranger), format!("a stranger is rejected: {result:?}"))?;
        }
        let bytes = shop.ground.net.uplink_bytes(OLD_SERVER.ip()) - before;
        shop.ground.trace.note(format_args!("strangers have cost {bytes} bytes"));
        ensure(bytes < 50_000, format!("strangers cost little traffic, not {bytes} bytes"))?;
        shop.send_join_request(till, "till-0", &image)?
            .map_err(|error| format!("strangers have locked a till out: {error}"))?;

        shop.request(OLD_SERVER, "", "PUT operator/revocation/till-0", "")?;
        let revoked = shop.send_join_request(till, "till-0", &image)?;
        ensure(matches!(revoked, Err(JoinError::Rejected(_))), format!("a revoked till stays out: {revoked:?}"))
    })
}

impl Shop {
    /// Starts the hub and the site's first server. Returns the invitation that all of the site's nodes use to join.
    /// `options` holds additional options for that invitation.
    fn start_hub_and_server(&mut self, mut options: Value) -> Result<Invitation, String> {
        self.add_host(Node::Hub, json!({ "datacenter": "hub", "server": true, "bootstrap": true }));
        self.boot(Node::Hub);
        (options["Site"], options["Clients"]) = (json!(true), json!(2));
        let created = self.request(Node::Hub, "", "PUT operator/invitation", options.to_string())?.json();
        let image = Invitation::parse(created["Invitation"].as_str().unwrap_or_default());
        let image = image.map_err(|error| error.to_string())?;
        self.start_server(OLD_SERVER, &image);
        if options["Approve"] == true {
            self.request(Node::Hub, "", "PUT sites/approve/shop", "")?;
        }
        self.request(Node::Hub, "", "PUT kv/ready?dc=shop", "1").map(|_| image)
    }

    fn start_server(&mut self, node: Node, image: &Invitation) {
        let key = GOSSIP_KEYS[usize::from(node == NEW_SERVER)];
        let hub = [image.to_string()];
        self.add_host(node, json!({ "server": true, "bootstrap": true, "encrypt": key, "retry_join_wan": hub }));
        self.ground.net.replace_nat(node.ip(), false);
        self.boot(node);
    }

    /// Connects a host to the network, without starting its agent.
    fn add_host(&mut self, node: Node, settings: Value) {
        let mut config = json!({
            "node_name": node.name(),
            "datacenter": "shop",
            "advertise_addr": node.ip(),
            "client_addr": "0.0.0.0",
            "ports": { "dns": -1 },
            "verify_incoming": true,
            "verify_outgoing": true,
            "verify_server_hostname": true,
        });
        if let Node::Till(_) = node {
            config["retry_join"] = json!([OLD_SERVER.ip(), NEW_SERVER.ip()]);
        }
        settings.as_object().into_iter().flatten().for_each(|(key, value)| config[key] = value.clone());
        self.hosts.push(Host::with_config(node, config, self.random.u64(), &self.ground));
        self.ground.net.boot(node.ip());
    }

    fn host(&self, node: Node) -> &Host<Node> {
        self.hosts.iter().find(|host| host.node == node).expect("the host was added")
    }

    fn boot(&mut self, node: Node) {
        self.hosts.iter_mut().filter(|host| host.node == node).for_each(|host| host.boot(&self.ground));
    }

    fn cut_power(&mut self, node: Node) {
        self.hosts.iter_mut().filter(|host| host.node == node).for_each(|host| host.cut_power(&self.ground));
    }

    fn is_data_dir_empty(&self, node: Node) -> bool {
        fs::read_dir(self.host(node).data_dir()).is_ok_and(|mut entries| entries.next().is_none())
    }

    /// Sends a join request to the first server, as `lictor init` does.
    fn send_join_request(
        &mut self,
        node: Node,
        name: &str,
        invitation: &Invitation,
    ) -> Result<Result<SiteJoinOutcome, JoinError>, String> {
        let host = self.host(node);
        let name = name.to_owned();
        let invitation = invitation.clone();
        let env = host.env(&self.ground, &self.users);
        let data_dir = host.data_dir().to_owned();
        self.complete(async move {
            let request =
                JoinRequest { node: &name, domain: "consul", invitation: &invitation, site: None, data_dir: &data_dir };
            Ok(join(&env, request, &[SocketAddr::new(OLD_SERVER.ip(), 8300)]).await)
        })
    }

    fn load_reenrollment(&self, till: Node) -> Result<Reenrollment, String> {
        let host = self.host(till);
        let loaded = host.settings().load_reenrollment(&host.env(&self.ground, &self.users), fake_server_discovery)?;
        loaded.ok_or_else(|| "the till has no device key".to_owned())
    }

    /// Starts a client agent, and waits until it reaches a server.
    ///
    /// Returns a watcher task. That task finishes when the agent needs a restart, for example after enrolling at a new
    /// server.
    fn start_client_agent(&mut self, till: Node) -> Result<JoinHandle<()>, String> {
        self.boot(till);
        self.request(till, "", "PUT kv/sale", "1")?;
        self.watch_for_restart(till)
    }

    fn nodes_that_need_the_former_ca(&self) -> Vec<String> {
        let store = self.host(Node::Hub).life.as_ref().and_then(|life| life.store()).expect("the hub is running");
        let mut nodes =
            store.read(|state| state.dependents_of_former_ca(&state.former_ca_records()[0], 0, &|_| true).nodes);
        nodes.retain(|node| node.ends_with(".shop"));
        nodes
    }

    fn watch_for_restart(&mut self, till: Node) -> Result<JoinHandle<()>, String> {
        let reenrollment = self.load_reenrollment(till)?;
        let life = self.host(till).life.as_ref();
        let watcher = life.and_then(|life| life.with_agent(|agent| agent.wait_for_new_ca(Some(reenrollment))));
        Ok(self.users.spawn(watcher.ok_or("the till is not running")?))
    }

    fn wait_for(&mut self, task: &JoinHandle<()>, expectation: &str) -> Result<(), String> {
        let deadline_us = self.ground.clock.deadline_us(CLIENT_RECONNECT_TIME_LIMIT);
        while !task.is_finished() && self.ground.clock.elapsed_us() < deadline_us {
            self.step()?;
        }
        ensure(task.is_finished(), expectation)
    }
}

impl SimulationDriver for Shop {
    fn ground(&self) -> &SharedEnvironment {
        &self.ground
    }

    fn users(&self) -> &Runtime {
        &self.users
    }

    fn step(&mut self) -> Result<(), String> {
        let next_us = self.ground.net.next_event_time_us().unwrap_or(u64::MAX);
        let step_ms =
            next_us.saturating_sub(self.ground.clock.elapsed_us()).div_ceil(1_000).clamp(STEP_MS, STEP_MS_MAX);
        driver::advance_simulation(&self.ground, &mut self.hosts, &self.users, step_ms)
    }
}

//! Two datacenters whose WAN is slow all the time, or stalls for seconds. Every request must succeed.

use std::net::IpAddr;
use std::time::Duration;

use serde_json::json;
use tokio::sync::oneshot;
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::plan::Server;
use super::{Connectivity, Datacenter, Fault, Plan, World, simulate};
use crate::agents::slow_links::LinkConditions;
use crate::federation::api::Api;
use crate::federation::checks::check_equal;
use crate::federation::driver::SimulationDriver;
use crate::federation::host::HostId;
use crate::federation::mesh_traffic::{ERROR_TIME_MAX, Exchange, MeshTraffic};
use crate::federation::uplink_range::{ProgressChecks, UplinkConditions};
use crate::world::Report;

const REMOTE: Server = Server { datacenter: 0, number: 0 };
const LOCAL: Server = Server { datacenter: 1, number: 0 };
const CLIENT: Server = Server { datacenter: 1, number: 3 };

const REMOTE_INSTANCE: [u8; 4] = [192, 0, 2, 1];
const OTHER_INSTANCE: [u8; 4] = [192, 0, 2, 2];

/// The surplus connections of a new federation close within this time.
const SURPLUS_CONNECTION_LIFETIME: Duration = Duration::from_secs(130);

const OUTAGE: Duration = Duration::from_secs(5);
const TIME_BETWEEN_OUTAGES: Duration = Duration::from_secs(25);

/// The WAN traffic of one outage, including its 15 reads.
const OUTAGE_BYTES_MAX: usize = 80_000;

fn plan(sizes: [u8; 2], connectivity: Connectivity) -> Plan {
    Plan { sizes: sizes.into(), connectivity, is_join_configured: true, faults: Vec::new() }
}

fn addresses(datacenter: Datacenter) -> Vec<IpAddr> {
    (0..=CLIENT.number).map(|number| Server { datacenter, number }.ip()).collect()
}

/// Joins, reads, writes and replicates under conditions from the operating range. Call outside a runtime.
pub fn run_federation(seed: u64) -> Report {
    let sizes = [[3, 3], [1, 1], [3, 1], [1, 3]][(seed % 4) as usize];
    let connectivity = if seed % 3 == 2 { Connectivity::NatFrom(1) } else { Connectivity::Full };
    simulate(seed, plan(sizes, connectivity), |world| {
        let conditions = UplinkConditions::from_seed(seed);
        conditions.connect(&world.ground, &addresses(0), &addresses(1));
        world.start_datacenters()?;
        world.start_client()?;
        world.hosts.iter().for_each(|host| host.disks.set_flush_latency(conditions.flush));
        for node in world.servers(1) {
            world.eventually_succeeds(node, "GET catalog/nodes?dc=dc0")?;
        }
        world.eventually_succeeds(REMOTE, "GET catalog/nodes?dc=dc1")?;
        for node in world.servers(1) {
            world.succeeds(node, "GET health/service/in-dc0?dc=dc0&cached", "")?;
            world.succeeds(node, "GET query/in-dc0/execute", "")?;
            world.resolves(node, "in-dc0.service.dc0.consul", REMOTE_INSTANCE)?;
        }
        // The value is replicated while it is read.
        world.transfers_largest_value(
            world.random.pick(&world.servers(1)[..usize::from(sizes[1])]),
            "app/largest",
            "dc0",
        )?;
        world.eventually_succeeds(LOCAL, "GET kv/app/largest")?;
        world.succeeds(CLIENT, "GET kv/app/largest?raw&dc=dc0", "").map(drop)
    })
}

/// Peers two clusters under conditions from the operating range, and looks up a service. Call outside a runtime.
pub fn run_peering(seed: u64) -> Report {
    peer_after_outage(seed, Duration::ZERO)
}

/// Like [`run_peering`], but all packets of the first connection attempt are lost.
pub fn run_peering_after_lost_packets(seed: u64) -> Report {
    peer_after_outage(seed, Duration::from_secs(13))
}

fn peer_after_outage(seed: u64, outage: Duration) -> Report {
    simulate(seed, plan([1, 1], Connectivity::Full), |world| {
        let conditions = UplinkConditions::from_seed(seed);
        conditions.connect(&world.ground, &addresses(0), &addresses(1));
        for (server, name) in [(REMOTE, "dc0"), (LOCAL, "dc1")] {
            let config = json!({ "bootstrap_expect": 1, "primary_datacenter": name, "connect": { "enabled": true } });
            world.start(server, config)?;
        }
        world.register(REMOTE, REMOTE_INSTANCE)?;
        let token = world.call(REMOTE, "POST peering/token", &json!({ "PeerName": "near" }))?["PeeringToken"].take();
        let services = json!([{ "Name": "in-dc0", "Consumers": [{ "Peer": "near" }] }]);
        world.call(REMOTE, "PUT config", &json!({ "Kind": "exported-services", "Services": services }))?;
        world.hosts.iter().for_each(|host| host.disks.set_flush_latency(conditions.flush));
        let peering = json!({ "PeerName": "far", "PeeringToken": token });
        let net = world.ground.net.clone();
        net.set_partitions(&[LOCAL.ip(), REMOTE.ip()], |_, _| true);
        world.users.spawn(async move {
            sleep(outage).await;
            net.heal();
        });
        world.succeeds(LOCAL, "POST peering/establish", peering.to_string())?;
        world.eventually_succeeds(LOCAL, "GET health/service/in-dc0?peer=far")?;
        world.resolves(LOCAL, "in-dc0.service.far.peer.consul", REMOTE_INSTANCE)
    })
}

/// A client agent's DNS follows changes in a datacenter that is 2 seconds away. Call outside a runtime.
pub fn run_client_dns(seed: u64) -> Report {
    simulate(seed, plan([1, [1, 3][(seed % 2) as usize]], Connectivity::Full), |world| {
        let link = LinkConditions { round_trip_ms: 2_000, kbit_per_second: 10_000, lost: 0 };
        world.ground.net.set_link(&addresses(0), &addresses(1), link);
        world.set_up()?;
        world.start_client()?;
        world.register(LOCAL, OTHER_INSTANCE)?;
        world.resolves(CLIENT, "in-dc0.query.consul", OTHER_INSTANCE)?;
        world.call(LOCAL, "PUT catalog/deregister", &json!({ "Node": "db" }))?;
        world.run_for(Duration::from_secs(2))?;
        world.resolves(CLIENT, "in-dc0.query.consul", REMOTE_INSTANCE)?;
        world.resolves(CLIENT, "db.node.dc0.consul", REMOTE_INSTANCE)?;
        world.register(REMOTE, OTHER_INSTANCE)?;
        world.run_for(Duration::from_secs(40))?;
        world.resolves(CLIENT, "db.node.dc0.consul", OTHER_INSTANCE)?;

        // With a slow link of its own too, the client answers from its cache, which the late answer then updates.
        world.ground.net.set_link(&[CLIENT.ip()], &addresses(1)[..3], LinkConditions { round_trip_ms: 1_500, ..link });
        world.resolves(CLIENT, "in-dc0.query.consul", REMOTE_INSTANCE)?;
        world.resolves(CLIENT, "in-dc0.query.consul", OTHER_INSTANCE)
    })
}

/// A download fills the queue of a short, narrow link, whose round trip grows a hundredfold. Call outside a runtime.
pub fn run_lookups_behind_download(seed: u64) -> Report {
    let sizes = [[1, 3], [1, 1], [3, 3]][(seed % 3) as usize];
    simulate(seed, plan(sizes, Connectivity::Full), |world| {
        world.ground.net.disable_jumbo_frames();
        world.set_up()?;
        world.run_for(SURPLUS_CONNECTION_LIFETIME)?;
        let link = LinkConditions { round_trip_ms: 20, kbit_per_second: 64, lost: 0 };
        world.ground.net.set_link(&addresses(0), &addresses(1), link);
        let api = Api::new(&world.ground).with_timeout(Duration::from_secs(200));
        let download = world.users.spawn(async move { api.send_ok(LOCAL, "GET kv/large?raw&dc=dc0", "").await });
        world.run_for(Duration::from_millis(500 + world.random.below(2_000)))?;
        for node in world.servers(1).into_iter().rev() {
            world.resolves(node, "in-dc0.service.dc0.consul", REMOTE_INSTANCE)?;
            world.succeeds(node, "GET query/in-dc0/execute", "")?;
        }
        world.complete(async { download.await.expect("users do not panic").map(drop) })
    })
}

/// Interrupts the WAN between two datacenters of three servers for seconds at a time. Call outside a runtime.
pub fn run_short_outages(seed: u64) -> Report {
    let connectivity = if seed.is_multiple_of(2) { Connectivity::NatFrom(1) } else { Connectivity::Full };
    simulate(seed, plan([3, 3], connectivity), |world| {
        world.set_up()?;
        world.run_for(SURPLUS_CONNECTION_LIFETIME)?;
        (0..3).try_for_each(|_| world.survive_short_outage())?;
        world.block_during_short_outage()
    })
}

/// A federated datacenter loses power after it has received a request through the mesh. Call outside a runtime.
pub fn run_mesh_request_to_dead_datacenter(seed: u64) -> Report {
    simulate(seed, plan([1, 1], Connectivity::Full), |world| {
        let mut config = json!({ "bootstrap_expect": 1, "connect": { "sidecars": true } });
        world.start(REMOTE, config.clone())?;
        let invitation = world.call(REMOTE, "PUT operator/invitation", &json!({ "Wan": true }))?;
        config["retry_join_wan"] = json!([invitation["Invitation"]]);
        world.start(LOCAL, config)?;
        let (caller, called) = if seed.is_multiple_of(2) { (LOCAL, REMOTE) } else { (REMOTE, LOCAL) };
        world.start_services(called)?;
        world.start_upstreams(caller, &format!("dc{}", called.datacenter))?;
        world.run_for(Duration::from_secs(30))?;
        world.calls_succeed(&[caller], &[Exchange::LateResponse])?;
        let calls = world.start_calls(&[caller], &[Exchange::LateResponse], ERROR_TIME_MAX);
        world.run_for(Duration::from_secs(2))?;
        world.cut_power(|server| server == called);
        world.finish_calls(calls, &[503])
    })
}

impl World {
    fn start_client(&mut self) -> Result<(), String> {
        let invitation = self.call(LOCAL, "PUT operator/invitation", &json!({}))?["Invitation"].take();
        self.start(CLIENT, json!({ "server": false, "retry_join": [invitation] }))
    }

    /// Registers an instance, and lets the followers apply the write.
    fn register(&mut self, server: Server, address: [u8; 4]) -> Result<(), String> {
        let instance = json!({ "Node": "db", "Address": IpAddr::from(address), "Service": { "Service": "in-dc0" } });
        self.call(server, "PUT catalog/register", &instance)?;
        self.run_for(Duration::from_secs(2))
    }

    /// Requires that one query for an A record yields `address`.
    fn resolves(&mut self, node: Server, name: &str, address: [u8; 4]) -> Result<(), String> {
        self.ground.trace.note(format_args!("{}: resolving {name}", node.name()));
        let labels = name.split('.').flat_map(|label| [label.len() as u8].into_iter().chain(label.bytes()));
        let question = [0, 1, 1, 0, 0, 1, 0, 0, 0, 0, 0, 0].into_iter().chain(labels).chain([0, 0, 1, 0, 1]).collect();
        let life = self.hosts.iter().find(|host| host.node == node).and_then(|host| host.life.as_ref());
        let life = life.expect("the host runs");
        let (tx, rx) = oneshot::channel();
        let answering = life.with_agent(|agent| agent.dns().answer(question)).expect("the agent runs");
        life.spawn(async move { drop(tx.send(answering.await)) });
        let answer = self.complete(async { rx.await.ok().flatten().ok_or_else(|| "no DNS answer".to_owned()) })?;
        let found = answer.windows(4).find(|bytes| bytes[..3] == address[..3]);
        check_equal(
            node,
            &format!("response code and address of {name}"),
            &(answer[3] & 15, found),
            &(0, Some(&address[..])),
        )
    }

    /// A blocking query that moves to another path must not start its wait time again. Only the outage may delay it.
    fn block_during_short_outage(&mut self) -> Result<(), String> {
        let index = self.request(REMOTE, "", "GET kv/app/version", "")?.index.unwrap_or_default();
        let wait = Duration::from_secs(32);
        let mut readers = JoinSet::new();
        for server in self.servers(1) {
            let api = Api::new(&self.ground).with_timeout(wait + wait / 16 + OUTAGE);
            let query = format!("GET kv/app/version?dc=dc0&index={index}&wait={}s", wait.as_secs());
            readers.spawn_on(async move { api.send_ok(server, &query, "").await.map(drop) }, self.users.handle());
        }
        self.run_for(wait / 2)?;
        // The other reads reveal the outage.
        self.read_during_short_outage()?.pop().map_or(Ok(()), Err)?;
        self.complete(async move { readers.join_all().await.into_iter().collect() })
    }

    /// Returns the errors of the reads that were sent during an outage.
    fn read_during_short_outage(&mut self) -> Result<Vec<String>, String> {
        let servers = self.servers(1);
        let mut readers = JoinSet::new();
        for &server in servers.iter().cycle().take(15) {
            let api = Api::new(&self.ground).with_timeout(TIME_BETWEEN_OUTAGES);
            let delay = Duration::from_millis(self.random.below(self.random.pick(&[1_500, 6_000])));
            let read = async move {
                sleep(delay).await;
                api.send_ok(server, "GET kv/app/version?dc=dc0", "").await.map(drop)
            };
            readers.spawn_on(read, self.users.handle());
        }
        for (fault, time) in [(Some((Fault::Isolation(1), LOCAL)), OUTAGE), (None, TIME_BETWEEN_OUTAGES)] {
            self.fault = fault;
            self.apply_partitions();
            self.run_for(time)?;
        }
        self.complete(async move { Ok(Vec::from_iter(readers.join_all().await.into_iter().filter_map(Result::err))) })
    }

    fn survive_short_outage(&mut self) -> Result<(), String> {
        let servers = self.servers(1);
        let net = self.ground.net.clone();
        let bytes = || servers.iter().map(|server| net.uplink_bytes(server.ip())).sum::<usize>();
        let before = bytes();
        let failures = self.read_during_short_outage()?;
        let used = bytes() - before;
        let mut opened = 0;
        for &server in &servers {
            let wan = self.request(server, "", "GET operator/links", "")?.json();
            let ages =
                wan.as_array().ok_or("no connections are listed")?.iter().filter_map(|link| link["UpSeconds"].as_u64());
            opened += ages.filter(|age| *age <= (OUTAGE + TIME_BETWEEN_OUTAGES).as_secs()).count();
        }
        let summary = format!("outage: {opened} new connections, {used} bytes, failed reads: {failures:?}");
        self.ground.trace.note(format_args!("{summary}"));
        if opened == 0 && used <= OUTAGE_BYTES_MAX && failures.is_empty() { Ok(()) } else { Err(summary) }
    }
}

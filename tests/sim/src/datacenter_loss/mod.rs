//! Simulates the membership and the routes of a WAN federation on full, partial and NAT networks.
//!
//! Unlike [`crate::federation`], a run also checks what must hold *during* a fault (`checks.rs`).

mod checks;
mod faults;
mod plan;
pub mod rollouts;
pub mod scenarios;
pub mod slow_wan;

use std::time::Duration;

use agent_runtime::env::Random;
use serde_json::{Value, json};
use tokio::runtime::Runtime;

pub use self::plan::{Connectivity, Datacenter, Fault, Plan};
use self::plan::{PRIMARY, Server};
use crate::agents::hosts::SharedEnvironment;
use crate::environment::SimRandom;
use crate::federation::driver::{self, STEP_MS, SimulationDriver};
use crate::federation::host::{Host, HostId};
use crate::world::Report;

/// The length of a simulation step while no packet is due for delivery.
const IDLE_STEP_MS: u64 = 50;

struct World {
    plan: Plan,
    ground: SharedEnvironment,
    random: SimRandom,
    hosts: Vec<Host<Server>>,
    users: Runtime,
    /// The current fault, and the server that it affects if it affects only one.
    fault: Option<(Fault, Server)>,
    /// The last value of the replicated key.
    version: u64,
}

/// Runs a plan. Call outside a runtime.
pub fn run(seed: u64, plan: Plan) -> Report {
    simulate(seed, plan, |world| {
        world.set_up()?;
        world.plan.faults.clone().into_iter().try_for_each(|(fault, time)| world.survive(fault, time))
    })
}

fn simulate(seed: u64, plan: Plan, story: impl FnOnce(&mut World) -> Result<(), String>) -> Report {
    let mut world = World::new(seed, plan);
    let result = story(&mut world);
    Report {
        digest: world.ground.trace.digest(),
        broken: result.err().into_iter().collect(),
        tail: world.ground.trace.tail(),
    }
}

/// Returns the bytes that an idle secondary of `servers` servers exchanges with a primary of three in `time`.
///
/// # Errors
/// The federation does not start.
pub fn idle_traffic(servers: u8, time: Duration) -> Result<usize, String> {
    idle_traffic_after(servers, time, |_| Ok(()))
}

fn idle_traffic_after(
    servers: u8,
    time: Duration,
    prepare: impl FnOnce(&mut World) -> Result<(), String>,
) -> Result<usize, String> {
    let plan = Plan {
        sizes: vec![3, servers],
        connectivity: Connectivity::NatFrom(1),
        is_join_configured: true,
        faults: Vec::new(),
    };
    let mut world = World::new(0, plan);
    let bytes =
        |world: &World| world.servers(1).iter().map(|server| world.ground.net.uplink_bytes(server.ip())).sum::<usize>();
    world.set_up()?;
    prepare(&mut world)?;
    world.run_for(Duration::from_secs(300))?;
    let before = bytes(&world);
    world.run_for(time).map(|()| bytes(&world) - before)
}

impl World {
    fn new(seed: u64, plan: Plan) -> World {
        let (ground, random, users) = driver::create_environment(seed);
        ground.trace.note(format_args!("{plan:?}"));
        World { plan, ground, random, hosts: Vec::new(), users, fault: None, version: 0 }
    }

    fn set_up(&mut self) -> Result<(), String> {
        self.start_datacenters()?;
        self.request(self.servers(PRIMARY)[0], "", "PUT kv/large", vec![7; checks::LARGE_VALUE_BYTES])?;
        self.check_recovery()
    }

    fn start_datacenters(&mut self) -> Result<(), String> {
        for datacenter in self.plan.datacenters() {
            let first = self.start_datacenter(datacenter)?;
            (1..self.plan.sizes[usize::from(datacenter)]).try_for_each(|_| self.add_server(datacenter))?;
            let service =
                json!({ "Node": "db", "Address": "192.0.2.1", "Service": { "Service": format!("in-dc{datacenter}") } });
            self.call(first, "PUT catalog/register", &service)?;
            let query = json!({
                "Name": "in-",
                "Template": { "Type": "name_prefix_match" },
                "Service": { "Service": "${name.full}", "Failover": { "NearestN": 2 } },
            });
            self.call(first, "POST query", &query)?;
        }
        Ok(())
    }

    fn start_datacenter(&mut self, datacenter: Datacenter) -> Result<Server, String> {
        let first = Server { datacenter, number: 0 };
        let mut config = json!({ "bootstrap_expect": 1 });
        if datacenter == PRIMARY {
            return self.start(first, config).map(|()| first);
        }
        let inviter = (0..datacenter).find(|other| self.plan.connectivity.connects(*other, datacenter));
        let inviter = self.servers(inviter.expect("the network is connected"))[0];
        let invitation = self.call(inviter, "PUT operator/invitation", &json!({ "Wan": true }))?["Invitation"].take();
        if self.plan.is_join_configured {
            config["retry_join_wan"] = json!([invitation]);
        }
        self.start(first, config)?;
        if !self.plan.is_join_configured {
            self.request(first, "", &format!("PUT agent/join/{}?wan=1", invitation.as_str().unwrap_or_default()), "")?;
        }
        Ok(first)
    }

    /// Adds a server whose configuration says nothing about the WAN.
    fn add_server(&mut self, datacenter: Datacenter) -> Result<(), String> {
        let newest = *self.servers(datacenter).last().expect("a datacenter has servers");
        let invitation = self.call(newest, "PUT operator/invitation", &json!({ "Server": true }))?["Invitation"].take();
        self.start(Server { datacenter, number: newest.number + 1 }, json!({ "retry_join": [invitation] }))
    }

    fn start(&mut self, server: Server, overrides: Value) -> Result<(), String> {
        let mut config = json!({
            "node_name": server.name(),
            "datacenter": format!("dc{}", server.datacenter),
            "primary_datacenter": "dc0",
            "server": true,
            "advertise_addr": server.ip(),
            "client_addr": "0.0.0.0",
            "ports": { "dns": -1 },
            "performance": { "raft_multiplier": 10 },
            "autopilot": { "server_stabilization_time": "1s", "cleanup_dead_servers": false },
        });
        overrides.as_object().into_iter().flatten().for_each(|(key, value)| config[key] = value.clone());
        if server.datacenter != PRIMARY && config["server"] == true && config["primary_datacenter"] == "dc0" {
            config["replicate"] = json!([{ "datacenter": "dc0", "source": "app/" }]);
        }
        if self.plan.connectivity.is_behind_nat(server.datacenter) {
            self.ground.net.replace_nat(server.ip(), false);
        }
        self.hosts.push(Host::with_config(server, config, self.random.u64(), &self.ground));
        self.apply_partitions();
        self.hosts.last_mut().expect("a host was added").boot(&self.ground);
        self.request(server, "", "GET catalog/nodes", "").map(drop)
    }

    fn call(&mut self, server: Server, request: &str, body: &Value) -> Result<Value, String> {
        Ok(self.request(server, "", request, body.to_string())?.json())
    }

    fn servers(&self, datacenter: Datacenter) -> Vec<Server> {
        self.hosts.iter().map(|host| host.node).filter(|server| server.datacenter == datacenter).collect()
    }
}

impl Drop for World {
    fn drop(&mut self) {
        self.cut_power(|_| true);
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

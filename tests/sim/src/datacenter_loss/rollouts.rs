//! Rollouts over the datacenters of a federation and over sites, on slow links.

use std::collections::BTreeMap;
use std::time::Duration;

use agent_core::labels::Labels;
use agent_core::state::blob::BlobRef;
use agent_fleet_records::desired::{Assignment, Definition, Item, ItemKind, Revision};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};

use super::plan::{PRIMARY, Server};
use super::{Connectivity, Datacenter, Fault, Plan, World, idle_traffic_after, simulate};
use crate::agents::slow_links::LinkConditions;
use crate::federation::driver::SimulationDriver;
use crate::federation::host::HostId;
use crate::world::Report;

const SITES: u8 = 3;

/// Has three servers, and becomes the primary.
const SUCCESSOR: Datacenter = 1;

/// Loses its uplink.
const ISOLATED: Datacenter = 2;

const STEP_TIMEOUT: Duration = Duration::from_secs(600);
/// A target that loses its uplink sooner after a revision blames the revision.
const CONFIRMATION_TIME: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_secs(5);

/// Rolls out revisions through the loss of leaders, a long partition and a change of the primary. Call outside a runtime.
pub fn run(seed: u64, datacenters: u8) -> Report {
    let sizes = (0..datacenters).map(|datacenter| if datacenter <= SUCCESSOR { 3 } else { 1 }).collect();
    let plan = Plan {
        sizes,
        connectivity: Connectivity::NatFrom(SUCCESSOR + 1),
        is_join_configured: true,
        faults: Vec::new(),
    };
    simulate(seed, plan, |world| {
        let members = 0..datacenters;
        let targets = 0..datacenters + SITES;
        world.start_datacenters()?;
        (datacenters..targets.end).try_for_each(|site| world.start_site(site))?;
        world.slow_down_uplinks(targets.clone());

        world.roll_out(PRIMARY, "first", &[])?;
        world.wait_for_service(targets.clone(), "first")?;
        world.run_for(CONFIRMATION_TIME)?;

        world.fault = Some((Fault::Isolation(ISOLATED), Server { datacenter: ISOLATED, number: 0 }));
        world.apply_partitions();
        world.roll_out(SUCCESSOR, "second", &["name=dc1", "100%"])?;
        world.wait_for_service(SUCCESSOR..=SUCCESSOR, "second")?;
        world.require_service(targets.clone().filter(|target| *target != SUCCESSOR), "first")?;
        for datacenter in [PRIMARY, SUCCESSOR] {
            world.restart_leader(datacenter)?;
        }
        world.wait_for_service(targets.clone().filter(|target| *target != ISOLATED), "second")?;
        world.run_for(Duration::from_secs(900))?;
        world.require_service(ISOLATED..=ISOLATED, "first")?;
        world.fault = None;
        world.apply_partitions();
        world.wait_for_service(targets.clone(), "second")?;
        world.wait_until_complete(PRIMARY)?;

        world.make_successor_the_primary(datacenters);
        world.run_for(Duration::from_secs(60))?;
        world.require_service(targets.clone(), "second")?;
        world.roll_out(SUCCESSOR, "second", &[])?;
        world.roll_out(SUCCESSOR, "third", &["name=dc2", "100%"])?;
        world.wait_for_service(ISOLATED..=ISOLATED, "third")?;
        world.require_service(members.clone().filter(|member| *member != ISOLATED), "second")?;
        world.wait_for_service(members, "third")?;
        world.require_service(datacenters..targets.end, "second")
    })
}

/// Like [`super::idle_traffic`], but both datacenters run a revision.
///
/// # Errors
/// The federation does not start, or the revision does not arrive.
pub fn idle_traffic_with_revision(servers: u8, time: Duration) -> Result<usize, String> {
    idle_traffic_after(servers, time, |world| {
        world.roll_out(PRIMARY, "first", &[])?;
        world.wait_for_service(0..2, "first")
    })
}

fn first_server(datacenter: Datacenter) -> Server {
    Server { datacenter, number: 0 }
}

impl World {
    fn start_site(&mut self, site: Datacenter) -> Result<(), String> {
        let invitation = self.call(first_server(PRIMARY), "PUT operator/invitation", &json!({ "Site": true }))?;
        let config = json!({
            "bootstrap_expect": 1,
            "primary_datacenter": format!("dc{site}"),
            "retry_join_wan": [invitation["Invitation"]],
        });
        self.start(first_server(site), config)
    }

    /// Gives each datacenter without a public address its own uplink, from 64 kbit/s up.
    fn slow_down_uplinks(&mut self, datacenters: impl Iterator<Item = Datacenter>) {
        let public: Vec<_> = [PRIMARY, SUCCESSOR].into_iter().flat_map(|it| self.servers(it)).map(Server::ip).collect();
        self.ground.net.disable_jumbo_frames();
        for datacenter in datacenters.filter(|datacenter| *datacenter > SUCCESSOR) {
            let link = LinkConditions {
                round_trip_ms: 50 + self.random.below(750),
                kbit_per_second: 64 << self.random.below(4),
                lost: 0,
            };
            self.ground.net.set_link(&[first_server(datacenter).ip()], &public, link);
        }
    }

    /// Assigns the service `name` to all datacenters and sites, through a server of `through`.
    fn roll_out(&mut self, through: Datacenter, name: &str, stages: &[&str]) -> Result<(), String> {
        let server = first_server(through);
        let definition = Definition { body: json!({ "name": name }), ..Definition::default() };
        let content = serde_json::to_vec(&definition).expect("JSON");
        let items = vec![Item { kind: ItemKind::Service, name: name.to_owned(), content: BlobRef::of(&content) }];
        let all = Labels::from([("name".to_owned(), "*".to_owned())]);
        let assignment =
            Assignment { name: "all".into(), sites: all.clone(), datacenters: all, items, ..Assignment::default() };
        let manifest = Revision::new(0, vec![assignment]).manifest();
        let base = self.get(server, "fleet/rollout")?["Stable"].take();
        self.call(server, "PUT fleet/blobs", &json!([STANDARD.encode(&content), STANDARD.encode(&manifest)]))?;
        let header =
            self.call(server, "PUT fleet/revision", &json!({ "Manifest": BlobRef::of(&manifest), "Base": base }))?;
        let wait = if stages.is_empty() { "" } else { "60s" };
        let rollout = json!({ "Revision": header["ID"], "Base": base, "Stages": stages, "Wait": wait });
        self.call(server, "PUT fleet/rollout", &rollout).map(drop)
    }

    fn get(&mut self, server: Server, path: &str) -> Result<Value, String> {
        Ok(self.request(server, "", &format!("GET {path}"), "")?.json())
    }

    /// The services of each running server of these datacenters that does not run exactly `name`.
    fn other_services(
        &mut self,
        datacenters: impl Iterator<Item = Datacenter>,
        name: &str,
    ) -> Result<BTreeMap<String, Value>, String> {
        let mut others = BTreeMap::new();
        for server in datacenters.flat_map(|datacenter| self.servers(datacenter)).collect::<Vec<_>>() {
            let services = self.get(server, "agent/services")?;
            let names = json!(Vec::from_iter(services.as_object().into_iter().flat_map(|services| services.keys())));
            if names != json!([name]) {
                others.insert(server.name(), names);
            }
        }
        Ok(others)
    }

    fn require_service(&mut self, datacenters: impl Iterator<Item = Datacenter>, name: &str) -> Result<(), String> {
        let others = self.other_services(datacenters, name)?;
        if others.is_empty() { Ok(()) } else { Err(format!("these do not run only {name}: {others:?}")) }
    }

    fn wait_for_service(
        &mut self,
        datacenters: impl Iterator<Item = Datacenter> + Clone,
        name: &str,
    ) -> Result<(), String> {
        self.repeat_until_ok(|world| world.require_service(datacenters.clone(), name))
    }

    fn wait_until_complete(&mut self, hub: Datacenter) -> Result<(), String> {
        self.repeat_until_ok(|world| {
            let status = world.get(first_server(hub), "fleet/rollout")?;
            if status["Stable"] == status["Rollout"]["To"] { Ok(()) } else { Err(format!("the rollout is {status}")) }
        })
    }

    fn repeat_until_ok(&mut self, check: impl Fn(&mut World) -> Result<(), String>) -> Result<(), String> {
        let end_us = self.ground.clock.deadline_us(STEP_TIMEOUT);
        while self.ground.clock.elapsed_us() < end_us && check(self).is_err() {
            self.run_for(POLL_INTERVAL)?;
        }
        check(self)
    }

    fn restart_leader(&mut self, datacenter: Datacenter) -> Result<(), String> {
        let leader = self.get(first_server(datacenter), "status/leader")?;
        self.cut_power(|server| leader == format!("{}:8300", server.ip()));
        self.run_for(Duration::from_secs(40))?;
        self.boot_stopped_hosts();
        Ok(())
    }

    fn make_successor_the_primary(&mut self, datacenters: u8) {
        self.cut_power(|server| server.datacenter < datacenters);
        for host in self.hosts.iter_mut().filter(|host| host.life.is_none()) {
            host.config["primary_datacenter"] = json!(format!("dc{SUCCESSOR}"));
        }
        self.boot_stopped_hosts();
    }

    fn boot_stopped_hosts(&mut self) {
        self.hosts.iter_mut().filter(|host| host.life.is_none()).for_each(|host| host.boot(&self.ground));
    }
}

//! An import from Consul that power cuts and a long pause interrupt. No reader may see its partial state.

use std::time::Duration;

use agent_core::migration::IMPORTED_NODE_NOTES;
use serde_json::json;

use super::clients::{REQUEST_TIMEOUT, request_with_timeout};
use super::hosts::Host;
use super::shared_client_state::SharedClientState;
use super::{Plan, World};
use crate::world::Report;

/// Longer than the leader waits before it removes the nodes that gossip does not know.
const LONG_TIME: Duration = Duration::from_secs(130);

/// The position of the client agent among the hosts.
const CLIENT: usize = 3;

/// Runs the simulation for `seed`. Call outside a runtime.
///
/// # Panics
/// When a client panics.
pub fn run(seed: u64) -> Report {
    agent_raft::runtime::set_random_seed(seed);
    let mut world = World::new(seed, Plan { servers: 3, clients: 1, ..Plan::from_seed(seed) });
    world.hosts.iter_mut().for_each(Host::replace_consul_agent);
    world.hosts[1 + usize::from(seed % 2 == 1)..3].iter_mut().for_each(Host::unset_bootstrap_expect);
    let reader = world.people.spawn(check_answers(world.scene.clone(), None));
    if world.boot_cluster() {
        let verdict = world.import_through_faults();
        world.scene.record_violation(verdict);
    }
    reader.abort();
    world.report()
}

/// Runs an import into servers on new machines. They answer throughout, and only the client agent waits.
///
/// # Panics
/// When a client panics.
pub fn run_with_new_servers(seed: u64) -> Report {
    agent_raft::runtime::set_random_seed(seed);
    let mut world = World::new(seed, Plan { servers: 3, clients: 1, ..Plan::from_seed(seed) });
    world.hosts[CLIENT].replace_consul_agent();
    let reader = world.people.spawn(check_answers(world.scene.clone(), Some(CLIENT)));
    if world.boot_cluster() {
        let verdict = world.import_while_client_waits();
        world.scene.record_violation(verdict);
    }
    reader.abort();
    world.report()
}

/// Reads from `host`, or from random ones.
async fn check_answers(scene: SharedClientState, host: Option<usize>) {
    for path in ["/v1/health/service/shop?passing", "/v1/health/service/shop?passing&stale"].into_iter().cycle() {
        let mut client = host.map_or_else(|| scene.random_client("reader").1, |host| scene.client("reader", host));
        let answer = request_with_timeout(&mut client, "GET", path, String::new(), REQUEST_TIMEOUT).await;
        if let Some(answer) = answer.filter(|answer| answer.status < 500) {
            let body = String::from_utf8_lossy(&answer.body);
            if ["first", "dead", "last"].map(|node| body.contains(node)) != [true, false, true] {
                scene.record_violation(Err(format!("migration: {path} returned {body}")));
            }
        }
        scene.pause(20, 400).await;
    }
}

impl World {
    fn import_through_faults(&mut self) -> Result<(), String> {
        self.request_until_served("GET", "/v1/operator/import", String::new())?;
        // The client agent's gossip port stands in for that of a Consul agent.
        let alive = self.hosts[CLIENT].ip.to_string();
        let check = json!({"CheckID": "serfHealth", "Name": "serf", "Status": "passing", "Notes": IMPORTED_NODE_NOTES});
        let body = json!({"Node": "dying", "Address": "10.9.0.1", "Check": check});
        self.request_until_served("PUT", "/v1/catalog/register?consul-import", body.to_string())?;
        for (server, (node, status)) in
            [("first", "passing"), ("dead", "critical"), ("last", "passing")].into_iter().enumerate()
        {
            let check =
                json!({"CheckID": "serfHealth", "Name": "serf", "Status": status, "Notes": IMPORTED_NODE_NOTES});
            let body = json!({"Node": node, "Address": alive, "Service": {"Service": "shop"}, "Check": check});
            self.request_until_served("PUT", "/v1/catalog/register?consul-import", body.to_string())?;
            (0..=server).for_each(|place| self.crash(place, true));
            let outage = Duration::from_millis(self.random.below(3_000));
            self.run_for(outage);
            self.heal();
        }
        self.run_for(Duration::from_secs(5));
        self.hosts[0].pause_process(&self.ground, LONG_TIME, true);
        self.request_until_served("PUT", "/v1/operator/import", String::new())?;
        self.run_for(LONG_TIME + Duration::from_secs(10));
        self.request_until_answered("GET", "/v1/health/state/critical", String::new(), "dying")?;
        (0..10).try_for_each(|_| self.request_until_served("GET", "/v1/health/service/shop", String::new()))
    }

    fn import_while_client_waits(&mut self) -> Result<(), String> {
        self.expect_status(CLIENT, "/v1/catalog/nodes", 503)?;
        (0..CLIENT).try_for_each(|server| self.expect_status(server, "/v1/catalog/nodes", 200))?;
        let start = json!({"Start": {"Snapshot": "a", "Force": false}});
        self.request_until_served("PUT", "/v1/operator/import/progress", start.to_string())?;
        for (server, node) in ["first", "last"].into_iter().enumerate() {
            let body = json!({"Node": node, "Address": "10.9.0.1", "Service": {"Service": "shop"}});
            self.request_until_served("PUT", "/v1/catalog/register?consul-import", body.to_string())?;
            [server, CLIENT].into_iter().for_each(|place| self.crash(place, true));
            self.heal();
            self.expect_status(CLIENT, "/v1/catalog/nodes", 503)?;
        }
        self.request_until_served("PUT", "/v1/operator/import", String::new())?;
        self.expect_status(CLIENT, "/v1/health/service/shop", 200)
    }

    /// Repeats a read until `host` answers it with `status`.
    fn expect_status(&mut self, host: usize, path: &'static str, status: u16) -> Result<(), String> {
        let scene = self.scene.clone();
        let answered = self.people.spawn(async move {
            loop {
                let mut client = scene.client("operator", host);
                match request_with_timeout(&mut client, "GET", path, String::new(), REQUEST_TIMEOUT).await {
                    Some(answer) if answer.status == status => return,
                    _ => scene.pause(5, 200).await,
                }
            }
        });
        self.run_until(LONG_TIME, |_| answered.is_finished())
            .then_some(())
            .ok_or(format!("migration: host {host} does not answer {path} with {status}"))
    }

    fn request_until_served(&mut self, method: &'static str, path: &'static str, body: String) -> Result<(), String> {
        self.request_until_answered(method, path, body, "")
    }

    fn request_until_answered(
        &mut self,
        method: &'static str,
        path: &'static str,
        body: String,
        expected: &'static str,
    ) -> Result<(), String> {
        let scene = self.scene.clone();
        let served = self.people.spawn(async move {
            loop {
                let (_, mut client) = scene.random_client("operator");
                match request_with_timeout(&mut client, method, path, body.clone(), REQUEST_TIMEOUT).await {
                    Some(answer)
                        if answer.status == 200 && String::from_utf8_lossy(&answer.body).contains(expected) =>
                    {
                        return;
                    }
                    _ => scene.pause(5, 200).await,
                }
            }
        });
        self.run_until(LONG_TIME, |_| served.is_finished())
            .then_some(())
            .ok_or(format!("migration: nobody answers {method} {path}"))
    }
}

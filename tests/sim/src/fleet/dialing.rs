//! Scenarios for how a site reaches its hub: a hub that grows, a dead or isolated hub server, and a firewall that cuts
//! QUIC.

use std::time::Duration;

use serde_json::json;
use tokio::time::Instant;

use super::checks::{RECONNECT_TIME_LIMIT, RecoveryChecks};
use super::model::{Node, site_name};
use super::{Fault, Fleet, Outage, Plan, simulate};
use crate::federation::api::{ROOT_TOKEN, retry};
use crate::federation::driver::SimulationDriver;
use crate::federation::host::HostId;
use crate::world::Report;

/// The time limit for a hub to announce a new server to its sites.
const SERVER_ANNOUNCEMENT_TIME_LIMIT: Duration = Duration::from_secs(10);

/// The time limit for a site to give up on QUIC. It is long enough for two connections to time out.
const TCP_FALLBACK_TIME_LIMIT: Duration = Duration::from_secs(180);

/// The time limit for the sites of a dead hub server to connect to another hub server.
const FAILOVER_TIME_LIMIT: Duration = Duration::from_secs(45);

/// The time limit for sites to move from an isolated hub server to another hub server.
///
/// The limit has two parts: 20 seconds until the isolated server disconnects its sites, and 7 seconds for two
/// connection attempts. It is deliberately tight, so the test fails if a site spends time waiting for a leader.
const ISOLATED_SERVER_FAILOVER_LIMIT: Duration = Duration::from_secs(27);

/// The length of a short outage. The outage ends before the idle timeout, but lasts long enough for a site to send a
/// keepalive and to search for another server.
const SHORT_OUTAGE: Duration = Duration::from_secs(45);

/// Cuts the uplink of a site whose hub has three servers. Then cuts the power of the hub server that the site is
/// connected to.
pub fn run_hub_server_failure(seed: u64) -> Report {
    let plan = Plan { hub_is_cluster: true, hub_has_names: seed % 2 == 1, ..Plan::default() };
    simulate(seed, plan, Fleet::check_failover_only_from_dead_server)
}

/// Connects all sites to one of three hub servers, and then isolates that server from the other two. Each of the hub's
/// DNS names resolves to all three servers.
pub fn run_hub_server_isolation(seed: u64) -> Report {
    let mut plan = Plan { hub_is_cluster: true, hub_has_names: true, ..Plan::default() };
    plan.sites[1].blocks_udp = true;
    simulate(seed, plan, Fleet::check_sites_leave_an_isolated_server)
}

/// Grows a hub from one server to three, and destroys the first server. One site keeps running, and another site is
/// switched off until the first server is gone.
pub fn run_hub_server_addition(seed: u64) -> Report {
    simulate(seed, Plan::default(), Fleet::check_sites_learn_new_hub_servers)
}

/// Puts a site behind a firewall that cuts each QUIC connection `lifetime` after its handshake.
pub fn run_firewall_cutting_quic(seed: u64, lifetime: Duration) -> Report {
    simulate(seed, Plan::default(), |fleet| fleet.check_site_falls_back_to_tcp(lifetime))
}

impl Fleet {
    fn check_failover_only_from_dead_server(&mut self) -> Result<(), String> {
        self.install_hub_and_sites()?;
        self.check_recovery(RECONNECT_TIME_LIMIT)?;
        self.run_for(SERVER_ANNOUNCEMENT_TIME_LIMIT)?;
        self.check_connection_survives_short_outage()?;

        let after = self.read_site(0)?;
        let holder = self.nodes(|node| node.site().is_none() && after["HubServer"] == node.name());
        self.destroy(&holder);
        self.model.lock().hub.retain(|node| !holder.contains(node));
        self.run_for(FAILOVER_TIME_LIMIT)?;
        for site in 0..self.plan.sites.len() - 1 {
            let view = self.read_site(site)?;
            if view["Status"] != "online" || view["HubServer"] == after["HubServer"] {
                return Err(format!("failover: {} has not left the dead hub server: {view}", site_name(site)));
            }
        }
        self.wait_until_hub_reaches_all_sites()?;

        // The hub server died soon after the site had connected to it. To the site, this looks like a firewall that
        // cuts QUIC connections, so it watches for such a firewall for a while. Let that time pass before the next
        // check.
        self.run_for(TCP_FALLBACK_TIME_LIMIT)?;
        self.check_connection_survives_short_outage()
    }

    fn check_sites_leave_an_isolated_server(&mut self) -> Result<(), String> {
        self.install_hub_and_sites()?;
        self.check_recovery(RECONNECT_TIME_LIMIT)?;
        // Isolate a follower, so that the other servers need no election.
        let hub = self.hub_servers();
        let follower = hub.iter().copied().find(|node| {
            let raft = self.host(*node).life.as_ref().and_then(|life| life.consensus());
            raft.is_some_and(|raft| !raft.leadership().is_self)
        });
        let isolated = follower.ok_or("isolation: the hub has no follower")?;
        let others: Vec<Node> = hub.into_iter().filter(|node| *node != isolated).collect();

        self.resolve_hub_names_to(&[isolated]);
        self.cut_power(&self.nodes(|node| node.site().is_some()));
        self.boot_stopped_hosts();
        self.run_for(RECONNECT_TIME_LIMIT)?;
        self.check_sites_are_connected_to(&[isolated])?;

        // Point most DNS records at the isolated server. If a site picked a record at random, it would then rarely
        // reach another server.
        self.resolve_hub_names_to(&[vec![isolated; 14], others.clone()].concat());
        self.fault.isolated = Some(isolated);
        self.apply_partitions();
        self.run_for(ISOLATED_SERVER_FAILOVER_LIMIT)?;
        self.check_sites_are_connected_to(&others)
    }

    fn resolve_hub_names_to(&self, servers: &[Node]) {
        for node in self.hub_servers() {
            self.ground.net.set_dns_addresses(&node.name(), servers.iter().map(|server| server.ip()).collect());
        }
    }

    /// Checks that `servers[0]` lists every site as connected to one of `servers`.
    fn check_sites_are_connected_to(&mut self, servers: &[Node]) -> Result<(), String> {
        let sites = self.request(servers[0], ROOT_TOKEN, "GET sites", "")?.json();
        let connected = sites.as_array().into_iter().flatten().filter(|view| {
            view["Status"] == "online" && servers.iter().any(|server| view["HubServer"] == server.name())
        });
        if connected.count() != self.plan.sites.len() - 1 {
            return Err(format!("isolation: not every site is connected to one of {servers:?}: {sites}"));
        }
        Ok(())
    }

    fn check_connection_survives_short_outage(&mut self) -> Result<(), String> {
        let before = self.read_site(0)?;
        self.inject(Fault::Down(Outage::Uplink, SHORT_OUTAGE), 0)?;
        self.wait_until_fault_ends()?;
        self.run_for(FAILOVER_TIME_LIMIT)?;
        let after = self.read_site(0)?;
        if after["Status"] != "online" || after["Since"] != before["Since"] {
            return Err(format!("failover: a short outage has ended a connection: {before} became {after}"));
        }
        Ok(())
    }

    fn check_sites_learn_new_hub_servers(&mut self) -> Result<(), String> {
        self.install_hub_and_sites()?;
        self.check_recovery(RECONNECT_TIME_LIMIT)?;
        let first = self.hub_servers()[0];
        for node in [1, 2].map(|number| Node::Hub { subnet: 0, number }) {
            let response = self.request(first, ROOT_TOKEN, "PUT operator/invitation", r#"{"Server": true}"#)?;
            let mut host = self.new_host(node);
            host.config["retry_join"] = json!([response.json()["Invitation"]]);
            self.model.lock().hub.push(node);
            self.start(host)?;
        }
        self.check_recovery(RECONNECT_TIME_LIMIT)?;
        self.run_for(SERVER_ANNOUNCEMENT_TIME_LIMIT)?;

        self.cut_power(&self.nodes(|node| node.site() == Some(0)));
        self.destroy(&[first]);
        self.model.lock().hub.retain(|node| *node != first);
        self.boot_stopped_hosts();
        self.wait_until_hub_reaches_all_sites()
    }

    fn check_site_falls_back_to_tcp(&mut self, lifetime: Duration) -> Result<(), String> {
        self.install_hub_and_sites()?;
        let servers = self.nodes(|node| node.site() == Some(0));
        self.cut_power(&servers);
        self.ground.net.cut_quic_connections_after(servers[0].ip(), lifetime);
        self.boot_stopped_hosts();
        let end_us = self.ground.clock.deadline_us(TCP_FALLBACK_TIME_LIMIT);
        while self.read_site(0)?["Transport"] != "tcp" {
            if self.ground.clock.elapsed_us() > end_us {
                return Err(format!("transport: {} has not tried TCP", site_name(0)));
            }
            self.run_for(Duration::from_secs(1))?;
        }
        self.check_recovery(RECONNECT_TIME_LIMIT)?;
        match self.read_site(1)?["Transport"] == "quic" {
            true => Ok(()),
            false => Err(format!("transport: {} has left QUIC without a reason", site_name(1))),
        }
    }

    pub(super) fn boot_stopped_hosts(&mut self) {
        self.hosts.iter_mut().filter(|host| host.life.is_none()).for_each(|host| host.boot(&self.ground));
    }

    fn wait_until_hub_reaches_all_sites(&mut self) -> Result<(), String> {
        let devices = self.model.lock().admitted_devices();
        let checks = RecoveryChecks { api: self.api.clone(), hub: self.hub_servers(), devices };
        self.complete(async move {
            let deadline = Instant::now() + RECONNECT_TIME_LIMIT;
            for device in &checks.devices {
                retry("reachability", deadline, || checks.check_hub_reaches_device(device)).await?;
            }
            Ok(())
        })
    }
}

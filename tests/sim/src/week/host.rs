//! A host at the site: its name, address, disk, clock, network cable and agent.
//!
//! The host provides everything that a real agent gets at startup from its configuration file, data directory and
//! network interfaces.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use agent_cluster::gossip::{self, RetryJoin};
use agent_core::state::tables::Node;
use agent_daemon::agent::Settings;
use agent_raft::{RaftTiming, Server};
use agent_runtime::env::{ListenAddress, Random};

use super::services::{HostServices, service_definitions};
use crate::agents::agent_process::{AgentProcess, HostDependencies};
use crate::agents::clock::WallClock;
use crate::agents::hosts::SharedEnvironment;
use crate::agents::sockets::{HostAddress, HostNetwork, WILDCARD_IP};
use crate::disk::SimDisks;
use crate::environment::SimRandom;

/// The number of servers at the site, which is also their `bootstrap_expect`.
pub const SERVERS: usize = 3;

/// The port of the HTTP API.
pub const HTTP_PORT: u16 = 8500;

/// The port of a server's RPC.
const RPC_PORT: u16 = 8300;

/// The gossip port.
const GOSSIP_PORT: u16 = 8301;

/// A host.
pub struct Host {
    /// The agent's node name.
    pub name: String,
    /// The host name in the router's DNS.
    pub hostname: String,
    /// The node ID in the data directory.
    pub id: String,
    /// Whether the host's agent is a server.
    pub is_server: bool,
    /// The host's current address.
    pub address: HostAddress,
    /// The host's wall clock.
    pub wall: WallClock,
    /// Whether the network cable is plugged in.
    pub is_plugged: bool,
    /// The simulation time of the agent's next scheduled start.
    pub boots_at: Option<u64>,
    /// Whether the agent is shutting down for a restart.
    pub is_stopping: bool,
    /// The node name to use from the next start.
    pub next_name: Option<String>,
    /// The host's services and their health.
    pub services: HostServices,
    /// The running agent process, if any.
    pub life: Option<AgentProcess>,
    disks: SimDisks,
    random: SimRandom,
}

impl Host {
    /// Creates host `number`, stopped and with an empty disk. The first hosts are servers.
    pub fn new(number: usize, ip: IpAddr, seed: u64, ground: &SharedEnvironment) -> Host {
        let random = SimRandom::new(seed);
        let hostname = hostname(number);
        let is_server = number < SERVERS;
        ground.net.set_dns_name(&hostname, ip);
        Host {
            name: if is_server { format!("s{number}") } else { format!("c{}", number - SERVERS) },
            hostname,
            id: new_id(&random),
            is_server,
            address: ip.into(),
            wall: WallClock::new(&ground.clock, 0),
            is_plugged: true,
            boots_at: None,
            is_stopping: false,
            next_name: None,
            services: HostServices::default(),
            life: None,
            disks: SimDisks::new(random.clone()),
            random,
        }
    }

    /// Returns the host's current IP address.
    pub fn ip(&self) -> IpAddr {
        self.address.ip()
    }

    /// Returns the expected Raft membership entry of this host's server.
    pub fn server(&self) -> Server {
        let address = SocketAddr::new(self.ip(), RPC_PORT);
        Server { id: self.id.clone(), node: self.name.clone(), address, voter: true }
    }

    /// Returns whether the agent is running and reachable.
    pub fn is_reachable(&self) -> bool {
        self.life.is_some() && self.is_plugged
    }

    /// Starts the host's agent.
    pub fn boot(&mut self, ground: &SharedEnvironment, number: u64) {
        self.name = self.next_name.take().unwrap_or_else(|| std::mem::take(&mut self.name));
        ground.trace.note(format_args!("{} boots at {}", self.name, self.ip()));
        ground.net.boot(self.ip());
        let outside = HostDependencies {
            updates: None,
            notification_sender: None,
            wall: self.wall.clone(),
            random: self.random.clone(),
            network: HostNetwork { net: ground.net.clone(), host: self.address.clone() },
            disks: self.disks.clone(),
            prober: Arc::new(self.services.clone()),
        };
        // The configuration lists the servers by host name.
        let addresses = (0..SERVERS).map(hostname).collect();
        let peers = RetryJoin { addresses, interval: Duration::from_secs(30), attempts_max: 0 };
        self.life = Some(AgentProcess::start(number, self.settings(), outside, peers));
    }

    /// Kills the agent's process, or simulates a power failure.
    pub fn crash(&mut self, ground: &SharedEnvironment, power_failed: bool) {
        self.is_stopping = false;
        let Some(life) = self.life.take() else { return };
        let how = if power_failed { "loses its power" } else { "ends its agent" };
        ground.trace.note(format_args!("{} {how}", self.name));
        ground.net.crash(self.ip(), power_failed);
        self.disks.crash();
        life.kill_process();
    }

    /// Replaces the disk with an empty disk. The agent must not be running.
    pub fn lose_disk(&mut self) {
        self.disks = SimDisks::new(self.random.clone());
        self.id = new_id(&self.random);
    }

    fn settings(&self) -> Settings {
        let ip = self.ip();
        let seed = self.random.u64();
        let everywhere = |port| SocketAddr::new(WILDCARD_IP, port);
        let mut settings = Settings::single_server(&self.name, &self.id, SocketAddr::new(ip, HTTP_PORT), seed);
        (settings.identity.bootstrap, settings.identity.server) = (false, self.is_server);
        settings.config.network.http = vec![ListenAddress::Tcp(everywhere(HTTP_PORT))];
        (settings.rpc_address, settings.rpc_bind) = (SocketAddr::new(ip, RPC_PORT), everywhere(RPC_PORT));
        (settings.expect, settings.elects_itself) = (if self.is_server { SERVERS } else { 0 }, false);
        let RaftTiming { heartbeat, election_min, election_max } = RaftTiming::default();
        // Use the Raft timing of `raft_multiplier = 10`, which is meant for small hosts.
        settings.timing =
            RaftTiming { heartbeat: 4 * heartbeat, election_min: 4 * election_min, election_max: 4 * election_max };
        let who = gossip::MemberIdentity {
            bootstrap: false,
            expect: u32::try_from(settings.expect).expect("few servers"),
            server_port: self.is_server.then_some(RPC_PORT),
            ..settings.gossip.identity
        };
        settings.gossip = gossip::PoolSettings {
            bind: everywhere(GOSSIP_PORT),
            ..gossip::PoolSettings::lan(who, SocketAddr::new(ip, GOSSIP_PORT))
        };
        settings.definitions = service_definitions(&self.services);
        let node = Node { address: ip.to_string(), ..settings.local.node };
        settings.local.node = node;
        settings
    }
}

fn hostname(number: usize) -> String {
    format!("host{number}.lan")
}

/// A random UUID.
fn new_id(random: &SimRandom) -> String {
    let high = random.u64();
    let low = random.u64();
    let groups =
        (high >> 32, (high >> 16) & 0xffff, high & 0xfff, ((low >> 48) & 0x3fff) | 0x8000, low & 0xffff_ffff_ffff);
    format!("{:08x}-{:04x}-4{:03x}-{:04x}-{:012x}", groups.0, groups.1, groups.2, groups.3, groups.4)
}

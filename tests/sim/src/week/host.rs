//! A host of the site: its name and address, its disk, its clock, its cable, and the agent on it.
//!
//! Whatever the agent knows when it starts comes from here, as from a configuration file, a data folder and the
//! interfaces of a real host.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use agent_cluster::gossip::{self, RetryJoin};
use agent_core::state::tables::Node;
use agent_daemon::agent::Settings;
use agent_raft::{Server, Timing};
use agent_runtime::env::{ListenAddress, Random};

use super::services::{Services, definitions};
use crate::agents::clock::WallClock;
use crate::agents::hosts::Ground;
use crate::agents::life::{Life, Outside};
use crate::agents::sockets::{EVERYWHERE, HostAddress, HostNetwork};
use crate::disk::SimDisks;
use crate::outside::SimRandom;

/// How many servers the site has. Every one expects so many.
pub const SERVERS: usize = 3;

/// The port of the HTTP API.
pub const HTTP: u16 = 8500;

/// The port of a server's RPC.
const RPC: u16 = 8300;

/// The port of gossip.
const GOSSIP: u16 = 8301;

/// A host.
pub struct Host {
    /// What its agent is called.
    pub name: String,
    /// What its router calls it.
    pub hostname: String,
    /// The node id that its data folder holds.
    pub id: String,
    /// Whether its agent is a server.
    pub is_server: bool,
    /// Its address.
    pub address: HostAddress,
    /// What its clock shows.
    pub wall: WallClock,
    /// Whether its cable is in.
    pub is_plugged: bool,
    /// When it starts its agent again, in the world's time.
    pub boots_at: Option<u64>,
    /// Whether its agent was told to end, and is to begin again.
    pub is_stopping: bool,
    /// What its agent is called from its next start on.
    pub next_name: Option<String>,
    /// How the services on it do.
    pub services: Services,
    /// The agent's process, while there is one.
    pub life: Option<Life>,
    disks: SimDisks,
    random: SimRandom,
}

impl Host {
    /// Host `number`, off, with an empty disk. The first ones have servers.
    pub fn new(number: usize, ip: IpAddr, seed: u64, ground: &Ground) -> Host {
        let random = SimRandom::new(seed);
        let (hostname, is_server) = (hostname(number), number < SERVERS);
        ground.net.name(&hostname, ip);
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
            services: Services::default(),
            life: None,
            disks: SimDisks::new(random.clone()),
            random,
        }
    }

    /// Its address.
    pub fn ip(&self) -> IpAddr {
        self.address.ip()
    }

    /// What Raft's membership has to say of its server.
    pub fn server(&self) -> Server {
        let address = SocketAddr::new(self.ip(), RPC);
        Server { id: self.id.clone(), node: self.name.clone(), address, voter: true }
    }

    /// Whether others can reach its agent.
    pub fn is_there(&self) -> bool {
        self.life.is_some() && self.is_plugged
    }

    /// Starts its agent.
    pub fn boot(&mut self, ground: &Ground, number: u64) {
        self.name = self.next_name.take().unwrap_or_else(|| std::mem::take(&mut self.name));
        ground.trace.note(format_args!("{} boots at {}", self.name, self.ip()));
        ground.net.boot(self.ip());
        let outside = Outside {
            notification_sender: None,
            wall: self.wall.clone(),
            random: self.random.clone(),
            network: HostNetwork { net: ground.net.clone(), host: self.address.clone() },
            disks: self.disks.clone(),
            prober: Arc::new(self.services.clone()),
        };
        // Its file names the servers by what their router calls them.
        let addresses = (0..SERVERS).map(hostname).collect();
        let peers = RetryJoin { addresses, interval: Duration::from_secs(30), attempts_max: 0 };
        self.life = Some(Life::start(number, self.settings(), outside, peers));
    }

    /// Ends its agent's process, or cuts its power.
    pub fn end(&mut self, ground: &Ground, power_failed: bool) {
        self.is_stopping = false;
        let Some(life) = self.life.take() else { return };
        let how = if power_failed { "loses its power" } else { "ends its agent" };
        ground.trace.note(format_args!("{} {how}", self.name));
        ground.net.crash(self.ip(), power_failed);
        self.disks.crash();
        life.end();
    }

    /// Gives it an empty disk. Not while its agent runs.
    pub fn lose_disk(&mut self) {
        self.disks = SimDisks::new(self.random.clone());
        self.id = new_id(&self.random);
    }

    fn settings(&self) -> Settings {
        let (ip, seed) = (self.ip(), self.random.u64());
        let everywhere = |port| SocketAddr::new(EVERYWHERE, port);
        let mut settings = Settings::alone(&self.name, &self.id, SocketAddr::new(ip, HTTP), seed);
        (settings.identity.bootstrap, settings.identity.server) = (false, self.is_server);
        settings.http = vec![ListenAddress::Tcp(everywhere(HTTP))];
        (settings.rpc_address, settings.rpc_bind) = (SocketAddr::new(ip, RPC), everywhere(RPC));
        (settings.expect, settings.elects_itself) = (if self.is_server { SERVERS } else { 0 }, false);
        let Timing { heartbeat, election_min, election_max } = Timing::default();
        // As with `raft_multiplier = 10`, which is meant for small hosts.
        settings.timing =
            Timing { heartbeat: 4 * heartbeat, election_min: 4 * election_min, election_max: 4 * election_max };
        let who = gossip::MemberIdentity {
            bootstrap: false,
            expect: u32::try_from(settings.expect).expect("few servers"),
            server_port: self.is_server.then_some(RPC),
            ..settings.gossip.identity
        };
        settings.gossip = gossip::PoolSettings {
            bind: everywhere(GOSSIP),
            ..gossip::PoolSettings::lan(who, SocketAddr::new(ip, GOSSIP))
        };
        settings.definitions = definitions(&self.services);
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
    let (high, low) = (random.u64(), random.u64());
    let groups =
        (high >> 32, (high >> 16) & 0xffff, high & 0xfff, ((low >> 48) & 0x3fff) | 0x8000, low & 0xffff_ffff_ffff);
    format!("{:08x}-{:04x}-4{:03x}-{:04x}-{:012x}", groups.0, groups.1, groups.2, groups.3, groups.4)
}

//! The hosts of a world: each with an agent, a disk, and clocks of its own.
//!
//! The clock of an agent's [`Life`] can be fast, slow or stand still.
//! A process that is stopped finds its clock far ahead when it goes on, as
//! after SIGSTOP, or where it was, as after a suspended machine.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use agent_cluster::acl::Secret;
use agent_cluster::gossip::{self, RetryJoin};
use agent_cluster::notify::NotificationSender;
use agent_core::acl::Default as ByDefault;
use agent_core::alert::settings::NotifierDeclarations;
use agent_core::health::spec::{CheckSpec, Outcome};
use agent_core::level::Level;
use agent_core::state::tables::Status;
use agent_daemon::agent::Settings;
use agent_daemon::config::GatewaySettings;
use agent_local::checks::Prober;
use agent_runtime::env::{BoxFuture, ListenAddress};

use super::clock::{Clock, STEP_US, WallClock};
use super::life::{Life, Outside};
use super::net::Net;
use super::sockets::HostNetwork;
use crate::disk::SimDisks;
use crate::outside::SimRandom;
use crate::trace::Trace;

/// What a host is made of.
pub struct Host {
    /// The node's name.
    pub name: String,
    /// Whether it has a server; a client otherwise.
    pub is_server: bool,
    /// Its address.
    pub ip: IpAddr,
    /// What survives its crashes.
    pub disks: SimDisks,
    /// What its clock shows.
    pub wall: WallClock,
    /// How many microseconds its clock counts while a millisecond passes.
    pub rate: u64,
    /// The life of its process, while it has one.
    pub life: Option<Life>,
    settings: Settings,
    notification_sender: Option<Arc<dyn NotificationSender>>,
    random: SimRandom,
    peers: Vec<String>,
    stopped: Option<Stopped>,
    stopped_until: u64,
    /// Microseconds of its clock that its process has not run yet.
    owed_us: u64,
}

#[derive(Clone, Copy)]
struct Stopped {
    since: u64,
    clock_goes_on: bool,
}

/// What all hosts of a world share.
pub struct Ground {
    /// The world's time.
    pub clock: Clock,
    /// The network.
    pub net: Net,
    /// What happened.
    pub trace: Trace,
}

impl Host {
    /// Host `number`, down, with an empty disk. The first `servers` have servers.
    pub fn new(seed: u64, number: usize, servers: usize, ground: &Ground) -> Host {
        let random = SimRandom::new(seed.wrapping_mul(1_000).wrapping_add(number as u64));
        let ip = address(number);
        let is_server = number < servers;
        let name = if is_server { format!("s{number}") } else { format!("c{}", number - servers) };
        let wall = WallClock::new(&ground.clock, 0);
        let others = (0..servers).filter(|other| *other != number);
        Host {
            settings: settings(&name, number, is_server.then_some(servers), seed),
            is_server,
            disks: SimDisks::new(random.clone()),
            rate: 950 + random.below(101),
            wall,
            name,
            ip,
            life: None,
            notification_sender: None,
            random,
            peers: others.map(|other| address(other).to_string()).collect(),
            stopped: None,
            stopped_until: 0,
            owed_us: 0,
        }
    }

    /// Where its HTTP API listens.
    pub fn http(&self) -> SocketAddr {
        SocketAddr::new(self.ip, 8500)
    }

    /// Has its agent say from its next life on that it understands no more than this.
    pub fn set_level(&mut self, level: Level) {
        self.settings.gossip.identity.level = level;
    }

    /// Has its agent control access from its next life on, and deny what no rule allows.
    pub fn control_access(&mut self) {
        (self.settings.access.enabled, self.settings.access.default) = (true, ByDefault::Deny);
    }

    /// Enables the mesh CA, sidecar proxies and gateways from the next start.
    pub fn enable_mesh(&mut self) {
        self.settings.mesh_authority = Some(Secret::default());
        (self.settings.runs_sidecars, self.settings.gateways) = (true, Some(GatewaySettings { key_directory: None }));
    }

    /// Replaces the `notify` blocks, and reloads the running agent. `sender` applies from the next start.
    pub fn set_notifiers(&mut self, declared: NotifierDeclarations, sender: Arc<dyn NotificationSender>) {
        if let Some(server) = self.life.as_ref().and_then(|life| life.look(|agent| agent.server().cloned())?) {
            server.notifiers.declare(declared.clone());
        }
        (self.settings.notifiers, self.notification_sender) = (declared, Some(sender));
    }

    /// Starts its agent on whatever its disk holds.
    pub fn boot(&mut self, ground: &Ground, number: u64) {
        ground.trace.note(format_args!("{} boots", self.name));
        ground.net.boot(self.ip);
        let outside = Outside {
            wall: self.wall.clone(),
            random: self.random.clone(),
            network: HostNetwork { net: ground.net.clone(), host: self.ip.into() },
            disks: self.disks.clone(),
            prober: Arc::new(AlwaysPassing),
            notification_sender: self.notification_sender.clone(),
        };
        let peers = RetryJoin { addresses: self.peers.clone(), interval: Duration::from_secs(1), attempts_max: 0 };
        (self.stopped_until, self.stopped, self.owed_us) = (0, None, 0);
        self.life = Some(Life::start(number, self.settings.clone(), outside, peers));
    }

    /// Ends its process, or cuts its power.
    pub fn crash(&mut self, ground: &Ground, power_failed: bool) {
        let Some(life) = self.life.take() else { return };
        ground.trace.note(format_args!("{} crashes, power failed: {power_failed}", self.name));
        ground.net.crash(self.ip, power_failed);
        self.disks.crash();
        life.end();
    }

    /// Stops its process for a while. `clock_goes_on` tells whether it will find its clock ahead.
    pub fn stop(&mut self, ground: &Ground, time: Duration, clock_goes_on: bool) {
        if self.life.is_none() {
            return;
        }
        ground.trace.note(format_args!("{} stands still for {time:?}, its clock goes on: {clock_goes_on}", self.name));
        self.stopped.get_or_insert(Stopped { since: ground.clock.us(), clock_goes_on });
        self.stopped_until = ground.clock.after(time);
    }

    /// Lets a process go on that stands still.
    pub fn go_on(&mut self) {
        self.stopped_until = 0;
    }

    /// Lets its process run for one step of the world.
    pub fn step(&mut self, clock: &Clock) {
        let (now, rate) = (clock.us(), self.rate);
        let Some(life) = &mut self.life else { return };
        if now < self.stopped_until {
            return;
        }
        if let Some(Stopped { since, clock_goes_on: true }) = self.stopped.take() {
            life.oversleep(Duration::from_micros(now - since));
        }
        self.owed_us += rate;
        while self.owed_us >= STEP_US {
            self.owed_us -= STEP_US;
            life.run_for_ms(1);
        }
    }
}

fn address(number: usize) -> IpAddr {
    IpAddr::from([10, 0, 0, u8::try_from(number + 1).expect("few hosts")])
}

/// A server that expects so many of its kind, or a client.
fn settings(name: &str, number: usize, expect: Option<usize>, seed: u64) -> Settings {
    let ip = address(number);
    let id = format!("7a1a6d5e-0000-4000-8000-{:012}", number + 1);
    let mut settings = Settings::alone(name, &id, SocketAddr::new(ip, 8500), seed);
    (settings.identity.bootstrap, settings.identity.server) = (false, expect.is_some());
    settings.http = vec![ListenAddress::Tcp(SocketAddr::new(ip, 8500))];
    (settings.rpc_address, settings.rpc_bind) = (SocketAddr::new(ip, 8300), SocketAddr::new(ip, 8300));
    (settings.expect, settings.elects_itself) = (expect.unwrap_or(0), expect == Some(1));
    let who = gossip::MemberIdentity {
        bootstrap: false,
        expect: u32::try_from(expect.unwrap_or(0)).expect("few servers"),
        server_port: settings.gossip.identity.server_port.filter(|_| expect.is_some()),
        ..settings.gossip.identity
    };
    settings.gossip = gossip::PoolSettings::lan(who, SocketAddr::new(ip, 8301));
    settings
}

/// Every check passes: what they probe is not part of the world.
pub(crate) struct AlwaysPassing;

impl Prober for AlwaysPassing {
    fn probe<'a>(&'a self, _: &'a CheckSpec) -> BoxFuture<'a, Outcome> {
        Box::pin(async { Outcome { status: Status::Passing, output: String::new() } })
    }
}

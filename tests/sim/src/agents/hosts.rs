//! Simulated hosts, each with its own agent, disk and clocks.
//!
//! The clock of an agent's [`AgentProcess`] can run fast, run slow or stop. When a paused process resumes, its clock
//! has either jumped ahead (as after SIGSTOP) or not advanced (as after a machine suspend).

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use agent_cluster::acl::Secret;
use agent_cluster::gossip::{self, RetryJoin};
use agent_cluster::notify::NotificationSender;
use agent_core::acl::DefaultPolicy as ByDefault;
use agent_core::level::Level;
use agent_core::state::tables::Status;
use agent_daemon::agent::Settings;
use agent_daemon::config::GatewaySettings;
use agent_local::checks::Prober;
use agent_local::plugin::PluginMetric;
use agent_monitor_rules::alert::settings::NotifierDeclarations;
use agent_node_rules::health::spec::{CheckOutcome, CheckSpec};
use agent_runtime::env::{BoxFuture, ListenAddress};

use super::agent_process::{AgentProcess, HostDependencies};
use super::clock::{Clock, STEP_US, WallClock};
use super::net::Net;
use super::sockets::HostNetwork;
use crate::disk::SimDisks;
use crate::environment::SimRandom;
use crate::trace::Trace;

/// A simulated host.
pub struct Host {
    /// The node's name.
    pub name: String,
    /// Whether the agent is a server or a client.
    pub is_server: bool,
    /// The host's IP address.
    pub ip: IpAddr,
    /// The storage that survives crashes.
    pub disks: SimDisks,
    /// The host's wall clock.
    pub wall: WallClock,
    /// The clock rate, in local microseconds per true millisecond.
    pub rate: u64,
    /// The running agent process, if any.
    pub life: Option<AgentProcess>,
    settings: Settings,
    notification_sender: Option<Arc<dyn NotificationSender>>,
    random: SimRandom,
    peers: Vec<String>,
    stopped: Option<ProcessPause>,
    stopped_until: u64,
    /// How far the process lags behind the host's clock, in microseconds. The process advances only in whole steps of
    /// `STEP_US`, so this remainder is carried over.
    owed_us: u64,
}

#[derive(Clone, Copy)]
struct ProcessPause {
    since: u64,
    clock_goes_on: bool,
}

/// The environment shared by all hosts.
pub struct SharedEnvironment {
    /// The simulation clock.
    pub clock: Clock,
    /// The network.
    pub net: Net,
    /// The event trace.
    pub trace: Trace,
}

impl Host {
    /// Creates host `number`, stopped and with an empty disk. The first `servers` hosts are servers.
    pub fn new(seed: u64, number: usize, servers: usize, ground: &SharedEnvironment) -> Host {
        let random = SimRandom::new(seed.wrapping_mul(1_000).wrapping_add(number as u64));
        let ip = host_ip(number);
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
            peers: others.map(|other| host_ip(other).to_string()).collect(),
            stopped: None,
            stopped_until: 0,
            owed_us: 0,
        }
    }

    /// Returns the address of the HTTP API.
    pub fn http_address(&self) -> SocketAddr {
        SocketAddr::new(self.ip, 8500)
    }

    /// Sets the feature level that the agent will advertise when it next starts.
    pub fn set_feature_level(&mut self, level: Level) {
        self.settings.gossip.identity.level = level;
    }

    /// Enables ACLs with a default policy of `deny`. This takes effect when the agent next starts.
    pub fn enable_acls(&mut self) {
        (self.settings.access.enabled, self.settings.access.default) = (true, ByDefault::Deny);
    }

    /// Sets `acl.tokens.initial_management`. This takes effect when the agent next starts.
    pub fn set_management_token(&mut self, secret: &str) {
        self.settings.access.first_secret = Secret(secret.to_owned());
    }

    /// Makes a client agent that has never run ask to be added as a server.
    pub fn run_as_additional_server(&mut self) {
        self.settings.identity.server = true;
        self.settings.gossip.identity.server_port = Some(self.settings.rpc_address.port());
    }

    /// Enables the mesh CA, sidecar proxies and gateways. This takes effect when the agent next starts.
    pub fn enable_mesh(&mut self) {
        self.settings.config.mesh_authority = Some(Secret::default());
        (self.settings.config.runs_sidecars, self.settings.config.gateways) =
            (true, Some(GatewaySettings { key_directory: None }));
    }

    /// Replaces the `notify` blocks, and reloads the running agent. `sender` takes effect only when the agent next
    /// starts.
    pub fn set_notifiers(&mut self, declared: NotifierDeclarations, sender: Arc<dyn NotificationSender>) {
        if let Some(server) = self.life.as_ref().and_then(|life| life.with_agent(|agent| agent.server().cloned())?) {
            server.notifiers.reload_declarations(declared.clone());
        }
        (self.settings.config.notifiers, self.notification_sender) = (declared, Some(sender));
    }

    /// Starts this agent on the data directory of a Consul agent.
    pub fn replace_consul_agent(&mut self) {
        self.settings.expects_import = true;
    }

    /// Removes the `bootstrap_expect` setting.
    pub fn unset_bootstrap_expect(&mut self) {
        (self.settings.expect, self.settings.gossip.identity.expect) = (0, 0);
    }

    /// Starts the agent with the current contents of the disk.
    pub fn boot(&mut self, ground: &SharedEnvironment, number: u64) {
        ground.trace.note(format_args!("{} boots", self.name));
        ground.net.boot(self.ip);
        let outside = HostDependencies {
            updates: None,
            wall: self.wall.clone(),
            random: self.random.clone(),
            network: HostNetwork { net: ground.net.clone(), host: self.ip.into() },
            disks: self.disks.clone(),
            prober: Arc::new(AlwaysPassingProber),
            notification_sender: self.notification_sender.clone(),
        };
        let peers = RetryJoin { addresses: self.peers.clone(), interval: Duration::from_secs(1), attempts_max: 0 };
        (self.stopped_until, self.stopped, self.owed_us) = (0, None, 0);
        self.life = Some(AgentProcess::start(number, self.settings.clone(), outside, peers));
    }

    /// Kills the process, or simulates a power failure.
    pub fn crash(&mut self, ground: &SharedEnvironment, power_failed: bool) {
        let Some(life) = self.life.take() else { return };
        ground.trace.note(format_args!("{} crashes, power failed: {power_failed}", self.name));
        ground.net.crash(self.ip, power_failed);
        self.disks.crash();
        life.kill_process();
    }

    /// Pauses the process for `time`. If `clock_goes_on` is set, its clock keeps advancing meanwhile.
    pub fn pause_process(&mut self, ground: &SharedEnvironment, time: Duration, clock_goes_on: bool) {
        if self.life.is_none() {
            return;
        }
        ground.trace.note(format_args!("{} stands still for {time:?}, its clock goes on: {clock_goes_on}", self.name));
        self.stopped.get_or_insert(ProcessPause { since: ground.clock.elapsed_us(), clock_goes_on });
        self.stopped_until = ground.clock.deadline_us(time);
    }

    /// Resumes a paused process.
    pub fn resume(&mut self) {
        self.stopped_until = 0;
    }

    /// Runs the process for one simulation step.
    pub fn step(&mut self, clock: &Clock) {
        let now = clock.elapsed_us();
        let rate = self.rate;
        let Some(life) = &mut self.life else { return };
        if now < self.stopped_until {
            return;
        }
        if let Some(ProcessPause { since, clock_goes_on: true }) = self.stopped.take() {
            life.advance_clock(Duration::from_micros(now - since));
        }
        self.owed_us += rate;
        while self.owed_us >= STEP_US {
            self.owed_us -= STEP_US;
            life.run_for_ms(1);
        }
    }
}

fn host_ip(number: usize) -> IpAddr {
    IpAddr::from([10, 0, 0, u8::try_from(number + 1).expect("few hosts")])
}

/// Returns the settings of a server with this `bootstrap_expect`, or of a client if `expect` is `None`.
fn settings(name: &str, number: usize, expect: Option<usize>, seed: u64) -> Settings {
    let ip = host_ip(number);
    let id = format!("7a1a6d5e-0000-4000-8000-{:012}", number + 1);
    let mut settings = Settings::single_server(name, &id, SocketAddr::new(ip, 8500), seed);
    (settings.identity.bootstrap, settings.identity.server) = (false, expect.is_some());
    settings.config.network.http = vec![ListenAddress::Tcp(SocketAddr::new(ip, 8500))];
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

/// The ID of the only check for which [`AlwaysPassingProber`] reports metrics. That check has `METRICS_PER_CHECK`
/// metrics.
pub(crate) const CHECK_ID_WITH_METRICS: &str = "freezer";
pub(crate) const METRICS_PER_CHECK: usize = 10;

/// A prober whose checks always pass, because their targets are not simulated.
pub(crate) struct AlwaysPassingProber;

impl Prober for AlwaysPassingProber {
    fn probe<'a>(&'a self, _: &'a CheckSpec) -> BoxFuture<'a, CheckOutcome> {
        Box::pin(async { CheckOutcome::new(Status::Passing, String::new()) })
    }

    /// Returns values that use the full precision of an `f64`, which is the most expensive case for the uplink.
    fn latest_metrics(&self, is_registered: &dyn Fn(&str) -> bool) -> Vec<PluginMetric> {
        let metric = |number: usize| PluginMetric {
            name: format!("plugin.check.shelf_{number}_celsius"),
            labels: vec![("plugin".into(), "modbus".into()), ("check".into(), CHECK_ID_WITH_METRICS.into())],
            value: -(number as f64 + 0.5).sqrt(),
        };
        (0..METRICS_PER_CHECK).filter(|_| is_registered(CHECK_ID_WITH_METRICS)).map(metric).collect()
    }
}

//! One host: its configuration file, data directory, Raft disk, wall clock and agent.

use std::net::IpAddr;
use std::path::Path;
use std::sync::Arc;
use std::{fs, io};

use agent_daemon::agent::Settings;
use agent_daemon::config::{self, LoadedConfig};
use agent_daemon::release::UpdaterDependencies;
use agent_local::checks::Prober;
use agent_node_rules::crash_guard::CrashSeries;
use agent_runtime::env::{Env, Random};
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::runtime::Runtime;

use super::api::{AGENT_TOKEN, REPLICATION_TOKEN, uuid};
use super::plan::{Datacenter, InjectedBug, Node, Plan};
use crate::agents::agent_process::{AgentProcess, HostDependencies};
use crate::agents::clock::WallClock;
use crate::agents::hosts::{AlwaysPassingProber, SharedEnvironment};
use crate::agents::sockets::HostNetwork;
use crate::disk::SimDisks;
use crate::environment::SimRandom;

/// Identifies a host in a simulation's topology.
pub(crate) trait HostId: Copy + Send + Sync + 'static {
    fn name(self) -> String;
    fn ip(self) -> IpAddr;
}

pub(crate) struct Host<N = Node> {
    pub node: N,
    pub name: String,
    pub wall: WallClock,
    pub life: Option<AgentProcess>,
    pub disks: SimDisks,
    /// The configuration file for the next boot.
    pub config: Value,
    /// Runs the checks from the next boot on.
    pub prober: Arc<dyn Prober>,
    /// What the crash guard tells the next process.
    crashes: CrashSeries,
    id: String,
    /// The data directory, which holds certificates and other small files. The Raft log is in `disks`.
    directory: TempDir,
    random: SimRandom,
    /// Whether this host has the injected bug [`InjectedBug::StaleCertificate`].
    has_stale_certificate: bool,
}

impl Host {
    /// Creates a machine of the federation.
    pub fn new(node: Node, plan: &Plan, seed: u64, ground: &SharedEnvironment) -> Host {
        let has_stale_certificate = plan.bug == Some(InjectedBug::StaleCertificate) && !node.is_server;
        Host { has_stale_certificate, ..Host::with_config(node, configuration(node, plan), seed, ground) }
    }
}

impl<N: HostId> Host<N> {
    /// Creates a machine with this configuration. The machine is switched off.
    pub fn with_config(node: N, mut config: Value, seed: u64, ground: &SharedEnvironment) -> Self {
        // Prefer a RAM disk, where fsync takes no time.
        let directory = TempDir::new_in("/dev/shm").or_else(|_| TempDir::new()).expect("a temporary directory");
        let random = SimRandom::new(seed);
        config["data_dir"] = json!(directory.path());
        Host {
            node,
            name: node.name(),
            wall: WallClock::new(&ground.clock, 0),
            life: None,
            prober: Arc::new(AlwaysPassingProber),
            config,
            crashes: CrashSeries::default(),
            id: uuid(seed >> 16),
            directory,
            disks: SimDisks::new(random.clone()),
            random,
            has_stale_certificate: false,
        }
    }

    /// Copies the data directory and the node name of another host.
    pub fn copy_disk(&mut self, original: &Self) {
        copy_directory(original.directory.path(), self.directory.path()).expect("a writable directory");
        self.disks.copy_from(&original.disks);
        self.id.clone_from(&original.id);
        self.config["node_name"] = original.config["node_name"].clone();
    }

    pub fn boot(&mut self, ground: &SharedEnvironment) {
        self.boot_with_updates(ground, None);
    }

    pub fn boot_with_updates(&mut self, ground: &SharedEnvironment, updates: Option<UpdaterDependencies>) {
        ground.trace.note(format_args!("{} boots", self.name));
        ground.net.boot(self.node.ip());
        let outside = HostDependencies {
            updates,
            notification_sender: None,
            wall: self.wall.clone(),
            random: self.random.clone(),
            network: HostNetwork { net: ground.net.clone(), host: self.node.ip().into() },
            disks: self.disks.clone(),
            prober: Arc::clone(&self.prober),
        };
        let mut settings = self.settings();
        settings.crashes = std::mem::take(&mut self.crashes);
        let retry_join = settings.gossip.retry_join.clone();
        self.life = Some(AgentProcess::start(0, settings, outside, retry_join));
    }

    /// Makes the next boot count as a restart after a crash. Call this just before the agent is stopped.
    pub fn count_crash(&mut self, ground: &SharedEnvironment) {
        let earlier = self.life.as_ref().and_then(|life| life.with_agent(|agent| agent.crash_series()));
        self.crashes =
            earlier.unwrap_or_default().with_crash(std::time::Duration::from_micros(ground.clock.elapsed_us()));
    }

    pub fn cut_power(&mut self, ground: &SharedEnvironment) {
        let Some(life) = self.life.take() else { return };
        ground.net.crash(self.node.ip(), true);
        self.disks.crash();
        life.kill_process();
    }

    pub fn data_dir(&self) -> &Path {
        self.directory.path()
    }

    /// Returns an `Env` with this host's wall clock, randomness and network, for a command that runs on `runtime`.
    pub fn env(&self, ground: &SharedEnvironment, runtime: &Runtime) -> Env {
        let _entered = runtime.enter();
        let network = HostNetwork { net: ground.net.clone(), host: self.node.ip().into() };
        Env::new(Arc::new(self.wall.clone()), Arc::new(self.random.clone()), Arc::new(network))
    }

    pub fn settings(&self) -> Settings {
        let path = |name| self.directory.path().join(name);
        fs::write(path("config.json"), self.config.to_string()).expect("a writable directory");
        let LoadedConfig { config, definitions, .. } =
            config::validate(&[path("config.json")], None).expect("a valid configuration");
        let mut settings = Settings::from_config(&config, self.id.clone(), definitions, self.random.u64());
        if self.has_stale_certificate && fs::copy(path("tls/agent.pem"), path("stale.pem")).is_ok() {
            let stale = path("stale.pem").display().to_string();
            (settings.config.agent_tls.cert_file, settings.config.agent_tls.key_file) = (stale.clone(), stale);
        }
        settings
    }
}

fn copy_directory(from: &Path, to: &Path) -> io::Result<()> {
    fs::create_dir_all(to)?;
    fs::read_dir(from)?.try_for_each(|entry| {
        let name = entry?.file_name();
        let from = from.join(&name);
        let to = to.join(&name);
        if from.is_dir() { copy_directory(&from, &to) } else { fs::copy(from, to).map(drop) }
    })
}

/// Returns a node's agent configuration, without the data directory, invitations and the management token.
fn configuration(node: Node, plan: &Plan) -> Value {
    let mut config = json!({
        "node_name": node.name(),
        "datacenter": node.datacenter.name(),
        "server": node.is_server,
        "bootstrap": node.number == 0,
        "advertise_addr": node.ip(),
        "client_addr": "0.0.0.0",
        "ports": { "dns": -1 },
        "encrypt": "pUqJrVyVRj5jsiYEkM/tFQYfWyJIv4s3XkvDwy7Cu5s=",
        "verify_incoming": true,
        "verify_outgoing": true,
        "certificate_lifetime": format!("{}s", plan.certificate_lifetime.as_secs()),
        "performance": { "raft_multiplier": 10 },
        "telemetry": { "disable_hostname": true },
        "connect": { "enabled": true },
        "acl": { "enabled": true, "default_policy": "deny", "token_ttl": "5s", "tokens": { "agent": AGENT_TOKEN } },
    });
    if node.datacenter != Datacenter::Peer {
        config["primary_datacenter"] = json!(Datacenter::Hub.name());
    }
    if !node.is_server {
        config["service"] = json!({ "name": "web", "port": 80, "token": AGENT_TOKEN });
        return config;
    }
    config["advertise_addr_wan"] = json!(node.ip());
    let source = match node.datacenter {
        Datacenter::Hub | Datacenter::Peer => return config,
        Datacenter::Replica => Datacenter::Hub,
        Datacenter::Edge => Datacenter::Replica,
    };
    config["acl"]["tokens"]["replication"] = json!(REPLICATION_TOKEN);
    config["acl"]["enable_token_replication"] = json!(node.datacenter == Datacenter::Replica);
    if node.number == 0 || plan.bug != Some(InjectedBug::NoReplicationFailover) {
        config["replicate"] = json!([{ "datacenter": source.name(), "source": "app/" }]);
    }
    config
}

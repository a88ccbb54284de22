//! A running agent: its components, and the order in which they shut down.
//!
//! `start.rs` builds and connects the components. [`command`] adds the process concerns (flags, signals, exit code);
//! the simulator calls [`Agent::start`] directly.

mod acl;
mod address;
mod announce;
mod background_tasks;
mod banner;
mod certificates;
mod changed_files;
mod client;
pub mod command;
mod config_source;
mod data_directory;
pub mod disks;
mod error;
mod exposure;
pub(crate) mod fleet;
mod gateways;
mod gossip_keys;
mod host_addresses;
pub mod in_memory;
mod last_known;
mod listeners;
mod main_loop;
pub(crate) mod reenrollment;
mod reload;
mod remote_template_source;
mod retry;
mod role;
mod server;
pub mod settings;
mod shortages;
pub mod sidecars;
pub(crate) mod signals;
mod start;
pub mod template_source;
mod templates;
#[cfg(test)]
mod tests;
mod token_check;
pub mod unit_control;
mod unix_socket;
mod validate;
mod watches;

use std::sync::Arc;
use std::time::Duration;

use agent_api::watch::Watch;
use agent_cluster::gossip::GossipHandle;
use agent_cluster::notify::NotificationSender;
use agent_dns::DnsServer;
use agent_endpoints::in_process_api::InProcessApi;
use agent_endpoints::{Api, ServerApi};
use agent_local::checks::Prober;
use agent_local::discovery::{DiscovererDeclarations, Discovery};
use agent_local::plugin::Plugins;
use agent_local::sync::LocalHandle;
use agent_node_rules::crash_guard::CrashSeries;
use agent_runtime::control::ControlRequest;
use agent_runtime::env::{BoxFuture, ListenAddress};
use agent_runtime::telemetry::{LogStream, Metrics};
use tokio::sync::mpsc;

use crate::agent::watches::RunningWatches;
use crate::release::UpdaterDependencies;
use disks::Disks;

pub use error::AgentError;
pub use fleet::limits_from_summary;
pub use settings::Settings;
pub use validate::{ValidationError, validate_loaded, validate_startup};

use background_tasks::{AbortOnDropTask, BackgroundTasks};
use templates::Templates;

/// The external dependencies that are not in [`agent_runtime::env::Env`], because only the top-level agent uses them.
pub struct AgentDependencies {
    /// Stores the Raft log, and the last known data of proxies and DNS.
    pub disks: Arc<dyn Disks>,
    /// Runs health checks.
    pub prober: Arc<dyn Prober>,
    /// The plugins; `None` if they are unavailable, as in the simulator.
    pub plugins: Option<Arc<Plugins>>,
    /// Delivers the messages of notifiers.
    pub notification_sender: Option<Arc<dyn NotificationSender>>,
    /// The process log, for `/v1/agent/monitor`.
    pub log: Option<LogStream>,
    /// Installs the releases from a hub; `None` if the agent ignores them.
    pub updates: Option<UpdaterDependencies>,
    /// Whether the process's memory counts toward `limits.memory`; false in the simulator, whose agents share one.
    pub measures_memory: bool,
}

/// A running agent. Dropping it aborts every task immediately, as a crash would.
pub struct Agent {
    /// Reload and leave requests from the API.
    pub control: mpsc::Receiver<ControlRequest>,
    http: Vec<ListenAddress>,
    https: Vec<ListenAddress>,
    dns: DnsServer,
    api: Arc<Api>,
    prober: Arc<dyn Prober>,
    discovery: Discovery,
    watches: RunningWatches,
    templates: Option<Templates>,
    hub: Arc<fleet::HubDefinitions>,
    running: BackgroundTasks,
    /// The task that saves the last known data. It outlives the other tasks, because proxies keep applying changes
    /// until they have drained.
    last_known_writer: Option<AbortOnDropTask>,
}

/// How long a stopping server waits for the leadership transfer, with fast links and disks.
const LEADERSHIP_TRANSFER_TIMEOUT: Duration = Duration::from_secs(2);

/// How long a shutdown waits while a hub saves its sites' reports, or a site its measured values.
const FLEET_SAVE_TIMEOUT: Duration = Duration::from_secs(3);

/// How long a stopping agent waits for its audit log to be written.
const AUDIT_FLUSH_TIMEOUT: Duration = Duration::from_secs(1);

/// How long the background tasks may take to stop. This leaves time to complete the writes that other agents have
/// already sent to this one.
const STOP_TIMEOUT: Duration = Duration::from_secs(6);

impl Agent {
    /// The bound HTTP addresses.
    pub(crate) fn http_addresses(&self) -> &[ListenAddress] {
        &self.http
    }

    /// The bound HTTPS addresses.
    pub(crate) fn https_addresses(&self) -> &[ListenAddress] {
        &self.https
    }

    /// The DNS server. It has no addresses if DNS is disabled.
    pub fn dns(&self) -> &DnsServer {
        &self.dns
    }

    /// The local services and checks.
    pub fn local(&self) -> &LocalHandle {
        &self.api.local
    }

    /// The recent crashes that this agent knows of.
    pub fn crash_series(&self) -> CrashSeries {
        *self.api.site_node.crashes.borrow()
    }

    /// The LAN pool.
    pub fn gossip(&self) -> &GossipHandle {
        &self.api.gossip
    }

    /// The server-only components: the replicated state and consensus. `None` on a client.
    pub fn server(&self) -> Option<&Arc<ServerApi>> {
        match &*self.api {
            Api::Server(server) => Some(server),
            Api::Client(_) => None,
        }
    }

    /// Resolves with the cause if Raft stops unexpectedly.
    pub fn wait_for_raft_failure(&self) -> BoxFuture<'static, String> {
        match self.server().map(|server| server.consensus.clone()) {
            Some(consensus) => Box::pin(async move { consensus.wait_for_fatal_error().await }),
            None => Box::pin(std::future::pending()),
        }
    }

    /// Replaces the running service discovery plugins with those in `declared`.
    pub(crate) async fn replace_discoverers(&mut self, declared: DiscovererDeclarations) {
        if let Some(plugins) = &self.api.plugins {
            self.discovery.configure(declared, plugins, &self.api.local, &self.api.env).await;
        }
    }

    /// Replaces the running watches.
    pub(crate) fn replace_watches(&mut self, watches: Vec<Watch>) {
        self.watches.replace(watches, &self.api, &self.prober);
    }

    /// Stops updating rendered files. Otherwise a leaving agent would render them again with its own services missing.
    pub(crate) fn freeze_templates(&self) {
        self.api.templates.freeze();
        self.api.site_node.templates.freeze();
        self.hub.ledger.begin_shutdown();
    }

    /// Replaces the running templates, unless they are unchanged.
    pub(crate) async fn replace_templates(&mut self, settings: Option<agent_template::Settings>) {
        if let (Some(running), Some(settings)) = (&self.templates, &settings)
            && running.is_up_to_date(settings).await
        {
            return;
        }
        if let Some(running) = self.templates.take() {
            running.stop().await;
        }
        let destinations = templates::template_destination_paths(settings.as_ref());
        self.hub.configure(|node| node.template_destinations = destinations).await;
        self.api.templates.replace(Vec::new());
        if let Some(settings) = settings {
            let api = InProcessApi::for_local_templates(Arc::clone(&self.api));
            let states = Arc::clone(&self.api.templates);
            self.templates = Some(Templates::start(settings, api, states).await);
        }
    }

    /// The agent's metrics.
    pub fn metrics(&self) -> &Arc<Metrics> {
        &self.api.metrics
    }

    /// Transfers leadership, briefly lets in-flight requests finish, stops the background tasks, then stops Raft.
    /// Returns when the disk is closed.
    pub async fn shutdown(self) {
        self.hub.ledger.close().await;
        if let Some(server) = self.server() {
            // After a timeout, each site sends a new report when it reconnects.
            let _ = tokio::time::timeout(FLEET_SAVE_TIMEOUT, server.fleet.reports.save_reports()).await;
        }
        let consensus = self.server().map(|server| server.consensus.clone());
        let audit = self.api.audit.clone();
        let Agent {
            control,
            http: _,
            https: _,
            dns,
            api,
            discovery,
            watches,
            templates,
            hub,
            prober: _,
            running,
            last_known_writer,
        } = self;
        let BackgroundTasks { stop, mut tasks } = running;
        if let Some(templates) = templates {
            templates.stop().await;
        }
        // Dropping `watches` kills any watch handler that is still running.
        drop((discovery, watches, hub, api));
        if let Some(consensus) = &consensus {
            // If the transfer times out, the cluster has no leader until the next election.
            let _ = consensus.with_change_timeout(LEADERSHIP_TRANSFER_TIMEOUT, consensus.step_down()).await;
        }
        // Sending fails only if every task has already stopped.
        let _ = stop.send(true);
        drop(control);
        dns.shutdown().await;
        let ended = async { while tasks.join_next().await.is_some() {} };
        if tokio::time::timeout(STOP_TIMEOUT, ended).await.is_err() {
            tracing::debug!("canceling the tasks that did not stop within {STOP_TIMEOUT:?}");
        }
        tasks.shutdown().await;
        drop(last_known_writer);
        if let Some(audit) = audit {
            // A disk that hangs must not keep the agent from stopping.
            let _ = tokio::time::timeout(AUDIT_FLUSH_TIMEOUT, audit.flush()).await;
        }
        if let Some(consensus) = consensus {
            consensus.shutdown().await;
        }
    }
}

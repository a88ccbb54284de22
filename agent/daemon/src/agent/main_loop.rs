//! The main loop of a running agent: signals, reloads, and the events that end or restart it.

use std::io::Write;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use agent_cluster::ca::reenrollment::Reenrollment;
use agent_cluster::gossip::{GossipHandle, RetryJoin, retry_join};
use agent_endpoints::{ReloadableSettings, collect_current_gauges};
use agent_runtime::control::ControlRequest;
use agent_runtime::crash_log;
use agent_runtime::notify::{ServiceManager, ServiceState};
use agent_runtime::task::spawn_blocking;
use rustix::process::Signal;
use tokio::sync::Notify;
use tokio::time::Interval;

use super::changed_files::ConfigFileWatcher;
use super::config_source::{ConfigSource, CurrentConfig};
use super::signals::{Signals, watchdog_tick};
use super::{Agent, address};
use crate::config::{self, Config, LoadedConfig, ReloadableConfig, last_valid};
use crate::release::handover::Handover;
use crate::repair::Repair;

/// How long a leaving server waits to be removed from the Raft configuration, with fast links and disks.
const RAFT_REMOVAL_TIMEOUT: Duration = Duration::from_secs(5);

const IGNORED_GOSSIP_KEY: &str = "the change to encrypt is not in effect, because the stored keyring takes precedence: \
    change the gossip key with `lictor keyring`";

/// Why a reload has failed.
enum ReloadFailure {
    /// The agent cannot use the configuration. The message can quote its values.
    Rejected(String),
    /// The reloadable settings are in effect, but a restriction waits for a restart.
    NeedsRestart(String),
}

/// An event in the agent's main loop.
enum Event {
    Hangup,
    Interrupt,
    Terminate,
    /// SIGUSR1.
    DumpMetrics,
    Control(ControlRequest),
    /// A configuration file changed and must be reloaded.
    FilesChanged,
    /// A watchdog notification to the service manager is due.
    Beat,
    RaftStopped(String),
    JoinFailed(retry_join::RetriesExhausted),
    /// The agent has a new address to advertise. Either the host had no routable address before, or it lost the
    /// advertised one.
    OtherAddress(IpAddr),
    /// The servers now have a different CA, and the agent has stored a certificate from that CA.
    OtherCa,
    /// The agent should run a different release, or must stop for a repair.
    OtherRelease,
}

impl Event {
    fn of_signal(signal: Signal) -> Event {
        match signal {
            Signal::INT => Event::Interrupt,
            Signal::TERM => Event::Terminate,
            Signal::USR1 => Event::DumpMetrics,
            _ => Event::Hangup,
        }
    }
}

/// How an agent ended.
pub(super) enum ExitReason {
    /// The agent left the cluster gracefully.
    Left,
    /// The agent stopped without leaving the cluster, and is expected to start again later.
    Stopped,
    /// The agent could not start, for this reason.
    NotStarted(String),
    /// The agent could not continue.
    Failed,
    /// The agent restarts immediately, because its advertise address, its cluster's CA or its release has changed.
    Restart,
}

impl ExitReason {
    /// Returns the state to report to the service manager before the shutdown.
    pub fn state_for_service_manager(&self) -> ServiceState {
        match self {
            // The process keeps running across this restart, so report a reload. If it reported a stop, the service
            // manager would kill it.
            ExitReason::Restart => ServiceState::Reloading,
            // This agent runs under a supervisor process, which reacts to the failure by starting another release.
            // Reporting a stop would end the supervisor too, so report a reload.
            ExitReason::Failed | ExitReason::NotStarted(_) if Handover::current().is_some() => ServiceState::Reloading,
            ExitReason::Left | ExitReason::Stopped | ExitReason::Failed | ExitReason::NotStarted(_) => {
                ServiceState::Stopping
            }
        }
    }
}

/// The state of the main loop.
pub(super) struct MainLoop {
    source: Arc<ConfigSource>,
    config: Config,
    files: ConfigFileWatcher,
    manager: ServiceManager,
    beats: Option<Interval>,
    signals: Signals,
    repair: Option<Arc<Repair>>,
    has_failed_reload: bool,
}

impl MainLoop {
    pub fn new(
        source: Arc<ConfigSource>,
        config: Config,
        manager: ServiceManager,
        signals: Signals,
        repair: Option<Arc<Repair>>,
    ) -> MainLoop {
        let beats = manager.watchdog_interval();
        let files = ConfigFileWatcher::start(&source.given, &config);
        MainLoop { source, config, files, manager, beats, signals, repair, has_failed_reload: false }
    }

    /// Handles events until the agent must exit or restart, and then shuts it down. The self-updater notifies `restart`
    /// to request a restart into another release.
    pub async fn run(
        &mut self,
        mut agent: Agent,
        retry_join: RetryJoin,
        reenrollment: Option<Reenrollment>,
        restart: &Notify,
    ) -> ExitReason {
        let arguments = self.source.given.clone();
        let network = self.config.network.clone();
        let mut joining =
            std::pin::pin!(retry_join_until_exhausted(agent.gossip().clone(), retry_join, network.is_fallback));
        let mut other_address = std::pin::pin!(address::wait_for_new_address(
            &arguments,
            &network,
            self.config.data_dir.clone(),
            agent.gossip().clone()
        ));
        let mut other_ca = agent.wait_for_new_ca(reenrollment);
        let mut broken = agent.wait_for_raft_failure();
        let end = loop {
            let event = tokio::select! {
                biased;
                reason = &mut broken => Event::RaftStopped(reason),
                signal = self.signals.next() => Event::of_signal(signal),
                reason = &mut joining => Event::JoinFailed(reason),
                Some(control) = agent.control.recv() => Event::Control(control),
                () = watchdog_tick(&mut self.beats) => Event::Beat,
                () = self.files.wait_for_change() => Event::FilesChanged,
                address = &mut other_address => Event::OtherAddress(address),
                () = &mut other_ca => Event::OtherCa,
                () = restart.notified() => Event::OtherRelease,
            };
            if let Some(end) = self.handle(&mut agent, event).await {
                break end;
            }
        };
        drop((broken, other_ca));
        self.manager.notify_state(end.state_for_service_manager());
        agent.shutdown().await;
        end
    }

    /// Handles an event. Returns `Some` if the agent must exit or restart.
    async fn handle(&mut self, agent: &mut Agent, event: Event) -> Option<ExitReason> {
        match event {
            Event::Hangup | Event::FilesChanged => {
                match event {
                    Event::FilesChanged => tracing::info!("configuration files have changed"),
                    _ => tracing::info!(signal = "hangup", "Caught"),
                }
                // The reload reports its own failure.
                let _ = self.reload(agent).await;
                None
            }
            Event::Control(ControlRequest::Reload { reply }) => {
                // The requester may have disconnected. The reload takes effect regardless.
                let _ = reply.send(self.reload(agent).await);
                None
            }
            Event::Control(ControlRequest::Leave { reply }) => {
                self.leave(agent).await;
                // The requester may have disconnected. The agent leaves regardless.
                let _ = reply.send(Ok(()));
                Some(ExitReason::Left)
            }
            Event::DumpMetrics => {
                let text = agent.api.metrics.render_prometheus(&collect_current_gauges(&agent.api).await);
                // Nothing waits for the result, because standard error may be blocked or closed.
                drop(spawn_blocking(move || std::io::stderr().write_all(text.as_bytes())));
                None
            }
            Event::Beat => {
                self.manager.notify_state(ServiceState::Beat);
                None
            }
            Event::Interrupt => Some(self.stop(agent, "interrupt", !self.config.leave.skip_on_interrupt).await),
            Event::Terminate => Some(self.stop(agent, "terminated", self.config.leave.on_terminate).await),
            Event::JoinFailed(reason) => {
                tracing::error!(error = %reason, "Retry join failed");
                crash_log::set_fatal_error(format!("the agent could not join its cluster: {reason}"));
                Some(ExitReason::Failed)
            }
            Event::OtherAddress(address) => {
                tracing::info!(%address, "this host now has a routable address: restarting the agent to advertise it");
                Some(ExitReason::Restart)
            }
            Event::OtherCa => {
                tracing::info!("the servers have a new CA: restarting the agent with its new certificate");
                Some(ExitReason::Restart)
            }
            Event::OtherRelease => {
                agent.hub.record_planned_restart().await;
                Some(ExitReason::Restart)
            }
            Event::RaftStopped(reason) => {
                tracing::error!(error = %reason, "Raft has stopped because of an error; shutting down the agent");
                crash_log::set_fatal_error(format!("Raft stopped because of an error: {reason}"));
                Some(ExitReason::Failed)
            }
        }
    }

    /// Rereads the configuration and applies the reloadable settings. Nothing changes if the files are invalid.
    async fn reload(&mut self, agent: &mut Agent) -> Result<(), String> {
        tracing::info!("Reloading configuration...");
        self.manager.notify_state(ServiceState::Reloading);
        let result = self.load_and_apply_config(agent).await;
        self.manager.notify_state(ServiceState::Ready);
        self.publish_reload_result(agent, result.as_ref().err()).await;
        result.map_err(|(ReloadFailure::Rejected(error) | ReloadFailure::NeedsRestart(error))| error)
    }

    /// Shows a failure in the log, in `systemctl status` and in `doctor`, until a reload succeeds.
    async fn publish_reload_result(&mut self, agent: &Agent, failure: Option<&ReloadFailure>) {
        let cause = match failure {
            None => {
                tracing::info!("Configuration reload complete");
                if std::mem::take(&mut self.has_failed_reload) {
                    self.manager.notify_status("");
                }
                return;
            }
            // The summary of the reload has given `doctor` the settings.
            Some(ReloadFailure::NeedsRestart(error)) => {
                tracing::error!(error = %error, "Reload failed; only the reloadable settings were applied");
                error.clone()
            }
            Some(ReloadFailure::Rejected(error)) => {
                let source = Arc::clone(&self.source);
                let error = error.clone();
                let cause = spawn_blocking(move || last_valid::redact(&source.given, &error)).await.unwrap_or_default();
                tracing::error!(error = %cause, "Reload failed; fix the error and reload again");
                let mut settings = ReloadableSettings::clone(&agent.api.adjustable.load());
                settings.summary.reload_error = Some(cause.clone());
                agent.api.adjustable.store(Arc::new(settings));
                cause
            }
        };
        self.manager.notify_status(&format!("The last reload failed: {cause}"));
        self.has_failed_reload = true;
    }

    async fn load_and_apply_config(&mut self, agent: &mut Agent) -> Result<(), ReloadFailure> {
        let current = self.source.read(agent.gossip()).await.map_err(ReloadFailure::Rejected)?;
        let CurrentConfig { loaded, pending, is_gossip_key_ignored } = current;
        let applied = self.apply_config(agent, loaded, &[&*pending.restrictions, &*pending.others].concat()).await;
        pending.warnings().for_each(|warning| tracing::warn!("{warning}"));
        let rejection = applied.err().or_else(|| is_gossip_key_ignored.then(|| IGNORED_GOSSIP_KEY.to_owned()));
        match (rejection, pending.error()) {
            (None, None) => Ok(()),
            (None, Some(restart)) => Err(ReloadFailure::NeedsRestart(restart)),
            (Some(error), None) => Err(ReloadFailure::Rejected(error)),
            // The pending setting can be the cause, as for a new script check.
            (Some(error), Some(restart)) => Err(ReloadFailure::Rejected(format!("{error}; {restart}"))),
        }
    }

    async fn apply_config(&mut self, agent: &mut Agent, loaded: LoadedConfig, pending: &[&str]) -> Result<(), String> {
        let needs = loaded.needs();
        let LoadedConfig { config, warnings, ignored, definitions, watches, templates, invalid_sidecars, .. } = loaded;
        super::sidecars::check_registered_sidecars_stay_valid(&agent.local().view(), &invalid_sidecars)?;
        let old = ReloadableConfig::of(&self.config);
        let new = ReloadableConfig::of(&config);
        let config = config::config_after_reload(&self.config, &config);
        let summary = config.summary(&ignored, pending, &needs);
        agent.reload(&old, new, definitions, summary).await.map_err(|error| error.to_string())?;
        for warning in warnings {
            tracing::warn!("{warning}");
        }
        agent.replace_watches(watches);
        agent.replace_templates(templates).await;
        self.config = config;
        self.repair.iter().for_each(|repair| repair.set_config(&self.config));
        self.files = ConfigFileWatcher::start(&self.source.given, &self.config);
        agent.confirm_registrations().await.map_err(|error| error.to_string())
    }

    async fn stop(&mut self, agent: &Agent, signal: &str, graceful: bool) -> ExitReason {
        tracing::info!(signal = %signal, "Caught");
        match graceful {
            true => {
                tracing::info!("Gracefully shutting down agent...");
                self.leave(agent).await;
                ExitReason::Left
            }
            false => {
                tracing::info!("Graceful shutdown disabled. Exiting");
                ExitReason::Stopped
            }
        }
    }

    async fn leave(&mut self, agent: &Agent) {
        agent.freeze_templates();
        leave_cluster(agent).await;
        let drain_time = self.config.leave.drain_time;
        if agent.server().is_some() && !drain_time.is_zero() {
            tracing::info!(?drain_time, "Waiting to drain RPC traffic");
            self.wait_for_rpc_drain(drain_time).await;
        }
    }

    /// Waits for `time`, so that this server keeps serving agents that have not yet learned of its departure. A signal
    /// ends the wait early.
    async fn wait_for_rpc_drain(&mut self, time: Duration) {
        let mut over = std::pin::pin!(tokio::time::sleep(time));
        loop {
            tokio::select! {
                biased;
                () = &mut over => return,
                signal = self.signals.next() => if signal != Signal::USR1 { return },
                () = watchdog_tick(&mut self.beats) => self.manager.notify_state(ServiceState::Beat),
            }
        }
    }
}

/// Leaves the gossip pools and, on a server, the Raft configuration.
async fn leave_cluster(agent: &Agent) {
    let server = agent.server();
    tracing::info!("{} starting leave", if server.is_some() { "server" } else { "client" });
    if let Err(error) = agent.gossip().leave().await {
        tracing::warn!(%error, "could not notify the other members that this agent is leaving");
    }
    let Some(server) = server else { return };
    server.wan.leave().await;
    // Remove this server from the Raft voters, so that it no longer counts toward the quorum. The other servers must
    // agree to the removal before the timeout.
    match server.consensus.with_change_timeout(RAFT_REMOVAL_TIMEOUT, server.consensus.remove_self_from_cluster()).await
    {
        Some(Ok(())) => {}
        Some(Err(error)) => tracing::warn!(%error, "could not remove this server from the Raft configuration"),
        None => {
            tracing::warn!(
                "this server timed out removing itself from the Raft configuration; the other servers will remove it \
                 later"
            )
        }
    }
}

/// Keeps retrying to join the cluster. Resolves only when the retries are exhausted. Never resolves if `has_no_network`
/// is true.
async fn retry_join_until_exhausted(
    pool: GossipHandle,
    wanted: RetryJoin,
    has_no_network: bool,
) -> retry_join::RetriesExhausted {
    match retry_join::maintain_membership(pool, wanted, crate::auto_join::discover).await {
        Err(reason) if !has_no_network => reason,
        Ok(()) | Err(_) => std::future::pending().await,
    }
}

//! The `agent` command: flags, configuration, logging, signals and exit code.
//!
//! [`run`] covers the lifetime of the process. [`super::Agent`] assembles the components, and [`super::settings`]
//! derives their settings from the configuration.

use std::fs;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use agent_cluster::ca::reenrollment::Reenrollment;
use agent_cluster::gossip::{GossipHandle, RetryJoin, retry_join};
use agent_compat::goflag::ParsedFlags;
use agent_local::checks::SystemProber;
use agent_local::persist::RecordStore;
use agent_local::plugin::Plugins;
use agent_raft::disk::open::OnDamage;
use agent_runtime::control::ControlRequest;
use agent_runtime::durable_file::is_disk_shortage;
use agent_runtime::env::{Env, ListenAddress, SystemClock};
use agent_runtime::notify::{ServiceManager, State};
use agent_runtime::telemetry::LogStream;
use agent_runtime::{crash_guard, crash_log, exhaustion, host_memory, open_files, reexec};
use rustix::process::Signal;
use tokio::runtime::Runtime;
use tokio::sync::Notify;
use tokio::time::Interval;

use super::changed_files::ConfigFileWatcher;
use super::reenrollment::find_servers_on_lan;
use super::settings::{self, Settings};
use super::signals::{Signals, watchdog_tick};
use super::{Agent, AgentDependencies, address, banner};
use crate::agent::disks::SystemDisks;
use crate::config::{self, Config, LoadedConfig, Reloadable};
use crate::release::handover::{Handover, RESTART_EXIT_CODE};
use crate::release::supervisor::Supervision;
use crate::release::{UpdateDependencies, update_dependencies};

/// Runs an agent until it leaves or is stopped. Returns the exit code, which is zero only after a graceful leave.
/// `program` is the executable's name.
pub fn run(given: &ParsedFlags, program: &str) -> u8 {
    let result = load_config(given).and_then(|loaded| match Supervision::if_needed(&loaded.config) {
        Some(supervision) => {
            drop(loaded);
            supervision.run()
        }
        None => run_in_this_process(given, loaded, banner::product_name(program)),
    });
    result.unwrap_or_else(|error| {
        eprintln!("==> {error}");
        1
    })
}

fn load_config(given: &ParsedFlags) -> Result<LoadedConfig, String> {
    if !given.positional.is_empty() {
        return Err(format!("Unexpected extra arguments: [{}]", given.positional.join(" ")));
    }
    config::load(given).map_err(|error| error.with_hints())
}

fn run_in_this_process(given: &ParsedFlags, loaded: LoadedConfig, name: &str) -> Result<u8, String> {
    let (prepared, runtime, log) = prepare(loaded, name)?;
    if let Some(data_dir) = &prepared.loaded.config.data_dir {
        crash_log::start(data_dir, prepared.loaded.config.fleet.allow_diagnostics);
        crash_guard::start(data_dir);
    }
    let end = runtime.block_on(run_until_exit(given.clone(), prepared, name, &log));
    crash_guard::stop();
    crash_log::stop();
    let code = u8::from(!matches!(end, ExitReason::Left));
    if !matches!(end, ExitReason::Again) {
        tracing::info!(code, "Exit code");
    }
    log.flush();
    runtime.shutdown_background();
    match end {
        ExitReason::Again if Handover::current().is_some() => Ok(RESTART_EXIT_CODE),
        ExitReason::Again => Err(format!("could not restart the agent: {}", reexec::restart_process())),
        ExitReason::Left | ExitReason::Stopped | ExitReason::Failed => Ok(code),
    }
}

/// The configuration, and what is derived from it for this host and process.
struct StartupConfig {
    loaded: LoadedConfig,
    memory_limit: Option<u64>,
    manager: ServiceManager,
    updates: UpdateDependencies,
    /// Signals that the updater needs a restart.
    restart: Arc<Notify>,
}

/// Runs the startup steps that can fail before logging is set up.
fn prepare(mut loaded: LoadedConfig, name: &str) -> Result<(StartupConfig, Runtime, LogStream), String> {
    let configured = loaded.config.limits.memory_bytes_max;
    let memory_limit = host_memory::read().limit(configured);
    if configured.is_some() && memory_limit != configured {
        let mib = memory_limit.unwrap_or_default() >> 20;
        loaded
            .warnings
            .push(format!("limits.memory is more than this host, its cgroup or ulimit allows; using {mib} MiB"));
    }
    if memory_limit.is_some()
        && let Err(error) = reexec::reexec_with_eager_memory_release()
    {
        let warning = format!(
            "could not tune the memory allocator for limits.memory ({error}); the agent will release unused \
             memory more slowly"
        );
        loaded.warnings.push(warning);
    }
    let manager = match Handover::current() {
        Some(handover) => handover.attach().map_err(|error| format!("could not reach the supervisor: {error}"))?,
        None => ServiceManager::from_environment()?,
    };
    let restart = Arc::new(Notify::new());
    let updates = update_dependencies(&loaded.config, Arc::clone(&restart))?;
    open_files::raise_limit();
    let resources = loaded.config.resources;
    let workers = std::thread::available_parallelism().map_or(1, usize::from).min(resources.worker_threads_max);
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(workers)
        .max_blocking_threads(resources.blocking_threads_max)
        .thread_keep_alive(exhaustion::THREAD_KEEP_ALIVE)
        .enable_all()
        .build()
        .map_err(|error| format!("could not start the agent's worker threads: {error}"))?;
    runtime.spawn(exhaustion::keep_blocking_thread_alive());
    let log = LogStream::install(&settings::log_options(&loaded.config.log, name), Arc::new(SystemClock))
        .map_err(|error| format!("could not open the log: {error}"))?;
    Ok((StartupConfig { loaded, memory_limit, manager, updates, restart }, runtime, log))
}

/// How long a leaving server waits to be removed from the Raft configuration.
const RAFT_REMOVAL_TIMEOUT: Duration = Duration::from_secs(5);

/// An event in the agent's main loop.
enum Event {
    Hangup,
    Interrupt,
    Terminate,
    Control(ControlRequest),
    /// A configuration file changed and must be reloaded.
    FilesChanged,
    /// A watchdog notification to the service manager is due.
    Beat,
    RaftStopped(String),
    JoinFailed(retry_join::RetriesExhausted),
    /// The host has gained its first routable address, or a replacement for the advertised address that it lost.
    OtherAddress(IpAddr),
    /// The agent has stored a certificate from the CA of its new servers.
    OtherCa,
    /// The updater has stored other releases to run.
    OtherRelease,
}

impl Event {
    fn of_signal(signal: Signal) -> Event {
        match signal {
            Signal::INT => Event::Interrupt,
            Signal::TERM => Event::Terminate,
            _ => Event::Hangup,
        }
    }
}

/// How an agent ended.
enum ExitReason {
    /// The agent left the cluster gracefully.
    Left,
    /// The agent stopped without leaving, and is expected to return.
    Stopped,
    /// The agent could not start or continue.
    Failed,
    /// The agent restarts immediately, because its advertise address, its cluster or its release has changed.
    Again,
}

impl ExitReason {
    /// What the service manager is told before the shutdown.
    fn notification(&self) -> State {
        match self {
            // A service manager kills a process that keeps running after reporting a stop.
            ExitReason::Again => State::Reloading,
            // After a stop, the supervisor would exit as well instead of replacing the release.
            ExitReason::Failed if Handover::current().is_some() => State::Reloading,
            ExitReason::Left | ExitReason::Stopped | ExitReason::Failed => State::Stopping,
        }
    }
}

async fn run_until_exit(given: ParsedFlags, prepared: StartupConfig, name: &str, log: &LogStream) -> ExitReason {
    run_agent(given, prepared, name, log).await.unwrap_or_else(|error| {
        tracing::error!(error = %error, "Error starting agent");
        crash_log::set_failure(format!("the agent could not start: {error}"));
        ExitReason::Failed
    })
}

async fn run_agent(
    given: ParsedFlags,
    prepared: StartupConfig,
    name: &str,
    log: &LogStream,
) -> Result<ExitReason, String> {
    let StartupConfig { loaded, memory_limit, manager, updates, restart } = prepared;
    let LoadedConfig { config, warnings, ignored, definitions, watches, templates, .. } = loaded;
    let expects_other_voters = !config.server.bootstrap && config.server.bootstrap_expect != 1;
    let on_damage = OnDamage::Repair { expects_other_voters };
    let env = Env::real();
    let disks = Arc::new(SystemDisks { tuning: config.resources.log, on_damage });
    let persist = config.data_dir.clone().map(RecordStore::new);
    let node_id = settings::node_id(&config, persist.as_ref(), &env).map_err(|error| error.to_string())?;
    log.print(&banner::banner_text(name, &config, &node_id));
    for warning in &warnings {
        tracing::warn!("{warning}");
    }
    let mut signals = Signals::listen().map_err(|error| format!("could not install signal handlers: {error}"))?;
    let mut settings = Settings::of(&config, node_id, definitions, env.random.u64());
    settings.config.limits.memory_bytes_max = memory_limit;
    settings.limits.memory_bytes_max = memory_limit.unwrap_or(0);
    settings.load_first_server().map_err(|error| format!("could not read the CA of the new cluster: {error}"))?;
    // Enrollment may wait for the clock to be set, or for approval.
    let reenrollment = tokio::select! {
        biased;
        enrolled = enroll(&mut settings, &env, &disks, &manager) => enrolled?,
        () = signals.stop_requested() => return Ok(ExitReason::Stopped),
    };
    settings.adjustable.summary = config.summary(&ignored, &[]);
    settings.template_destinations = super::templates::template_destination_paths(templates.as_ref());
    let (start_join, retry_join) = (settings.gossip.start_join.clone(), settings.gossip.retry_join.clone());
    let plugins = Plugins::new(settings::plugin_host_options(&config), config.plugins.declared.clone());
    let prober = SystemProber::default().with_plugins(Arc::clone(&plugins));
    let prober = prober.with_engine(settings.config.containers.socket.clone());
    let notification_sender = Some(Arc::clone(&plugins) as _);
    let parts = AgentDependencies {
        disks,
        prober: Arc::new(prober),
        plugins: Some(plugins),
        notification_sender,
        log: Some(log.clone()),
        updates: Some(updates),
    };
    let mut agent = Agent::start(settings, env, parts).await.map_err(|error| error.to_string())?;
    agent.replace_discoverers(config.discover.clone()).await;
    let pid_file = PidFile::write(config.pid_file.as_deref())?;
    log_listeners(&agent);
    if !start_join.is_empty() {
        log.print("==> Joining cluster...\n");
        match agent.gossip().join(&start_join).await {
            Ok(count) => log.print(&format!("    Join completed. Synced with {count} initial agents\n")),
            // The agent restarts when the network is available, and joins then.
            Err(error) if config.network.is_fallback => {
                tracing::warn!(%error, "could not join the cluster; will retry when the network is available")
            }
            Err(error) => return Err(error.to_string()),
        }
    }
    agent.replace_watches(watches);
    agent.replace_templates(templates).await;
    log.print(&format!("==> {name} agent running!\n"));
    manager.notify_state(State::Ready);
    let beats = manager.watchdog_interval();
    let (arguments, network) = (given.clone(), config.network.clone());
    let mut joining = std::pin::pin!(retry_join_until_failure(agent.gossip().clone(), retry_join, network.is_fallback));
    let mut other_address = std::pin::pin!(address::wait_for_new_address(&arguments, &network));
    let mut other_ca = agent.wait_for_new_ca(reenrollment);
    let mut broken = agent.raft_failure();
    let files = ConfigFileWatcher::of(&given, &config);
    let mut running = MainLoop { given, config, files, manager, beats, signals };
    let end = loop {
        let event = tokio::select! {
            biased;
            reason = &mut broken => Event::RaftStopped(reason),
            signal = running.signals.next() => Event::of_signal(signal),
            reason = &mut joining => Event::JoinFailed(reason),
            Some(control) = agent.control.recv() => Event::Control(control),
            () = watchdog_tick(&mut running.beats) => Event::Beat,
            () = running.files.next() => Event::FilesChanged,
            address = &mut other_address => Event::OtherAddress(address),
            () = &mut other_ca => Event::OtherCa,
            () = restart.notified() => Event::OtherRelease,
        };
        if let Some(end) = running.handle(&mut agent, event).await {
            break end;
        }
    };
    drop((broken, other_ca));
    running.manager.notify_state(end.notification());
    agent.shutdown().await;
    tracing::info!("shutdown complete");
    drop(pid_file);
    Ok(end)
}

/// Gets the agent's certificate, if it needs one. Returns the credentials with which the agent can enroll again.
async fn enroll(
    settings: &mut Settings,
    env: &Env,
    disks: &SystemDisks,
    manager: &ServiceManager,
) -> Result<Option<Reenrollment>, String> {
    settings.enroll(env, disks).await?;
    let reenrollment = settings.reenrollment(env, find_servers_on_lan)?;
    let pending = match reenrollment {
        Some(pending) if settings.issued.is_none() => pending,
        enrolled => return Ok(enrolled),
    };
    // Approval may take days, and a service manager kills a process that takes too long to start.
    manager.notify_state(State::Ready);
    let (mut admission, mut beats) = (Box::pin(pending.wait_for_admission()), manager.watchdog_interval());
    loop {
        tokio::select! {
            biased;
            () = &mut admission => break,
            () = watchdog_tick(&mut beats) => manager.notify_state(State::Beat),
        }
    }
    settings.enroll(env, disks).await?;
    // The admission has updated the device's files.
    settings.reenrollment(env, find_servers_on_lan)
}

/// Retries joining the cluster. Resolves only on permanent failure, and never while the host has no network.
async fn retry_join_until_failure(
    pool: GossipHandle,
    wanted: RetryJoin,
    has_no_network: bool,
) -> retry_join::RetriesExhausted {
    match retry_join::maintain_membership(pool, wanted, crate::auto_join::discover).await {
        Err(reason) if !has_no_network => reason,
        Ok(()) | Err(_) => std::future::pending().await,
    }
}

fn log_listeners(agent: &Agent) {
    for (addresses, message) in
        [(agent.http_addresses(), "Started HTTP server"), (agent.https_addresses(), "Started HTTPS server")]
    {
        for address in addresses {
            let network = match address {
                ListenAddress::Tcp(_) => "tcp",
                ListenAddress::Unix(_) => "unix",
            };
            tracing::info!(address = %address, network, "{message}");
        }
    }
    for address in agent.dns().addresses() {
        tracing::info!(address = %address, network = "udp", "Started DNS server");
        tracing::info!(address = %address, network = "tcp", "Started DNS server");
    }
    for (network, address) in agent.dns().encrypted_addresses() {
        tracing::info!(%address, network, "Started DNS server");
    }
}

/// The state of the main loop.
struct MainLoop {
    given: ParsedFlags,
    config: Config,
    files: ConfigFileWatcher,
    manager: ServiceManager,
    beats: Option<Interval>,
    signals: Signals,
}

impl MainLoop {
    /// Handles an event. Returns `Some` if the agent must exit or restart.
    async fn handle(&mut self, agent: &mut Agent, event: Event) -> Option<ExitReason> {
        match event {
            Event::Hangup | Event::FilesChanged => {
                match event {
                    Event::FilesChanged => tracing::info!("configuration files have changed"),
                    _ => tracing::info!(signal = "hangup", "Caught"),
                }
                if let Err(error) = self.reload(agent).await {
                    tracing::error!(error = %error, "Reload failed; fix the error and reload again");
                }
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
            Event::Beat => {
                self.manager.notify_state(State::Beat);
                None
            }
            Event::Interrupt => Some(self.stop(agent, "interrupt", !self.config.leave.skip_on_interrupt).await),
            Event::Terminate => Some(self.stop(agent, "terminated", self.config.leave.on_terminate).await),
            Event::JoinFailed(reason) => {
                tracing::error!(error = %reason, "Retry join failed");
                crash_log::set_failure(format!("the agent could not join its cluster: {reason}"));
                Some(ExitReason::Failed)
            }
            Event::OtherAddress(address) => {
                tracing::info!(%address, "this host now has a routable address: restarting the agent to advertise it");
                Some(ExitReason::Again)
            }
            Event::OtherCa => {
                tracing::info!("the servers have a new CA: restarting the agent with its new certificate");
                Some(ExitReason::Again)
            }
            Event::OtherRelease => Some(ExitReason::Again),
            Event::RaftStopped(reason) => {
                tracing::error!(error = %reason, "Raft has stopped because of an error; shutting down the agent");
                crash_log::set_failure(format!("Raft stopped because of an error: {reason}"));
                Some(ExitReason::Failed)
            }
        }
    }

    /// Rereads the configuration and applies the reloadable settings. Nothing changes if the files are invalid.
    async fn reload(&mut self, agent: &mut Agent) -> Result<(), String> {
        tracing::info!("Reloading configuration...");
        self.manager.notify_state(State::Reloading);
        let result = self.load_and_apply_config(agent).await;
        self.manager.notify_state(State::Ready);
        result
    }

    async fn load_and_apply_config(&mut self, agent: &mut Agent) -> Result<(), String> {
        let given = self.given.clone();
        let loaded = tokio::task::spawn_blocking(move || config::load(&given)).await;
        let LoadedConfig { config, warnings, ignored, definitions, watches, templates, invalid_sidecars } = loaded
            .map_err(|error| format!("could not read the configuration: {error}"))?
            .map_err(|error| error.with_hints())?;
        super::sidecars::reject_invalid_registered_sidecars(&agent.local().view(), &invalid_sidecars)?;
        let (old, new) = (Reloadable::of(&self.config), Reloadable::of(&config));
        let diff = config::reloadable_diff(&self.config, &config);
        let summary = diff.config.summary(&ignored, &diff.ignored);
        agent.reload(&old, new, definitions, summary).await.map_err(|error| error.to_string())?;
        for warning in warnings {
            tracing::warn!("{warning}");
        }
        for key in &diff.ignored {
            tracing::warn!("changes to {key} take effect only after a restart");
        }
        agent.replace_watches(watches);
        agent.replace_templates(templates).await;
        self.config = diff.config;
        self.files = ConfigFileWatcher::of(&self.given, &self.config);
        tracing::info!("Configuration reload complete");
        Ok(())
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
            self.drain(drain_time).await;
        }
    }

    /// Keeps serving the agents that have not yet learned that this server is leaving. A signal ends the wait early.
    async fn drain(&mut self, time: Duration) {
        let mut over = std::pin::pin!(tokio::time::sleep(time));
        loop {
            tokio::select! {
                biased;
                () = &mut over => return,
                _ = self.signals.next() => return,
                () = watchdog_tick(&mut self.beats) => self.manager.notify_state(State::Beat),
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
    match tokio::time::timeout(RAFT_REMOVAL_TIMEOUT, server.consensus.remove_self_from_cluster()).await {
        Ok(Ok(())) => {}
        Ok(Err(error)) => tracing::warn!(%error, "could not remove this server from the Raft configuration"),
        Err(_) => {
            tracing::warn!(
                "this server timed out removing itself from the Raft configuration; the other servers will remove it \
                 later"
            )
        }
    }
}

/// A PID file, removed on drop.
struct PidFile(Option<PathBuf>);

impl PidFile {
    fn write(path: Option<&Path>) -> Result<PidFile, String> {
        if let Some(path) = path {
            let explain = |error| format!("could not write pid_file {}: {error}", path.display());
            match fs::write(path, std::process::id().to_string()) {
                Err(error) if is_disk_shortage(&error) => tracing::warn!("{}", explain(error)),
                written => written.map_err(explain)?,
            }
        }
        Ok(PidFile(path.map(Path::to_owned)))
    }
}

impl Drop for PidFile {
    fn drop(&mut self) {
        if let Some(path) = &self.0
            && let Err(error) = fs::remove_file(path)
        {
            tracing::warn!(error = %error, "could not remove the pid file");
        }
    }
}

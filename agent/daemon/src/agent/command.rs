//! The `agent` command: flags, configuration, logging, signals and exit code.
//!
//! [`run`] covers the lifetime of the process. [`super::Agent`] assembles the components, and [`super::settings`]
//! derives their settings from the configuration. `main_loop.rs` takes over once the agent is running.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use agent_cluster::ca::reenrollment::Reenrollment;
use agent_cluster::gossip::GossipHandle;
use agent_compat::goflag::ParsedFlags;
use agent_local::checks::SystemProber;
use agent_local::plugin::Plugins;
use agent_raft::disk::open::OnDamage;
use agent_runtime::durable_file::is_disk_shortage;
use agent_runtime::env::{Env, ListenAddress, SystemClock};
use agent_runtime::notify::{ServiceManager, ServiceState};
use agent_runtime::telemetry::LogStream;
use agent_runtime::{crash_guard, crash_log, exhaustion, host_memory, open_files, reexec};
use tokio::runtime::Runtime;
use tokio::sync::Notify;

use super::data_directory::{self, StoredIdentity};
use super::main_loop::{ExitReason, MainLoop};
use super::reenrollment::find_servers_on_lan;
use super::settings::{self, Settings};
use super::signals::{Signals, wait_as_ready_service};
use super::{Agent, AgentDependencies, banner};
use crate::agent::disks::SystemDisks;
use crate::config::{self, Config, LoadedConfig};
use crate::release::handover::{Handover, RESTART_EXIT_CODE};
use crate::release::supervisor::SupervisorLauncher;
use crate::release::{UpdaterDependencies, prepare_updater, print_error};

/// Runs an agent until it leaves or is stopped. Returns the exit code, which is zero only after a graceful leave.
/// `program` is the executable's name.
pub fn run(given: &ParsedFlags, program: &str) -> u8 {
    let result = match SupervisorLauncher::new_if_needed(given) {
        Some(supervision) => supervision.run(),
        None => load_config(given).and_then(|loaded| run_in_this_process(given, loaded, banner::product_name(program))),
    };
    result.unwrap_or_else(|error| {
        print_error(&error);
        1
    })
}

fn load_config(given: &ParsedFlags) -> Result<LoadedConfig, String> {
    if !given.positional.is_empty() {
        return Err(format!("Unexpected extra arguments: [{}]", given.positional.join(" ")));
    }
    config::load(given).map_err(|error| error.message_with_hints())
}

fn run_in_this_process(given: &ParsedFlags, loaded: LoadedConfig, name: &str) -> Result<u8, String> {
    let (prepared, runtime, log) = prepare_startup(loaded, name)?;
    if let Some(data_dir) = &prepared.loaded.config.data_dir {
        crash_log::start(data_dir, prepared.loaded.config.fleet.allow_diagnostics);
        crash_guard::start(data_dir);
    }
    let end = runtime.block_on(run_until_exit(given.clone(), prepared, name, &log));
    crash_guard::record_orderly_exit();
    crash_log::stop();
    let code = u8::from(!matches!(end, ExitReason::Left));
    if !matches!(end, ExitReason::Restart) {
        tracing::info!(code, "Exit code");
    }
    log.flush();
    runtime.shutdown_background();
    match end {
        ExitReason::Restart if Handover::current().is_some() => Ok(RESTART_EXIT_CODE),
        ExitReason::Restart => Err(format!("could not restart the agent: {}", reexec::restart_process())),
        ExitReason::Left | ExitReason::Stopped | ExitReason::Failed => Ok(code),
    }
}

/// The loaded configuration, with the memory limit, service manager and self-update dependencies of this process.
struct StartupConfig {
    loaded: LoadedConfig,
    memory_limit: Option<u64>,
    manager: ServiceManager,
    updates: UpdaterDependencies,
    /// The updater signals this when it needs the agent to restart.
    restart: Arc<Notify>,
}

/// Runs the startup steps that can fail before logging is set up.
fn prepare_startup(mut loaded: LoadedConfig, name: &str) -> Result<(StartupConfig, Runtime, LogStream), String> {
    let configured = loaded.config.limits.memory_bytes_max;
    let memory_limit = host_memory::read().limit(configured);
    if configured.is_some() && memory_limit != configured {
        let mib = memory_limit.unwrap_or_default() >> 20;
        loaded
            .warnings
            .push(format!("limits.memory is more than this host, its cgroup or ulimit allows; using {mib} MiB"));
    }
    if memory_limit.is_some()
        && let Err(error) = reexec::reexec_with_allocator_settings()
    {
        let warning = format!(
            "could not tune the memory allocator for limits.memory ({error}); the agent will release unused \
             memory more slowly"
        );
        loaded.warnings.push(warning);
    }
    let manager = match Handover::current() {
        Some(handover) => {
            handover.attach_to_supervisor().map_err(|error| format!("could not reach the supervisor: {error}"))?
        }
        None => ServiceManager::from_environment()?,
    };
    let restart = Arc::new(Notify::new());
    let updates = prepare_updater(&loaded.config, Arc::clone(&restart))?;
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

async fn run_until_exit(given: ParsedFlags, prepared: StartupConfig, name: &str, log: &LogStream) -> ExitReason {
    run_agent(given, prepared, name, log).await.unwrap_or_else(|error| {
        tracing::error!(error = %error, "Error starting agent");
        crash_log::set_fatal_error(format!("the agent could not start: {error}"));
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
    let (env, disks) = (Env::real(), system_disks(&config));
    let StoredIdentity { node_id, replaces_consul_server } =
        data_directory::prepare(&config, &env).map_err(|error| error.to_string())?;
    log.print(&banner::banner_text(name, &config, &node_id));
    for warning in &warnings {
        tracing::warn!("{warning}");
    }
    let mut signals = Signals::listen().map_err(|error| format!("could not install signal handlers: {error}"))?;
    let mut settings = Settings::from_config(&config, node_id, definitions, env.random.u64());
    settings.replaces_consul_server = replaces_consul_server;
    settings.config.limits.memory_bytes_max = memory_limit;
    settings.limits.memory_bytes_max = memory_limit.unwrap_or(0);
    settings.load_first_server_ca().map_err(|error| format!("could not read the CA of the new cluster: {error}"))?;
    // Listen for a stop signal during enrollment, because enrollment may have to wait until the clock is set or until
    // the agent is approved.
    let reenrollment = tokio::select! {
        biased;
        enrolled = enroll(&mut settings, &env, &disks, &manager) => enrolled?,
        () = signals.stop_requested() => return Ok(ExitReason::Stopped),
    };
    settings.adjustable.summary = config.summary(&ignored, &[]);
    settings.template_destinations = super::templates::template_destination_paths(templates.as_ref());
    let (start_join, retry_join) = (settings.gossip.start_join.clone(), settings.gossip.retry_join.clone());
    let parts = system_dependencies(&config, disks, log, updates);
    let mut agent = Agent::start(settings, env, parts).await.map_err(|error| error.to_string())?;
    agent.replace_discoverers(config.discover.clone()).await;
    let pid_file = PidFile::write(config.pid_file.as_deref())?;
    log_listeners(&agent);
    join_at_start(agent.gossip(), &start_join, &config, log).await?;
    agent.replace_watches(watches);
    agent.replace_templates(templates).await;
    log.print(&format!("==> {name} agent running!\n"));
    manager.notify_state(ServiceState::Ready);
    let mut main_loop = MainLoop::new(given, config, manager, signals);
    let end = main_loop.run(agent, retry_join, reenrollment, &restart).await;
    tracing::info!("shutdown complete");
    drop(pid_file);
    Ok(end)
}

fn system_disks(config: &Config) -> Arc<SystemDisks> {
    let expects_other_voters = !config.server.bootstrap && config.server.bootstrap_expect != 1;
    Arc::new(SystemDisks { tuning: config.resources.log, on_damage: OnDamage::Repair { expects_other_voters } })
}

fn system_dependencies(
    config: &Config,
    disks: Arc<SystemDisks>,
    log: &LogStream,
    updates: UpdaterDependencies,
) -> AgentDependencies {
    let plugins = Plugins::new(settings::plugin_host_options(config), config.plugins.declared.clone());
    let prober = SystemProber::default().with_plugins(Arc::clone(&plugins));
    let prober = prober.with_container_engine_socket(config.containers.socket.clone());
    let notification_sender = Some(Arc::clone(&plugins) as _);
    AgentDependencies {
        disks,
        prober: Arc::new(prober),
        plugins: Some(plugins),
        notification_sender,
        log: Some(log.clone()),
        updates: Some(updates),
    }
}

/// Joins the addresses of `start_join`, if there are any.
async fn join_at_start(
    pool: &GossipHandle,
    addresses: &[String],
    config: &Config,
    log: &LogStream,
) -> Result<(), String> {
    if addresses.is_empty() {
        return Ok(());
    }
    log.print("==> Joining cluster...\n");
    match pool.join(addresses).await {
        Ok(count) => log.print(&format!("    Join completed. Synced with {count} initial agents\n")),
        // The failure is not fatal on a host without a network. The agent restarts itself once the host has a routable
        // address, and tries to join again at that start.
        Err(error) if config.network.is_fallback => {
            tracing::warn!(%error, "could not join the cluster; will retry when the network is available")
        }
        Err(error) => return Err(error.to_string()),
    }
    Ok(())
}

/// Gets the agent's certificate, if it needs one. Returns the credentials with which the agent can enroll again.
async fn enroll(
    settings: &mut Settings,
    env: &Env,
    disks: &SystemDisks,
    manager: &ServiceManager,
) -> Result<Option<Reenrollment>, String> {
    settings.load_or_obtain_certificate(env, disks).await?;
    let mut reenrollment = settings.load_reenrollment(env, find_servers_on_lan)?;
    if let (None, None, false) = (&reenrollment, &settings.issued, settings.identity.server)
        && let (Some(invitation), Some(data_dir)) = (&settings.config.fleet.invitation, &settings.config.data_dir)
    {
        wait_as_ready_service(manager, settings.apply_as_new_device(env, invitation, data_dir)).await;
        reenrollment = settings.load_reenrollment(env, find_servers_on_lan)?;
    }
    let pending = match reenrollment {
        Some(pending) if settings.issued.is_none() => pending,
        enrolled => return Ok(enrolled),
    };
    wait_as_ready_service(manager, pending.wait_for_admission()).await;
    settings.load_or_obtain_certificate(env, disks).await?;
    // The device has now been approved, and `wait_for_admission` has updated its files. Load the reenrollment
    // credentials from those files again.
    settings.load_reenrollment(env, find_servers_on_lan)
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
    for (network, address) in agent.dns().encrypted_dns_addresses() {
        tracing::info!(%address, network, "Started DNS server");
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

//! The `agent` command: flags, configuration, logging, signals and exit code.
//!
//! [`run`] covers the lifetime of the process. [`super::Agent`] assembles the components, and [`super::settings`]
//! derives their settings from the configuration. `main_loop.rs` takes over once the agent is running.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use agent_cluster::ca::reenrollment::Reenrollment;
use agent_cluster::gossip::{GossipHandle, RetryJoin};
use agent_compat::goflag::ParsedFlags;
use agent_fleet_rules::release::LaunchMode;
use agent_local::checks::{HiddenHost, SystemProber};
use agent_local::plugin::Plugins;
use agent_node_rules::health::probe_budget::ProbeBudget;
use agent_raft::disk::open::OnDamage;
use agent_runtime::durable_file::is_disk_shortage;
use agent_runtime::env::{Env, ListenAddress, SystemClock};
use agent_runtime::notify::{ServiceManager, ServiceState};
use agent_runtime::telemetry::LogStream;
use agent_runtime::unit_sandbox::{self, explain_failed_write};
use agent_runtime::{crash_guard, crash_log, exhaustion, host_memory, open_files, reexec};
use tokio::runtime::Runtime;
use tokio::sync::Notify;

use super::config_source::ConfigSource;
use super::data_directory::{self, StoredIdentity};
use super::main_loop::{ExitReason, MainLoop};
use super::reenrollment::find_servers_on_lan;
use super::retry::{StartFailure, StartRetries};
use super::settings::{self, Settings};
use super::signals::{Signals, wait_as_ready_service};
use super::{Agent, AgentDependencies, banner, unit_control};
use crate::agent::disks::SystemDisks;
use crate::config::{self, Config, LoadedConfig, last_valid};
use crate::release::handover::{Handover, RESTART_EXIT_CODE};
use crate::release::supervisor::SupervisorLauncher;
use crate::release::{UpdaterDependencies, prepare_updater, print_error};
use crate::repair::Repair;
use crate::repair::small_files::restore_files_of_site_client;

/// Runs an agent until it leaves or is stopped. Returns the exit code, which is zero only after a graceful leave.
/// `program` is the executable's name.
pub fn run(given: &ParsedFlags, program: &str) -> u8 {
    let result = match SupervisorLauncher::new_if_needed(given) {
        Some(supervision) => supervision.run(),
        None => run_in_this_process(given, banner::product_name(program)),
    };
    result.unwrap_or_else(|error| {
        print_error(&error);
        unit_control::report_failed_start(given, &error)
    })
}

fn load_config(given: &ParsedFlags) -> Result<LoadedConfig, String> {
    if !given.positional.is_empty() {
        return Err(format!("Unexpected extra arguments: [{}]", given.positional.join(" ")));
    }
    config::load(given).map_err(|error| error.message_with_hints())
}

/// Returns the settings with which a site's server reaches its hub although its configuration is invalid.
fn load_config_for_repair(given: &ParsedFlags) -> Option<LoadedConfig> {
    match Handover::current().map(|handover| &handover.launch.mode) {
        Some(LaunchMode::Trial) => None,
        Some(LaunchMode::LastResort(_)) => {
            config::load_for_fetching_release(given).ok().or_else(|| last_valid::load(given))
        }
        _ => last_valid::load(given),
    }
}

fn run_in_this_process(given: &ParsedFlags, name: &str) -> Result<u8, String> {
    let (loaded, config_error) = match load_config(given) {
        Ok(loaded) => (loaded, None),
        Err(error) => {
            let Some(loaded) = load_config_for_repair(given) else { return Err(error) };
            print_error(&error);
            (loaded, Some(last_valid::redact(given, &error)))
        }
    };
    let (mut prepared, runtime, log) = prepare_startup(given, loaded, config_error, name)?;
    if let Some(data_dir) = &prepared.loaded.config.data_dir {
        crash_log::start(data_dir, prepared.loaded.config.fleet.allow_diagnostics);
        prepared.owns_data_dir = crash_guard::start(data_dir);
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
        ExitReason::NotStarted(error) => Ok(unit_control::report_failed_start(given, &error)),
        ExitReason::Restart if Handover::current().is_some() => Ok(RESTART_EXIT_CODE),
        ExitReason::Restart => Err(format!("could not restart the agent: {}", reexec::restart_process())),
        ExitReason::Left | ExitReason::Stopped | ExitReason::Failed => Ok(code),
    }
}

/// The loaded configuration, with the memory limit and the service manager of this process.
struct StartupConfig {
    loaded: LoadedConfig,
    memory_limit: Option<u64>,
    manager: ServiceManager,
    /// Why `loaded` is not the whole configuration, so that the agent must not start.
    config_error: Option<String>,
    /// False if another agent is running in the data directory.
    owns_data_dir: bool,
    /// The updater or a repair signals this when it needs the agent to restart.
    restart: Arc<Notify>,
}

/// Runs the startup steps that can fail before logging is set up.
fn prepare_startup(
    given: &ParsedFlags,
    mut loaded: LoadedConfig,
    config_error: Option<String>,
    name: &str,
) -> Result<(StartupConfig, Runtime, LogStream), String> {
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
    let mut options = settings::log_options(&loaded.config.log, name);
    let log = match LogStream::install(&options, Arc::new(SystemClock)) {
        // A site's server that exits cannot be reached from its hub.
        Err(error) if load_config_for_repair(given).is_some() => {
            loaded.warnings.push(format!("could not open log_file, so the log goes only to the console: {error}"));
            options.file = None;
            LogStream::install(&options, Arc::new(SystemClock))
        }
        installed => installed,
    };
    let log = log.map_err(|error| format!("could not open the log: {error}"))?;
    Ok((StartupConfig { loaded, memory_limit, manager, config_error, owns_data_dir: true, restart }, runtime, log))
}

async fn run_until_exit(given: ParsedFlags, prepared: StartupConfig, name: &str, log: &LogStream) -> ExitReason {
    let env = Env::real();
    let repair = prepared.owns_data_dir.then(|| Repair::start(&prepared.loaded, &env, &prepared.restart)).flatten();
    let result = run_agent(given, prepared, (&env, repair.as_ref()), name, log).await;
    if let Some(repair) = repair {
        repair.disconnect().await;
    }
    result.unwrap_or_else(|error| {
        tracing::error!(error = %error, "Error starting agent");
        crash_log::set_fatal_error(format!("the agent could not start: {error}"));
        ExitReason::NotStarted(error)
    })
}

async fn run_agent(
    given: ParsedFlags,
    prepared: StartupConfig,
    (env, repair): (&Env, Option<&Arc<Repair>>),
    name: &str,
    log: &LogStream,
) -> Result<ExitReason, String> {
    let mut signals = Signals::listen().map_err(|error| format!("could not install signal handlers: {error}"))?;
    let StartupConfig { loaded, manager, restart, .. } = &prepared;
    let mut retries = StartRetries {
        given: &given,
        loaded,
        manager,
        restart,
        repair: repair.map(Arc::as_ref),
        began: tokio::time::Instant::now(),
        failures: 0,
    };
    let mut end = retries.wait_after_crashes(&mut signals).await;
    let mut banner = Some(name);
    let StartedAgent { mut agent, retry_join, reenrollment, pid_file } = loop {
        if let Some(end) = end {
            manager.notify_state(end.state_for_service_manager());
            return Ok(end);
        }
        if prepared.owns_data_dir
            && let Err(error) = restore_files_of_site_client(&loaded.config, retries.failures > 0).await
        {
            tracing::warn!(%error, "could not restore a damaged file");
        }
        let attempt = Box::pin(start_agent(&prepared, (env, repair), &mut banner, log, &mut signals));
        crash_guard::set_starting(true);
        let result = if retries.failures == 0 { attempt.await } else { wait_as_ready_service(manager, attempt).await };
        crash_guard::set_starting(false);
        end = match result {
            Ok(Some(started)) => {
                if retries.failures > 0 {
                    manager.notify_status("");
                }
                break started;
            }
            Ok(None) => Some(ExitReason::Stopped),
            Err(failure) => {
                let data_dir = loaded.config.data_dir.as_deref().filter(|_| failure.concerns_data);
                let remedy = data_dir.and_then(data_directory::explain_denied_access);
                let explained = remedy.map(|remedy| StartFailure::of_setup(format!("{remedy} ({})", failure.message)));
                retries.wait_after(explained.unwrap_or(failure), &mut signals).await?
            }
        };
    };
    let StartupConfig {
        loaded: LoadedConfig { config, watches, templates, definitions, startup, .. },
        manager,
        restart,
        ..
    } = prepared;
    drop(definitions);
    agent.replace_watches(watches);
    agent.replace_templates(templates).await;
    let source = ConfigSource::new(given, startup, &config);
    agent.running.spawn_until_stopped(unit_control::listen(Arc::clone(&agent.api), Arc::clone(&source)).await);
    log.print(&format!("==> {name} agent running!\n"));
    manager.notify_state(ServiceState::Ready);
    let mut main_loop = MainLoop::new(source, config, manager, signals, repair.cloned());
    let end = main_loop.run(agent, retry_join, reenrollment, &restart).await;
    tracing::info!("shutdown complete");
    drop(pid_file);
    Ok(end)
}

struct StartedAgent {
    agent: Agent,
    retry_join: RetryJoin,
    reenrollment: Option<Reenrollment>,
    pid_file: PidFile,
}

/// Makes one attempt to start the agent. Returns `None` after a stop signal. `banner` holds the product's name until
/// the banner has been printed.
async fn start_agent(
    prepared: &StartupConfig,
    (env, repair): (&Env, Option<&Arc<Repair>>),
    banner: &mut Option<&str>,
    log: &LogStream,
    signals: &mut Signals,
) -> Result<Option<StartedAgent>, StartFailure> {
    let LoadedConfig { config, warnings, ignored, definitions, templates, .. } = &prepared.loaded;
    if let Some(error) = &prepared.config_error {
        return Err(StartFailure::of_setup(format!("the configuration is not valid: {error}")));
    }
    let updates = prepare_updater(config, Arc::clone(&prepared.restart)).map_err(StartFailure::of_setup)?;
    let _data_dir = match repair {
        Some(repair) => Some(repair.prepare_start().await.map_err(StartFailure::of_data)?),
        None => None,
    };
    let StoredIdentity { node_id, expects_import } =
        data_directory::prepare(config, env).map_err(StartFailure::of_data)?;
    if let Some(data_dir) = config.data_dir.as_ref().filter(|_| prepared.owns_data_dir) {
        crash_guard::start(data_dir);
    }
    if let Some(name) = banner.take() {
        log.print(&banner::banner_text(name, config, &node_id));
        warnings.iter().for_each(|warning| tracing::warn!("{warning}"));
    }
    let disks = system_disks(config);
    let mut settings = Settings::from_config(config, node_id, definitions.clone(), env.random.u64());
    (settings.expects_import, settings.crashes) = (expects_import, crash_guard::crash_series());
    settings.config.limits.memory_bytes_max = prepared.memory_limit;
    settings.limits.memory_bytes_max = prepared.memory_limit.unwrap_or(0);
    let unreadable = |error| StartFailure::of_data(format!("could not read the CA of the new cluster: {error}"));
    settings.load_first_server_ca().map_err(unreadable)?;
    if let Some(repair) = repair {
        repair.adjust_settings(&mut settings).await;
    }
    // Listen for a stop signal during enrollment, because enrollment may have to wait until the clock is set or until
    // the agent is approved.
    let reenrollment = tokio::select! {
        biased;
        enrolled = enroll(&mut settings, env, &disks, &prepared.manager) => enrolled.map_err(StartFailure::of_data)?,
        () = signals.stop_requested() => return Ok(None),
    };
    settings.adjustable.summary = config.summary(ignored, &[], &prepared.loaded.needs());
    settings.template_destinations = super::templates::template_destination_paths(templates.as_ref());
    let start_join = settings.gossip.start_join.clone();
    let retry_join = settings.gossip.retry_join.clone();
    let mut agent = Agent::start(settings, env.clone(), system_dependencies(config, disks, log, updates)).await?;
    match announce_start(&mut agent, &start_join, config, log).await {
        Ok(pid_file) => {
            repair.into_iter().for_each(|repair| {
                agent.running.spawn_until_stopped(Arc::clone(repair).monitor(Arc::clone(&agent.api)))
            });
            Ok(Some(StartedAgent { agent, retry_join, reenrollment, pid_file }))
        }
        Err(message) => {
            agent.hub.record_planned_restart().await;
            agent.shutdown().await;
            Err(StartFailure::of_setup(message))
        }
    }
}

/// Starts discovery, writes the PID file and joins the cluster.
async fn announce_start(
    agent: &mut Agent,
    start_join: &[String],
    config: &Config,
    log: &LogStream,
) -> Result<PidFile, String> {
    agent.replace_discoverers(config.discover.clone()).await;
    let pid_file = PidFile::write(config.pid_file.as_deref())?;
    log_listeners(agent);
    join_at_start(agent.gossip(), start_join, config, log).await.map(|()| pid_file)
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
    let prober = prober.with_budget(probe_budget(config)).with_hidden_host(hidden_host());
    let prober = prober.with_container_engine_socket(config.containers.socket.clone());
    let notification_sender = Some(Arc::clone(&plugins) as _);
    AgentDependencies {
        disks,
        prober: Arc::new(prober),
        plugins: Some(plugins),
        notification_sender,
        log: Some(log.clone()),
        updates: Some(updates),
        measures_memory: true,
    }
}

fn hidden_host() -> Option<HiddenHost> {
    // `lictor grant` changes only the packaged unit. The sandbox of any other is its author's choice.
    std::env::var_os(unit_control::SOCKET_VARIABLE)?;
    let obstacle = unit_sandbox::hiding_of_host()?;
    // A release from the hub cannot change its sandbox, and must not take a whole fleet's services out of DNS.
    let runs_scripts = Handover::current().is_some_and(|handover| handover.launch.selection.name().is_some());
    let message = format!("{obstacle}: enable script checks in a file in /etc/lictor.d, and {}", unit_sandbox::REMEDY);
    Some(HiddenHost { message, runs_scripts })
}

fn probe_budget(config: &Config) -> ProbeBudget {
    let host = host_memory::read();
    let memory_bytes = host.limit(config.limits.memory_bytes_max).or(host.total).unwrap_or(u64::MAX);
    let open_files_max = rustix::process::getrlimit(rustix::process::Resource::Nofile).current;
    ProbeBudget::new(memory_bytes, open_files_max.unwrap_or(u64::MAX))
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
            let explain =
                |error| explain_failed_write(format!("could not write pid_file {}: {error}", path.display()), path);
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

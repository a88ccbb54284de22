//! `template`: renders files with consul-template's configuration and flags.
//!
//! Converts the flags to a configuration, connects to the agent and handles signals. [`agent_template`] does the
//! rendering.

mod flags;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use agent_api::{Address, Config};
use agent_compat::sort::CompactSort;
use agent_runtime::notify::ServiceManager;
use agent_runtime::sockaddr::evaluate_for_this_host;
use agent_runtime::task::{SpawnBoxed, spawn_blocking};
use agent_runtime::telemetry::{CliLogger, Level};
use agent_template::settings::{ConsulSettings, load};
use agent_template::{Runner, RunnerControl, RunnerExit, STOP_SIGNALS, Settings, SystemHost, check_templates};
use rustix::process::Signal;
use serde_json::{Map, Value};
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::mpsc;
use tokio::task::JoinSet;

use super::client::Client;
use super::command::{COMMAND_DEFAULTS, Command, Failure, Invocation};
use super::options::{self, RequestScope};
use super::version::version_text;
use flags::{FLAGS, config_from_flags};

/// The executable name when lictor runs as consul-template.
pub const CONSUL_TEMPLATE_EXECUTABLE_NAME: &str = "consul-template";

/// This and the following exit codes match those of consul-template.
const EXIT_INTERRUPTED: u8 = 12;
const EXIT_INVALID_FLAGS: u8 = 13;
const EXIT_RUNNER_FAILED: u8 = 14;
const EXIT_INVALID_CONFIG: u8 = 15;

/// This module's entries in the command table.
pub const COMMANDS: &[Command] = &[Command {
    name: "template",
    synopsis: "Render files from templates whenever data changes",
    arguments: "[options]",
    about: "Renders files from keys, services and nodes, and runs a command when a file changes.\n\
        Accepts the templates, configuration and flags of consul-template. Running lictor through\n\
        a symlink named consul-template is the same as `lictor template`.",
    examples: &[
        "template -config config.hcl",
        "template -template 'nginx.ctmpl:/etc/nginx/nginx.conf:nginx -s reload'",
    ],
    http: RequestScope::NoRequests,
    flags: FLAGS,
    flag_error_code: EXIT_INVALID_FLAGS,
    run: Some(template),
    ..COMMAND_DEFAULTS
}];

fn template(run: &mut Invocation) -> Result<(), Failure> {
    if run.flags.bool("v") || run.flags.bool("version") {
        run.print_line(version_text().trim_end());
        return Ok(());
    }
    let wrong = |message: String, code| Failure { message, code };
    run.reject_positional_args().map_err(|failure| wrong(failure.message, EXIT_INVALID_FLAGS))?;
    let keys = config_from_flags(&run.flags).map_err(|reason| wrong(reason, EXIT_INVALID_FLAGS))?;
    let sources = Arc::new(ConfigSources { paths: run.flags.all("config").to_vec(), keys });
    loop {
        let settings = sources.load().map_err(|reason| wrong(reason, EXIT_INVALID_CONFIG))?;
        for warning in &settings.warnings {
            run.eprint_line(warning);
        }
        let _pid_file =
            PidFile::write(settings.pid_file.as_deref()).map_err(|reason| wrong(reason, EXIT_RUNNER_FAILED))?;
        match run_template_runner(run, settings, &sources)? {
            ActionAfterRun::Reload => run.eprint_line("Reloading configuration..."),
            ActionAfterRun::End => return Ok(()),
        }
    }
}

/// The configuration files, and the settings from flags.
struct ConfigSources {
    paths: Vec<String>,
    keys: Map<String, Value>,
}

impl ConfigSources {
    fn load(&self) -> Result<Settings, String> {
        let settings = load(&self.paths, &self.keys)?;
        if settings.templates.is_empty() && settings.exec.is_none() {
            return Err("no template is configured: use -template, or -config with a template block".to_owned());
        }
        Ok(settings)
    }
}

/// Validates the configuration and the templates before a reload. If they are invalid, the caller keeps the current
/// template runner instead of stopping it.
async fn validate_config_before_reload(run: &Invocation<'_>, sources: &Arc<ConfigSources>) -> Result<(), String> {
    let sources = Arc::clone(sources);
    let loaded =
        spawn_blocking(move || sources.load().and_then(|settings| check_templates(&settings).map(|()| settings)));
    let settings = loaded.await.map_err(|error| error.to_string())??;
    build_client_config(&settings.consul, run.variable).map(drop)
}

/// What to do after the template runner has exited.
enum ActionAfterRun {
    Reload,
    End,
}

/// The actions that signals have requested since the template runner started.
#[derive(Default)]
struct RequestedActions {
    reload: AtomicBool,
    stop: AtomicBool,
}

impl RequestedActions {
    /// Records a signal, and returns the message for the runner.
    fn handle_signal(&self, signal: Signal, settings: &Settings) -> RunnerControl {
        if Some(signal) == settings.reload_signal {
            self.reload.store(true, Ordering::SeqCst);
            return RunnerControl::Stop;
        }
        let is_kill = Some(signal) == settings.kill_signal;
        // The configured kill signal always makes `lictor template` exit.
        //
        // The `STOP_SIGNALS` normally just go to the runner, which forwards them to its child process, if there is one.
        // But if a reload is pending, the runner would be started again afterward. Set `stop` to prevent that.
        if is_kill || self.reload.load(Ordering::SeqCst) && STOP_SIGNALS.contains(&signal) {
            self.stop.store(true, Ordering::SeqCst);
        }
        if is_kill { RunnerControl::Stop } else { RunnerControl::Signal(signal) }
    }

    /// Whether to reload the configuration and restart the template runner.
    ///
    /// True if the reload signal has arrived and no other signal has canceled the reload. The configured kill signal
    /// cancels it, whichever of the two arrives first. The `STOP_SIGNALS` cancel it only if they arrive after the
    /// reload signal.
    fn should_reload(&self) -> bool {
        self.reload.load(Ordering::SeqCst) && !self.stop.load(Ordering::SeqCst)
    }
}

fn run_template_runner(
    run: &Invocation,
    settings: Settings,
    sources: &Arc<ConfigSources>,
) -> Result<ActionAfterRun, Failure> {
    let failed = |reason: String| Failure { message: reason, code: EXIT_RUNNER_FAILED };
    let client = build_client_config(&settings.consul, run.variable).map_err(failed)?;
    let variables = agent_environment_variables(&client);
    let client = Client::new(client, run.observations).map_err(failed)?;
    let log = CliLogger::open(&settings.log).map_err(|error| failed(format!("could not open the log: {error}")))?;
    let runner = Runner {
        settings: Arc::new(settings),
        is_dry: run.flags.bool("dry"),
        data: client.template_source(),
        host: SystemHost {
            addresses: evaluate_for_this_host,
            memory_limit: agent_runtime::host_memory::read().limit(None),
        },
        variables,
        report: Arc::new(move |level, message: &str| log.write(level, "template", message)),
        renderers: None,
        states: None,
        manager: Some(ServiceManager::from_environment().map_err(failed)?),
    };
    let (ended, reloads) = client.block_on(run_with_signals(run, &runner, sources)).map_err(failed)?;
    match ended {
        RunnerExit::Done | RunnerExit::ChildExited(0) => Ok(ActionAfterRun::End),
        RunnerExit::Stopped if reloads => Ok(ActionAfterRun::Reload),
        RunnerExit::Stopped => Err(Failure { message: "Cleaning up...".to_owned(), code: EXIT_INTERRUPTED }),
        RunnerExit::ChildExited(code) => {
            Err(Failure { message: format!("child process exited with code {code}"), code })
        }
        RunnerExit::Failed(reason) => Err(failed(reason)),
    }
}

/// Runs `runner` and passes signals to it. Returns why the runner exited, and whether a reload was requested.
async fn run_with_signals(
    run: &Invocation<'_>,
    runner: &Runner,
    sources: &Arc<ConfigSources>,
) -> Result<(RunnerExit, bool), String> {
    let settings = &runner.settings;
    let (sender, mut received) = mpsc::channel(16);
    let mut listeners = JoinSet::new();
    for known in signals_to_handle(settings) {
        let mut heard = signal(SignalKind::from_raw(known.as_raw())).map_err(|error| error.to_string())?;
        let sender = sender.clone();
        listeners.spawn_boxed(async move { while heard.recv().await.is_some() && sender.send(known).await.is_ok() {} });
    }
    let (controls, mut ordered) = mpsc::channel(16);
    let intent = RequestedActions::default();
    let dispatch = async {
        while let Some(signal) = received.recv().await {
            if Some(signal) == settings.reload_signal
                && let Err(reason) = validate_config_before_reload(run, sources).await
            {
                (runner.report)(Level::Error, &format!("reload failed, keeping the current configuration: {reason}"));
                continue;
            }
            // The send cannot fail, because the receiver outlives this future.
            let _ = controls.send(intent.handle_signal(signal, settings)).await;
        }
        std::future::pending().await
    };
    let ended = tokio::select! {
        biased;
        ended = runner.run(&mut ordered) => ended,
        ended = dispatch => ended,
    };
    // A stop signal may have arrived while the runner was exiting for a reload. Process the pending signals, so that
    // such a signal still cancels the reload.
    tokio::task::yield_now().await;
    while let Ok(signal) = received.try_recv() {
        if Some(signal) != settings.reload_signal {
            intent.handle_signal(signal, settings);
        }
    }
    Ok((ended, intent.should_reload()))
}

/// The signals that are always handled. Without a child process, only the stop signals have an effect: the template
/// runner ignores the others.
const HANDLED_SIGNALS: [Signal; 7] =
    [Signal::HUP, Signal::INT, Signal::QUIT, Signal::TERM, Signal::USR1, Signal::USR2, Signal::WINCH];

/// The additional signals that are forwarded to the child process in exec mode. `SIGCHLD`, `SIGPIPE` and fault signals
/// are omitted, because they concern only this process.
const FORWARDED_SIGNALS: [Signal; 9] = [
    Signal::ABORT,
    Signal::ALARM,
    Signal::CONT,
    Signal::IO,
    Signal::PROF,
    Signal::TSTP,
    Signal::TTIN,
    Signal::TTOU,
    Signal::VTALARM,
];

/// The signals to listen for, each once.
fn signals_to_handle(settings: &Settings) -> Vec<Signal> {
    let forwarded = FORWARDED_SIGNALS.into_iter().filter(|_| settings.exec.is_some());
    let configured = [settings.reload_signal, settings.kill_signal].into_iter().flatten();
    let mut signals: Vec<Signal> = HANDLED_SIGNALS.into_iter().chain(forwarded).chain(configured).collect();
    signals.compact_sort_by_key(|signal| signal.as_raw());
    signals.dedup();
    signals
}

/// Builds the client configuration from the environment, overridden by the `consul` settings.
///
/// # Errors
/// The address is invalid, or the token file is unreadable.
pub fn build_client_config(
    consul: &ConsulSettings,
    variable: &dyn Fn(&str) -> Option<String>,
) -> Result<Config, String> {
    // consul-template has its own environment variables for the token. They take precedence over the `CONSUL_HTTP_*`
    // equivalents.
    let variable = |name: &str| match name {
        "CONSUL_HTTP_TOKEN" => variable("CONSUL_TOKEN").or_else(|| variable(name)),
        "CONSUL_HTTP_TOKEN_FILE" => variable("CONSUL_TOKEN_FILE").or_else(|| variable(name)),
        _ => variable(name),
    };
    let given = |text: &Option<String>| text.clone().filter(|text| !text.is_empty());
    let mut words = Vec::new();
    for (flag, value) in [
        ("token", &consul.token),
        ("token-file", &consul.token_file),
        ("ca-file", &consul.ca_cert),
        ("ca-path", &consul.ca_path),
        ("client-cert", &consul.cert),
        ("client-key", &consul.key),
        ("tls-server-name", &consul.server_name),
    ] {
        words.extend(given(value).map(|value| format!("-{flag}={value}")));
    }
    let flags = agent_compat::goflag::parse(&RequestScope::Agent.flags(), &words).map_err(|error| error.to_string())?;
    let mut settings = options::client_config_from_flags(&flags, &variable)?;
    if let Some(address) = given(&consul.address) {
        let (address, credentials) =
            Address::parse_with_credentials(&address, consul.https.unwrap_or(settings.address.https))?;
        // Credentials in `CONSUL_HTTP_ADDR` are for that address only.
        let basic_auth = variable("CONSUL_HTTP_AUTH").filter(|auth| !auth.is_empty()).or(credentials);
        (settings.address, settings.basic_auth) = (address, basic_auth);
    }
    if let Some(https) = consul.https {
        settings.address.https = https;
    }
    if consul.verify == Some(false) {
        settings.tls.skip_verify = true;
    }
    settings.basic_auth = given(&consul.auth).or(settings.basic_auth);
    Ok(settings)
}

/// The environment variables that let child processes connect to the same agent.
fn agent_environment_variables(client: &Config) -> Vec<(String, String)> {
    let mut variables = vec![
        ("CONSUL_HTTP_ADDR".to_owned(), client.address.url_root().replacen("http://", "", 1)),
        ("CONSUL_HTTP_SSL".to_owned(), client.address.https.to_string()),
        ("CONSUL_HTTP_SSL_VERIFY".to_owned(), (!client.tls.skip_verify).to_string()),
    ];
    if !client.token.is_empty() {
        variables.push(("CONSUL_HTTP_TOKEN".to_owned(), client.token.clone()));
    }
    if let Some(auth) = &client.basic_auth {
        variables.push(("CONSUL_HTTP_AUTH".to_owned(), auth.clone()));
    }
    variables
}

/// The PID file, which is removed on drop.
struct PidFile(Option<String>);

impl PidFile {
    fn write(path: Option<&str>) -> Result<PidFile, String> {
        if let Some(path) = path {
            let written = std::fs::write(path, std::process::id().to_string());
            written.map_err(|error| {
                format!("could not write to pid file {path}: {}", agent_compat::go::format_io_error(&error))
            })?;
        }
        Ok(PidFile(path.map(str::to_owned)))
    }
}

impl Drop for PidFile {
    fn drop(&mut self) {
        if let Some(path) = &self.0 {
            // Ignore an error, because the file may already have been removed.
            let _ = std::fs::remove_file(path);
        }
    }
}

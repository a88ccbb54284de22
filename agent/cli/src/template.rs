//! `template`: renders files with consul-template's configuration and flags.
//!
//! Converts the flags to a configuration, connects to the agent and handles signals. [`agent_template`] does the
//! rendering.

mod flags;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use agent_api::{Address, Config};
use agent_runtime::notify::ServiceManager;
use agent_runtime::sockaddr::host_addresses;
use agent_runtime::telemetry::CommandLog;
use agent_template::settings::{Consul, load};
use agent_template::{Control, Exit, Runner, STOP_SIGNALS, Settings, SystemHost};
use rustix::process::Signal;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::mpsc;

use super::client::Client;
use super::command::{BASE, Command, Failure, Invocation};
use super::options::{self, Http};
use super::version::version_text;
use flags::{FLAGS, keys};

/// What the program is called when it stands in for consul-template.
pub const NAME: &str = "consul-template";

/// Exit codes of consul-template.
const INTERRUPTED: u8 = 12;
const WRONG_FLAGS: u8 = 13;
const FAILED: u8 = 14;
const WRONG_CONFIGURATION: u8 = 15;

/// The rows of the table of commands.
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
    http: Http::No,
    flags: FLAGS,
    flag_error_code: WRONG_FLAGS,
    run: Some(template),
    ..BASE
}];

/// `template`.
fn template(run: &mut Invocation) -> Result<(), Failure> {
    if run.flags.bool("v") || run.flags.bool("version") {
        run.line(version_text().trim_end());
        return Ok(());
    }
    let wrong = |message: String, code| Failure { message, code };
    run.no_args().map_err(|failure| wrong(failure.message, WRONG_FLAGS))?;
    let keys = keys(&run.flags).map_err(|reason| wrong(reason, WRONG_FLAGS))?;
    let paths = run.flags.all("config").to_vec();
    loop {
        let settings = load(&paths, &keys).map_err(|reason| wrong(reason, WRONG_CONFIGURATION))?;
        if settings.templates.is_empty() && settings.exec.is_none() {
            let reason = "no template is configured: use -template, or -config with a template block".to_owned();
            return Err(wrong(reason, WRONG_CONFIGURATION));
        }
        for warning in &settings.warnings {
            run.eprint_line(warning);
        }
        let _pid_file = PidFile::write(settings.pid_file.as_deref()).map_err(|reason| wrong(reason, FAILED))?;
        match execute(run, settings)? {
            Next::Reload => run.eprint_line("Reloading configuration..."),
            Next::End => return Ok(()),
        }
    }
}

/// What follows a session.
enum Next {
    Reload,
    End,
}

/// What the signals of one session have requested.
#[derive(Default)]
struct Intent {
    reload: AtomicBool,
    stop: AtomicBool,
}

impl Intent {
    /// Records a signal, and returns the message for the runner.
    fn record(&self, signal: Signal, settings: &Settings) -> Control {
        if Some(signal) == settings.reload_signal {
            self.reload.store(true, Ordering::SeqCst);
            return Control::Stop;
        }
        let is_kill = Some(signal) == settings.kill_signal;
        // During a reload, there is no child process that could act on a stop signal.
        if is_kill || self.reload.load(Ordering::SeqCst) && STOP_SIGNALS.contains(&signal) {
            self.stop.store(true, Ordering::SeqCst);
        }
        if is_kill { Control::Stop } else { Control::Signal(signal) }
    }

    /// Whether a new session follows. A stop takes precedence, in either order.
    fn reloads(&self) -> bool {
        self.reload.load(Ordering::SeqCst) && !self.stop.load(Ordering::SeqCst)
    }
}

fn execute(run: &Invocation, settings: Settings) -> Result<Next, Failure> {
    let failed = |reason: String| Failure { message: reason, code: FAILED };
    let client = client_settings(&settings.consul, run.variable).map_err(failed)?;
    let variables = variables(&client);
    let client = Client::new(client, run.reachability).map_err(failed)?;
    let log = CommandLog::open(&settings.log).map_err(|error| failed(format!("could not open the log: {error}")))?;
    let settings = Arc::new(settings);
    let runner = Runner {
        settings: settings.clone(),
        is_dry: run.flags.bool("dry"),
        data: client.template_source(),
        host: SystemHost { addresses: host_addresses },
        variables,
        report: Arc::new(move |level, message: &str| log.write(level, "template", message)),
        renderers: None,
        states: None,
        manager: Some(ServiceManager::from_environment().map_err(failed)?),
    };
    let (ended, reloads) = client
        .wait_for(async {
            let (controls, mut ordered) = mpsc::channel(16);
            // Control messages that arrive while the child process stops are never read, so the intent is kept here.
            let intent = Arc::new(Intent::default());
            let mut tasks = tokio::task::JoinSet::new();
            for known in signals(&settings) {
                let mut heard = signal(SignalKind::from_raw(known.as_raw())).map_err(|error| error.to_string())?;
                let (controls, intent, settings) = (controls.clone(), intent.clone(), settings.clone());
                tasks.spawn(async move {
                    while heard.recv().await.is_some() {
                        if controls.send(intent.record(known, &settings)).await.is_err() {
                            return;
                        }
                    }
                });
            }
            let ended = runner.run(&mut ordered).await;
            // Lets the listeners record a signal that has just arrived.
            tokio::task::yield_now().await;
            Ok::<_, String>((ended, intent.reloads()))
        })
        .map_err(failed)?;
    match ended {
        Exit::Done | Exit::ChildExited(0) => Ok(Next::End),
        Exit::Stopped if reloads => Ok(Next::Reload),
        Exit::Stopped => Err(Failure { message: "Cleaning up...".to_owned(), code: INTERRUPTED }),
        Exit::ChildExited(code) => Err(Failure { message: format!("child process exited with code {code}"), code }),
        Exit::Failed(reason) => Err(failed(reason)),
    }
}

/// The signals that are always handled. Without a child process, the runner ignores those that do not mean "stop".
const HANDLED: [Signal; 7] =
    [Signal::HUP, Signal::INT, Signal::QUIT, Signal::TERM, Signal::USR1, Signal::USR2, Signal::WINCH];

/// The signals that are also forwarded in exec mode. `SIGCHLD`, `SIGPIPE` and faults concern only this process.
const FORWARDED: [Signal; 9] = [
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
fn signals(settings: &Settings) -> Vec<Signal> {
    let forwarded = FORWARDED.into_iter().filter(|_| settings.exec.is_some());
    let configured = [settings.reload_signal, settings.kill_signal].into_iter().flatten();
    let mut signals: Vec<Signal> = HANDLED.into_iter().chain(forwarded).chain(configured).collect();
    signals.sort_by_key(|signal| signal.as_raw());
    signals.dedup();
    signals
}

/// How to reach the agent: the environment, with what is configured in its place.
pub fn client_settings(consul: &Consul, variable: &dyn Fn(&str) -> Option<String>) -> Result<Config, String> {
    // consul-template has variables of its own for the token.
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
    let flags = agent_compat::goflag::parse(&Http::Agent.flags(), &words).map_err(|error| error.to_string())?;
    let mut settings = options::settings(&flags, &variable)?;
    if let Some(address) = given(&consul.address) {
        settings.address = Address::parse(&address, consul.https.unwrap_or(settings.address.https))?;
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

/// What programs are told about the agent, so that they can ask it too.
fn variables(client: &Config) -> Vec<(String, String)> {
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

/// The file with the process id, as long as this is there.
struct PidFile(Option<String>);

impl PidFile {
    fn write(path: Option<&str>) -> Result<PidFile, String> {
        if let Some(path) = path {
            let written = std::fs::write(path, std::process::id().to_string());
            written.map_err(|error| {
                format!("could not write to pid file {path}: {}", agent_compat::go::io_error(&error))
            })?;
        }
        Ok(PidFile(path.map(str::to_owned)))
    }
}

impl Drop for PidFile {
    fn drop(&mut self) {
        if let Some(path) = &self.0 {
            // Somebody else may have taken it away.
            let _ = std::fs::remove_file(path);
        }
    }
}

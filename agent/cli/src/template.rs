//! `template`: renders files with consul-template's configuration and flags.
//!
//! Converts the flags to a configuration, connects to the agent and handles signals. [`agent_template`] does the
//! rendering.

use std::sync::Arc;

use agent_api::{Address, Config};
use agent_compat::goflag::{FlagArgument, FlagSpec, ParsedFlags};
use agent_runtime::notify::ServiceManager;
use agent_runtime::sockaddr::host_addresses;
use agent_runtime::telemetry::CommandLog;
use agent_template::settings::{Consul, load, template_flag};
use agent_template::{Control, Exit, Runner, Settings, SystemHost};
use rustix::process::Signal;
use serde_json::{Map, Value, json};
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::mpsc;

use super::client::Client;
use super::command::{BASE, Command, Failure, Invocation};
use super::options::{self, Http};
use super::version::version_text;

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

const FLAGS: &[FlagSpec] = &[
    FlagSpec::value(
        "config",
        "path",
        "Configuration file or directory. May be given several times; later values override earlier ones.",
    )
    .repeated(),
    FlagSpec::value(
        "consul-addr",
        "address",
        "Address of the agent. The default is 127.0.0.1:8500. Environment: CONSUL_HTTP_ADDR.",
    ),
    FlagSpec::value(
        "consul-auth",
        "user[:password]",
        "Basic authentication credentials for a proxy in front of the agent.",
    ),
    FlagSpec::bool("consul-retry", "Retry when the agent is unreachable. The default is true."),
    FlagSpec::value("consul-retry-attempts", "int", "Maximum number of retries; 0 is unlimited. The default is 12."),
    FlagSpec::value(
        "consul-retry-backoff",
        "duration",
        "Initial retry backoff, doubled after each attempt. The default is 250ms.",
    ),
    FlagSpec::value("consul-retry-max-backoff", "duration", "Maximum retry backoff. The default is 1m."),
    FlagSpec::bool("consul-ssl", "Connect to the agent over TLS."),
    FlagSpec::value("consul-ssl-ca-cert", "file", "CA certificate file to trust."),
    FlagSpec::value("consul-ssl-ca-path", "directory", "Directory of CA certificates to trust."),
    FlagSpec::value("consul-ssl-cert", "file", "Client certificate, for agents that require one."),
    FlagSpec::value("consul-ssl-key", "file", "Private key of the client certificate."),
    FlagSpec::value("consul-ssl-server-name", "name", "Host name that the agent's certificate must be valid for."),
    FlagSpec::bool("consul-ssl-verify", "Verify the agent's certificate. The default is true."),
    FlagSpec::value("consul-token", "token", "ACL token to send. Environment: CONSUL_HTTP_TOKEN."),
    FlagSpec::value("consul-token-file", "file", "File to read the ACL token from."),
    FlagSpec::value("consul-transport-dial-keep-alive", "duration", "Ignored: accepted for compatibility."),
    FlagSpec::value("consul-transport-dial-timeout", "duration", "Ignored: accepted for compatibility."),
    FlagSpec::bool("consul-transport-disable-keep-alives", "Ignored: accepted for compatibility."),
    FlagSpec::value("consul-transport-max-idle-conns-per-host", "int", "Ignored: accepted for compatibility."),
    FlagSpec::value("consul-transport-tls-handshake-timeout", "duration", "Ignored: accepted for compatibility."),
    FlagSpec::bool("dedup", "Ignored: accepted for compatibility."),
    FlagSpec::value("default-left-delimiter", "text", "Left delimiter of template actions. The default is {{."),
    FlagSpec::value("default-right-delimiter", "text", "Right delimiter of template actions. The default is }}."),
    FlagSpec::bool("dry", "Print the rendered output without writing files or running commands."),
    FlagSpec::value(
        "exec",
        "command",
        "Command to run as a child process once all templates are rendered. The process is reloaded when a rendered \
         file changes, and receives the signals sent to lictor.",
    ),
    FlagSpec::value(
        "exec-env-allowlist",
        "pattern",
        "Pass only these environment variables to the child process. May be given several times.",
    )
    .repeated(),
    FlagSpec::value(
        "exec-env-custom",
        "NAME=value",
        "An additional environment variable for the child process. May be given several times.",
    )
    .repeated(),
    FlagSpec::value(
        "exec-env-denylist",
        "pattern",
        "Environment variables to withhold from the child process. May be given several times.",
    )
    .repeated(),
    FlagSpec::bool("exec-env-pristine", "Do not let the child process inherit the environment."),
    FlagSpec::value("exec-kill-signal", "signal", "Signal that stops the child process. The default is SIGINT."),
    FlagSpec::value(
        "exec-kill-timeout",
        "duration",
        "Time to wait for the child process to stop before killing it. The default is 30s.",
    ),
    FlagSpec::value(
        "exec-reload-signal",
        "signal",
        "Signal to send to the child process when files change. By default, the process is restarted instead.",
    ),
    FlagSpec::value("exec-splay", "duration", "Maximum random delay before signaling the child process."),
    FlagSpec::value(
        "kill-signal",
        "signal",
        "Signal that makes `lictor template` shut down gracefully. The default is SIGINT.",
    ),
    FlagSpec::value("log-file", "file", "Also log to this file, or to this directory if the path ends with a slash."),
    FlagSpec::value("log-level", "level", "Log level: trace, debug, info, warn or err. The default is warn."),
    FlagSpec::value(
        "log-rotate-bytes",
        "int",
        "Size in bytes at which the log file is rotated. The default is 0, no limit.",
    ),
    FlagSpec::value("log-rotate-duration", "duration", "Age at which the log file is rotated. The default is 24h."),
    FlagSpec::value(
        "log-rotate-max-files",
        "int",
        "Number of rotated log files to keep: 0 keeps all (default), -1 keeps none.",
    ),
    FlagSpec::value("max-stale", "duration", "Maximum staleness of data read from a follower. The default is 2s."),
    FlagSpec::bool("once", "Render all templates once and exit."),
    FlagSpec::bool("parse-only", "Parse the templates and exit."),
    FlagSpec::value("pid-file", "file", "File to write the process ID to."),
    FlagSpec::value("reload-signal", "signal", "Signal that reloads the configuration. The default is SIGHUP."),
    FlagSpec::value("retry", "duration", "Alias of -consul-retry-backoff."),
    FlagSpec::bool("syslog", "Send messages to syslog too."),
    FlagSpec::value("syslog-facility", "name", "Syslog facility. The default is LOCAL0."),
    FlagSpec::value("syslog-name", "name", "Syslog tag. The default is consul-template."),
    FlagSpec::value(
        "template",
        "source:destination:command",
        "A template file, its destination, and a command to run after a change. May be given several times.",
    )
    .repeated(),
    FlagSpec::bool("template-error-fatal", "Exit when a template fails. The default is true."),
    FlagSpec::bool("v", "Print the version."),
    FlagSpec::bool("version", "Print the version."),
    FlagSpec::value(
        "wait",
        "min[:max]",
        "Write a file only after its data has been unchanged for min, but wait no longer than max. The default for \
        max is 4 times min.",
    ),
];

/// Where the value of a flag stands in the configuration. Flags that are not here have no effect, or are read elsewhere.
const KEYS: &[(&str, &[&str])] = &[
    ("consul-addr", &["consul", "address"]),
    ("consul-retry", &["consul", "retry", "enabled"]),
    ("consul-retry-attempts", &["consul", "retry", "attempts"]),
    ("consul-retry-backoff", &["consul", "retry", "backoff"]),
    ("consul-retry-max-backoff", &["consul", "retry", "max_backoff"]),
    ("consul-ssl", &["consul", "ssl", "enabled"]),
    ("consul-ssl-ca-cert", &["consul", "ssl", "ca_cert"]),
    ("consul-ssl-ca-path", &["consul", "ssl", "ca_path"]),
    ("consul-ssl-cert", &["consul", "ssl", "cert"]),
    ("consul-ssl-key", &["consul", "ssl", "key"]),
    ("consul-ssl-server-name", &["consul", "ssl", "server_name"]),
    ("consul-ssl-verify", &["consul", "ssl", "verify"]),
    ("consul-token", &["consul", "token"]),
    ("consul-token-file", &["consul", "token_file"]),
    ("default-left-delimiter", &["default_delimiters", "left"]),
    ("default-right-delimiter", &["default_delimiters", "right"]),
    ("exec", &["exec", "command"]),
    ("exec-env-allowlist", &["exec", "env", "allowlist"]),
    ("exec-env-custom", &["exec", "env", "custom"]),
    ("exec-env-denylist", &["exec", "env", "denylist"]),
    ("exec-env-pristine", &["exec", "env", "pristine"]),
    ("exec-kill-signal", &["exec", "kill_signal"]),
    ("exec-kill-timeout", &["exec", "kill_timeout"]),
    ("exec-reload-signal", &["exec", "reload_signal"]),
    ("exec-splay", &["exec", "splay"]),
    ("kill-signal", &["kill_signal"]),
    ("log-file", &["log_file", "path"]),
    ("log-level", &["log_level"]),
    ("log-rotate-bytes", &["log_file", "log_rotate_bytes"]),
    ("log-rotate-duration", &["log_file", "log_rotate_duration"]),
    ("log-rotate-max-files", &["log_file", "log_rotate_max_files"]),
    ("max-stale", &["max_stale"]),
    ("once", &["once"]),
    ("parse-only", &["parse_only"]),
    ("pid-file", &["pid_file"]),
    ("reload-signal", &["reload_signal"]),
    ("retry", &["consul", "retry", "backoff"]),
    ("syslog", &["syslog", "enabled"]),
    ("syslog-facility", &["syslog", "facility"]),
    ("syslog-name", &["syslog", "name"]),
    ("template-error-fatal", &["template_error_fatal"]),
    ("wait", &["wait"]),
];

/// The configuration that flags stand for.
fn keys(flags: &ParsedFlags) -> Result<Map<String, Value>, String> {
    let mut keys = Map::new();
    for (flag, path) in KEYS {
        let values = flags.all(flag);
        let Some(last) = values.last() else { continue };
        let spec = FLAGS.iter().find(|spec| spec.name == *flag);
        let value = match spec.map(|spec| (spec.takes, spec.repeatable)) {
            Some((FlagArgument::Bool, _)) => Value::Bool(last == "true"),
            Some((_, true)) => json!(values),
            _ => json!(last),
        };
        set(&mut keys, path, value);
    }
    if let Some(auth) = flags.last("consul-auth") {
        let (user, password) = auth.split_once(':').unwrap_or((auth, ""));
        set(&mut keys, &["consul", "auth"], json!({"username": user, "password": password}));
    }
    let templates: Vec<Value> =
        flags.all("template").iter().map(|written| template_flag(written)).collect::<Result<_, _>>()?;
    if !templates.is_empty() {
        keys.insert("template".to_owned(), Value::Array(templates));
    }
    Ok(keys)
}

fn set(keys: &mut Map<String, Value>, path: &[&str], value: Value) {
    match path {
        [] => {}
        [last] => _ = keys.insert((*last).to_owned(), value),
        [first, rest @ ..] => {
            let inner = keys.entry(*first).or_insert_with(|| json!({}));
            if let Value::Object(inner) = inner {
                set(inner, rest, value);
            }
        }
    }
}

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
        data: Arc::new(client.api().clone()),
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
            let (reload, mut reloads) = mpsc::channel(1);
            let mut tasks = tokio::task::JoinSet::new();
            let chosen = [settings.reload_signal, settings.kill_signal].into_iter().flatten();
            let others = chosen.filter(|signal| !HEEDED.contains(signal));
            for known in HEEDED.into_iter().chain(others) {
                let mut heard = signal(SignalKind::from_raw(known.as_raw())).map_err(|error| error.to_string())?;
                let (controls, reload, settings) = (controls.clone(), reload.clone(), settings.clone());
                tasks.spawn(async move {
                    while heard.recv().await.is_some() {
                        let order = match Some(known) {
                            signal if signal == settings.reload_signal => {
                                // One that is under way already will do.
                                let _ = reload.try_send(());
                                Control::Stop
                            }
                            signal if signal == settings.kill_signal => Control::Stop,
                            _ => Control::Signal(known),
                        };
                        if controls.send(order).await.is_err() {
                            return;
                        }
                    }
                });
            }
            let ended = runner.run(&mut ordered).await;
            Ok::<_, String>((ended, reloads.try_recv().is_ok()))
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

/// The signals that are heard: those that have a meaning here or go on to the program.
const HEEDED: [Signal; 7] =
    [Signal::HUP, Signal::INT, Signal::QUIT, Signal::TERM, Signal::USR1, Signal::USR2, Signal::WINCH];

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

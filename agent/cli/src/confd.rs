//! `confd`: renders confd templates, with confd's directory layout and flags.

use std::sync::Arc;

use agent_compat::goflag::{FlagArgument, FlagSpec, ParsedFlags};
use agent_runtime::sockaddr::evaluate_for_this_host;
use agent_runtime::telemetry::{CliLogger, Level, LogOptions};
use agent_template::SystemHost;
use agent_template::confd::{Confd, Settings, load, run};
use agent_template::settings::ConsulSettings;
use serde_json::{Map, Value, json};

use super::client::Client;
use super::command::{COMMAND_DEFAULTS, Command, Failure, Invocation};
use super::options::RequestScope;
use super::signals::Signals;
use super::template::build_client_config;
use super::version::version_text;

/// The executable name when lictor runs as confd.
pub const CONFD_EXECUTABLE_NAME: &str = "confd";

/// The default configuration file.
const DEFAULT_CONFIG_FILE: &str = "/etc/confd/confd.toml";

/// This module's entries in the command table.
pub const COMMANDS: &[Command] = &[Command {
    name: "confd",
    synopsis: "Render files from confd's templates",
    arguments: "[options]",
    about: "Renders the templates in a confd directory with keys from the agent, the environment or\n\
        files. Running lictor through a symlink named confd is the same as `lictor confd`.",
    examples: &["confd -onetime -backend consul -node localhost:8500", "confd -watch -confdir /etc/confd"],
    http: RequestScope::NoRequests,
    flags: FLAGS,
    run: Some(confd),
    ..COMMAND_DEFAULTS
}];

const FLAGS: &[FlagSpec] = &[
    FlagSpec::value("backend", "name", "Source of the keys: consul, env or file. The default is consul."),
    FlagSpec::bool("basic-auth", "Use HTTP basic authentication with -username and -password."),
    FlagSpec::value("client-ca-keys", "file", "CA certificate file to trust."),
    FlagSpec::value("client-cert", "file", "Client certificate, for agents that require one."),
    FlagSpec::value("client-key", "file", "Private key of the client certificate."),
    FlagSpec::value("confdir", "directory", "The directory with conf.d and templates. The default is /etc/confd."),
    FlagSpec::value(
        "config-file",
        "file",
        "Configuration file; flags override it. The default is /etc/confd/confd.toml.",
    ),
    FlagSpec::value(
        "file",
        "path",
        "A YAML or JSON file, or a directory of them, for -backend=file. May be given several times.",
    )
    .repeated(),
    FlagSpec::value(
        "filter",
        "pattern",
        "When -file is a directory, read only the files that match this pattern. The default is *.",
    ),
    FlagSpec::uint("interval", "Polling interval in seconds. The default is 600."),
    FlagSpec::bool("keep-stage-file", "Keep the temporary output file, which is written next to the destination file."),
    FlagSpec::value("log-level", "level", "Log level: debug, info, warn or error. The default is info."),
    FlagSpec::value(
        "node",
        "address",
        "Address of the agent. The default is 127.0.0.1:8500. Environment: CONSUL_HTTP_ADDR.",
    )
    .repeated(),
    FlagSpec::bool("noop", "Report pending changes without applying them."),
    FlagSpec::bool("onetime", "Render once and exit."),
    FlagSpec::value("password", "value", "Password for -basic-auth."),
    FlagSpec::value("prefix", "path", "Prefix to prepend to all keys."),
    FlagSpec::value("scheme", "name", "URL scheme: http or https. The default is http."),
    FlagSpec::value("srv-domain", "name", "Ignored: accepted for compatibility."),
    FlagSpec::value("srv-record", "name", "Ignored: accepted for compatibility."),
    FlagSpec::bool("sync-only", "Write the files without running check_cmd or reload_cmd."),
    FlagSpec::value("username", "value", "User name for -basic-auth."),
    FlagSpec::bool("version", "Print the version."),
    FlagSpec::bool("watch", "Watch for changes instead of polling."),
];

/// Converts each flag to the confd setting that has the same name.
fn settings_from_flags(flags: &ParsedFlags) -> Map<String, Value> {
    let named = FLAGS.iter().filter(|spec| !matches!(spec.name, "config-file" | "version") && flags.is_set(spec.name));
    let value = |spec: &FlagSpec| match (spec.takes, spec.repeatable) {
        (FlagArgument::Bool, _) => Value::Bool(flags.bool(spec.name)),
        (_, true) => json!(flags.all(spec.name)),
        _ => json!(flags.last(spec.name)),
    };
    named.map(|spec| (spec.name.to_owned(), value(spec))).collect()
}

fn confd(invocation: &mut Invocation) -> Result<(), Failure> {
    if invocation.flags.bool("version") {
        invocation.print_line(version_text().trim_end());
        return Ok(());
    }
    invocation.reject_positional_args()?;
    let file = invocation.flags.last("config-file").unwrap_or(DEFAULT_CONFIG_FILE).to_owned();
    let settings = load(&file, &settings_from_flags(&invocation.flags)).map_err(Failure::new)?;
    for warning in &settings.warnings {
        invocation.eprint_line(warning);
    }
    let client = build_client_config(&consul_settings(&settings), invocation.variable).map_err(Failure::new)?;
    let client = Client::new(client, invocation.observations).map_err(Failure::new)?;
    let options = LogOptions::console(Level::parse(&settings.log_level).unwrap_or(Level::Error), CONFD_EXECUTABLE_NAME);
    let log = CliLogger::open(&options).map_err(Failure::new)?;
    let confd = Confd {
        settings,
        data: client.template_source(),
        host: SystemHost {
            addresses: evaluate_for_this_host,
            memory_limit: agent_runtime::host_memory::read().limit(None),
        },
        report: Arc::new(move |level, message: &str| log.write(level, "confd", message)),
    };
    client.block_on(async {
        let mut signals = Signals::listen()?;
        match signals.run_until_shutdown(run(&confd)).await {
            Ok(true) | Err(_) => Ok(()),
            Ok(false) => Err(Failure { message: String::new(), code: 1 }),
        }
    })
}

/// Returns the agent connection settings.
fn consul_settings(settings: &Settings) -> ConsulSettings {
    ConsulSettings {
        address: settings.node.clone(),
        https: Some(settings.scheme == "https").filter(|https| *https),
        auth: settings.auth.clone(),
        ca_cert: settings.ca.clone(),
        cert: settings.cert.clone(),
        key: settings.key.clone(),
        ..ConsulSettings::default()
    }
}

//! `confd`: renders files as confd does, from its folder of templates and with its flags.

use std::sync::Arc;

use agent_compat::goflag::{FlagSpec, Parsed, Takes};
use agent_runtime::sockaddr::host_addresses;
use agent_runtime::telemetry::{CommandLog, Level, LogOptions};
use agent_template::Machine;
use agent_template::confd::{Confd, Settings, load, run};
use agent_template::settings::Consul;
use serde_json::{Map, Value, json};

use super::client::Client;
use super::command::{BASE, Command, Failure, Invocation};
use super::options::Http;
use super::signals::Signals;
use super::template::client_settings;
use super::version::version_text;

/// What the program is called when it stands in for confd.
pub const NAME: &str = "confd";

/// The file of configuration unless one is named.
const USUAL_FILE: &str = "/etc/confd/confd.toml";

/// The rows of the table of commands.
pub const COMMANDS: &[Command] = &[Command {
    name: "confd",
    synopsis: "Render files from confd's templates",
    arguments: "[options]",
    about: "Renders the templates of a folder that was made for confd, with the keys of the agent,\nof the environment or of files. A link named confd to this program does the same.",
    examples: &["confd -onetime -backend consul -node localhost:8500", "confd -watch -confdir /etc/confd"],
    http: Http::No,
    flags: FLAGS,
    run: Some(confd),
    ..BASE
}];

const FLAGS: &[FlagSpec] = &[
    FlagSpec::value("backend", "name", "Where keys come from: consul, env or file. The default is consul."),
    FlagSpec::bool("basic-auth", "Send -username and -password to a proxy before the agent."),
    FlagSpec::value("client-ca-keys", "file", "Certificate authorities to trust."),
    FlagSpec::value("client-cert", "file", "Client certificate, for agents that require one."),
    FlagSpec::value("client-key", "file", "Private key of the client certificate."),
    FlagSpec::value("confdir", "folder", "The folder with conf.d and templates. The default is /etc/confd."),
    FlagSpec::value(
        "config-file",
        "file",
        "A file with settings for what no flag says. The default is /etc/confd/confd.toml.",
    ),
    FlagSpec::value(
        "file",
        "path",
        "A YAML or JSON file, or a folder of them. Only for the backend file. May be given several times.",
    )
    .repeated(),
    FlagSpec::value("filter", "pattern", "Which files of such a folder. The default is *."),
    FlagSpec::uint("interval", "Seconds until everything is looked at again. The default is 600."),
    FlagSpec::bool("keep-stage-file", "Leave the new file beside the one that it replaced."),
    FlagSpec::value("log-level", "level", "debug, info, warn or error. The default is info."),
    FlagSpec::value(
        "node",
        "address",
        "Where the agent listens. The default is 127.0.0.1:8500. Environment: CONSUL_HTTP_ADDR.",
    )
    .repeated(),
    FlagSpec::bool("noop", "Only say what would change."),
    FlagSpec::bool("onetime", "Do everything once, and end."),
    FlagSpec::value("password", "value", "Password for a proxy before the agent."),
    FlagSpec::value("prefix", "path", "What all keys begin with."),
    FlagSpec::value("scheme", "name", "http or https. The default is http."),
    FlagSpec::value("srv-domain", "name", "Accepted for confd, without effect."),
    FlagSpec::value("srv-record", "name", "Accepted for confd, without effect."),
    FlagSpec::bool("sync-only", "Run neither check_cmd nor reload_cmd."),
    FlagSpec::value("username", "value", "User for a proxy before the agent."),
    FlagSpec::bool("version", "Print the version."),
    FlagSpec::bool("watch", "Follow changes, in place of looking every so often."),
];

/// The settings that flags stand for: they have the same names.
fn keys(flags: &Parsed) -> Map<String, Value> {
    let named = FLAGS.iter().filter(|spec| !matches!(spec.name, "config-file" | "version") && flags.is_set(spec.name));
    let value = |spec: &FlagSpec| match (spec.takes, spec.repeatable) {
        (Takes::Bool, _) => Value::Bool(flags.bool(spec.name)),
        (_, true) => json!(flags.all(spec.name)),
        _ => json!(flags.last(spec.name)),
    };
    named.map(|spec| (spec.name.to_owned(), value(spec))).collect()
}

/// `confd`.
fn confd(invocation: &mut Invocation) -> Result<(), Failure> {
    if invocation.flags.bool("version") {
        invocation.line(version_text().trim_end());
        return Ok(());
    }
    invocation.no_args()?;
    let file = invocation.flags.last("config-file").unwrap_or(USUAL_FILE).to_owned();
    let settings = load(&file, &keys(&invocation.flags)).map_err(Failure::new)?;
    for warning in &settings.warnings {
        invocation.remark(warning);
    }
    let client = client_settings(&consul(&settings), invocation.variable).map_err(Failure::new)?;
    let client = Arc::new(Client::new(client).map_err(Failure::new)?);
    let options = LogOptions::console(Level::parse(&settings.log_level).unwrap_or(Level::Error), NAME);
    let log = CommandLog::open(&options).map_err(|error| Failure::new(error.to_string()))?;
    let confd = Confd {
        settings,
        ask: client.clone(),
        machine: Machine { addresses: host_addresses },
        report: Arc::new(move |level, message: &str| log.write(level, "confd", message)),
    };
    client.wait_for(async {
        let mut signals = Signals::listen()?;
        match signals.unless_asked(run(&confd)).await {
            Ok(true) | Err(_) => Ok(()),
            Ok(false) => Err(Failure { message: String::new(), code: 1 }),
        }
    })
}

/// How to reach the agent.
fn consul(settings: &Settings) -> Consul {
    Consul {
        address: settings.node.clone(),
        https: Some(settings.scheme == "https").filter(|https| *https),
        auth: settings.auth.clone(),
        ca_cert: settings.ca.clone(),
        cert: settings.cert.clone(),
        key: settings.key.clone(),
        ..Consul::default()
    }
}

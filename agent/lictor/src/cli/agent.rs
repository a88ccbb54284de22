//! `agent` runs an agent; `validate` checks its configuration without starting one.

use std::collections::BTreeSet;
use std::fs::File;
use std::path::PathBuf;

use agent_cli::command::{COMMAND_DEFAULTS, Command, Failure, Invocation};
use agent_cli::options::RequestScope;
use agent_compat::go;
use agent_compat::goflag::FlagSpec;
use agent_daemon::agent;
use agent_daemon::config::{self, Config, Format};

use super::init::account::{is_service_config_dir, require_readable_config};

/// This module's entries in the command table.
pub const COMMANDS: &[Command] = &[
    Command {
        name: "agent",
        synopsis: "Run an agent",
        about: "Starts the agent and runs until it leaves the cluster or is stopped.\n\n\
            -dev runs a single in-memory server for development. Settings are read from the\n\
            configuration files and then from flags; later values override earlier ones.",
        examples: &["agent -dev", "agent -server -bootstrap -data-dir=/var/lib/lictor -config-file=agent.hcl"],
        http: RequestScope::NoRequests,
        run: Some(run),
        ..COMMAND_DEFAULTS
    },
    Command {
        name: "validate",
        synopsis: "Check configuration files",
        arguments: "[options] FILE_OR_DIRECTORY...",
        about: "Validates configuration files and directories as the agent does at startup. Exits with 1\n\
            if the configuration is invalid. A certificate file that cannot be opened and a template\n\
            that cannot be rendered are only warnings, so that a configuration can be validated on\n\
            another host.",
        examples: &["validate /etc/lictor"],
        http: RequestScope::NoRequests,
        flags: &[
            FlagSpec::value(
                "config-format",
                "string",
                "Format of the files, regardless of their extension: hcl or json.",
            ),
            FlagSpec::bool("quiet", "Print nothing when the configuration is valid."),
        ],
        run: Some(validate),
        ..COMMAND_DEFAULTS
    },
];

/// Runs until the agent leaves or is stopped. The agent prints its own log.
fn run(invocation: &mut Invocation) -> Result<(), Failure> {
    if invocation.flags.bool("validate") {
        return agent::validate_startup(&invocation.flags)
            .map_err(|error| Failure { code: error.exit_code(), ..Failure::new(error) });
    }
    match agent::command::run(&invocation.flags, invocation.program) {
        0 => Ok(()),
        code => Err(Failure { message: String::new(), code }),
    }
}

/// Validates configuration files and directories as an agent would if they were its only configuration.
fn validate(invocation: &mut Invocation) -> Result<(), Failure> {
    let paths: Vec<PathBuf> = invocation.args().iter().map(PathBuf::from).collect();
    if paths.is_empty() {
        return Err(Failure::new("Must specify at least one config file or directory"));
    }
    let invalid = |error| Failure::new(format!("Config validation failed: {error}"));
    let format = Format::parse(invocation.flags.last("config-format").unwrap_or_default())
        // The missing closing quote is deliberate: Consul omits it too, but only in this command.
        .map_err(|_| Failure::new("-config-format must be either 'hcl' or 'json"))?;
    let loaded = config::validate(&paths, format).map_err(|error| invalid(error.message_with_hints()))?;
    let ungranted = paths.iter().any(|path| is_service_config_dir(path)).then(|| super::grant::warnings(&loaded));
    let config::LoadedConfig { config, mut warnings, definitions, templates, .. } = loaded;
    warnings.extend(ungranted.into_iter().flatten());
    warnings.extend(missing_certificate_warnings(&config));
    warnings.extend(paths.iter().filter_map(|path| Some(require_readable_config(path).err()?.to_string())));
    warnings.extend(templates.iter().flat_map(agent_template::validate::collect_template_warnings));
    warnings.extend(agent_daemon::plugin_updates::validate::plugin_code_warnings(&config));
    warnings.extend(agent_daemon::plugin_updates::validate::undeclared_plugin_warnings(&config, &definitions));
    warnings.extend(
        agent_tls::validate(&config.agent_tls, config.has_tls_port().then_some(&config.https_tls))
            .map_err(|error| invalid(error.to_string()))?,
    );
    let templates = templates.map(|settings| settings.templates).unwrap_or_default();
    let mut errors =
        super::plugin::config_validation::plugin_config_errors(&config, &definitions, &templates, &mut warnings);
    errors.extend(config.shared.secret_reference_errors(&definitions));
    for warning in warnings {
        invocation.eprint_line(&warning);
    }
    if !errors.is_empty() {
        return Err(invalid(errors.join("\n")));
    }
    if !invocation.flags.bool("quiet") {
        invocation.print_line("Configuration is valid!");
    }
    Ok(())
}

/// Warns about certificate files that cannot be opened, and about a TLS port without a certificate.
fn missing_certificate_warnings(config: &Config) -> Vec<String> {
    const TLS_FILE_SETTINGS: [&str; 4] = ["cert_file", "key_file", "ca_file", "ca_path"];
    let rpc = &config.agent_tls;
    let https = &config.https_tls;
    let mut files: BTreeSet<_> =
        TLS_FILE_SETTINGS.iter().zip([&rpc.cert_file, &rpc.key_file, &rpc.ca_file, &rpc.ca_path]).collect();
    let mut warnings = Vec::new();
    if config.has_tls_port() {
        files.extend(TLS_FILE_SETTINGS.iter().zip([&https.cert_file, &https.key_file, &https.ca_file, &https.ca_path]));
        let is_automatic = rpc.asks_for_certificate && !config.server.enabled;
        if https.cert_file.is_empty() && !is_automatic {
            let warning =
                "HTTPS or encrypted DNS is enabled without a certificate: set tls.https.cert_file and key_file";
            warnings.push(warning.to_owned());
        }
    }
    for (key, path) in files.into_iter().filter(|(_, path)| !path.is_empty()) {
        if let Err(error) = File::open(path) {
            warnings.push(format!(
                "{key}: could not open {path}: {}; make the file readable by the agent",
                go::format_io_error(&error)
            ));
        }
    }
    warnings
}

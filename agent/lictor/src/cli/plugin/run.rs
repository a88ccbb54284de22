//! `plugin run`: runs a plugin once without an agent, in the same sandbox that an agent uses.
//!
//! For a check, the command uses the exit codes of a script check: 0 for passing, 1 for warning and 2 for critical. A
//! check that could not run is critical too. A renderer reads its data from the agent at `-http-addr`, and the command
//! prints the rendered files or writes them to a directory. A notifier sends a sample notification. For a discoverer,
//! the command prints the discovered services.

use std::path::Path;
use std::sync::Arc;

use agent_api::definition::{DecodeError, Fields, Source, decode_plugin_tls};
use agent_cli::client::Client;
use agent_cli::command::{Failure, Invocation, too_many_arguments_error};
use agent_compat::go;
use agent_compat::goflag::FlagSpec;
use agent_core::state::tables::Status;
use agent_local::plugin::HttpApiCatalog;
use agent_local::plugin::settings::{self, PluginSettings};
use agent_node_rules::plugin::discovery::DiscoveredService;
use agent_node_rules::plugin::notification::Notification;
use agent_node_rules::plugin::tls::PluginTls;
use agent_wasm::{Limits, MetricKind, Plugin, RenderRequest, ResourceUsage, RunReport, WitWorld};
use serde_json::{Map, Value, json};

use super::run_secrets::{self, hide};
use super::watch::{self, WatchedInputs};
use super::{run_state, script_file};

pub(super) const MEMORY_FLAG: FlagSpec = FlagSpec::value(
    "memory",
    "size",
    "Memory limit, such as 32MiB. (default \"16MiB\", or \"32MiB\" for a plain program)",
);
pub(super) const CPU_FLAG: FlagSpec = FlagSpec::value(
    "cpu",
    "duration",
    "CPU time limit. (default \"100ms\", \"1s\" for a plain program, or \"2s\" for portable code)",
);
pub(super) const WALL_TIME_FLAG: FlagSpec = FlagSpec::value("wall", "duration", "Time limit. (default \"10s\")");
pub(super) const SOCKETS_FLAG: FlagSpec = FlagSpec::uint(
    "sockets",
    "Limit on the sockets, HTTP requests and serial ports that are open at once. (default 8)",
);
pub(super) const OUTPUT_FLAG: FlagSpec =
    FlagSpec::value("output", "size", "Size limit of a check's output. (default \"4KiB\")");
pub(super) const FILES_FLAG: FlagSpec =
    FlagSpec::value("files", "size", "Size limit of a renderer's files. (default \"1MiB\")");
pub(super) const PLUGIN_DIR_FLAG: FlagSpec = FlagSpec::value(
    "plugin-dir",
    "directory",
    "Where to find a bundled plugin, for a name or a script. (default \"/usr/lib/lictor/plugins\")",
);

/// The flags of `plugin run`.
pub const FLAGS: &[FlagSpec] = &[
    FlagSpec::value(
        "config",
        "json",
        "Configuration for the plugin: a JSON object, or @FILE to read it from. (default \"{}\")",
    ),
    FlagSpec::value("allow-network", "address", "Allow connections to hosts and ports, such as 10.0.0.0/8:6379.")
        .repeated(),
    FlagSpec::value("allow-url", "url", "Allow requests to a URL and all paths below it.").repeated(),
    FlagSpec::value("allow-directory", "path", "Allow reading a directory.").repeated(),
    FlagSpec::value("allow-file", "path", "Allow reading a single file.").repeated(),
    FlagSpec::value("allow-environment", "name", "Allow reading an environment variable.").repeated(),
    FlagSpec::value("allow-icmp", "host", "Allow pings to an address, subnet or host name.").repeated(),
    FlagSpec::value("allow-multicast", "group", "Allow a multicast group, such as 224.0.0.251:5353.").repeated(),
    FlagSpec::value("allow-serial", "path", "Allow opening a serial port.").repeated(),
    FlagSpec::value("allow-unix", "path", "Allow connections to a Unix socket.").repeated(),
    FlagSpec::value("allow-disk", "path", "Allow reading the disk usage of a mount point.").repeated(),
    FlagSpec::bool("allow-system", "Allow reading the host's memory, load, uptime, CPU use, mounts and processes."),
    FlagSpec::bool("allow-state", "Allow saving state, which the next run with the same plugin and config gets."),
    FlagSpec::value("secret", "name=file", "File with the value of ${secret:NAME} in the config.").repeated(),
    FlagSpec::bool("allow-proxy", "Send HTTPS requests through the proxy in HTTPS_PROXY."),
    FlagSpec::value("tls-pin", "fingerprint", "Accept only the certificates with these SHA-256 fingerprints.")
        .repeated(),
    FlagSpec::value("tls-ca-file", "file", "CAs or self-signed certificates that the plugin's connections trust."),
    FlagSpec::bool("tls-skip-verify", "Accept any certificate in the plugin's connections."),
    FlagSpec::value("tls-cert-file", "file", "Client certificate of the plugin's connections."),
    FlagSpec::value("tls-key-file", "file", "Key of that client certificate."),
    FlagSpec::value(
        "kind",
        "kind",
        "Run the plugin as a check, renderer, notifier or discoverer. The default is the first kind in this list \
         that the plugin supports.",
    ),
    MEMORY_FLAG,
    CPU_FLAG,
    WALL_TIME_FLAG,
    SOCKETS_FLAG,
    OUTPUT_FLAG,
    FILES_FLAG,
    PLUGIN_DIR_FLAG,
    FlagSpec::value("template", "file", "Template to pass to a renderer plugin."),
    FlagSpec::value("input", "file", "Standard input of a plain program that renders a file, instead of its queries."),
    FlagSpec::value("out", "directory", "Output directory for a renderer plugin. By default, the files are printed."),
    watch::FLAG,
];

/// The maximum size of a config or template file, in bytes.
pub(super) const INPUT_FILE_BYTES_MAX: u64 = 1 << 20;

/// The exit code of a critical check. Consul takes 1 for a warning, and keeps such a service in DNS.
pub(super) const EXIT_CRITICAL: u8 = 2;

/// Runs `plugin run`.
pub fn run(call: &mut Invocation) -> Result<(), Failure> {
    watch::run_or_watch(call, |call, inputs| {
        run_once(call, inputs).map_err(|failure| Failure { message: hide(failure.message), ..failure })
    })
}

fn run_once(call: &mut Invocation, inputs: &mut WatchedInputs) -> Result<(), Failure> {
    let mut may_be_check = match call.flags.last("kind") {
        Some(kind) => parse_plugin_kind("-kind", kind).ok().is_none_or(|world| world == WitWorld::HealthCheck),
        None => ["template", "input", "out"].iter().all(|flag| call.flags.last(flag).is_none()),
    };
    let prepared = prepare(call, inputs, &mut may_be_check);
    let PreparedRun { client, plugin, settings, config, world } =
        prepared.map_err(|failure| if may_be_check { Failure { code: EXIT_CRITICAL, ..failure } } else { failure })?;
    warn_about_missing_grants(call, &plugin, &settings);
    match world {
        WitWorld::Notifier => run_notifier_plugin(call, &client, &plugin, &settings, &config),
        WitWorld::Discoverer => run_discoverer_plugin(call, &client, &plugin, &settings, &config),
        WitWorld::HealthCheck => run_check_plugin(call, &client, &plugin, &settings, &config),
        WitWorld::TemplateRenderer => run_renderer_plugin(call, &client, &plugin, &settings, config),
    }
}

/// A loaded plugin with a valid configuration.
struct PreparedRun {
    client: Client,
    plugin: Plugin,
    settings: PluginSettings,
    config: String,
    world: WitWorld,
}

/// Reads and validates the inputs. Updates `may_be_check` once the plugin's kind is known.
fn prepare(call: &mut Invocation, inputs: &mut WatchedInputs, may_be_check: &mut bool) -> Result<PreparedRun, Failure> {
    let (path, args) = call.args().split_first().ok_or_else(|| Failure::new("Missing FILE argument"))?;
    let path = path.clone();
    let args = args.to_vec();
    let settings = plugin_settings_from_flags(call)?;
    settings.grants.warnings().for_each(|warning| call.eprint_line(&format!("Warning: {warning}")));
    let config_file = call.flags.last("config").and_then(|text| text.strip_prefix('@'));
    let renderer_files = ["template", "input"].map(|flag| call.flags.last(flag));
    let has_renderer_flag = renderer_files.iter().any(Option::is_some);
    for file in [Some(path.as_str()), config_file].into_iter().chain(renderer_files).flatten() {
        inputs.watch(file);
    }
    let config = script_file::add_to_config(&path, read_config_flag(call)?)?;
    inputs.watch_script(&serde_json::from_str(&config).unwrap_or_default(), &settings.grants.directories);
    let component = super::read_file_or_bundled_plugin(call, &path)?;
    let client = call.client()?;
    let plugin = inputs.load_plugin(component, |component| client.block_on(super::load_trusted_plugin(component)));
    let plugin = plugin.map_err(|reason| Failure::new(format!("{path}: {reason}")))?;
    let world = match call.flags.last("kind") {
        None if has_renderer_flag && plugin.is_command() => WitWorld::TemplateRenderer,
        None => plugin.world_for(&config),
        Some(kind) => parse_plugin_kind("-kind", kind).map_err(Failure::new)?,
    };
    *may_be_check = world == WitWorld::HealthCheck;
    let config = match args.len() {
        0 => config,
        count if !plugin.is_command() => return Err(too_many_arguments_error(1, 1 + count)),
        _ if call.flags.last("config").is_some() => return Err(Failure::new("Give either -config or arguments.")),
        _ => json!({"args": args}).to_string(),
    };
    let config = run_secrets::resolve(call, config)?;
    let judged = serde_json::from_str(&config)
        .map_err(|error| vec![format!("invalid JSON: {error}")])
        .and_then(|value| plugin.description().schema.check(&value).map_err(|violations| violations.messages));
    judged.map_err(|mistakes| Failure::new(format!("-config: {}", mistakes.join("\n         "))))?;
    Ok(PreparedRun { client, plugin, settings, config, world })
}

/// Parses a plugin kind, such as `check`, into its WIT world. `setting` names the flag or field that supplied the
/// value, for the error message.
pub(super) fn parse_plugin_kind(setting: &str, kind: &str) -> Result<WitWorld, String> {
    match kind {
        "check" => Ok(WitWorld::HealthCheck),
        "renderer" => Ok(WitWorld::TemplateRenderer),
        "notifier" => Ok(WitWorld::Notifier),
        "discoverer" => Ok(WitWorld::Discoverer),
        _ => Err(format!("{setting} {kind:?} is not supported: use check, renderer, notifier or discoverer")),
    }
}

fn run_check_plugin(
    call: &mut Invocation,
    client: &Client,
    plugin: &Plugin,
    settings: &PluginSettings,
    config: &str,
) -> Result<(), Failure> {
    let critical = |message: String| Failure { message, code: EXIT_CRITICAL };
    let file = settings.grants.state.then(|| run_state::StateFile::open(call, plugin, config));
    let file = file.transpose().map_err(critical)?;
    let ran = client.block_on(plugin.check(&settings.grants, &settings.limits, run_state::SUBJECT, config));
    print_run_report(call, &ran);
    file.map(|file| file.save(plugin, config)).transpose().map_err(critical)?;
    let found = ran.result.map_err(|failure| critical(failure.to_string()))?;
    call.print_line(found.status.as_str());
    if !found.output.is_empty() {
        call.print_line(&hide(found.output));
    }
    for metric in found.metrics {
        let kind = match metric.kind {
            MetricKind::Gauge => "gauge",
            MetricKind::Counter => "counter",
        };
        let labels: String = metric.labels.iter().map(|(label, value)| format!(" {label}={value:?}")).collect();
        call.print_line(&format!("{kind} {} {}{}", metric.name, metric.value, hide(labels)));
    }
    found.metric_errors.iter().for_each(|error| call.eprint_line(&hide(error.clone())));
    match found.status {
        Status::Passing => Ok(()),
        Status::Warning => Err(Failure { message: String::new(), code: 1 }),
        Status::Critical => Err(Failure { message: String::new(), code: EXIT_CRITICAL }),
    }
}

fn run_notifier_plugin(
    call: &mut Invocation,
    client: &Client,
    plugin: &Plugin,
    settings: &PluginSettings,
    config: &str,
) -> Result<(), Failure> {
    let now = std::time::UNIX_EPOCH.elapsed().unwrap_or_default();
    let sample = Notification::sample("dc1", "example-node", u64::try_from(now.as_millis()).unwrap_or(u64::MAX));
    let ran = client.block_on(plugin.notify(&settings.grants, &settings.limits, "run", config, &sample));
    print_run_report(call, &ran);
    ran.result.map_err(Failure::new)?;
    call.print_line("Delivered a test notification.");
    Ok(())
}

/// Runs a discoverer, and prints one line of JSON per service. The JSON encoding escapes any control characters that a
/// device sent.
fn run_discoverer_plugin(
    call: &mut Invocation,
    client: &Client,
    plugin: &Plugin,
    settings: &PluginSettings,
    config: &str,
) -> Result<(), Failure> {
    let ran = client.block_on(plugin.discover(&settings.grants, &settings.limits, "run", config));
    print_run_report(call, &ran);
    let services = ran.result.map_err(Failure::new)?;
    if services.is_empty() {
        call.eprint_line("The plugin found no services.");
    }
    for service in services {
        call.print_line(&hide(format_service(service)));
    }
    Ok(())
}

/// Formats a discovered service as one line of JSON.
pub(super) fn format_service(service: DiscoveredService) -> String {
    let meta: Map<_, _> = service.meta.into_iter().map(|(key, value)| (key, value.into())).collect();
    let line = json!({
        "ID": service.id, "Name": service.name, "Address": service.address, "Port": service.port,
        "Tags": service.tags, "Meta": meta,
    });
    line.to_string()
}

fn run_renderer_plugin(
    call: &mut Invocation,
    client: &Client,
    plugin: &Plugin,
    settings: &PluginSettings,
    config: String,
) -> Result<(), Failure> {
    let template = match call.flags.last("template") {
        Some(path) => super::read_text_file(path)?,
        None => String::new(),
    };
    let input = call.flags.last("input").map(super::read_text_file).transpose()?;
    let ran = client.block_on(async {
        if let Some(input) = input {
            return plugin.render_input(&settings.grants, &settings.limits, "run", &config, input.into()).await;
        }
        // Ignore a failure to reach the agent, so that a renderer that reads no catalog data can run without an agent.
        let info = client.api().agent().info().await.unwrap_or_default();
        let node = info.node_name;
        let datacenter = info.datacenter;
        let request = RenderRequest { config, template, node, datacenter };
        let catalog = Arc::new(HttpApiCatalog::new(client.api().clone()));
        plugin.render(&settings.grants, &settings.limits, "run", request, catalog).await
    });
    print_run_report(call, &ran);
    for read in &ran.reads {
        call.eprint_line(&format!("read {read:?}"));
    }
    let files = ran.result.map_err(Failure::new)?;
    let out = call.flags.last("out").map(str::to_owned);
    for file in files {
        match &out {
            Some(folder) => write(Path::new(folder), &file.path, &file.content)?,
            None => {
                if !file.path.is_empty() {
                    call.print_line(&format!("==> {}", file.path));
                }
                call.print_raw(&file.content);
                if !plugin.is_command() {
                    call.print_line("");
                }
            }
        }
    }
    Ok(())
}

/// Writes the file `path` under `folder`. If `path` is empty, the file is named "out".
fn write(folder: &Path, path: &str, content: &[u8]) -> Result<(), Failure> {
    let file = folder.join(if path.is_empty() { "out" } else { path });
    let parent = file.parent().unwrap_or(folder);
    let written = std::fs::create_dir_all(parent).and_then(|()| std::fs::write(&file, content));
    written
        .map_err(|error| Failure::new(format!("could not write {}: {}", file.display(), go::format_io_error(&error))))
}

/// Warns on stderr about each kind of access that the plugin requests but has no grant for.
fn warn_about_missing_grants(call: &mut Invocation, plugin: &Plugin, settings: &PluginSettings) {
    let wants = &plugin.description().wants;
    let grants = &settings.grants;
    let kinds = [
        ("network", &wants.network, grants.network.is_empty()),
        ("url", &wants.urls, grants.urls.is_empty()),
        ("directory", &wants.directories, grants.directories.is_empty()),
        ("environment", &wants.environment, grants.environment.is_empty()),
        ("file", &wants.files, grants.files.is_empty() && grants.directories.is_empty()),
        ("serial", &wants.serial, grants.serial.is_empty()),
        ("icmp", &wants.icmp, grants.icmp.is_empty()),
    ];
    for (kind, wished, _) in kinds.iter().filter(|(_, wished, nothing)| *nothing && !wished.is_empty()) {
        call.eprint_line(&format!(
            "The plugin requests access that was not granted. Use -allow-{kind} to grant: {}",
            wished.join(", ")
        ));
    }
}

/// Prints a run's resource usage, denied operations and backtrace to stderr.
fn print_run_report<T>(call: &mut Invocation, ran: &RunReport<Result<T, agent_wasm::Failure>>) {
    let ResourceUsage { cpu, wall, memory_bytes_peak, .. } = ran.usage;
    let cpu = cpu.as_secs_f64() * 1e3;
    let wall = wall.as_secs_f64() * 1e3;
    call.eprint_line(&format!(
        "the plugin ran for {wall:.1} ms and took {cpu:.1} ms of CPU and {} KiB of memory",
        memory_bytes_peak >> 10
    ));
    for denied in &ran.denied {
        call.eprint_line(&hide(format!("The plugin {denied}")));
    }
    if let Some(failure) = ran.result.as_ref().err().filter(|failure| !failure.backtrace.is_empty()) {
        call.eprint_line("backtrace, innermost function first:");
        failure.backtrace.iter().for_each(|function| call.eprint_line(&format!("  {function}")));
    }
}

/// Parses the flags that have the names of the keys in a `limits` block.
pub(super) fn limits_from_flags(call: &Invocation) -> Result<Limits, Failure> {
    let limit = |flag: &&str| {
        let text = call.flags.last(flag)?;
        Some(((*flag).to_owned(), text.parse::<u64>().map_or_else(|_| text.into(), Value::from)))
    };
    let limits: Map<_, _> = settings::LIMIT_KEYS.iter().filter_map(limit).collect();
    Ok(settings::parse_plugin_settings(&json!({"limits": limits})).map_err(Failure::new)?.limits)
}

/// Builds the grants and limits from the flags, using the parser for `plugin` blocks.
fn plugin_settings_from_flags(call: &Invocation) -> Result<PluginSettings, Failure> {
    let list = |flag: &str| Value::from(call.flags.all(flag).iter().map(|text| (*text).to_owned()).collect::<Vec<_>>());
    let allow = [
        ("network", list("allow-network")),
        ("urls", list("allow-url")),
        ("directories", list("allow-directory")),
        ("files", list("allow-file")),
        ("environment", list("allow-environment")),
        ("icmp", list("allow-icmp")),
        ("multicast", list("allow-multicast")),
        ("serial", list("allow-serial")),
        ("unix", list("allow-unix")),
        ("disks", list("allow-disk")),
        ("system", call.flags.bool("allow-system").into()),
        ("state", call.flags.bool("allow-state").into()),
        ("proxy", call.flags.bool("allow-proxy").into()),
    ];
    let allow: Map<_, _> = allow.into_iter().map(|(name, value)| (name.to_owned(), value)).collect();
    let block = json!({"allow": allow});
    let mut settings = settings::parse_plugin_settings(&block).map_err(Failure::new)?;
    settings.limits = limits_from_flags(call)?;
    settings.grants.tls = tls_settings_from_flags(call).map_err(Failure::new)?;
    Ok(settings)
}

/// Builds the plugin's TLS settings from the `-tls-*` flags. The flags are decoded like the matching fields of a check
/// definition.
///
/// Note that `-tls-server-name` also applies to this command's own connection to the agent.
fn tls_settings_from_flags(call: &Invocation) -> Result<Option<Arc<PluginTls>>, DecodeError> {
    let block = json!({
        "tls_server_name": call.flags.last("tls-server-name"),
        "tls_skip_verify": call.flags.bool("tls-skip-verify"),
        "tls_pins": call.flags.all("tls-pin"),
        "tls_ca_file": call.flags.last("tls-ca-file"),
        "tls_cert_file": call.flags.last("tls-cert-file"),
        "tls_key_file": call.flags.last("tls-key-file"),
    });
    decode_plugin_tls(&Fields::open_any(&block, Source::File, "object")?)
}

fn read_config_flag(call: &Invocation) -> Result<String, Failure> {
    match call.flags.last("config") {
        None => Ok("{}".to_owned()),
        Some(text) => match text.strip_prefix('@') {
            None => Ok(text.to_owned()),
            Some(path) => super::read_text_file(path),
        },
    }
}

//! Builds a [`Config`] from a decoded document: defaults, conversions and validation.
//!
//! Errors are reported in Consul's order: first all values that cannot be parsed, then the first conflict between
//! values.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use agent_api::definition;
use agent_compat::cidr::Cidr;
use agent_compat::duration;
use agent_compat::go::{error_list, uuid_error};
use agent_core::state::tables::AutopilotConfig;
use agent_local::persist::adoption::own_directory;
use agent_local::plugin::{PluginDeclarations, settings, trust};
use agent_query_rules::dns::DnsConfig;
use agent_query_rules::dns::config::{RecursorStrategy, SoaConfig};
use agent_runtime::env::hostname;
use agent_runtime::interfaces::Interface;
use agent_runtime::telemetry::{Level, SyslogOptions};
use serde_json::Value;

use super::raw::ConfigDocument;
use super::resources::ResourceLimits;
use super::validated_config::{
    Config, HealthCheckSettings, HttpSettings, LeaveSettings, Limits, LogSettings, NodeIdentity, PluginsConfig,
    ServerSettings, Telemetry, UnixSockets, WebUi,
};
use super::{ConfigError, access, address, backup, containers, discover, gossip, mesh, network, rates, tls, wan};

/// Returns the settings that `-dev` applies before any file is read.
pub(super) fn dev_mode_defaults() -> ConfigDocument {
    let mut document = ConfigDocument::default();
    for (path, value) in [
        ("bind_addr", Value::from("127.0.0.1")),
        ("gossip_lan.gossip_interval", Value::from("100ms")),
        ("gossip_lan.probe_interval", Value::from("100ms")),
        ("gossip_lan.probe_timeout", Value::from("100ms")),
        ("gossip_lan.suspicion_mult", Value::from(3)),
        ("leave_on_terminate", Value::from(false)),
        ("log_level", Value::from("DEBUG")),
        ("performance.raft_multiplier", Value::from(1)),
        ("server", Value::from(true)),
        ("skip_leave_on_interrupt", Value::from(true)),
    ] {
        document.set(path, value);
    }
    document
}

/// Whether `allow_write_http_from` allows writes from `address`.
///
/// This decides whether the agent listens on `::1` in addition to `127.0.0.1`. A client that connects to `localhost`
/// may pick either address, so listening on `::1` would break its writes if they were not allowed from there.
fn allows_writes_from(http: &HttpSettings, address: &SocketAddr) -> bool {
    let writers = &http.allow_write_http_from;
    writers.is_empty() || writers.iter().any(|network| network.contains(address.ip()))
}

/// Builds the configuration from `document`. `host` lists the host's network interfaces.
///
/// # Errors
/// A setting is invalid. The messages match Consul's.
pub(super) fn build_config(
    document: &ConfigDocument,
    dev: bool,
    host: &[Interface],
    warnings: &mut Vec<String>,
) -> Result<Config, ConfigError> {
    let mut reader = SettingsReader { document, mistakes: Vec::new() };
    let server_enabled = document.bool("server").unwrap_or(false);
    let resources = read_profile_limits(&mut reader);
    let limits = read_limits(&mut reader, &resources);
    let http = read_http_settings(&mut reader);
    let rates = rates::read_rate_limits(&mut reader);
    let mesh_switches = mesh::read_mesh_settings(&mut reader);
    let access = access::read_acl_settings(&mut reader, warnings);
    let https_tls = tls::read_https_tls(&mut reader);
    let checks = read_check_settings(&mut reader);
    let plugins = read_plugin_settings(&mut reader, &resources);
    let notifiers = super::notify::read_notify_blocks(&mut reader, &plugins.declared);
    let fleet = super::fleet::read_fleet_limits(&mut reader);
    let release_keys = super::fleet::read_release_keys(&mut reader);
    let shared = super::shared::read_shared_resources(&mut reader);
    let backup = backup::read_backup_settings(&mut reader);
    let audit = super::audit::read_audit_sinks(&mut reader);
    let containers = containers::read_container_settings(&mut reader);
    let discover = discover::read_discover_blocks(&mut reader, &plugins.declared);
    let log = read_log_settings(&mut reader)?;
    let leave = read_leave_settings(&mut reader, server_enabled);
    let telemetry = read_telemetry_settings(&mut reader, warnings);
    let dns = read_dns_config(&mut reader, host)?;
    let agent_tls = tls::read_agent_tls(&mut reader, server_enabled, &datacenter(document)?, &dns.domain);
    let certificate_lifetime = reader.duration("certificate_lifetime", 72 * 3600 * duration::SECOND);
    let autopilot = read_autopilot_config(&mut reader);
    let gossip = gossip::read_gossip_settings(&mut reader, host)?;
    let mut network = network::read_network_settings(&mut reader, host, warnings)?;
    let wan = wan::read_wan_settings(&mut reader, host, network.bind);
    warnings.extend(wan::hub_policy_warning(document));
    // These settings have no effect, but invalid values are still errors.
    reader.duration("dns_config.max_stale", 0);
    reader.duration("telemetry.prometheus_retention_time", 0);
    network.http_extra_loopback = network.http_extra_loopback.filter(|address| allows_writes_from(&http, address));
    reader.finish()?;
    warnings.extend(shared.warning_for_shared_api_port([network.ports.http, network.ports.https]));
    let data_dir = optional_path_setting(document, "data_dir").map(own_directory);
    if data_dir.is_none() && !dev {
        return Err(ConfigError::new("data_dir cannot be empty").with_hint(
            "set data_dir, or pass -data-dir=DIRECTORY to the agent. To try lictor without storing data, run \
             `lictor agent -dev`. To set up this host, run `lictor init`.",
        ));
    }
    let config = Config {
        identity: read_node_identity(document, warnings)?,
        network,
        server: read_server_settings(document, dev, warnings)?,
        autopilot,
        dev,
        auto_reload: document.bool("auto_reload_config").unwrap_or(false),
        data_dir,
        pid_file: optional_path_setting(document, "pid_file"),
        dns,
        limits,
        rates,
        access,
        resources,
        http,
        web_ui: web_ui(document, dev)?,
        https_tls,
        agent_tls,
        certificate_lifetime,
        checks,
        plugins,
        fleet,
        release_keys,
        shared,
        notifiers,
        backup,
        audit,
        containers,
        discover,
        runs_sidecars: document.bool("connect.sidecars").unwrap_or(false),
        gateways: mesh::read_gateway_settings(document),
        mesh_authority: mesh::initial_ca_config(document, dev, warnings)?,
        mesh_entries: mesh::read_bootstrap_config_entries(document, warnings)?,
        mesh_switches,
        log,
        leave,
        gossip,
        wan,
        telemetry,
        unix_sockets: unix_sockets(document),
    };
    validate(&config, document)?;
    network::reject_duplicate_listeners(&config.network)?;
    Ok(config)
}

/// Reads settings and collects their parse errors.
pub(super) struct SettingsReader<'a> {
    pub document: &'a ConfigDocument,
    pub mistakes: Vec<String>,
}

impl SettingsReader<'_> {
    /// Reads a non-negative duration. `default` is in nanoseconds.
    pub(super) fn duration(&mut self, path: &str, default: i64) -> Duration {
        let text = self.document.text(path).filter(|text| !text.is_empty());
        let parsed = text.map_or(Ok(default), duration::parse);
        match parsed.map(u64::try_from) {
            Ok(Ok(nanoseconds)) => return Duration::from_nanos(nanoseconds),
            Ok(Err(_)) => self.mistakes.push(format!("{path}: {} must not be negative", text.unwrap_or_default())),
            Err(error) => {
                self.mistakes.push(format!("{path}: invalid duration: {:?}: {error}", text.unwrap_or_default()));
            }
        }
        Duration::ZERO
    }

    /// Parses a duration into whole seconds, for DNS TTLs.
    fn parse_ttl_seconds(&mut self, path: &str, text: &str) -> u32 {
        match duration::parse_ms(text) {
            Ok(milliseconds) => u32::try_from(milliseconds / 1000).unwrap_or(u32::MAX),
            Err(error) => {
                self.mistakes.push(format!("{path}: invalid duration: {text:?}: {error}"));
                0
            }
        }
    }

    /// Reads a non-negative number. Do not use this method for a setting that has its own range error in Consul,
    /// because such settings are validated later.
    fn read_non_negative_int(&mut self, path: &str, default: u32) -> u32 {
        let number = self.document.int(path).unwrap_or_else(|| i64::from(default));
        u32::try_from(number).unwrap_or_else(|_| {
            self.mistakes.push(format!("{path} cannot be {number}. Must be greater than or equal to zero"));
            0
        })
    }

    fn finish(self) -> Result<(), ConfigError> {
        match self.mistakes.is_empty() {
            true => Ok(()),
            false => Err(ConfigError::new(error_list(&self.mistakes))),
        }
    }
}

fn read_autopilot_config(reader: &mut SettingsReader<'_>) -> AutopilotConfig {
    let default = AutopilotConfig::default();
    let mut nanoseconds = |path: &str, default: i64| {
        i64::try_from(reader.duration(path, default).as_nanos()).expect("the duration was parsed from an i64")
    };
    let last_contact_threshold_ns = nanoseconds("autopilot.last_contact_threshold", default.last_contact_threshold_ns);
    let server_stabilization_time_ns =
        nanoseconds("autopilot.server_stabilization_time", default.server_stabilization_time_ns);
    let document = reader.document;
    let text = |path: &str| document.text(path).unwrap_or_default().to_owned();
    // Treating a negative number as zero is safe, because `validate` rejects negative numbers later.
    let count = |path: &str, default: u64| document.int(path).map_or(default, |number| number.try_into().unwrap_or(0));
    AutopilotConfig {
        cleanup_dead_servers: document.bool("autopilot.cleanup_dead_servers").unwrap_or(default.cleanup_dead_servers),
        last_contact_threshold_ns,
        max_trailing_logs: count("autopilot.max_trailing_logs", default.max_trailing_logs),
        min_quorum: count("autopilot.min_quorum", default.min_quorum),
        server_stabilization_time_ns,
        redundancy_zone_tag: text("autopilot.redundancy_zone_tag"),
        disable_upgrade_migration: document.bool("autopilot.disable_upgrade_migration").unwrap_or(false),
        upgrade_version_tag: text("autopilot.upgrade_version_tag"),
        ..default
    }
}

fn optional_path_setting(document: &ConfigDocument, key: &str) -> Option<PathBuf> {
    document.text(key).filter(|text| !text.is_empty()).map(PathBuf::from)
}

fn read_profile_limits(reader: &mut SettingsReader<'_>) -> ResourceLimits {
    ResourceLimits::for_profile(reader.document.text("profile").unwrap_or_default()).unwrap_or_else(|mistake| {
        reader.mistakes.push(mistake);
        ResourceLimits::default()
    })
}

fn memory_limit(reader: &mut SettingsReader<'_>) -> Option<u64> {
    let size = reader.document.raw_size("limits.memory")?;
    let limit =
        settings::parse_size_bytes(size, "limits.memory").map_err(|error| error.to_string()).and_then(|bytes| {
            match bytes {
                agent_node_rules::pressure::MEMORY_LIMIT_BYTES_MIN.. => Ok(bytes),
                _ => Err(format!("limits.memory: {size} is too low; an agent needs at least 16MiB")),
            }
        });
    limit.map_err(|mistake| reader.mistakes.push(mistake)).ok()
}

fn read_limits(reader: &mut SettingsReader<'_>, resources: &ResourceLimits) -> Limits {
    let bytes = |path: &str| byte_count_setting(reader.document, path, 512 * 1024);
    Limits {
        kv_value_bytes_max: bytes("limits.kv_max_value_size"),
        header_bytes_max: match non_negative_number(reader.document, "http_config.max_header_bytes", 0) {
            0 => resources.http_buffer_bytes_max,
            configured => configured.min(resources.http_buffer_bytes_max),
        },
        txn_bytes_max: bytes("limits.txn_max_req_len"),
        http_conns_per_client_max: non_negative_number(
            reader.document,
            "limits.http_max_conns_per_client",
            resources.http_conns_per_client_max,
        ),
        query_time_max: reader.duration("max_query_time", 600 * duration::SECOND),
        query_time_default: reader.duration("default_query_time", 300 * duration::SECOND),
        session_ttl_min: reader.duration("session_ttl_min", 10 * duration::SECOND),
        rpc_hold_timeout: reader.duration("performance.rpc_hold_timeout", 7 * duration::SECOND),
        memory_bytes_max: memory_limit(reader),
    }
}

fn byte_count_setting(document: &ConfigDocument, path: &str, default: u64) -> u64 {
    document.int(path).map_or(default, |number| u64::try_from(number).unwrap_or(0))
}

/// Reads a number, treating negative values as zero.
fn non_negative_number(document: &ConfigDocument, path: &str, default: usize) -> usize {
    document.int(path).map_or(default, |number| usize::try_from(number).unwrap_or(0))
}

fn read_http_settings(reader: &mut SettingsReader<'_>) -> HttpSettings {
    let mut allow_write_http_from = Vec::new();
    for text in reader.document.list("http_config.allow_write_http_from") {
        match Cidr::parse(&text) {
            Some(network) => allow_write_http_from.push(network),
            None => reader.mistakes.push(format!("allow_write_http_from: invalid cidr: {text}")),
        }
    }
    let allowed_hosts = reader.document.list("http_config.allowed_hosts");
    for text in &allowed_hosts {
        if text != "*" && !address::is_host_name(text.strip_prefix("*.").unwrap_or(text)) {
            reader.mistakes.push(format!(
                "http_config.allowed_hosts: {text:?} is not a host name: write NAME or *.DOMAIN, without a scheme or port"
            ));
        }
    }
    HttpSettings {
        allowed_hosts,
        response_headers: reader.document.map("http_config.response_headers"),
        block_endpoints: reader.document.list("http_config.block_endpoints"),
        allow_write_http_from,
        translate_wan_addrs: reader.document.bool("translate_wan_addrs").unwrap_or(false),
    }
}

fn read_check_settings(reader: &mut SettingsReader<'_>) -> HealthCheckSettings {
    let document = reader.document;
    let scripts_from_http = document.bool("enable_script_checks").unwrap_or(false);
    HealthCheckSettings {
        scripts_from_files: scripts_from_http || document.bool("enable_local_script_checks").unwrap_or(false),
        scripts_from_http,
        update_interval: reader.duration("check_update_interval", 5 * duration::MINUTE),
        output_bytes_max: non_negative_number(document, "check_output_max_size", 4096),
        discard_output: document.bool("discard_check_output").unwrap_or(false),
    }
}

fn read_plugin_settings(reader: &mut SettingsReader<'_>, resources: &ResourceLimits) -> PluginsConfig {
    let document = reader.document;
    let mut mistakes = Vec::new();
    let declared = settings::parse_declarations(&document.definitions("plugins")).unwrap_or_else(|mistake| {
        mistakes.push(mistake.to_string());
        PluginDeclarations::new()
    });
    let memory_bytes_max = match document.raw_size("plugin_memory_max") {
        None => resources.plugin_memory_bytes_max,
        Some(size) => settings::parse_size_bytes(size, "plugin_memory_max").unwrap_or_else(|mistake| {
            mistakes.push(mistake.to_string());
            0
        }),
    };
    let mut trusted = Vec::new();
    for text in document.list("plugin_trust") {
        match trust::parse_key(&text) {
            Ok(key) => trusted.push(key),
            Err(mistake) => mistakes.push(format!("plugin_trust: {mistake}")),
        }
    }
    reader.mistakes.append(&mut mistakes);
    let directory = document.text("plugin_dir").filter(|text| !text.is_empty());
    let directory = directory.map_or_else(crate::plugin_updates::bundled::default_directory, Into::into);
    PluginsConfig {
        declared,
        memory_bytes_max,
        trusted,
        directory,
        compile: document.bool("plugin_compile").unwrap_or(true),
    }
}

fn read_log_settings(reader: &mut SettingsReader<'_>) -> Result<LogSettings, ConfigError> {
    let document = reader.document;
    let level = document.text("log_level").unwrap_or("INFO");
    let facility = document.text("syslog_facility").unwrap_or("LOCAL0");
    // Use Consul's tag, so that existing syslog filters keep working.
    let syslog = document.bool("enable_syslog").filter(|on| *on).map(|_| SyslogOptions::new(facility, "consul"));
    let syslog = syslog.transpose().map_err(|reason| ConfigError::new(format!("syslog_facility: {reason}")))?;
    Ok(LogSettings {
        level: Level::parse(level).ok_or_else(|| {
            ConfigError::new(format!("Invalid log level: {level}. Valid log levels are: [TRACE DEBUG INFO WARN ERR]"))
        })?,
        json: document.bool("log_json").unwrap_or(false),
        file: optional_path_setting(document, "log_file"),
        rotate_bytes: byte_count_setting(document, "log_rotate_bytes", 0),
        rotate_duration: reader.duration("log_rotate_duration", 24 * duration::HOUR),
        rotate_files_max: document.int("log_rotate_max_files").unwrap_or(0),
        syslog,
    })
}

fn read_leave_settings(reader: &mut SettingsReader<'_>, server: bool) -> LeaveSettings {
    LeaveSettings {
        on_terminate: reader.document.bool("leave_on_terminate").unwrap_or(!server),
        skip_on_interrupt: reader.document.bool("skip_leave_on_interrupt").unwrap_or(server),
        drain_time: reader.duration("performance.leave_drain_time", 0),
    }
}

/// The default port of a metrics collector.
const COLLECTOR_PORT: u16 = 8125;

fn read_telemetry_settings(reader: &mut SettingsReader<'_>, warnings: &mut Vec<String>) -> Telemetry {
    let document = reader.document;
    let mut allow = Vec::new();
    let mut block = Vec::new();
    for rule in document.list("telemetry.prefix_filter") {
        match (rule.strip_prefix('+'), rule.strip_prefix('-')) {
            (Some(prefix), _) => allow.push(prefix.to_owned()),
            (None, Some(prefix)) => block.push(prefix.to_owned()),
            (None, None) if rule.is_empty() => {
                warnings.push("Cannot have empty filter rule in prefix_filter".to_owned())
            }
            (None, None) => warnings.push(format!("Filter rule must begin with either '+' or '-': {rule:?}")),
        }
    }
    let mut collector = |path: &str| {
        let text = document.text(path).filter(|text| !text.is_empty())?;
        let found = address::parse_host_and_port(text, COLLECTOR_PORT);
        if found.is_none() {
            warnings.push(format!("{path}: {text:?} is not a valid address, so no metrics are sent: use HOST:PORT"));
        }
        let found = found?.to_string();
        if address::parse_host_and_port(text, 0).is_some_and(|written| written.to_string() != found) {
            warnings.push(format!("{path}: {text:?} has no port, so metrics are sent to {found}: use HOST:PORT"));
        }
        Some(found)
    };
    Telemetry {
        statsd: collector("telemetry.statsd_address"),
        statsite: collector("telemetry.statsite_address"),
        dogstatsd: collector("telemetry.dogstatsd_addr"),
        dogstatsd_tags: document.list("telemetry.dogstatsd_tags"),
        disable_hostname: document.bool("telemetry.disable_hostname").unwrap_or(false),
        prefix: document.text("telemetry.metrics_prefix").unwrap_or("consul").to_owned(),
        allow,
        block,
        keep_unmatched: document.bool("telemetry.filter_default").unwrap_or(true),
    }
}

fn read_dns_config(reader: &mut SettingsReader<'_>, host: &[Interface]) -> Result<DnsConfig, ConfigError> {
    let document = reader.document;
    let defaults = DnsConfig::default();
    let bool = |path: &str, default: bool| document.bool(path).unwrap_or(default);
    let domain = |path: &str| document.text(path).map(|name| name.trim_matches('.').to_ascii_lowercase());
    Ok(DnsConfig {
        domain: domain("domain").filter(|name| !name.is_empty()).unwrap_or(defaults.domain),
        alt_domain: domain("alt_domain").unwrap_or_default(),
        only_passing: bool("dns_config.only_passing", false),
        node_ttl_s: reader
            .parse_ttl_seconds("dns_config.node_ttl", document.text("dns_config.node_ttl").unwrap_or("0")),
        service_ttl_s: service_ttls(reader),
        // Treating a negative number as zero is safe, because `validate` rejects negative numbers later.
        a_record_limit: non_negative_number(document, "dns_config.a_record_limit", 0),
        udp_answer_limit: non_negative_number(document, "dns_config.udp_answer_limit", defaults.udp_answer_limit),
        enable_truncate: bool("dns_config.enable_truncate", false),
        disable_compression: bool("dns_config.disable_compression", false),
        node_meta_txt: bool("dns_config.enable_additional_node_meta_txt", true),
        wan_addresses: false,
        soa: SoaConfig {
            refresh_s: reader.read_non_negative_int("dns_config.soa.refresh", defaults.soa.refresh_s),
            retry_s: reader.read_non_negative_int("dns_config.soa.retry", defaults.soa.retry_s),
            expire_s: reader.read_non_negative_int("dns_config.soa.expire", defaults.soa.expire_s),
            min_ttl_s: reader.read_non_negative_int("dns_config.soa.min_ttl", defaults.soa.min_ttl_s),
        },
        recursors: address::parse_recursors(&document.list("recursors"), host)?,
        recursor_strategy: match document.text("dns_config.recursor_strategy") {
            Some("random") => RecursorStrategy::Random,
            None | Some("" | "sequential") => RecursorStrategy::Sequential,
            Some(other) => {
                return Err(ConfigError::new(format!(
                    "dns_config.recursor_strategy must be one of \"sequential\" or \"random\", not {other:?}"
                )));
            }
        },
        recursor_timeout_ms: u64::try_from(
            reader.duration("dns_config.recursor_timeout", 2 * duration::SECOND).as_millis(),
        )
        .unwrap_or(u64::MAX),
    })
}

fn service_ttls(reader: &mut SettingsReader<'_>) -> BTreeMap<String, u32> {
    let written = reader.document.map("dns_config.service_ttl");
    let read = written.into_iter().map(|(name, text)| {
        let seconds = reader.parse_ttl_seconds(&format!("dns_config.service_ttl[{name:?}]"), &text);
        (name.to_ascii_lowercase(), seconds)
    });
    read.collect()
}

/// Returns the configured datacenter, or else the invitation's datacenter, or else `dc1`.
fn datacenter(document: &ConfigDocument) -> Result<String, ConfigError> {
    let written = document.text("datacenter").map(str::to_ascii_lowercase);
    match (written, gossip::find_join_invitation(document)?) {
        (Some(written), Some(invitation)) if written != invitation.datacenter => Err(ConfigError::new(format!(
            "the invitation is for datacenter {:?}, but this agent is configured for {written:?}: remove the \
             datacenter setting",
            invitation.datacenter
        ))),
        (Some(written), _) => Ok(written),
        (None, Some(invitation)) => Ok(invitation.datacenter),
        (None, None) => Ok("dc1".to_owned()),
    }
}

fn read_node_identity(document: &ConfigDocument, warnings: &mut Vec<String>) -> Result<NodeIdentity, ConfigError> {
    let written = document.text("node_name").filter(|name| !name.is_empty()).map(str::to_owned);
    let node_name = written.unwrap_or_else(hostname);
    if node_name.is_empty() {
        return Err(ConfigError::new("node_name cannot be empty"));
    }
    let datacenter = datacenter(document)?;
    let valid = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '-' || c == '_';
    if datacenter.is_empty() {
        return Err(ConfigError::new("datacenter cannot be empty"));
    }
    if !datacenter.chars().all(valid) {
        return Err(ConfigError::new(format!("datacenter cannot be {datacenter:?}. Please use only [a-z0-9-_]")));
    }
    let node_meta = definition::decode_meta(document.map("node_meta"))
        .map_err(|error| ConfigError::new(format!("node_meta invalid: {error}")))?;
    warnings.extend(node_name_warning(&node_name));
    let tagged_addresses = document.map("tagged_addresses");
    Ok(NodeIdentity { node_name, node_id: node_id(document)?, datacenter, node_meta, tagged_addresses })
}

fn node_name_warning(name: &str) -> Option<String> {
    if !name.chars().all(|c| c.is_ascii_alphanumeric() || c == '-') {
        let valid = "Valid characters include all alpha-numerics and dashes.";
        Some(format!("Node name {name:?} will not be discoverable via DNS due to invalid characters. {valid}"))
    } else if name.len() > 63 {
        let valid = "Valid lengths are between 1 and 63 bytes.";
        Some(format!("Node name {name:?} will not be discoverable via DNS due to it being too long. {valid}"))
    } else {
        None
    }
}

fn node_id(document: &ConfigDocument) -> Result<Option<String>, ConfigError> {
    let Some(text) = document.text("node_id").filter(|text| !text.is_empty()) else { return Ok(None) };
    match uuid_error(text) {
        None => Ok(Some(text.to_ascii_lowercase())),
        Some(fault) => Err(ConfigError::new(format!("failed to setup node ID: specified NodeID is invalid: {fault}"))),
    }
}

fn read_server_settings(
    document: &ConfigDocument,
    dev: bool,
    warnings: &mut Vec<String>,
) -> Result<ServerSettings, ConfigError> {
    let enabled = document.bool("server").unwrap_or(false);
    let expect = document.int("bootstrap_expect").unwrap_or(0);
    let bootstrap = document.bool("bootstrap").unwrap_or(false);
    let raft_multiplier = document.int("performance.raft_multiplier").unwrap_or(5);
    let refused = |reason: String| Err(ConfigError::new(reason));
    if !(1..=10).contains(&raft_multiplier) {
        return refused(format!("performance.raft_multiplier cannot be {raft_multiplier}. Must be between 1 and 10"));
    }
    let Ok(expect) = u32::try_from(expect) else {
        return refused(format!("bootstrap_expect cannot be {expect}. Must be greater than or equal to zero"));
    };
    if expect > 1 && dev {
        return refused("'bootstrap_expect > 0' not allowed in dev mode".to_owned());
    }
    if expect > 1 && bootstrap {
        return refused("'bootstrap_expect > 0' and 'bootstrap = true' are mutually exclusive".to_owned());
    }
    if bootstrap && !enabled {
        return refused("'bootstrap = true' requires 'server = true'".to_owned());
    }
    if expect > 0 && !enabled {
        return refused("'bootstrap_expect > 0' requires 'server = true'".to_owned());
    }
    let announce = document.bool("announce").unwrap_or(false);
    if announce && !enabled {
        return refused("'announce = true' requires 'server = true'".to_owned());
    }
    match expect {
        0 if bootstrap => warnings.push("bootstrap = true: do not enable unless necessary".to_owned()),
        0 => {}
        1 => warnings.push("BootstrapExpect is set to 1; this is the same as Bootstrap mode.".to_owned()),
        2 => {
            warnings.push("bootstrap_expect = 2: A cluster with 2 servers will provide no failure tolerance".to_owned())
        }
        _ => warnings.push(format!("bootstrap_expect > 0: expecting {expect} servers")),
    }
    // `bootstrap_expect = 1` is equivalent to bootstrap mode.
    let (bootstrap, bootstrap_expect) = if expect == 1 { (true, 0) } else { (bootstrap, expect) };
    let raft_multiplier = u32::try_from(raft_multiplier).expect("1 to 10");
    Ok(ServerSettings { enabled, bootstrap, bootstrap_expect, raft_multiplier, announce })
}

/// Reads the web UI settings. `-dev` enables the built-in UI unless a custom UI directory is set.
fn web_ui(document: &ConfigDocument, dev: bool) -> Result<WebUi, ConfigError> {
    let enabled = document.bool("ui_config.enabled").or(document.bool("ui"));
    let dir = optional_path_setting(document, "ui_config.dir").or(optional_path_setting(document, "ui_dir"));
    if enabled == Some(true) && dir.is_some() {
        return Err(ConfigError::new(concat!(
            "Both the ui and ui-dir flags were specified, please provide only one.\n",
            "If trying to use your own web UI resources, use the ui-dir flag.\n",
            "The web UI is included in the binary so use ui to enable it",
        )));
    }
    let written = document.text("ui_config.content_path").or(document.text("ui_content_path")).unwrap_or("ui");
    let content_path = match written.trim_matches('/') {
        "" => "/".to_owned(),
        inner => format!("/{inner}/"),
    };
    if !content_path.chars().all(|letter| letter.is_ascii_alphanumeric() || matches!(letter, '-' | '_' | '/')) {
        return Err(ConfigError::new(format!(
            "ui-content-path can only contain alphanumeric, -, _, or /. received: {content_path}"
        )));
    }
    Ok(WebUi { enabled: enabled.unwrap_or(dev && dir.is_none()), dir, content_path })
}

fn unix_sockets(document: &ConfigDocument) -> UnixSockets {
    let text = |key: &str| document.text(key).unwrap_or_default().to_owned();
    UnixSockets { user: text("unix_sockets.user"), group: text("unix_sockets.group"), mode: text("unix_sockets.mode") }
}

/// Checks the value ranges that Consul checks at the end of its validation. Returns an error for the first value that
/// is out of range.
fn validate(config: &Config, document: &ConfigDocument) -> Result<(), ConfigError> {
    let autopilot = ["autopilot.max_trailing_logs", "autopilot.min_quorum"];
    for key in ["dns_config.udp_answer_limit", "dns_config.a_record_limit"].into_iter().chain(autopilot) {
        let number = document.int(key).unwrap_or(0);
        if number < 0 {
            return Err(ConfigError::new(format!("{key} cannot be {number}. Must be greater than or equal to zero")));
        }
    }
    if config.certificate_lifetime < Duration::from_secs(60) {
        return Err(ConfigError::new("certificate_lifetime must be at least 1m"));
    }
    if config.checks.output_bytes_max == 0 {
        return Err(ConfigError::new(
            "check_output_max_size must be positive, to discard check output use the discard_check_output flag",
        ));
    }
    Ok(())
}

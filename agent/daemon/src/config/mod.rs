//! The agent configuration: from flags and files to validated values.
//!
//! [`load`] is the entry point. `raw` decodes the sources into one tree of known keys, and `build` turns that tree into
//! a [`Config`] with defaults and Consul's validation errors. Reading files blocks, so call [`load`] before the runtime
//! starts or on a blocking thread. This module only reads and validates settings; it never applies them.

mod access;
mod address;
mod audit;
mod backup;
mod block_keys;
mod build;
mod containers;
mod definitions;
mod discover;
mod fallback;
mod files;
mod flags;
mod fleet;
mod fragment;
mod gossip;
pub(crate) mod last_valid;
mod mesh;
pub mod needs;
mod network;
mod notify;
#[cfg(test)]
mod origin_tests;
mod rates;
mod raw;
mod reload;
mod remote_write;
mod resources;
pub(crate) mod restart;
pub mod schema;
mod secret_references;
mod shared;
mod summary;
mod templates;
mod tls;
mod unknown_keys;
mod unsupported;
pub mod validated_config;
mod wan;

use std::fmt;
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::path::{Path, PathBuf};

use agent_compat::go::{error_list, json_error};
use agent_compat::hcl;
use agent_local::persist::adoption::own_directory;
use agent_node_rules::local::Definitions;
use agent_runtime::env::ListenAddress;
use agent_runtime::interfaces;
use serde_json::Value;

pub use block_keys::DEFINITION_FIELDS;
pub use files::{LOCAL_CONFIG_PATH_VARIABLE, LOCAL_CONFIG_VARIABLE};
pub use flags::{agent_flags, flag_for};
pub use fleet::FleetLimits;
pub use fragment::check_config_fragment;
pub use last_valid::ConnectionSettings;
pub use mesh::GatewaySettings;
pub use reload::{ReloadableConfig, config_after_reload};
pub use resources::ResourceLimits;
pub use restart::StartupSettings;
pub use shared::SharedResources;
pub use unsupported::REJECTED_SETTINGS;
pub use validated_config::{Config, UnixSockets};

/// The default, reloadability and description of each setting, as a table for the reference manual.
pub const SETTING_DESCRIPTIONS: &str = include_str!("settings.txt");

use agent_api::definition::{self, DecodeError, Defaults, Source};
use agent_api::watch::Watch;
use agent_compat::goflag::ParsedFlags;

use crate::release::handover::Handover;
use interfaces::Interface;
use raw::ConfigDocument;
use unknown_keys::SourceText;

/// Why a configuration is invalid. Displays as Consul's message, which may have several lines.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct ConfigError {
    message: String,
    /// Remedies for the parts of Consul's message that are hard to understand.
    hints: Vec<String>,
    is_unreadable_file: bool,
}

impl ConfigError {
    fn new(message: impl std::fmt::Display) -> Self {
        ConfigError { message: message.to_string(), hints: Vec::new(), is_unreadable_file: false }
    }

    fn of_unreadable_file(message: impl std::fmt::Display) -> Self {
        ConfigError { is_unreadable_file: true, ..ConfigError::new(message) }
    }

    /// Whether a file could not be read. It may appear later, for example when its file system is mounted.
    pub fn is_unreadable_file(&self) -> bool {
        self.is_unreadable_file
    }

    fn with_hint(mut self, hint: impl Into<String>) -> Self {
        self.hints.push(hint.into());
        self
    }

    /// The message for the operator: Consul's text, followed by any hints.
    pub fn message_with_hints(&self) -> String {
        self.hints.iter().fold(self.message.clone(), |text, hint| format!("{text}\nHint: {hint}"))
    }
}

/// A valid configuration.
#[derive(Clone, Debug, PartialEq)]
pub struct LoadedConfig {
    /// The validated settings.
    pub config: Config,
    /// The services whose `sidecar_service` was left out because it is invalid. Each entry has the service ID and the
    /// error.
    pub invalid_sidecars: Vec<(String, String)>,
    /// Warnings for the operator, such as skipped files and ignored keys.
    pub warnings: Vec<String>,
    /// The keys that are set but have no effect. Each also has a warning.
    pub ignored: Vec<&'static str>,
    /// Services and checks, in the order of the files.
    pub definitions: Definitions,
    /// The watches, in file order.
    pub watches: Vec<Watch>,
    /// The template settings; `None` if there are no templates.
    pub templates: Option<agent_template::Settings>,
    /// What a site's server stores in case its configuration becomes invalid.
    pub connection: ConnectionSettings,
    /// The files of the secrets that are read while the configuration is loaded.
    pub vital_secrets: Vec<PathBuf>,
    /// The settings that a reload cannot change.
    pub startup: StartupSettings,
}

/// The format of a configuration file. `-config-format` can select it regardless of the file's extension.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Format {
    /// HCL version 1, or JSON in a file that begins with `{`.
    Hcl,
    /// JSON only.
    Json,
}

impl Format {
    /// Parses the value of `-config-format`. Returns `None` for an empty value, in which case each file's extension
    /// decides the format.
    ///
    /// # Errors
    /// The value is not `hcl`, `json` or empty. The message matches Consul's.
    pub fn parse(text: &str) -> Result<Option<Format>, ConfigError> {
        match text {
            "" => Ok(None),
            "hcl" => Ok(Some(Format::Hcl)),
            "json" => Ok(Some(Format::Json)),
            _ => Err(ConfigError::new("-config-format must be either 'hcl' or 'json'")),
        }
    }
}

/// Loads the agent configuration: files in the order given, then the config fragment that came with the running
/// release, then flags, then `-hcl` fragments. Later sources override earlier ones.
///
/// # Errors
/// A source cannot be read, or the merged settings are invalid.
pub fn load(given: &ParsedFlags) -> Result<LoadedConfig, ConfigError> {
    let mut warnings = Vec::new();
    let document = merge_sources(given, decode, &mut warnings)?;
    build_loaded_config(&document, given.bool("dev"), &interfaces::all(), warnings)
}

/// Checks files and flags as [`load`] does, but accepts the address of an interface that is not up yet, and the
/// credentials of a stopped systemd unit.
///
/// # Errors
/// A source cannot be read, or the merged settings are invalid, as in [`load`].
pub fn load_for_validation(given: &ParsedFlags) -> Result<LoadedConfig, ConfigError> {
    let mut warnings = Vec::new();
    let document = merge_sources(given, decode, &mut warnings)?;
    build_for_validation(document, given.bool("dev"), warnings)
}

/// Like [`load_for_validation`], for an agent that has only this `-config-dir`.
///
/// # Errors
/// A source cannot be read, or the merged settings are invalid, as in [`load`].
pub fn load_directory_for_validation(directory: &Path) -> Result<LoadedConfig, ConfigError> {
    let mut document = ConfigDocument::default();
    let mut warnings = Vec::new();
    files::merge_config_files(&[directory.to_owned()], None, decode, &mut document, &mut warnings)?;
    build_for_validation(document, false, warnings)
}

fn build_for_validation(
    mut document: ConfigDocument,
    dev: bool,
    mut warnings: Vec<String>,
) -> Result<LoadedConfig, ConfigError> {
    secret_references::skip_absent_credentials(&mut document, &mut warnings);
    let host = interfaces::all();
    let loopback: Vec<Interface> = host.iter().filter(|found| found.address.is_loopback()).cloned().collect();
    build_loaded_config(&document, dev, &host, warnings.clone())
        .or_else(|error| build_loaded_config(&document, dev, &loopback, warnings).map_err(|_| error))
}

/// Returns the data directory if this node accepts releases. The supervisor reads no other setting, because the
/// configuration may be written for a newer release.
pub(crate) fn data_dir_for_releases(given: &ParsedFlags) -> Option<PathBuf> {
    let document = merge_sources(given, decode_known_keys, &mut Vec::new()).ok()?;
    let data_dir = document.text("data_dir").filter(|path| !path.is_empty())?;
    (!document.list("fleet.release_keys").is_empty()).then(|| own_directory(data_dir.into()))
}

/// Loads the settings that this version knows, for an installed binary that only fetches a damaged release again. An
/// unknown setting may be a restriction, so the result lets the hub do nothing else. No agent may run with it.
pub(crate) fn load_for_fetching_release(given: &ParsedFlags) -> Result<LoadedConfig, ConfigError> {
    let document = merge_sources(given, decode_known_keys, &mut Vec::new())?;
    let mut loaded = build_loaded_config(&document, false, &interfaces::all(), Vec::new())?;
    loaded.config.fleet = FleetLimits { hub: loaded.config.fleet.hub, ..FleetLimits::default() };
    Ok(loaded)
}

/// Parses a source, given its name, its text and its format.
type Decoder = fn(&str, &str, Format) -> Result<ConfigDocument, ConfigError>;

fn merge_sources(
    given: &ParsedFlags,
    decode: Decoder,
    warnings: &mut Vec<String>,
) -> Result<ConfigDocument, ConfigError> {
    let format = Format::parse(given.last("config-format").unwrap_or_default())?;
    let mut paths: Vec<PathBuf> = given.all("config-file").iter().map(PathBuf::from).collect();
    paths.extend(given.all("config-dir").iter().map(PathBuf::from));
    let mut document = if given.bool("dev") { build::dev_mode_defaults() } else { ConfigDocument::default() };
    files::merge_config_files(&paths, format, decode, &mut document, warnings)?;
    if let Some(handover) = Handover::current()
        && let Some(path) = handover.config_fragment_path()
    {
        if !handover.has_intact_config_fragment() {
            return Err(ConfigError::new(format!("{} does not match its release", path.display())));
        }
        document.merge(fragment::read_config_fragment(&path, decode)?);
    }
    document.merge(flags::document_from_flags(given)?);
    for (position, fragment) in given.all("hcl").iter().enumerate() {
        document.merge(decode(&format!("flags-{position}.hcl"), fragment, Format::Hcl)?);
    }
    Ok(document)
}

/// Like [`decode`], but skips the keys and values that this version does not know.
fn decode_known_keys(source: &str, text: &str, _: Format) -> Result<ConfigDocument, ConfigError> {
    let value = hcl::parse(text).map_err(|error| ConfigError::new(format!("failed to parse {source}: {error}")))?;
    Ok(ConfigDocument::from_known_keys(value))
}

/// Returns the address that this agent would advertise if it started now. An agent that has started without a network
/// polls this function.
///
/// Returns `None` while the host still lacks an address that the agent needs to advertise or listen on.
pub(crate) fn current_advertise_address(given: &ParsedFlags) -> Option<IpAddr> {
    if agent_core::host_address::is_host_offline(&interfaces::advertise_address_candidates(&interfaces::all())) {
        return None;
    }
    let network = load(given).ok()?.config.network;
    // The host has a network now, but the configured bind address may belong to an interface that is still down. Test
    // that the address can be bound.
    let is_there = !network.is_fallback && UdpSocket::bind((network.bind, 0)).is_ok();
    is_there.then_some(network.advertise)
}

/// Returns true if the known members share a subnet with another address of this host, but not with `advertised`.
/// Does blocking I/O.
pub(crate) fn are_members_on_another_interface(data_dir: &Path, advertised: IpAddr) -> bool {
    let beside = network::interfaces_beside_members(data_dir.to_str(), &interfaces::all());
    !beside.is_empty() && beside.iter().all(|own| own.address != advertised)
}

/// Validates the files as if an agent were started with them and no other flags. On an error, `lictor validate` prints
/// `Config validation failed: ` and the message, and exits with status 1.
///
/// # Errors
/// A file cannot be read, or the merged settings are invalid, as in [`load`].
pub fn validate(paths: &[PathBuf], format: Option<Format>) -> Result<LoadedConfig, ConfigError> {
    let mut warnings = Vec::new();
    let mut document = ConfigDocument::default();
    files::merge_config_files(paths, format, decode, &mut document, &mut warnings)?;
    secret_references::skip_absent_credentials(&mut document, &mut warnings);
    build_loaded_config(&document, false, &interfaces::all(), warnings)
}

/// Reads `files` and returns the string value of each of `keys`, or `None` if the value is unset or empty.
///
/// # Errors
/// A file cannot be read or parsed.
pub fn read_string_settings<const N: usize>(
    files: &[PathBuf],
    keys: [&str; N],
) -> Result<[Option<String>; N], ConfigError> {
    let mut document = ConfigDocument::default();
    files::merge_config_files(files, None, decode, &mut document, &mut Vec::new())?;
    Ok(keys.map(|key| document.text(key).filter(|text| !text.is_empty()).map(str::to_owned)))
}

/// Loads a configuration from `unwritten`, followed by `files`. `unwritten` has the names and the HCL text of files
/// that are not on disk yet.
///
/// # Errors
/// A file cannot be read, or the merged settings are invalid, as in [`load`].
pub fn load_with_in_memory_files(unwritten: &[(&str, &str)], files: &[PathBuf]) -> Result<LoadedConfig, ConfigError> {
    let mut document = ConfigDocument::default();
    let mut warnings = Vec::new();
    for (name, text) in unwritten {
        document.merge(decode(name, text, Format::Hcl)?);
    }
    files::merge_config_files(files, None, decode, &mut document, &mut warnings)?;
    build_loaded_config(&document, false, &interfaces::all(), warnings)
}

/// Returns the raw service definitions in the given files and directories, and warnings about skipped files.
///
/// # Errors
/// A file cannot be read or has a malformed definition. The messages match Consul's.
pub fn service_definitions(paths: &[PathBuf]) -> Result<(Vec<Value>, Vec<String>), ConfigError> {
    let mut warnings = Vec::new();
    let mut document = ConfigDocument::default();
    files::merge_config_files(paths, None, decode, &mut document, &mut warnings)?;
    warnings.extend(document.spelling_warnings());
    Ok((secret_references::resolve_in_services(&document)?, warnings))
}

/// Parses one source into a document.
fn decode(source: &str, text: &str, format: Format) -> Result<ConfigDocument, ConfigError> {
    let parsed = match format {
        Format::Hcl => hcl::parse(text),
        Format::Json => hcl::parse_json(text),
    };
    let mut value = parsed.map_err(|error| {
        let failed = |reason: String| ConfigError::new(format!("failed to parse {source}: {reason}"));
        match (format, serde_json::from_str::<serde::de::IgnoredAny>(text)) {
            (Format::Json, Err(error)) => failed(json_error(text, &error)).with_hint(format!(
                "the syntax error is at line {}, column {}.",
                error.line(),
                error.column()
            )),
            (Format::Json, Ok(_)) | (Format::Hcl, _) => failed(error.to_string()),
        }
    })?;
    for key in ["template", "templates"] {
        hcl::key_order::encode_in_written_order(&mut value, text, &[key, "config"]);
    }
    let listed = |many: &str| value.get(many).is_some();
    let services = listed("services");
    let checks = listed("checks");
    let source = SourceText { name: source, text };
    let document = ConfigDocument::decode_with_source_text(source, value)?;
    reject_unknown_keys(source, &document, ["service", "services"], services, definition::decode_services)?;
    reject_unknown_keys(source, &document, ["check", "checks"], checks, definition::decode_check)?;
    Ok(document)
}

/// Rejects the first definition with an unknown key. The error names the key's path in the file.
fn reject_unknown_keys<T>(
    source: SourceText<'_>,
    document: &ConfigDocument,
    [one, many]: [&str; 2],
    listed: bool,
    decode: impl Fn(&Value, &Defaults) -> Result<T, DecodeError>,
) -> Result<(), ConfigError> {
    for (position, value) in document.definitions(many).iter().enumerate() {
        if let Err(DecodeError::UnknownKey(key)) = decode(value, &Defaults::file()) {
            let owner = if listed { format!("{many}[{position}]") } else { one.to_owned() };
            let mistake = DecodeError::UnknownKey(format!("{owner}.{key}")).to_string();
            let message = format!("failed to parse {}: {}", source.name, error_list(&[mistake]));
            return Err(document.add_hints(ConfigError::new(message)));
        }
    }
    Ok(())
}

/// Builds the final configuration from the merged document and the host's interfaces.
fn build_loaded_config(
    document: &ConfigDocument,
    dev: bool,
    host: &[Interface],
    mut warnings: Vec<String>,
) -> Result<LoadedConfig, ConfigError> {
    warnings.extend(document.spelling_warnings());
    decode_merged_document(document, dev, host, warnings).map_err(|error| document.add_hints(error))
}

fn decode_merged_document(
    document: &ConfigDocument,
    dev: bool,
    host: &[Interface],
    mut warnings: Vec<String>,
) -> Result<LoadedConfig, ConfigError> {
    let vital_secrets = secret_references::referenced_files(document);
    let document = &*secret_references::resolve(document)?;
    let config = build::build_config(document, dev, host, &mut warnings)?;
    let templates = templates::read_template_settings(document, &config, host, &mut warnings)?;
    unsupported::reject_unenforced_restrictions(document, &config, templates.as_ref())?;
    let definitions = definitions::decode(document, &mut warnings)?;
    let watches = decode_definitions_at_key(document, "watches", |written, _| Watch::parse(written))?;
    warnings.extend(gossip::join_entry_warnings(document));
    for (name, plugin) in &config.plugins.declared {
        warnings.extend(plugin.grants.warnings().map(|warning| format!("plugin {name:?}: {warning}")));
    }
    warnings.extend(wan::missing_credential_warning(&config));
    let ignored = document.ignored_keys();
    warnings.extend(ignored.iter().map(|path| format!("key {path:?} is accepted but not implemented yet: ignored")));
    let written = (document.definitions("services"), document.definitions("checks"));
    warnings.extend(definition::warnings_of(&written.0, &written.1, Source::File));
    let invalid_sidecars = definition::invalid_sidecars(&written.0);
    let connection = ConnectionSettings::of(document);
    Ok(LoadedConfig {
        startup: StartupSettings::of(document, &config),
        config,
        connection,
        warnings,
        ignored,
        definitions,
        watches,
        templates,
        invalid_sidecars,
        vital_secrets,
    })
}

/// Returns the default configuration of an in-memory server that bootstraps itself and serves only HTTP, at the address
/// `http`. The result does not depend on the host.
pub(crate) fn single_server_config(node_name: &str, http: SocketAddr) -> Config {
    let written = serde_json::json!({
        "node_name": node_name, "server": true, "bootstrap": true, "bind_addr": http.ip(), "data_dir": "unused",
        "ports": {"dns": -1}, "telemetry": {"disable_hostname": true},
    });
    let document = ConfigDocument::decode("defaults", written).expect("the schema has these keys");
    let mut config = build::build_config(&document, false, &[], &mut Vec::new()).expect("the node name is valid");
    (config.data_dir, config.network.http) = (None, vec![ListenAddress::Tcp(http)]);
    config
}

/// Decodes every definition under `key`. An error includes the definition's index.
fn decode_definitions_at_key<T, E: fmt::Display>(
    document: &ConfigDocument,
    key: &str,
    decode: impl Fn(&Value, &Defaults) -> Result<T, E>,
) -> Result<Vec<T>, ConfigError> {
    let written = document.definitions(key);
    let decoded = written.iter().enumerate().map(|(position, value)| {
        decode(value, &Defaults::file()).map_err(|error| ConfigError::new(format!("{key}[{position}]: {error}")))
    });
    decoded.collect()
}

#[cfg(test)]
mod effect_tests;
#[cfg(test)]
mod tests;

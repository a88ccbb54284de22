//! confd's global settings. Flags override `confd.toml`.

use std::path::PathBuf;
use std::time::Duration;

use serde_json::{Map, Value};

use super::resource::read_toml;
use crate::config_block::ConfigBlock;

/// The source of the keys and values that confd templates read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Backend {
    /// The key/value store of the agent.
    Consul,
    /// The environment: `/nginx/domain` is `NGINX_DOMAIN`.
    Env,
    /// YAML and JSON files, or directories of them.
    File {
        /// The files and directories to read.
        paths: Vec<PathBuf>,
        /// The glob pattern that selects files in directories.
        filter: String,
    },
}

/// The global confd settings.
#[derive(Clone, Debug, PartialEq)]
pub struct Settings {
    /// The source of keys.
    pub backend: Backend,
    /// The address of the agent to read keys from, or `None` for the default. confd calls this setting `node`.
    pub node: Option<String>,
    /// `http` or `https`.
    pub scheme: String,
    /// The CA certificate file.
    pub ca: Option<String>,
    /// The client certificate file.
    pub cert: Option<String>,
    /// The client key file.
    pub key: Option<String>,
    /// Basic auth credentials (`user:password`) for a proxy in front of the agent.
    pub auth: Option<String>,
    /// The directory that contains `conf.d` and `templates`.
    pub folder: PathBuf,
    /// The prefix for all keys. Overrides the prefixes of resources.
    pub prefix: String,
    /// The polling interval.
    pub interval: Duration,
    /// Whether to watch for changes instead of polling.
    pub watches: bool,
    /// Whether to render once and exit.
    pub one_time: bool,
    /// Whether to only report pending changes.
    pub noop: bool,
    /// Whether to skip the check and reload commands.
    pub sync_only: bool,
    /// Whether to keep staged files.
    pub keeps_staged: bool,
    /// `debug`, `info`, `warn` or `error`.
    pub log_level: String,
    /// Warnings for the operator.
    pub warnings: Vec<String>,
}

/// Loads the settings from `file` and overrides them with `flags`. A missing file counts as empty.
///
/// # Errors
/// The file or a setting is invalid. The message names the file and the key.
pub fn load(file: &str, flags: &Map<String, Value>) -> Result<Settings, String> {
    let mut keys = match std::fs::metadata(file) {
        Ok(_) => read_toml(file.as_ref())?,
        Err(_) => Map::new(),
    };
    // Ignore the `template` table: the settings file may also contain a template resource.
    keys.remove("template");
    let underscored: Vec<String> = keys.keys().filter(|key| key.contains('_')).cloned().collect();
    for key in underscored {
        if let Some(value) = keys.remove(&key) {
            keys.insert(key.replace('_', "-"), value);
        }
    }
    keys.extend(flags.clone());
    let mut block = ConfigBlock::new(keys);
    decode(&mut block).map_err(|reason| format!("{file}: {reason}")).map(|mut settings| {
        if let Err(reason) = block.finish() {
            settings.warnings.push(format!("{file}: {reason}"));
        }
        settings
    })
}

fn decode(block: &mut ConfigBlock) -> Result<Settings, String> {
    let backend = block.take_string("backend")?.unwrap_or_else(|| "consul".to_owned());
    let paths = block.take_strings("file")?.unwrap_or_default();
    let filter = block.take_string("filter")?.unwrap_or_else(|| "*".to_owned());
    let backend = match backend.as_str() {
        "consul" => Backend::Consul,
        "env" => Backend::Env,
        "file" if paths.is_empty() => return Err("the file backend requires -file".to_owned()),
        "file" => Backend::File { paths: paths.into_iter().map(PathBuf::from).collect(), filter },
        other => return Err(format!("unsupported backend {other:?}: use consul, env or file")),
    };
    let mut nodes = block.take_strings("node")?.unwrap_or_default();
    nodes.extend(block.take_strings("nodes")?.unwrap_or_default());
    let basic = block.take_bool("basic-auth")?.unwrap_or(false);
    let user = block.take_string("username")?;
    let password = block.take_string("password")?.unwrap_or_default();
    let mut warnings = Vec::new();
    for key in ["srv-domain", "srv-record"] {
        if block.take_string(key)?.is_some_and(|text| !text.is_empty()) {
            warnings.push(format!("{key} has no effect: set the agent's address with -node"));
        }
    }
    let given = |text: Option<String>| text.filter(|text| !text.is_empty());
    Ok(Settings {
        backend,
        node: nodes.into_iter().next(),
        scheme: block.take_string("scheme")?.unwrap_or_else(|| "http".to_owned()),
        ca: given(block.take_string("client-ca-keys")?).or(given(block.take_string("client-cakeys")?)),
        cert: given(block.take_string("client-cert")?),
        key: given(block.take_string("client-key")?),
        auth: given(user).filter(|_| basic).map(|user| format!("{user}:{password}")),
        folder: block.take_string("confdir")?.unwrap_or_else(|| "/etc/confd".to_owned()).into(),
        prefix: block.take_string("prefix")?.unwrap_or_default(),
        interval: Duration::from_secs(block.take_number("interval")?.unwrap_or(600).max(1)),
        watches: block.take_bool("watch")?.unwrap_or(false),
        one_time: block.take_bool("onetime")?.unwrap_or(false),
        noop: block.take_bool("noop")?.unwrap_or(false),
        sync_only: block.take_bool("sync-only")?.unwrap_or(false),
        keeps_staged: block.take_bool("keep-stage-file")?.unwrap_or(false),
        log_level: block.take_string("log-level")?.unwrap_or_else(|| "info".to_owned()),
        warnings,
    })
}

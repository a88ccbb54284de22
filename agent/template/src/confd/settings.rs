//! confd's global settings. Flags override `confd.toml`.

use std::path::PathBuf;
use std::time::Duration;

use serde_json::{Map, Value};

use super::resource::read_toml;
use crate::block::Block;

/// Where keys come from.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Backend {
    /// The key/value store of the agent.
    Consul,
    /// The environment: `/nginx/domain` is `NGINX_DOMAIN`.
    Env,
    /// YAML and JSON files, or folders of them.
    File {
        /// The files.
        paths: Vec<PathBuf>,
        /// Which files of folders, by a pattern.
        filter: String,
    },
}

/// Everything that is configured.
#[derive(Clone, Debug, PartialEq)]
pub struct Settings {
    /// Where keys come from.
    pub backend: Backend,
    /// Where the agent listens; nothing for the usual address.
    pub node: Option<String>,
    /// `http` or `https`.
    pub scheme: String,
    /// A file of certificates to trust.
    pub ca: Option<String>,
    /// Our certificate.
    pub cert: Option<String>,
    /// Its key.
    pub key: Option<String>,
    /// `user:password` for a proxy before the agent.
    pub auth: Option<String>,
    /// The folder with `conf.d` and `templates`.
    pub folder: PathBuf,
    /// What all keys begin with, in place of what resources say.
    pub prefix: String,
    /// How long to wait before everything is looked at again.
    pub interval: Duration,
    /// Follows changes, in place of that.
    pub watches: bool,
    /// Ends after the first time.
    pub one_time: bool,
    /// Only says what would change.
    pub noop: bool,
    /// Runs no commands.
    pub sync_only: bool,
    /// Leaves the files that were compared.
    pub keeps_staged: bool,
    /// `debug`, `info`, `warn` or `error`.
    pub log_level: String,
    /// What an operator should know.
    pub warnings: Vec<String>,
}

/// The settings that flags mean, with those of a file for what no flag says. A file that is not there says nothing.
///
/// # Errors
/// The file and the key that can't be used.
pub fn load(file: &str, flags: &Map<String, Value>) -> Result<Settings, String> {
    let mut keys = match std::fs::metadata(file) {
        Ok(_) => read_toml(file.as_ref())?,
        Err(_) => Map::new(),
    };
    // A template resource may stand in the same file.
    keys.remove("template");
    let underscored: Vec<String> = keys.keys().filter(|key| key.contains('_')).cloned().collect();
    for key in underscored {
        if let Some(value) = keys.remove(&key) {
            keys.insert(key.replace('_', "-"), value);
        }
    }
    keys.extend(flags.clone());
    let mut block = Block::new(keys);
    decode(&mut block).map_err(|reason| format!("{file}: {reason}")).map(|mut settings| {
        if let Err(reason) = block.finish() {
            settings.warnings.push(format!("{file}: {reason}"));
        }
        settings
    })
}

fn decode(block: &mut Block) -> Result<Settings, String> {
    let backend = block.text("backend")?.unwrap_or_else(|| "consul".to_owned());
    let paths = block.texts("file")?.unwrap_or_default();
    let filter = block.text("filter")?.unwrap_or_else(|| "*".to_owned());
    let backend = match backend.as_str() {
        "consul" => Backend::Consul,
        "env" => Backend::Env,
        "file" if paths.is_empty() => return Err("the file backend requires -file".to_owned()),
        "file" => Backend::File { paths: paths.into_iter().map(PathBuf::from).collect(), filter },
        other => return Err(format!("unsupported backend {other:?}: use consul, env or file")),
    };
    let mut nodes = block.texts("node")?.unwrap_or_default();
    nodes.extend(block.texts("nodes")?.unwrap_or_default());
    let (basic, user) = (block.bool("basic-auth")?.unwrap_or(false), block.text("username")?);
    let password = block.text("password")?.unwrap_or_default();
    let mut warnings = Vec::new();
    for key in ["srv-domain", "srv-record"] {
        if block.text(key)?.is_some_and(|text| !text.is_empty()) {
            warnings.push(format!("{key} has no effect: set the agent's address with -node"));
        }
    }
    let given = |text: Option<String>| text.filter(|text| !text.is_empty());
    Ok(Settings {
        backend,
        node: nodes.into_iter().next(),
        scheme: block.text("scheme")?.unwrap_or_else(|| "http".to_owned()),
        ca: given(block.text("client-ca-keys")?).or(given(block.text("client-cakeys")?)),
        cert: given(block.text("client-cert")?),
        key: given(block.text("client-key")?),
        auth: given(user).filter(|_| basic).map(|user| format!("{user}:{password}")),
        folder: block.text("confdir")?.unwrap_or_else(|| "/etc/confd".to_owned()).into(),
        prefix: block.text("prefix")?.unwrap_or_default(),
        interval: Duration::from_secs(block.number("interval")?.unwrap_or(600).max(1)),
        watches: block.bool("watch")?.unwrap_or(false),
        one_time: block.bool("onetime")?.unwrap_or(false),
        noop: block.bool("noop")?.unwrap_or(false),
        sync_only: block.bool("sync-only")?.unwrap_or(false),
        keeps_staged: block.bool("keep-stage-file")?.unwrap_or(false),
        log_level: block.text("log-level")?.unwrap_or_else(|| "info".to_owned()),
        warnings,
    })
}

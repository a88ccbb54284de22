//! Parses and validates `plugin` blocks. `agent-wasm` defines the meaning of grants and limits.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use agent_api::definition::{DecodeError, Fields, Source, lacks_unit};
use agent_core::digest::{Digest, InvalidDigest};
use agent_core::state::plugin::{InvalidPluginName, check_name};
use agent_node_rules::origin::{AllowedUsers, AllowedUsersError, PluginUsagePolicy};
pub use agent_wasm::Grants;
use agent_wasm::{
    DirectoryGrant, GrantError, GrantedHosts, Limits, NetworkGrant, UrlGrant, parse_environment_grant,
    parse_exact_path_grant, parse_multicast_grant,
};
use serde_json::Value;

/// The default number of trial runs of a new version alongside the active version.
const TRIAL_RUNS_DEFAULT: u32 = 3;

/// The maximum value of the `trials` setting, the number of trial runs of a new version.
const TRIAL_RUNS_MAX: u32 = 100;

/// The maximum number of plugins per agent.
const PLUGINS_MAX: usize = 256;

/// The keys of a `plugin` block.
pub const BLOCK_KEYS: &[&str] = &["path", "digest", "allow", "limits", "trials", "bundled", "usable_by"];

/// The keys of a plugin's `limits` block.
pub const LIMIT_KEYS: &[&str] = &["memory", "cpu", "wall", "output", "files", "sockets"];

/// The keys of a plugin's `allow` block.
pub const GRANT_KEYS: &[&str] = &[
    "network",
    "urls",
    "directories",
    "files",
    "environment",
    "icmp",
    "multicast",
    "serial",
    "unix",
    "disks",
    "system",
    "state",
    "proxy",
    "tls_files",
];

/// The source of a plugin's component.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PluginOrigin {
    /// A local file. A change to the file is a new version.
    File(PathBuf),
    /// A specific file in the cluster's store, identified by its SHA-256.
    Digest(Digest),
    /// The version currently published in the cluster under the plugin's name.
    Published,
    /// The bundled plugin of the same name, even if another plugin is published under that name.
    Bundled,
    /// A file in the cluster's store, delivered by the hub that manages this datacenter.
    Hub {
        /// The digest of the version to run.
        digest: Digest,
    },
}

impl PluginOrigin {
    /// Whether the plugin's code comes from a hub.
    ///
    /// Switching a plugin's origin to or from a hub unloads its active version, because the grants may differ.
    pub fn is_hub(&self) -> bool {
        matches!(self, PluginOrigin::Hub { .. })
    }
}

/// The settings of one `plugin` block.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PluginSettings {
    /// The source of the component.
    pub origin: PluginOrigin,
    /// The resources that the plugin may access.
    pub grants: Grants,
    /// The resource limits per run.
    pub limits: Limits,
    /// The number of trial runs of a new version alongside the active version, before the new version takes over.
    pub trials: u32,
    /// The API callers that may use the plugin; `None` for the default.
    pub usable_by: Option<AllowedUsers>,
}

impl PluginSettings {
    /// Returns the access rules that determine who may use the plugin.
    pub fn access_rules(&self, is_usable_by_hub: bool) -> PluginUsagePolicy {
        // Do not count the `state` grant. It gives no access to shared resources, because each check has its own saved
        // state.
        let has_grants = self.grants.first_setting_beyond_limit(&Grants { state: true, ..Grants::default() }).is_some();
        let tls_files = self.grants.tls_files.clone();
        PluginUsagePolicy { has_grants, usable_by: self.usable_by.clone(), is_usable_by_hub, tls_files }
    }
}

/// The plugins of one agent, by name. An alias, `PLUGIN/SCOPE`, adds other settings for a declared plugin.
pub type PluginDeclarations = BTreeMap<String, PluginSettings>;

/// Returns the plugin that runs under `name`, which may be an alias.
pub fn aliased_plugin(name: &str) -> &str {
    name.split_once('/').map_or(name, |(plugin, _)| plugin)
}

/// Why the `plugin` blocks of an agent are invalid.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the message documents the fields")]
pub enum DeclarationError {
    /// A block has no name.
    #[error("a plugin block needs a name, such as plugin \"redis\" {{ path = \"/etc/redis.wasm\" }}")]
    MissingName,
    /// The name of a block is not a valid plugin name.
    #[error("plugin {name:?}: {cause}")]
    InvalidName { name: String, cause: InvalidPluginName },
    /// The body of a block is invalid.
    #[error("plugin {name:?}: {cause}")]
    InvalidSettings { name: String, cause: SettingsError },
    /// Two blocks have the same name.
    #[error("plugin {name:?}: declared twice")]
    DuplicateName { name: String },
    /// There are too many blocks.
    #[error("more than {PLUGINS_MAX} plugins are declared: remove some plugin blocks")]
    TooMany,
}

/// Why the body of a `plugin` block is invalid.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the message documents the fields")]
pub enum SettingsError {
    /// A key is unknown. `key` includes the name of its nested block, as in `allow.net`.
    #[error("unknown key {key}; valid keys are {}", .valid_keys.join(", "))]
    UnknownKey { key: String, valid_keys: &'static [&'static str] },
    /// A value has the wrong type or format.
    #[error(transparent)]
    Decode(#[from] DecodeError),
    /// The block sets `bundled = true` together with `path` or `digest`.
    #[error("bundled = true cannot be combined with path or digest")]
    BundledWithSource,
    /// The block sets both `path` and `digest`.
    #[error("path and digest can't both be set: use path for a local file, or digest for a published one")]
    PathWithDigest,
    /// `digest` is malformed.
    #[error(transparent)]
    Digest(#[from] InvalidDigest),
    /// The `trials` setting, the number of trial runs of a new version, exceeds its maximum.
    #[error("trials is {0}; at most {TRIAL_RUNS_MAX} are allowed")]
    TooManyTrials(u32),
    /// The `usable_by` setting is invalid.
    #[error(transparent)]
    UsableBy(#[from] AllowedUsersError),
    /// A grant is invalid.
    #[error(transparent)]
    Grant(#[from] GrantError),
    /// A size limit is malformed.
    #[error(transparent)]
    Size(#[from] InvalidSize),
    /// A time limit has no unit.
    #[error("limits.{key}: {value} has no unit: write \"{value}ms\" or \"{value}s\"")]
    MissingUnit { key: String, value: Value },
    /// A limit is out of range. Holds the message from [`Limits::check`].
    #[error("{0}")]
    LimitOutOfRange(String),
}

/// The value of a setting is not a size in bytes.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{key}: {value} is not a size; use a number of bytes, or a string such as \"512KiB\" or \"16MiB\"")]
pub struct InvalidSize {
    key: String,
    value: Value,
}

/// Parses the `plugin` blocks. Each block is an object that maps one or more names to their settings.
///
/// # Errors
/// A block is invalid. The message names the plugin and the key.
pub fn parse_declarations(written: &[Value]) -> Result<PluginDeclarations, DeclarationError> {
    let mut declared = PluginDeclarations::new();
    for (name, block) in written.iter().filter_map(Value::as_object).flatten() {
        check_name(name).map_err(|cause| DeclarationError::InvalidName { name: name.clone(), cause })?;
        let settings = parse_plugin_settings(block)
            .map_err(|cause| DeclarationError::InvalidSettings { name: name.clone(), cause })?;
        if declared.insert(name.clone(), settings).is_some() {
            return Err(DeclarationError::DuplicateName { name: name.clone() });
        }
    }
    match written.iter().find(|block| !block.is_object()) {
        Some(_) => Err(DeclarationError::MissingName),
        None if declared.len() > PLUGINS_MAX => Err(DeclarationError::TooMany),
        None => Ok(declared),
    }
}

/// Parses the body of one block.
///
/// # Errors
/// The block is invalid. The message names the key.
pub fn parse_plugin_settings(block: &Value) -> Result<PluginSettings, SettingsError> {
    let fields = block_fields(block, BLOCK_KEYS, "")?;
    let is_bundled = fields.flag("bundled")? == Some(true);
    let origin = match (fields.string("path")?, fields.string("digest")?) {
        (path, digest) if path.is_empty() && digest.is_empty() && is_bundled => PluginOrigin::Bundled,
        _ if is_bundled => return Err(SettingsError::BundledWithSource),
        (path, digest) if path.is_empty() && digest.is_empty() => PluginOrigin::Published,
        (path, digest) if digest.is_empty() => PluginOrigin::File(path.into()),
        (path, digest) if path.is_empty() => PluginOrigin::Digest(Digest::parse(&digest)?),
        _ => return Err(SettingsError::PathWithDigest),
    };
    let trials = match fields.get("trials") {
        None => TRIAL_RUNS_DEFAULT,
        Some(_) => fields.count("trials")?,
    };
    if trials > TRIAL_RUNS_MAX {
        return Err(SettingsError::TooManyTrials(trials));
    }
    let none = Value::Null;
    let grants = parse_grants(fields.get("allow").unwrap_or(&none))?;
    let limits = parse_limits(fields.get("limits").unwrap_or(&none))?;
    let usable_by = match fields.get("usable_by") {
        None => None,
        Some(_) => Some(AllowedUsers::parse_for_plugin(fields.strings("usable_by")?)?),
    };
    Ok(PluginSettings { origin, grants, limits, trials, usable_by })
}

/// Parses an `allow` block.
///
/// # Errors
/// A key or a grant is invalid.
pub fn parse_grants(block: &Value) -> Result<Grants, SettingsError> {
    let fields = block_fields(block, GRANT_KEYS, "allow.")?;
    let flag = |key| fields.flag(key).map(Option::unwrap_or_default);
    let list = |key| fields.strings(key);
    fn parse_each<T>(texts: Vec<String>, parse: fn(&str) -> Result<T, GrantError>) -> Result<Vec<T>, GrantError> {
        texts.iter().map(|text| parse(text)).collect()
    }
    Ok(Grants {
        network: parse_each(list("network")?, NetworkGrant::parse)?,
        urls: parse_each(list("urls")?, UrlGrant::parse)?,
        directories: parse_each(list("directories")?, DirectoryGrant::parse)?,
        files: parse_each(list("files")?, |path| parse_exact_path_grant("files", path))?,
        environment: parse_each(list("environment")?, parse_environment_grant)?,
        icmp: parse_each(list("icmp")?, GrantedHosts::parse_icmp)?,
        multicast: parse_each(list("multicast")?, parse_multicast_grant)?,
        serial: parse_each(list("serial")?, |path| parse_exact_path_grant("serial", path))?,
        unix: parse_each(list("unix")?, |path| parse_exact_path_grant("unix", path))?,
        disks: parse_each(list("disks")?, |path| parse_exact_path_grant("disks", path))?,
        system: flag("system")?,
        state: flag("state")?,
        proxy: flag("proxy")?,
        tls_files: parse_each(list("tls_files")?, |path| parse_exact_path_grant("tls_files", path))?,
        tls: None,
        closed_ports: Vec::new(),
    })
}

fn parse_limits(block: &Value) -> Result<Limits, SettingsError> {
    let fields = block_fields(block, LIMIT_KEYS, "limits.")?;
    let default = Limits::default();
    let size = |key: &str, default: u64| fields.get(key).map_or(Ok(default), |value| parse_size_bytes(value, key));
    let time = |key: &str, default: Duration| match fields.get(key) {
        None => Ok(default),
        // Reject a time limit that has no unit, instead of guessing the unit.
        Some(value) if lacks_unit(value) => {
            Err(SettingsError::MissingUnit { key: key.to_owned(), value: value.clone() })
        }
        Some(_) => Ok(Duration::from_nanos(u64::try_from(fields.duration(key)?).unwrap_or(0))),
    };
    let limits = Limits {
        memory_bytes: size("memory", default.memory_bytes)?,
        cpu: time("cpu", default.cpu)?,
        portable_cpu: time("cpu", default.portable_cpu)?,
        program_memory_bytes: size("memory", default.program_memory_bytes)?,
        program_cpu: time("cpu", default.program_cpu)?,
        wall: time("wall", default.wall)?,
        output_bytes: size("output", default.output_bytes)?,
        files_bytes: size("files", default.files_bytes)?,
        sockets: match fields.get("sockets") {
            None => default.sockets,
            Some(_) => fields.count("sockets")?,
        },
    };
    limits.check().map_err(SettingsError::LimitOutOfRange)?;
    Ok(limits)
}

/// Returns the fields of `block`, which may be wrapped in a one-element list. The error for an unknown key prepends
/// `prefix` to the key, and lists the valid keys.
fn block_fields<'a>(
    block: &'a Value,
    known: &'static [&'static str],
    prefix: &str,
) -> Result<Fields<'a>, SettingsError> {
    let block = match block {
        Value::Array(items) if items.len() == 1 => &items[0],
        other => other,
    };
    Fields::open(block, known, Source::File, "object").map_err(|error| match error {
        DecodeError::UnknownKey(key) => SettingsError::UnknownKey { key: format!("{prefix}{key}"), valid_keys: known },
        other => other.into(),
    })
}

/// Parses a size in bytes: a number, or a string with the unit B, KiB, MiB or GiB.
///
/// # Errors
/// The value is not a size. The message names `key` and gives an example.
pub fn parse_size_bytes(value: &Value, key: &str) -> Result<u64, InvalidSize> {
    let wrong = || InvalidSize { key: key.to_owned(), value: value.clone() };
    if let Some(bytes) = value.as_u64() {
        return Ok(bytes);
    }
    let text = value.as_str().ok_or_else(wrong)?.trim();
    let digits = text.find(|c: char| !c.is_ascii_digit()).unwrap_or(text.len());
    let (number, unit) = text.split_at(digits);
    let shift = match unit.trim() {
        "" | "B" => 0,
        "KiB" => 10,
        "MiB" => 20,
        "GiB" => 30,
        _ => return Err(wrong()),
    };
    let number: u64 = number.parse().map_err(|_| wrong())?;
    number.checked_mul(1 << shift).ok_or_else(wrong)
}

#[cfg(test)]
mod tests {
    use agent_compat::hcl;

    use super::*;

    fn parse_hcl_blocks(text: &str) -> Result<PluginDeclarations, DeclarationError> {
        let written = hcl::parse(text).unwrap();
        match &written["plugin"] {
            Value::Array(blocks) => parse_declarations(blocks),
            one => parse_declarations(std::slice::from_ref(one)),
        }
    }

    #[test]
    fn a_plugin_block_is_parsed_with_its_grants_and_limits() {
        let declared = parse_hcl_blocks(
            r#"plugin "redis" {
              path = "/etc/redis.wasm"
              allow { network = ["127.0.0.1:6379"] environment = ["REDIS_PASSWORD"] }
              limits { memory = "32MiB" cpu = "50ms" sockets = 2 output = 512 }
              trials = 1
            }
            plugin "other" {}"#,
        )
        .unwrap();
        let redis = &declared["redis"];
        assert_eq!(redis.origin, PluginOrigin::File("/etc/redis.wasm".into()));
        assert!(redis.grants.allows_address("127.0.0.1:6379".parse().unwrap()));
        assert_eq!(redis.grants.environment, ["REDIS_PASSWORD"]);
        let Limits { memory_bytes, cpu, sockets, output_bytes, .. } = redis.limits;
        assert_eq!((memory_bytes, cpu, sockets, output_bytes), (32 << 20, Duration::from_millis(50), 2, 512));
        assert_eq!(redis.trials, 1);
        assert_eq!(
            (&declared["other"].origin, declared["other"].trials),
            (&PluginOrigin::Published, TRIAL_RUNS_DEFAULT)
        );
    }

    #[test]
    fn an_invalid_plugin_block_is_rejected_with_a_specific_error() {
        for (block, expected) in [
            (r#"plugin "Redis" {}"#, r#"plugin "Redis": "Redis" is not a plugin name"#),
            (r#"plugin { path = "x" }"#, r#"plugin "path": "#),
            (r#"plugin "a" { pth = "x" }"#, "unknown key pth; valid keys are path, digest, allow, limits, trials"),
            (r#"plugin "a" { allow { net = [] } }"#, "unknown key allow.net; valid keys are network, urls"),
            (r#"plugin "a" { allow { network = ["example.com"] } }"#, r#"allow.network "example.com""#),
            (r#"plugin "a" { allow { serial = ["ttyS0"] } }"#, r#"allow.serial "ttyS0": write an absolute path"#),
            (r#"plugin "a" { allow { icmp = ["10.0.0.1:80"] } }"#, r#"allow.icmp "10.0.0.1:80""#),
            (r#"plugin "a" { limits { memory = "16MB" } }"#, r#"memory: "16MB" is not a size"#),
            (r#"plugin "a" { limits { memory = "1KiB" } }"#, "limits.memory must be between 64 KiB and 1 GiB"),
            (r#"plugin "a" { limits { cpu = "fast" } }"#, "invalid duration"),
            (r#"plugin "a" { limits { cpu = 100 } }"#, r#"limits.cpu: 100 has no unit: write "100ms" or "100s""#),
            (
                r#"plugin "a" { digest = "abc" }"#,
                r#""abc" is not a digest: expected "sha256:" followed by 64 hexadecimal digits"#,
            ),
            (r#"plugin "a" { path = "x" digest = "y" }"#, "path and digest can't both be set"),
            (r#"plugin "a" { path = "x" bundled = true }"#, "bundled = true cannot be combined with path"),
            (r#"plugin "a" { usable_by = ["web"] }"#, r#"usable_by: "web" must be service:NAME"#),
            (r#"plugin "a" { usable_by = ["hub"] }"#, "use fleet.usable_plugins"),
            (r#"plugin "a" { trials = 1000 }"#, "trials is 1000; at most 100 are allowed"),
            (r#"plugin "a" {} plugin "a" {}"#, r#"plugin "a": declared twice"#),
        ] {
            let error = parse_hcl_blocks(block).unwrap_err().to_string();
            assert!(error.contains(expected), "{block}: {error}");
        }
    }
}

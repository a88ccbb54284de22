//! The mesh settings: the initial CA configuration, bootstrap config entries, and the settings that restrict the mesh
//! and peering.

use agent_cluster::acl::Secret;
use agent_core::acl::DefaultPolicy;
use agent_endpoints::MeshSettings;
use agent_mesh_rules::{Entry, ca_config, check_entry, unsupported};
use serde_json::{Map, Value};

use super::ConfigError;
use super::build::SettingsReader;
use super::raw::ConfigDocument;

/// The config key of the bootstrap config entries.
const BOOTSTRAP_ENTRIES_KEY: &str = "config_entries.bootstrap";

/// The kinds of config entries that impose restrictions. Skipping an invalid entry of such a kind would fail open.
const RESTRICTIVE_ENTRY_KINDS: [&str; 3] = ["service-intentions", "mesh", "control-plane-request-limit"];

/// The settings of an agent that runs gateways.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GatewaySettings {
    /// The directory for the private keys of gateways. A config entry may name only keys in this directory.
    pub key_directory: Option<std::path::PathBuf>,
}

pub(super) fn read_gateway_settings(document: &ConfigDocument) -> Option<GatewaySettings> {
    let key_directory = document.text("connect.gateway_key_dir").filter(|path| !path.is_empty()).map(Into::into);
    document.bool("connect.gateways").unwrap_or(false).then_some(GatewaySettings { key_directory })
}

/// Reads the settings that restrict the mesh and peering. Errors are collected in `reader`.
pub(super) fn read_mesh_settings(reader: &mut SettingsReader<'_>) -> MeshSettings {
    let document = reader.document;
    let default_intention_policy = match document.text("default_intention_policy").unwrap_or_default() {
        "" => None,
        "allow" => Some(DefaultPolicy::Allow),
        "deny" => Some(DefaultPolicy::Deny),
        other => {
            reader.mistakes.push(format!("default_intention_policy: {other:?} should be one of: allow, deny"));
            Some(DefaultPolicy::Deny)
        }
    };
    MeshSettings {
        default_intention_policy,
        peering_disabled: document.bool("peering.enabled") == Some(false),
        connect_disabled: document.bool("connect.enabled") == Some(false),
    }
}

/// Returns the initial CA configuration if the mesh is enabled. `connect.enabled` defaults to true with `-dev` or when
/// the agent runs proxies.
pub(super) fn initial_ca_config(
    document: &ConfigDocument,
    dev: bool,
    warnings: &mut Vec<String>,
) -> Result<Option<Secret>, ConfigError> {
    let runs_proxies = document.bool("connect.sidecars").unwrap_or(false) || read_gateway_settings(document).is_some();
    let is_enabled = document.bool("connect.enabled").unwrap_or(dev || runs_proxies);
    let runs_ca = is_enabled && document.bool("server") == Some(true);
    let settings = match read_ca_config_json(document, warnings) {
        Ok(settings) => settings,
        Err(why) if runs_ca => return Err(ConfigError::new(why)),
        Err(why) => {
            warnings.push(why);
            Secret::default()
        }
    };
    Ok(is_enabled.then_some(settings))
}

/// Reads `config_entries.bootstrap`: the config entries to create if they do not exist. An invalid entry is skipped
/// with a warning. On a server, however, an invalid entry that imposes a restriction is an error.
pub(super) fn read_bootstrap_config_entries(
    document: &ConfigDocument,
    warnings: &mut Vec<String>,
) -> Result<Vec<Value>, ConfigError> {
    let mut found = Vec::new();
    for (place, written) in document.definitions(BOOTSTRAP_ENTRIES_KEY).into_iter().enumerate() {
        let entry = Entry::decode(&written).map_err(|error| error.to_string());
        match entry.and_then(|mut entry| check_entry(&mut entry).map_err(|error| error.to_string())) {
            Ok(()) => found.push(written),
            Err(why) if document.bool("server") == Some(true) && entry_imposes_restriction(&written) => {
                return Err(ConfigError::new(format!("{BOOTSTRAP_ENTRIES_KEY}[{place}]: {why}")));
            }
            Err(why) => warnings.push(format!("{BOOTSTRAP_ENTRIES_KEY}[{place}] is ignored: {why}")),
        }
    }
    Ok(found)
}

fn entry_imposes_restriction(entry: &Value) -> bool {
    RESTRICTIVE_ENTRY_KINDS.contains(&agent_http::message::decode::string_field_or_empty(entry, "Kind"))
        || Entry::decode(entry).is_ok_and(|entry| unsupported::check_restrictions(&entry).is_err())
}

/// Reads `connect.ca_config` into a JSON object with the API's field names.
fn read_ca_config_json(document: &ConfigDocument, warnings: &mut Vec<String>) -> Result<Secret, String> {
    let provider = document.text("connect.ca_provider").unwrap_or_default();
    if !matches!(provider, "" | "consul") {
        return Err(format!(
            "connect.ca_provider: {provider:?} is not supported; remove the setting to use the built-in CA"
        ));
    }
    let mut settings = Map::new();
    for written in document.definitions("connect.ca_config") {
        let Value::Object(members) = written else {
            warnings.push("connect.ca_config is ignored: it must be an object".to_owned());
            continue;
        };
        for (name, value) in members {
            match ca_config::canonical_name(&name) {
                Some(known) => _ = settings.insert(known.to_owned(), value),
                None => warnings.push(format!("ignoring unknown setting {name:?} in connect.ca_config")),
            }
        }
    }
    ca_config::check(&settings).map_err(|why| format!("connect.ca_config: {why}"))?;
    Ok(Secret(if settings.is_empty() { String::new() } else { Value::Object(settings).to_string() }))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn unsupported_or_invalid_ca_settings_are_ignored_with_a_warning() {
        let read = |connect: Value| {
            let mut warnings = Vec::new();
            let document = ConfigDocument::decode("test", json!({"connect": connect})).expect("the keys are known");
            (initial_ca_config(&document, true, &mut warnings).unwrap().unwrap(), warnings.len())
        };
        let (settings, warned) =
            read(json!({"ca_config": {"private_key": "k", "leaf_cert_ttl": "7h", "csr_max_concurrent": 1}}));
        let expected = json!({"PrivateKey": "k", "LeafCertTTL": "7h", "CSRMaxConcurrent": 1});
        assert_eq!((serde_json::from_str(&settings.0).ok(), warned), (Some(expected), 0));
        assert_eq!(format!("{settings:?}"), "hidden");
        let vault = json!({"ca_provider": "vault", "ca_config": {"address": "http://localhost:8200", "token": "t"}});
        assert_eq!(read(vault), (Secret::default(), 1));
        assert_eq!(read(json!({"ca_config": {"odd": 1, "leaf_cert_ttl": "1s"}})), (Secret::default(), 2));
    }

    #[test]
    fn an_invalid_config_entry_in_the_bootstrap_list_is_skipped_with_a_warning() {
        let text = r#"config_entries { bootstrap { kind = "proxy-defaults" name = "global" config { protocol = "http" } } bootstrap { kind = "odd" } }"#;
        let written = agent_compat::hcl::parse(text).expect("it is HCL");
        let document = ConfigDocument::decode("test", written).expect("the keys are known");
        let mut warnings = Vec::new();
        let found = read_bootstrap_config_entries(&document, &mut warnings).unwrap();
        let entry = Entry::decode(&found[0]).expect("it is one");
        assert_eq!(
            (found.len(), entry.kind.name(), &entry.members["Config"]["protocol"]),
            (1, "proxy-defaults", &"http".into())
        );
        assert_eq!(warnings, ["config_entries.bootstrap[1] is ignored: invalid config entry kind: odd"]);
    }

    #[test]
    fn the_mesh_can_be_enabled_explicitly_or_by_dev_mode_or_by_the_sidecars_setting() {
        let has_mesh = |connect: Value, dev: bool| {
            let document = ConfigDocument::decode("test", json!({"connect": connect})).expect("the keys are known");
            initial_ca_config(&document, dev, &mut Vec::new()).unwrap().is_some()
        };
        let on = json!({"enabled": true});
        let off = json!({"enabled": false});
        let sidecars = json!({"sidecars": true});
        assert_eq!([has_mesh(json!({}), false), has_mesh(json!({}), true)], [false, true]);
        assert_eq!([has_mesh(on, false), has_mesh(off, true), has_mesh(sidecars, false)], [true, false, true]);
    }
}

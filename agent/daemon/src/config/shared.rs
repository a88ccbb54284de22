//! Reads the `secret` blocks and `shared_ports`. These and other settings make up the
//! [`agent_node_rules::origin::OriginPolicy`].

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;

use agent_api::definition::{Fields, Source};
use agent_core::labels::is_valid_name;
use agent_node_rules::health::spec::CheckSpec;
use agent_node_rules::local::{Definitions, LocalView};
use agent_node_rules::origin::{AllowedUsers, Denial, Origin, OriginPolicy, PortRanges, SecretFile};
use serde_json::Value;

use super::build::SettingsReader;

pub(super) const SECRET_BLOCK_KEYS: &[&str] = &["file", "usable_by"];

/// The secrets and local ports that this node makes available to service and check definitions.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SharedResources {
    /// The `secret` blocks, by name.
    pub secrets: BTreeMap<String, SecretFile>,
    /// The local ports that checks and proxies may connect to, regardless of where their definitions came from.
    pub ports: PortRanges,
}

impl SharedResources {
    /// Returns an error for each check that refers to an unknown secret or has too many secret references. Such a check
    /// would keep the agent from starting.
    pub fn secret_reference_errors(&self, definitions: &Definitions) -> Vec<String> {
        let policy = Arc::new(OriginPolicy { secrets: self.secrets.clone(), ..OriginPolicy::default() });
        let view = LocalView { policy, ..LocalView::default() };
        let checks = definitions.services.iter().flat_map(|service| &service.checks).chain(&definitions.checks);
        let error = |check: &CheckSpec| match view
            .authorize_check(&CheckSpec { origin: Origin::File, ..check.clone() }, None)
        {
            Err(error @ (Denial::UnknownSecret(_) | Denial::TooManyReferences)) => {
                Some(format!("check {:?}: {error}", check.id))
            }
            _ => None,
        };
        checks.filter_map(error).collect()
    }

    /// Returns a warning if `shared_ports` includes a port of the agent's API.
    pub(super) fn warning_for_shared_api_port(&self, api_ports: [Option<u16>; 2]) -> Option<String> {
        let port = api_ports.into_iter().flatten().find(|port| self.ports.contains(*port))?;
        Some(format!(
            "shared_ports includes the agent's API port {port}, so any service's proxy can use the default token: \
             remove the port"
        ))
    }
}

pub(super) fn read_shared_resources(reader: &mut SettingsReader<'_>) -> SharedResources {
    let document = reader.document;
    let ports = PortRanges::parse(&document.list("shared_ports")).map_err(|error| format!("shared_ports: {error}"));
    let secrets = parse_secret_blocks(&document.definitions("secret"));
    reader.mistakes.extend([ports.clone().err(), secrets.clone().err()].into_iter().flatten());
    SharedResources { secrets: secrets.unwrap_or_default(), ports: ports.unwrap_or_default() }
}

pub(super) fn parse_secret_blocks(blocks: &[Value]) -> Result<BTreeMap<String, SecretFile>, String> {
    const UNNAMED_SECRET_ERROR: &str =
        "a secret block needs a name, such as secret \"db\" { file = \"/etc/lictor/db.password\" }";
    let mut secrets = BTreeMap::new();
    for block in blocks {
        for (name, fields) in block.as_object().ok_or(UNNAMED_SECRET_ERROR)? {
            if !fields.is_object() && !fields.is_array() {
                return Err(UNNAMED_SECRET_ERROR.to_owned());
            }
            let secret = parse_secret_block(name, fields).map_err(|error| format!("secret {name:?}: {error}"))?;
            if secrets.insert(name.clone(), secret).is_some() {
                return Err(format!("secret {name:?} is declared twice"));
            }
        }
    }
    Ok(secrets)
}

fn parse_secret_block(name: &str, block: &Value) -> Result<SecretFile, String> {
    if !is_valid_name(name) {
        return Err("the name must have 1 to 63 lowercase letters, digits, dashes or underscores".to_owned());
    }
    let decode = || {
        let fields = Fields::open(block, SECRET_BLOCK_KEYS, Source::File, "object")?;
        Ok((PathBuf::from(fields.string("file")?), fields.strings("usable_by")?))
    };
    let (path, usable_by) = decode()
        .map_err(|error: agent_api::definition::DecodeError| format!("{error}; the keys are file and usable_by"))?;
    if !path.is_absolute() {
        return Err("file must be the absolute path of the file that contains the secret".to_owned());
    }
    Ok(SecretFile { path, usable_by: AllowedUsers::parse_for_secret(usable_by).map_err(|error| error.to_string())? })
}

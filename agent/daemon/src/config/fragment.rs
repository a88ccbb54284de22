//! The configuration fragment of a release. It is merged after the node's own files, and before its flags.

use std::path::Path;

use super::files::read_config_text;
use super::raw::Document;
use super::{ConfigError, Format, decode};

/// The settings that only the node's own configuration may have. The supervisor reads the first two without a fragment,
/// and a return to the previous release could not undo a change of the others.
const RESERVED_KEYS: [&str; 8] =
    ["data_dir", "fleet.release_keys", "datacenter", "node_name", "node_id", "server", "bootstrap", "bootstrap_expect"];

/// Checks what can be checked without a node's own configuration. `source` names the text in errors.
///
/// # Errors
/// The text is malformed, or has an unknown or reserved key.
pub(crate) fn check_fragment(source: &str, text: &str) -> Result<(), ConfigError> {
    decode_fragment(source, text).map(drop)
}

pub(super) fn read_fragment(path: &Path) -> Result<Document, ConfigError> {
    decode_fragment(&path.display().to_string(), &read_config_text(path)?)
}

fn decode_fragment(source: &str, text: &str) -> Result<Document, ConfigError> {
    let document = decode(source, text, Format::Hcl)?;
    let Some(key) = RESERVED_KEYS.into_iter().find(|key| document.has(key)) else { return Ok(document) };
    let remedy = if key == "fleet.release_keys" { "use `release create -trust` to rotate keys" } else { "remove it" };
    Err(ConfigError::new(format!("{source}: the fragment of a release cannot set {key}: {remedy}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_fragment_may_change_the_fleet_block_but_not_the_release_keys_or_the_identity_of_a_node() {
        check_fragment("a.hcl", r#"fleet { commands { reboot = "reboot" } }"#).unwrap();
        check_fragment("a.json", r#"{"log_level": "debug"}"#).unwrap();
        for (text, key) in [
            ("fleet { release_keys = [] }", "fleet.release_keys"),
            (r#"{"Data_Dir": "/tmp"}"#, "data_dir"),
            ("server = false", "server"),
        ] {
            let error = check_fragment("a.hcl", text).unwrap_err().to_string();
            assert!(error.contains(&format!("cannot set {key}")), "{error}");
        }
    }
}

//! The configuration fragment: a configuration file that a hub delivers in a release. It is merged after the node's own
//! files, and before the command-line flags.

use std::path::Path;

use agent_core::acl::rules::{RuleSyntax, parse};
use agent_core::acl::{Access, Resource};
use agent_fleet_records::applied::limits::HubPermissions;
use agent_fleet_records::release::{KEY_PREFIX, ReleasePart};

use super::files::read_config_text;
use super::raw::ConfigDocument;
use super::{ConfigError, Decoder, Format, decode};

/// The settings that a release's configuration fragment must not set. Only the node's local configuration may set them.
const RESERVED_KEYS: [&str; 9] = [
    // The supervisor process reads these two keys without loading the fragment, so it would miss a change.
    "data_dir",
    "fleet.release_keys",
    // A wrong `fleet.hub` would prevent the hub from delivering a corrected release.
    "fleet.hub",
    // A change to the following keys is permanent: rolling back to the previous release could not undo it.
    "datacenter",
    "node_name",
    "node_id",
    "server",
    "bootstrap",
    "bootstrap_expect",
];

/// Validates a release's configuration fragment, as far as possible without a node's local configuration. `source`
/// names the text in errors.
///
/// # Errors
/// The text is malformed, has an unknown key or one of `RESERVED_KEYS`, or would prevent the hub from delivering later
/// releases.
pub fn check_config_fragment(source: &str, text: &str) -> Result<(), ConfigError> {
    decode_config_fragment(source, text, decode).map(drop)
}

pub(super) fn read_config_fragment(path: &Path, decode: Decoder) -> Result<ConfigDocument, ConfigError> {
    decode_config_fragment(&path.display().to_string(), &read_config_text(path)?, decode)
}

fn decode_config_fragment(source: &str, text: &str, decode: Decoder) -> Result<ConfigDocument, ConfigError> {
    let document = decode(source, text, Format::Hcl)?;
    let invalid = |reason: &str| Err(ConfigError::new(format!("{source}: the fragment of a release {reason}")));
    match RESERVED_KEYS.into_iter().find(|key| document.has(key)) {
        Some(key @ "fleet.release_keys") => invalid(&format!("cannot set {key}: use `release create -trust`")),
        Some(key) => invalid(&format!("cannot set {key}: remove it")),
        None if document.text("wan.hub_policy").is_some_and(policy_blocks_releases) => invalid(&format!(
            "must let the hub deliver the next one: add key_prefix {KEY_PREFIX:?} {{ policy = \"write\" }} to wan.hub_policy"
        )),
        None => Ok(document),
    }
}

/// Whether a site with this `wan.hub_policy` would reject later releases. The hub delivers releases in KV keys, so the
/// policy must allow writing those keys.
fn policy_blocks_releases(hub_policy: &str) -> bool {
    let permissions = HubPermissions::new(Some(&parse(hub_policy, RuleSyntax::Current).unwrap_or_default()));
    ReleasePart::ALL.iter().any(|part| permissions.require(Access::Write, Resource::Key(part.key()), "").is_err())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_release_config_fragment_cannot_set_reserved_keys() {
        check_config_fragment("a.hcl", r#"fleet { commands { reboot = "reboot" } }"#).unwrap();
        check_config_fragment("a.json", r#"{"log_level": "debug"}"#).unwrap();
        for (text, key) in [
            ("fleet { release_keys = [] }", "fleet.release_keys"),
            (r#"{"Data_Dir": "/tmp"}"#, "data_dir"),
            ("server = false", "server"),
        ] {
            let error = check_config_fragment("a.hcl", text).unwrap_err().to_string();
            assert!(error.contains(&format!("cannot set {key}")), "{error}");
        }
    }

    #[test]
    fn a_config_fragment_cannot_set_a_hub_policy_that_blocks_future_releases() {
        let check = |rules: &str| check_config_fragment("a.hcl", &format!("wan {{ hub_policy = {rules:?} }}"));
        check(r#"key_prefix "lictor-release/" { policy = "write" }"#).unwrap();
        let error = check(r#"key_prefix "config/" { policy = "write" }"#).unwrap_err().to_string();
        assert!(error.contains("add key_prefix"), "{error}");
    }
}

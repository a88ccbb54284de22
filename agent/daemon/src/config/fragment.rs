//! The configuration fragment of a release. It is merged after the node's own files, and before its flags.

use std::path::Path;

use agent_core::acl::rules::{RuleSyntax, parse};
use agent_core::acl::{Access, Resource};
use agent_core::fleet::applied::limits::HubPermissions;
use agent_core::fleet::release::{KEY_PREFIX, Part};

use super::files::read_config_text;
use super::raw::Document;
use super::{ConfigError, Format, decode};

/// The settings that only the node's own configuration may have.
const RESERVED_KEYS: [&str; 9] = [
    // The supervisor reads these two keys without loading a fragment.
    "data_dir",
    "fleet.release_keys",
    // A wrong value of this key would prevent the hub from delivering a corrected release.
    "fleet.hub",
    // A change to the following keys could not be undone by rolling back to the previous release.
    "datacenter",
    "node_name",
    "node_id",
    "server",
    "bootstrap",
    "bootstrap_expect",
];

/// Validates a fragment as far as possible without a node's own configuration. `source` names the text in errors.
///
/// # Errors
/// The text is malformed, has an unknown or reserved key, or would lock out the hub.
pub(crate) fn check_fragment(source: &str, text: &str) -> Result<(), ConfigError> {
    decode_fragment(source, text).map(drop)
}

pub(super) fn read_fragment(path: &Path) -> Result<Document, ConfigError> {
    decode_fragment(&path.display().to_string(), &read_config_text(path)?)
}

fn decode_fragment(source: &str, text: &str) -> Result<Document, ConfigError> {
    let document = decode(source, text, Format::Hcl)?;
    let invalid = |reason: &str| Err(ConfigError::new(format!("{source}: the fragment of a release {reason}")));
    match RESERVED_KEYS.into_iter().find(|key| document.has(key)) {
        Some(key @ "fleet.release_keys") => invalid(&format!("cannot set {key}: use `release create -trust`")),
        Some(key) => invalid(&format!("cannot set {key}: remove it")),
        None if document.text("wan.hub_policy").is_some_and(locks_out_releases) => invalid(&format!(
            "must let the hub deliver the next one: add key_prefix {KEY_PREFIX:?} {{ policy = \"write\" }} to wan.hub_policy"
        )),
        None => Ok(document),
    }
}

/// Whether a site would reject every later release if its `wan.hub_policy` were set to the given policy.
fn locks_out_releases(hub_policy: &str) -> bool {
    let permissions = HubPermissions::new(Some(&parse(hub_policy, RuleSyntax::Current).unwrap_or_default()));
    Part::ALL.iter().any(|part| permissions.require(Access::Write, Resource::Key(part.key()), "").is_err())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_fragment_may_set_fleet_commands_but_not_reserved_keys() {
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

    #[test]
    fn a_fragment_is_rejected_if_its_hub_policy_would_block_later_releases() {
        let check = |rules: &str| check_fragment("a.hcl", &format!("wan {{ hub_policy = {rules:?} }}"));
        check(r#"key_prefix "lictor-release/" { policy = "write" }"#).unwrap();
        let error = check(r#"key_prefix "config/" { policy = "write" }"#).unwrap_err().to_string();
        assert!(error.contains("add key_prefix"), "{error}");
    }
}

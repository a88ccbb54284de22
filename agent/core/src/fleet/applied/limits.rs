//! Validates a bundle against the site's own configuration.

use std::collections::BTreeSet;
use std::sync::Arc;

use serde::de::DeserializeOwned;

use super::definitions::KINDS;
use super::{NamedDefinition, plan};
use crate::acl::record::Record;
use crate::acl::rules::{Notation, Rule, validate};
use crate::acl::{Access, Default as DefaultPolicy, Permissions, Resource};
use crate::fleet::blob::BlobRef;
use crate::fleet::desired::{Bundle, ItemKind, Items, PolicyItem};
use crate::plugin::release;
use crate::plugin::signature::{self, PublicKey, Signature, SignatureError};
use crate::state::State;
use crate::state::plugin::key as plugin_key;
use crate::state::tables::Collection;

/// A function that validates a definition against the `fleet` block and the hub's permissions. The agent's
/// configuration code provides the function, because only that code can decode all blocks.
pub type DefinitionValidator = Arc<dyn Fn(&NamedDefinition, &HubPermissions) -> Result<(), String> + Send + Sync>;

/// The permissions that `wan.hub_policy` grants to the hub. The default allows everything.
#[derive(Clone, Default)]
pub struct HubPermissions(Option<Arc<Permissions>>);

impl HubPermissions {
    /// Creates the permissions from the rules in `wan.hub_policy`. `None` allows everything.
    pub fn new(rules: Option<&[Rule]>) -> HubPermissions {
        HubPermissions(rules.map(|rules| Arc::new(Permissions::new(rules.iter().cloned(), DefaultPolicy::Deny))))
    }

    /// Requires one permission. `needed` describes the permission in the error message.
    ///
    /// # Errors
    /// The policy does not grant the permission.
    pub fn require(&self, access: Access, resource: Resource<'_>, needed: &str) -> Result<(), String> {
        match self.0.as_ref().is_none_or(|permissions| permissions.allows(access, resource)) {
            true => Ok(()),
            false => Err(format!("the site's wan.hub_policy does not grant {needed}")),
        }
    }

    /// Requires a permission for every name of a resource kind.
    ///
    /// # Errors
    /// The policy does not grant the permission, or excludes some names.
    pub fn require_all(&self, access: Access, resource: fn(&str) -> Resource<'_>, needed: &str) -> Result<(), String> {
        // Two samples per rule are enough: a rule applies to its own name, or to longer names that no other rule
        // matches.
        let names = self.0.iter().flat_map(|permissions| permissions.rules()).map(|rule| rule.name);
        let mut samples = names.chain([String::new()]).flat_map(|name| [format!("{name}\0"), name]);
        samples.try_for_each(|name| self.require(access, resource(&name), needed))
    }

    /// Requires the permission to write or delete an item. [`DefinitionValidator`] covers services, checks and templates.
    pub(super) fn require_item(&self, kind: ItemKind, name: &str) -> Result<(), String> {
        match kind {
            ItemKind::Prefix => self.require(Access::Write, Resource::KeyPrefix(name), "write on all keys below it"),
            ItemKind::Key => self.require(Access::Write, Resource::Key(name), "write on this key"),
            ItemKind::Policy => self.require(Access::Write, Resource::Acl, "acl = \"write\""),
            ItemKind::PluginFile | ItemKind::PluginSignature | ItemKind::Plugin => {
                let key = plugin_key(name);
                self.require(Access::Write, Resource::Key(&key), &format!("write on the key {key}"))
            }
            ItemKind::Service | ItemKind::Check | ItemKind::Template => Ok(()),
        }
    }
}

/// The settings of a site that decide whether it accepts a bundle.
#[derive(Clone)]
pub struct SiteLimits {
    /// `fleet.hub`.
    pub hub: Option<String>,
    /// `wan.hub_policy`.
    pub permissions: HubPermissions,
    /// `plugin_trust`.
    pub plugin_trust: Vec<PublicKey>,
    /// `limits.kv_max_value_size`.
    pub kv_value_bytes_max: u64,
    /// `fleet.replaceable_plugins`.
    pub replaceable_plugins: BTreeSet<String>,
    /// The validator that applies the other settings of the `fleet` block.
    pub definitions: DefinitionValidator,
}

/// Whether [`SiteLimits::check`] reads the content of items of this kind. The content of other items can be transferred
/// after the validation.
pub fn is_content_validated(kind: ItemKind) -> bool {
    KINDS.contains(&kind) || matches!(kind, ItemKind::Policy | ItemKind::PluginSignature)
}

impl SiteLimits {
    /// Whether the hub may publish or select a version under this name in the site's plugin store. The version would
    /// run with the grants of the site's own `plugin` block.
    pub fn may_replace_plugin(&self, name: &str) -> bool {
        self.replaceable_plugins.iter().any(|listed| listed == name || release::store_name(listed) == name)
    }

    /// Validates every item.
    ///
    /// # Errors
    /// The first item that the site does not accept, and why.
    pub fn check(&self, state: &State, bundle: &Bundle) -> Result<(), String> {
        bundle.items.iter().try_for_each(|((kind, name), content)| {
            let checked = self.check_item(state, &bundle.items, (*kind, name), content);
            checked.map_err(|cause| format!("{} {name:?}: {cause}", kind.name()))
        })
    }

    fn check_item(
        &self,
        state: &State,
        items: &Items,
        (kind, name): (ItemKind, &str),
        content: &BlobRef,
    ) -> Result<(), String> {
        self.permissions.require_item(kind, name)?;
        match kind {
            ItemKind::Key if content.size > self.kv_value_bytes_max => Err(format!(
                "the value exceeds the site's limits.kv_max_value_size of {} bytes",
                self.kv_value_bytes_max
            )),
            ItemKind::Prefix | ItemKind::Key | ItemKind::PluginSignature => Ok(()),
            ItemKind::Policy => check_policy(state, name, &decode(state, content)?),
            ItemKind::PluginFile => {
                let signature = signature_of(state, items, name)?;
                signature::check(&content.digest, signature.as_ref(), &self.plugin_trust)
                    .map_err(signature_error_message)
            }
            ItemKind::Plugin | ItemKind::Service | ItemKind::Check | ItemKind::Template => {
                let named = NamedDefinition { kind, name: name.to_owned(), definition: decode(state, content)? };
                (self.definitions)(&named, &self.permissions)
            }
        }
    }
}

fn check_policy(state: &State, name: &str, policy: &PolicyItem) -> Result<(), String> {
    if Record::named(state, Collection::AclPolicy, name).is_some_and(|found| found.id != plan::policy_id(name)) {
        return Err("the site has its own ACL policy with this name: rename one of the two policies".to_owned());
    }
    validate(&policy.rules, Notation::Current)
}

fn signature_error_message(error: SignatureError) -> String {
    let cause = match error {
        SignatureError::Unsigned => "the file is not signed, and the site sets plugin_trust",
        SignatureError::Forged => "the signature does not match the file",
        SignatureError::Unknown(_) => "the signing key is not in the site's plugin_trust",
    };
    format!("{cause}: run `lictor plugin sign` with a key that the site trusts")
}

/// Decodes the content of an item.
pub(super) fn decode<T: DeserializeOwned>(state: &State, content: &BlobRef) -> Result<T, String> {
    let bytes = state.blob(content).ok_or("the content has not been transferred")?;
    serde_json::from_slice(&bytes).map_err(|error| format!("could not decode the content: {error}"))
}

/// The signature of a plugin file, if the bundle has one.
pub(super) fn signature_of(state: &State, items: &Items, name: &str) -> Result<Option<Signature>, String> {
    let Some(content) = items.get(&(ItemKind::PluginSignature, name.to_owned())) else { return Ok(None) };
    let signature = state.blob(content).and_then(|bytes| Signature::from_file(str::from_utf8(&bytes).ok()?));
    signature.map(Some).ok_or_else(|| "the signature file is invalid".to_owned())
}

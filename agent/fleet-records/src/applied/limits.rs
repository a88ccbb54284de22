//! Validates a bundle against the site's own configuration.

use std::collections::BTreeSet;
use std::sync::Arc;

use agent_core::acl::record::Record;
use agent_core::acl::rules::{Rule, RuleSyntax, RulesError, validate};
use agent_core::acl::{Access, DefaultPolicy, Permissions, Resource};
use agent_core::signature::{self, PublicKey, Signature, SignatureError};
use agent_core::state::State;
use agent_core::state::blob::BlobRef;
use agent_core::state::plugin::plugin_version_key as plugin_key;
use agent_core::state::tables::Collection;
use agent_node_rules::plugin::release;
use serde::de::DeserializeOwned;

use super::definitions::DEFINITION_KINDS;
use super::query::{InvalidQuery, check_query, is_query_name_taken};
use super::{NamedDefinition, plan};
use crate::desired::plugin_scope::declared_plugin;
use crate::desired::{Bundle, ItemKind, Items, PolicyItem};
use crate::release::SIGNED_RELEASE_BYTES_MAX;
use crate::release::transfer::release_part_for_bundle_item;
use crate::report::ReportedLimits;

/// A function that validates a definition against the `fleet` block and the hub's permissions. The agent's
/// configuration code provides the function, because only that code can decode all blocks.
pub type DefinitionValidator =
    Arc<dyn Fn(&NamedDefinition, &HubPermissions) -> Result<(), RejectedDefinition> + Send + Sync>;

/// Why a node does not accept a definition.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{reason}")]
pub struct RejectedDefinition {
    /// The text that the site reports.
    pub reason: String,
    /// The setting, in HCL, that the `fleet` block lacks. It quotes the definition, so a report must not contain it.
    pub missing_setting: Option<String>,
}

impl From<String> for RejectedDefinition {
    fn from(reason: String) -> RejectedDefinition {
        RejectedDefinition { reason, missing_setting: None }
    }
}

/// The permissions that `wan.hub_policy` grants to the hub. The default allows everything.
#[derive(Clone, Default)]
pub struct HubPermissions(Option<Arc<Permissions>>);

/// `wan.hub_policy` does not grant a permission to the hub.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the site's wan.hub_policy does not grant {needed}")]
pub struct MissingHubPermission {
    needed: String,
}

impl HubPermissions {
    /// Creates the permissions from the rules in `wan.hub_policy`. `None` allows everything.
    pub fn new(rules: Option<&[Rule]>) -> HubPermissions {
        HubPermissions(rules.map(|rules| Arc::new(Permissions::new(rules.iter().cloned(), DefaultPolicy::Deny))))
    }

    /// Requires one permission. `needed` describes the permission in the error message.
    ///
    /// # Errors
    /// The policy does not grant the permission.
    pub fn require(&self, access: Access, resource: Resource<'_>, needed: &str) -> Result<(), MissingHubPermission> {
        match self.0.as_ref().is_none_or(|permissions| permissions.allows(access, resource)) {
            true => Ok(()),
            false => Err(MissingHubPermission { needed: needed.to_owned() }),
        }
    }

    /// Requires the policy to grant `access` to all resources of one kind, whatever their names.
    ///
    /// # Errors
    /// The policy does not grant the permission, or excludes some names.
    pub fn require_wildcard_access(
        &self,
        access: Access,
        resource: fn(&str) -> Resource<'_>,
        needed: &str,
    ) -> Result<(), MissingHubPermission> {
        match self.0.as_ref().is_none_or(|permissions| permissions.allows_all_names(access, resource)) {
            true => Ok(()),
            false => Err(MissingHubPermission { needed: needed.to_owned() }),
        }
    }

    /// Checks that the hub may write or delete an item. Services, checks and templates are not checked here, because
    /// [`DefinitionValidator`] checks the permissions for them.
    pub(super) fn require_write_access(&self, kind: ItemKind, name: &str) -> Result<(), MissingHubPermission> {
        match kind {
            ItemKind::Prefix => self.require(Access::Write, Resource::KeyPrefix(name), "write on all keys below it"),
            ItemKind::Key => self.require(Access::Write, Resource::Key(name), "write on this key"),
            ItemKind::Policy => self.require(Access::Write, Resource::Acl, "acl = \"write\""),
            ItemKind::Query => self.require(Access::Write, Resource::Query(name), "write on this query"),
            ItemKind::PluginFile | ItemKind::PluginSignature | ItemKind::Plugin => {
                let key = plugin_key(if kind == ItemKind::Plugin { declared_plugin(name) } else { name });
                self.require(Access::Write, Resource::Key(&key), &format!("write on the key {key}"))
            }
            ItemKind::Service | ItemKind::Check | ItemKind::Template => Ok(()),
        }
    }
}

/// Why a site does not accept an item.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the message documents the fields")]
pub enum RejectionCause {
    /// The hub is not authorized to write the item.
    #[error(transparent)]
    Permission(#[from] MissingHubPermission),
    /// The value of a key is too large.
    #[error("the value exceeds the site's limits.kv_max_value_size of {max} bytes")]
    ValueTooLarge { max: u64 },
    /// An ACL policy has the name of one of the site's own policies.
    #[error("the site has its own ACL policy with this name: rename one of the two policies")]
    PolicyNameTaken,
    /// A prepared query has the name of one of the datacenter's own queries.
    #[error("the datacenter has its own prepared query with this name: delete that query, or rename one of the two")]
    QueryNameTaken,
    /// A prepared query is invalid.
    #[error(transparent)]
    Query(Box<InvalidQuery>),
    /// The rules of an ACL policy are invalid.
    #[error(transparent)]
    Rules(#[from] RulesError),
    /// The site does not trust a plugin file.
    #[error("{}", signature_error_message(*.0))]
    UntrustedPlugin(SignatureError),
    /// The content is missing or invalid.
    #[error(transparent)]
    Content(#[from] ContentError),
    /// The [`DefinitionValidator`] rejected a definition.
    #[error(transparent)]
    Definition(Box<RejectedDefinition>),
}

/// An item that a site does not accept.
#[derive(Debug, thiserror::Error)]
#[error("{} {name:?}: {cause}", .kind.name())]
pub struct RejectedItem {
    /// The kind of the item.
    pub kind: ItemKind,
    /// The name of the item.
    pub name: String,
    /// Why the site does not accept the item.
    pub cause: RejectionCause,
}

/// The settings of a site that decide whether it accepts a bundle.
#[derive(Clone)]
pub struct SiteLimits {
    /// The hub from which the site takes its desired state, if `fleet.hub` names one.
    pub hub: Option<String>,
    /// `wan.hub_policy`.
    pub permissions: HubPermissions,
    /// `plugin_trust`.
    pub plugin_trust: Vec<PublicKey>,
    /// `limits.kv_max_value_size`.
    pub kv_value_bytes_max: u64,
    /// `fleet.replaceable_plugins`.
    pub replaceable_plugins: BTreeSet<String>,
    /// Validates each plugin, service, check and template definition against the site's `fleet` block.
    pub definitions: DefinitionValidator,
    /// The summary of these limits that the site reports to its hub.
    pub summary: Arc<ReportedLimits>,
}

/// Provides the content of items. A site reads it from its blob store. The CLI reads it from the operator's fleet
/// directory, to predict which sites would reject a revision.
pub trait ItemContentSource {
    /// The content of an item, if it is available.
    fn content(&self, blob: &BlobRef) -> Option<Vec<u8>>;
}

impl ItemContentSource for State {
    fn content(&self, blob: &BlobRef) -> Option<Vec<u8>> {
        self.blob(blob)
    }
}

impl<F: Fn(&BlobRef) -> Option<Vec<u8>>> ItemContentSource for F {
    fn content(&self, blob: &BlobRef) -> Option<Vec<u8>> {
        self(blob)
    }
}

/// Whether [`SiteLimits::check`] reads the content of items of this kind. The content of other items can be transferred
/// after the validation.
pub fn validation_needs_content(kind: ItemKind) -> bool {
    DEFINITION_KINDS.contains(&kind) || matches!(kind, ItemKind::Policy | ItemKind::Query | ItemKind::PluginSignature)
}

impl SiteLimits {
    /// Whether the hub may replace the site's own plugin `name`, by publishing or selecting a version in the site's
    /// plugin store.
    ///
    /// `fleet.replaceable_plugins` must list the plugin. This explicit permission is needed because the replacement
    /// gets the grants of the site's own `plugin` block.
    pub fn may_replace_plugin(&self, name: &str) -> bool {
        self.replaceable_plugins
            .iter()
            .any(|listed| listed == name || release::storage_name_for_releases(listed) == name)
    }

    /// Validates every item of `bundle` against this site's settings.
    ///
    /// # Errors
    /// The first item that the site does not accept, and why.
    pub fn check(&self, state: &State, bundle: &Bundle) -> Result<(), RejectedItem> {
        bundle.items.iter().try_for_each(|((kind, name), content)| {
            let checked = self.check_item(state, &bundle.items, (*kind, name), content);
            let checked = checked.and_then(|()| check_name_available(state, *kind, name));
            checked.map_err(|cause| RejectedItem { kind: *kind, name: name.clone(), cause })
        })
    }

    /// Validates one item against the settings. If the item is a signed plugin file, `items` must contain its
    /// signature.
    ///
    /// # Errors
    /// Why the site does not accept the item.
    pub fn check_item(
        &self,
        source: &impl ItemContentSource,
        items: &Items,
        (kind, name): (ItemKind, &str),
        content: &BlobRef,
    ) -> Result<(), RejectionCause> {
        self.permissions.require_write_access(kind, name)?;
        match kind {
            ItemKind::Key
                if release_part_for_bundle_item(kind, name).is_some()
                    && content.size <= SIGNED_RELEASE_BYTES_MAX as u64 =>
            {
                Ok(())
            }
            ItemKind::Key if content.size > self.kv_value_bytes_max => {
                Err(RejectionCause::ValueTooLarge { max: self.kv_value_bytes_max })
            }
            ItemKind::Prefix | ItemKind::Key | ItemKind::PluginSignature => Ok(()),
            ItemKind::Policy => {
                Ok(validate(&decode_item_content::<PolicyItem>(source, content)?.rules, RuleSyntax::Current)?)
            }
            ItemKind::Query => check_query(name, &decode_item_content(source, content)?)
                .map_err(|error| RejectionCause::Query(Box::new(error))),
            ItemKind::PluginFile => {
                let signature = plugin_signature(source, items, name)?;
                signature::check_file_signature(&content.digest, signature.as_ref(), &self.plugin_trust)
                    .map_err(RejectionCause::UntrustedPlugin)
            }
            ItemKind::Plugin | ItemKind::Service | ItemKind::Check | ItemKind::Template => {
                let named =
                    NamedDefinition { kind, name: name.to_owned(), definition: decode_item_content(source, content)? };
                (self.definitions)(&named, &self.permissions)
                    .map_err(|error| RejectionCause::Definition(Box::new(error)))
            }
        }
    }
}

fn check_name_available(state: &State, kind: ItemKind, name: &str) -> Result<(), RejectionCause> {
    let is_own_policy = |found: Record| found.id != plan::policy_id(name);
    match kind {
        ItemKind::Policy if Record::by_name(state, Collection::AclPolicy, name).is_some_and(is_own_policy) => {
            Err(RejectionCause::PolicyNameTaken)
        }
        ItemKind::Query if is_query_name_taken(state, name) => Err(RejectionCause::QueryNameTaken),
        _ => Ok(()),
    }
}

fn signature_error_message(error: SignatureError) -> String {
    let cause = match error {
        SignatureError::Unsigned => "the file is not signed, and the site sets plugin_trust",
        SignatureError::Forged => "the signature does not match the file",
        SignatureError::Unknown(_) => "the signing key is not in the site's plugin_trust",
    };
    format!("{cause}: run `lictor plugin sign` with a key that the site trusts")
}

/// Why the content of an item cannot be read.
#[derive(Debug, thiserror::Error)]
pub enum ContentError {
    /// The site has not stored the blob.
    #[error("the content has not been transferred")]
    Missing,
    /// The content is not the JSON that this kind of item requires.
    #[error("could not decode the content: {0}")]
    Malformed(serde_json::Error),
    /// The signature of a plugin file is missing or malformed.
    #[error("the signature file is invalid")]
    InvalidSignature,
}

/// Decodes the content of an item.
pub(super) fn decode_item_content<T: DeserializeOwned>(
    source: &impl ItemContentSource,
    content: &BlobRef,
) -> Result<T, ContentError> {
    let bytes = source.content(content).ok_or(ContentError::Missing)?;
    serde_json::from_slice(&bytes).map_err(ContentError::Malformed)
}

/// The signature of a plugin file, if the bundle has one.
pub(super) fn plugin_signature(
    source: &impl ItemContentSource,
    items: &Items,
    name: &str,
) -> Result<Option<Signature>, ContentError> {
    let Some(content) = items.get(&(ItemKind::PluginSignature, name.to_owned())) else { return Ok(None) };
    let signature = source.content(content).and_then(|bytes| Signature::from_file(str::from_utf8(&bytes).ok()?));
    signature.map(Some).ok_or(ContentError::InvalidSignature)
}

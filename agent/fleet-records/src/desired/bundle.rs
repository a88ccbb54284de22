//! The desired state of one site.

use std::collections::{BTreeMap, BTreeSet};

use agent_compat::hcl::key_order::KeyOrder;
use agent_core::labels::Labels;
use agent_core::state::blob::BlobRef;
use agent_core::state::bundle::RevisionId;
use serde::{Deserialize, Serialize};

/// The type of an item, which determines the format of its content. New variants must be appended at the end.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum ItemKind {
    /// A KV prefix that the hub owns: keys below the prefix that are not in the bundle are deleted. The content is
    /// empty.
    Prefix,
    /// A KV entry, named by its key. The content is the value.
    Key,
    /// An ACL policy. The content is a [`PolicyItem`] in JSON.
    Policy,
    /// A file of the plugin store: a component, or its precompiled variants (see [`agent_node_rules::plugin::release`]).
    PluginFile,
    /// The signature of the [`ItemKind::PluginFile`] with the same name, in the text format of a signature file.
    PluginSignature,
    /// A `plugin` block, named by the plugin. The content is a [`Definition`] in JSON.
    Plugin,
    /// A `service` block, named by the service ID. The content is a [`Definition`] in JSON.
    Service,
    /// A `check` block, named by the check ID. The content is a [`Definition`] in JSON.
    Check,
    /// A `template` block, named by its destination. The content is a [`Definition`] in JSON.
    Template,
    /// A prepared query. The content is a [`agent_query_rules::prepared::Query`] in JSON, without its name and ID. Only
    /// datacenters get this kind, which a site of version 0.11 could not decode.
    Query,
}

impl ItemKind {
    /// Returns the name of the item type, as used in messages.
    pub fn name(self) -> &'static str {
        match self {
            ItemKind::Prefix => "prefix",
            ItemKind::Key => "key",
            ItemKind::Policy => "policy",
            ItemKind::PluginFile => "plugin file",
            ItemKind::PluginSignature => "plugin signature",
            ItemKind::Plugin => "plugin",
            ItemKind::Service => "service",
            ItemKind::Check => "check",
            ItemKind::Template => "template",
            ItemKind::Query => "query",
        }
    }
}

/// One key, policy, file or definition.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct Item {
    /// The type.
    pub kind: ItemKind,
    /// The name, which is unique among the items of this type in a bundle.
    pub name: String,
    /// The content.
    pub content: BlobRef,
}

/// The content of each item, by type and name.
pub type Items = BTreeMap<(ItemKind, String), BlobRef>;

/// Everything that one site should have.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Bundle {
    /// The revision that the items come from.
    pub revision: RevisionId,
    /// The site's keys, policies, plugins and definitions. They can change without a new revision if the site's labels
    /// change.
    pub items: Items,
}

/// The definition of a service, check, template or plugin, for some or all nodes of a site. It holds one block of agent
/// configuration.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct Definition {
    /// Selects nodes by `name` and node metadata, as [`agent_core::labels::matches_selector`] does. Empty selects all nodes.
    #[serde(default, skip_serializing_if = "Labels::is_empty")]
    pub nodes: Labels,
    /// The body of the configuration block, as in a JSON configuration file. The body is self-contained: it does not
    /// refer to files on the hub.
    pub body: serde_json::Value,
    /// The assignments whose `plugin` blocks this definition prefers. See [`super::plugin_scope`].
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub plugin_scopes: BTreeSet<String>,
    /// The order of the keys in a template's `config`.
    #[serde(default, skip_serializing_if = "KeyOrder::is_sorted")]
    pub config_order: KeyOrder,
}

/// An ACL policy of a site.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct PolicyItem {
    /// The description.
    pub description: String,
    /// The rules in HCL or JSON.
    pub rules: String,
}

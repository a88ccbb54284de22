//! The definitions that the applied bundle provides for nodes to run. Each node also stores the definitions in its data
//! directory.

use std::collections::BTreeMap;

use agent_core::labels::NAME_LABEL;
use agent_core::state::State;
use agent_core::state::blob::BlobRef;
use agent_core::state::bundle::RevisionId;
use agent_core::trailer::is_default;
use serde::{Deserialize, Serialize};

use super::confirmation::ConfirmationTimeout;
use super::item_id;
use crate::applied::AppliedRecords;
use crate::applied::confirmation::ConfirmationRecord;
use crate::desired::{Definition, Item, ItemKind};
use crate::release::{AssignedReleases, ReleaseRecords};
use crate::values::{ValueRules, ValueSelection};

/// The kinds of items whose content is a [`Definition`].
pub(super) const DEFINITION_KINDS: [ItemKind; 4] =
    [ItemKind::Plugin, ItemKind::Service, ItemKind::Check, ItemKind::Template];

/// One block of configuration from the hub.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct NamedDefinition {
    /// The type of the block.
    pub kind: ItemKind,
    /// The name of the item.
    pub name: String,
    /// The body of the configuration block, and the selector for the nodes that run it.
    pub definition: Definition,
}

impl NamedDefinition {
    /// Whether the definition's node selector matches the node name `node`. Conditions on node metadata are not
    /// checked.
    pub fn matches_node_name(&self, node: &str) -> bool {
        self.definition.nodes.get(NAME_LABEL).is_none_or(|pattern| agent_compat::go::matches(pattern, node))
    }
}

/// The definitions for all nodes of a site.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct NodeDefinitions {
    /// The applied revision.
    pub revision: RevisionId,
    /// Whether the site went back to this revision from a newer one. See [`super::AppliedBundleRecord::is_undo`].
    pub is_undo: bool,
    /// The digest of the bundle's list of items. Empty without a bundle, and in a file that version 0.7 has stored.
    pub items: String,
    /// The bundle's confirmation timeout, or `None` once the bundle is confirmed. A confirmation does not notify the
    /// watchers of [`super::applied_bundle_topic`], because nodes would then reload their definitions for nothing.
    pub unconfirmed: Option<ConfirmationTimeout>,
    /// Whether the bundle is confirmed, but the hub has yet to call it stable. A change notifies no watcher either.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_on_trial: bool,
    /// Plugins, services, checks and templates, in this order.
    pub definitions: Vec<NamedDefinition>,
    /// The plugin files, by plugin name.
    pub plugin_files: BTreeMap<String, BlobRef>,
    /// The values that the nodes send to the hub.
    #[serde(skip_serializing_if = "ValueSelection::is_empty")]
    pub values: ValueSelection,
    /// The releases that the nodes should run.
    #[serde(skip_serializing_if = "is_default")]
    pub releases: AssignedReleases,
}

/// Reads the definitions of the applied bundle from the [`State`].
pub trait AppliedDefinitions {
    /// The definitions of the applied bundle. To learn of changes, watch [`super::applied_bundle_topic`].
    fn node_definitions(&self) -> NodeDefinitions;
}

impl AppliedDefinitions for State {
    fn node_definitions(&self) -> NodeDefinitions {
        let applied = self.applied_bundle_record().unwrap_or_default();
        let items = |kind| self.applied_items(item_id(kind, ""));
        // The leader has already decoded every definition, but decoding can still fail on this node. In that case, use
        // a default `Definition`. Its empty body is invalid, so the node reports the definition as a problem.
        let decode = |Item { kind, name, content }| {
            let definition = self.blob(&content).and_then(|bytes| serde_json::from_slice(&bytes).ok());
            NamedDefinition { kind, name, definition: definition.unwrap_or_default() }
        };
        NodeDefinitions {
            revision: applied.revision,
            is_undo: applied.is_undo,
            items: applied.items,
            unconfirmed: self.bundle_confirmation().unconfirmed.map(|attempt| attempt.timeout),
            is_on_trial: self.bundle_confirmation().trial.is_some(),
            definitions: DEFINITION_KINDS.into_iter().flat_map(items).map(decode).collect(),
            plugin_files: items(ItemKind::PluginFile).map(|item| (item.name, item.content)).collect(),
            values: self.applied_value_rules(),
            releases: self.assigned_releases(),
        }
    }
}

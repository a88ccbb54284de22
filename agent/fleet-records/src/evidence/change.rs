//! Determines which nodes are affected when a site's bundle changes. The site stores the result together with the new
//! bundle.

use std::collections::BTreeSet;

use agent_core::labels::Labels;
use agent_core::state::State;
use agent_core::state::bundle::RevisionId;
use agent_core::state::tables::{Collection, Index};
use agent_node_rules::plugin::release::storage_name_for_releases;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::template_key_reads::TemplateKeyReads;
use crate::desired::plugin_scope::scoped_name;
use crate::desired::{Bundle, Definition, ItemKind};
use crate::release;

/// The ID of the document in [`Collection::Applied`] that holds the [`BundleChange`].
pub(crate) const BUNDLE_CHANGE_DOCUMENT_ID: &str = "change";

/// The maximum total size of the text in each list of a [`BundleChange`]. Further entries are dropped.
const CHANGE_LIST_BYTES_MAX: usize = 16 << 10;

/// Records which of a site's nodes were affected when the current revision's bundle replaced the previous bundle. Nodes
/// are not listed by name, but described by selectors, such as `role=till`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(crate) struct BundleChange {
    revision: RevisionId,
    /// The selectors of the nodes that are affected, because they run an affected definition. A definition is affected
    /// if it was added, changed or removed, or if it uses a changed key or plugin.
    pub(super) affected: BTreeSet<Labels>,
    /// The definitions that were added or changed, or that use a changed key or plugin. Each entry is
    /// `(type, name, node selector)`.
    pub(super) definitions: BTreeSet<(ItemKind, String, Labels)>,
    /// The selectors of the nodes that might be affected. Such a node runs a definition that could depend on a changed
    /// key or policy, although the definition does not name it. An example is a template that computes its key names.
    pub(super) possibly_affected: BTreeSet<Labels>,
    /// True if an ACL policy has changed, or a KV key that no template refers to by name. The definitions do not show
    /// which programs use such a policy or key, so any node might be affected.
    pub(super) has_unknown_readers: bool,
    /// Whether the change includes a lictor release. Changing a release affects every node.
    pub(super) has_release: bool,
}

type ItemName = (ItemKind, String);

impl BundleChange {
    /// Returns the stored record of the last bundle change and its Raft index. Returns `None` unless that record is for
    /// `revision`.
    pub(super) fn load(state: &State, revision: RevisionId) -> Option<(BundleChange, Index)> {
        let document = state.document(Collection::Applied, BUNDLE_CHANGE_DOCUMENT_ID).value?;
        let change: BundleChange = serde_json::from_str(&document.text).ok()?;
        (revision > 0 && change.revision == revision).then_some((change, document.modify_index))
    }

    /// Determines which nodes are affected when the bundle `after` replaces `before`. Returns `None` if the bundles are
    /// equal.
    ///
    /// Both bundles can belong to the same revision, because a bundle also changes when the site's labels change. The
    /// function then starts from the `BundleChange` that is stored for this revision, and adds to it.
    pub(crate) fn between(state: &State, before: &Bundle, after: &Bundle) -> Option<BundleChange> {
        if before == after {
            return None;
        }
        let earlier = BundleChange::load(state, after.revision).filter(|_| before.revision == after.revision);
        let mut change =
            BundleChange { revision: after.revision, ..earlier.map(|(change, _)| change).unwrap_or_default() };
        let names = before.items.keys().chain(after.items.keys());
        let changed: BTreeSet<&ItemName> =
            names.filter(|name| before.items.get(*name) != after.items.get(*name)).collect();
        let replaced = decode_definitions(state, before, |name| changed.contains(name));
        change.affected.extend(replaced.into_iter().map(|(_, definition)| definition.nodes));
        let definitions = decode_definitions(state, after, |_| !changed.is_empty());
        for (name, definition) in &definitions {
            if changed.contains(*name) || uses_changed_plugin(name, definition, &changed) {
                change.add_affected_definition(name, definition);
            }
        }
        if changed.iter().any(|(kind, name)| *kind == ItemKind::Key && name.starts_with(release::KEY_PREFIX)) {
            change.has_release = true;
            change.affected.insert(Labels::new());
        }
        change.add_key_and_policy_dependents(&definitions, &changed);
        truncate_list(&mut change.affected, selector_size_bytes);
        truncate_list(&mut change.possibly_affected, selector_size_bytes);
        truncate_list(&mut change.definitions, |(_, name, selector)| name.len() + selector_size_bytes(selector));
        Some(change)
    }

    fn add_affected_definition(&mut self, (kind, name): &ItemName, definition: &Definition) {
        self.affected.insert(definition.nodes.clone());
        self.definitions.insert((*kind, name.clone(), definition.nodes.clone()));
    }

    /// Records which of `definitions` depend on a key or policy in `changed`. A template that names a changed key is
    /// affected. A definition that merely could depend on the change is possibly affected.
    fn add_key_and_policy_dependents(
        &mut self,
        definitions: &[(&ItemName, Definition)],
        changed: &BTreeSet<&ItemName>,
    ) {
        let keys = || changed.iter().copied().filter(|(kind, _)| matches!(kind, ItemKind::Key | ItemKind::Prefix));
        let mut unnamed: BTreeSet<&ItemName> = keys().collect();
        let has_changed_keys = !unnamed.is_empty();
        for (name, template) in
            definitions.iter().filter(|((kind, _), _)| has_changed_keys && *kind == ItemKind::Template)
        {
            let reads = TemplateKeyReads::of_template(&template.body);
            let is_read = |(kind, name): &ItemName| match kind {
                ItemKind::Prefix => reads.overlaps_prefix(name),
                _ => reads.references_key(name),
            };
            unnamed.retain(|key| !is_read(key));
            if keys().any(is_read) {
                self.add_affected_definition(name, template);
            } else if reads.has_computed_keys {
                self.possibly_affected.insert(template.nodes.clone());
            }
        }
        let has_changed_policy = changed.iter().any(|(kind, _)| *kind == ItemKind::Policy);
        let may_affect_applications = !unnamed.is_empty() || changed.iter().any(|(kind, _)| *kind == ItemKind::Query);
        self.has_unknown_readers |= has_changed_policy || may_affect_applications;
        // If a policy has changed, any definition might be affected.
        //
        // If a changed key appears in no template, an application probably reads it directly. Services and checks might
        // then be affected, because their health shows whether the applications still work.
        let may_depend = |kind: ItemKind| {
            has_changed_policy || may_affect_applications && matches!(kind, ItemKind::Service | ItemKind::Check)
        };
        let dependents = definitions.iter().filter(|((kind, _), _)| may_depend(*kind));
        self.possibly_affected.extend(dependents.map(|(_, definition)| definition.nodes.clone()));
    }
}

/// Decodes those definitions in `bundle` for which `is_wanted` returns `true`. A definition that cannot be decoded is
/// assumed to select all nodes.
fn decode_definitions<'a>(
    state: &State,
    bundle: &'a Bundle,
    is_wanted: impl Fn(&ItemName) -> bool,
) -> Vec<(&'a ItemName, Definition)> {
    use ItemKind::{Check, Plugin, Service, Template};
    let items = bundle
        .items
        .iter()
        .filter(|(name, _)| matches!(name.0, Plugin | Service | Check | Template) && is_wanted(name));
    let decode = |content| state.blob(content).and_then(|bytes| serde_json::from_slice::<Definition>(&bytes).ok());
    items.map(|(name, content)| (name, decode(content).unwrap_or_default())).collect()
}

/// Whether a definition declares or runs a plugin whose block, file or signature has changed.
fn uses_changed_plugin((kind, name): &ItemName, definition: &Definition, changed: &BTreeSet<&ItemName>) -> bool {
    let is_changed = |plugin: &str| {
        let kinds = [ItemKind::Plugin, ItemKind::PluginFile, ItemKind::PluginSignature];
        let mut names = vec![plugin.to_owned(), storage_name_for_releases(plugin)];
        names.extend(definition.plugin_scopes.iter().map(|assignment| scoped_name(plugin, assignment)));
        kinds.iter().any(|kind| names.iter().any(|name| changed.contains(&(*kind, name.clone()))))
    };
    if *kind == ItemKind::Plugin { is_changed(name) } else { references_plugin(&definition.body, &is_changed) }
}

/// Whether a block, or a block nested in it, names a plugin for which `is_wanted` returns `true`.
fn references_plugin(body: &Value, is_wanted: &dyn Fn(&str) -> bool) -> bool {
    match body {
        Value::Array(blocks) => blocks.iter().any(|block| references_plugin(block, is_wanted)),
        Value::Object(fields) => fields.iter().any(|(field, value)| match value {
            Value::String(name) => {
                ["plugin", "renderer"].iter().any(|known| field.eq_ignore_ascii_case(known)) && is_wanted(name)
            }
            nested => references_plugin(nested, is_wanted),
        }),
        _ => false,
    }
}

fn selector_size_bytes(selector: &Labels) -> usize {
    selector.iter().map(|(key, value)| key.len() + value.len()).sum()
}

fn truncate_list<T: Ord>(list: &mut BTreeSet<T>, size: impl Fn(&T) -> usize) {
    let mut bytes = 0;
    list.retain(|entry| {
        bytes += size(entry);
        bytes <= CHANGE_LIST_BYTES_MAX
    });
}

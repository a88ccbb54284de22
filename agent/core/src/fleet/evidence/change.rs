//! Determines which nodes are affected when a site's bundle changes. The site stores the result together with the new
//! bundle.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::key_reads::KeyReads;
use crate::fleet::desired::{Bundle, Definition, ItemKind, RevisionId};
use crate::fleet::{Labels, release};
use crate::plugin::release::store_name;
use crate::state::State;
use crate::state::tables::{Collection, Index};

/// The ID of the document in [`Collection::Applied`] that holds the [`Change`].
pub(in crate::fleet) const CHANGE_DOCUMENT_ID: &str = "change";

/// The maximum total size of the text in each list of a [`Change`]. Further entries are dropped.
const LIST_BYTES_MAX: usize = 16 << 10;

/// Describes which nodes are affected by a site's change from its previous revision to its applied revision. Nodes are
/// identified by selectors.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(in crate::fleet) struct Change {
    revision: RevisionId,
    /// The selectors of the definitions that were added, changed or removed, or that use a changed key or plugin.
    pub(super) affected: BTreeSet<Labels>,
    /// The affected definitions that the site still has, each with its name and its selector.
    pub(super) definitions: BTreeSet<(ItemKind, String, Labels)>,
    /// The selectors of the definitions that may depend on a changed key or policy without naming it.
    pub(super) possibly_affected: BTreeSet<Labels>,
    /// Whether the change includes a policy, or a key that no template names. A program on any node may depend on such
    /// an item.
    pub(super) has_unknown_readers: bool,
    /// Whether a release changed, which affects every node.
    pub(super) has_release: bool,
}

type ItemName = (ItemKind, String);

impl Change {
    /// Returns the stored change with its Raft index, if that change led to `revision`.
    pub(super) fn load(state: &State, revision: RevisionId) -> Option<(Change, Index)> {
        let document = state.document(Collection::Applied, CHANGE_DOCUMENT_ID).value?;
        let change: Change = serde_json::from_str(&document.text).ok()?;
        (revision > 0 && change.revision == revision).then_some((change, document.modify_index))
    }

    /// Returns the record to store when `after` replaces `before`, or `None` if the bundles are equal. New labels can
    /// change the bundle without creating a new revision. In that case, the differences are added to the existing
    /// record of the current revision.
    pub(in crate::fleet) fn between(state: &State, before: &Bundle, after: &Bundle) -> Option<Change> {
        if before == after {
            return None;
        }
        let earlier = Change::load(state, after.revision).filter(|_| before.revision == after.revision);
        let mut change = Change { revision: after.revision, ..earlier.map(|(change, _)| change).unwrap_or_default() };
        let names = before.items.keys().chain(after.items.keys());
        let changed: BTreeSet<&ItemName> =
            names.filter(|name| before.items.get(*name) != after.items.get(*name)).collect();
        let replaced = decode_definitions(state, before, |name| changed.contains(name));
        change.affected.extend(replaced.into_iter().map(|(_, definition)| definition.nodes));
        let definitions = decode_definitions(state, after, |_| !changed.is_empty());
        for (name, definition) in &definitions {
            if changed.contains(*name) || uses_changed_plugin(name, definition, &changed) {
                change.add_affected(name, definition);
            }
        }
        if changed.iter().any(|(kind, name)| *kind == ItemKind::Key && name.starts_with(release::KEY_PREFIX)) {
            change.has_release = true;
            change.affected.insert(Labels::new());
        }
        change.add_dependent_definitions(&definitions, &changed);
        truncate_list(&mut change.affected, selector_bytes);
        truncate_list(&mut change.possibly_affected, selector_bytes);
        truncate_list(&mut change.definitions, |(_, name, selector)| name.len() + selector_bytes(selector));
        Some(change)
    }

    fn add_affected(&mut self, (kind, name): &ItemName, definition: &Definition) {
        self.affected.insert(definition.nodes.clone());
        self.definitions.insert((*kind, name.clone(), definition.nodes.clone()));
    }

    /// Adds the definitions that depend on the changed keys and policies.
    fn add_dependent_definitions(&mut self, definitions: &[(&ItemName, Definition)], changed: &BTreeSet<&ItemName>) {
        let keys = || changed.iter().copied().filter(|(kind, _)| matches!(kind, ItemKind::Key | ItemKind::Prefix));
        let mut unnamed: BTreeSet<&ItemName> = keys().collect();
        let has_changed_keys = !unnamed.is_empty();
        for (name, template) in
            definitions.iter().filter(|((kind, _), _)| has_changed_keys && *kind == ItemKind::Template)
        {
            let reads = KeyReads::of_template(&template.body);
            let is_read = |(kind, name): &ItemName| match kind {
                ItemKind::Prefix => reads.overlaps_prefix(name),
                _ => reads.references_key(name),
            };
            unnamed.retain(|key| !is_read(key));
            if keys().any(is_read) {
                self.add_affected(name, template);
            } else if reads.has_computed_keys {
                self.possibly_affected.insert(template.nodes.clone());
            }
        }
        let has_changed_policy = changed.iter().any(|(kind, _)| *kind == ItemKind::Policy);
        self.has_unknown_readers |= has_changed_policy || !unnamed.is_empty();
        // Any definition may depend on a changed policy. If no template names a changed key, a program may still read
        // that key directly. Services and checks then count as possibly affected, because their health shows whether
        // such programs still work.
        let may_depend = |kind: ItemKind| {
            has_changed_policy || !unnamed.is_empty() && matches!(kind, ItemKind::Service | ItemKind::Check)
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
        let names = [plugin.to_owned(), store_name(plugin)];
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

fn selector_bytes(selector: &Labels) -> usize {
    selector.iter().map(|(key, value)| key.len() + value.len()).sum()
}

fn truncate_list<T: Ord>(list: &mut BTreeSet<T>, size: impl Fn(&T) -> usize) {
    let mut bytes = 0;
    list.retain(|entry| {
        bytes += size(entry);
        bytes <= LIST_BYTES_MAX
    });
}

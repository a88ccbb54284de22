//! Plans the command that makes a site's state match a bundle.
//!
//! The plan compares the bundle with the keys, policies and plugins that the site actually has. The plan therefore also
//! reverts local changes to those items.

use std::collections::{BTreeMap, BTreeSet};

use agent_core::acl::record::Record;
use agent_core::digest::Digest;
use agent_core::state::blob::BlobRef;
use agent_core::state::bundle::BundleOp;
use agent_core::state::tables::{Collection, Document, DocumentOp, PluginVersion};
use agent_core::state::{Command, State};
use agent_core::watch::Topic;
use agent_node_rules::plugin::release;
use serde::Serialize;

use super::limits::{ContentError, HubPermissions, decode_item_content, plugin_signature};
use super::query::{put_query_op, query_id};
use super::replaced_keys::ops_to_restore_keys;
use super::{
    APPLIED_BUNDLE_DOCUMENT_ID, AppliedBundleRecord, ITEM_DOCUMENT_ID_PREFIX, PREVIOUS_BLOBS_DOCUMENT_ID,
    PreviousRevisionBlobs, confirmation, item_id,
};
use crate::applied::AppliedRecords;
use crate::datacenters::DatacenterTargets;
use crate::delivery::BundleVersion;
use crate::desired::{Bundle, Item, ItemKind, Items, PolicyItem};
use crate::evidence::{BUNDLE_CHANGE_DOCUMENT_ID, BundleChange};
use crate::hub::HubRecords;

/// Returns the ID of a policy from a hub. The ID depends only on the name, so tokens stay linked even if the policy is
/// removed and added again.
pub(crate) fn policy_id(name: &str) -> String {
    id_from_name("policy", name)
}

pub(super) fn id_from_name(kind: &str, name: &str) -> String {
    let hex = Digest::of(format!("lictor fleet {kind}\n{name}").as_bytes()).hex();
    format!("{}-{}-8{}-8{}-{}", &hex[..8], &hex[8..12], &hex[13..16], &hex[17..20], &hex[20..32])
}

/// Returns the command that applies `bundle`, or `None` if the state already matches. The caller must already have
/// validated the bundle and stored its blobs. For a bundle that a hub offers, use
/// [`confirmation::command_to_apply_offered_bundle`], which also allows the site to revert the bundle.
///
/// # Errors
/// The content of an item is missing or invalid.
pub fn command_to_apply_bundle(
    state: &State,
    hub: &str,
    bundle: &Bundle,
    allowed: &HubPermissions,
) -> Result<Option<Command>, ContentError> {
    Ok(guarded_apply_command(state, ops_to_apply_bundle(state, hub, bundle, allowed)?))
}

pub(super) fn ops_to_apply_bundle(
    state: &State,
    hub: &str,
    bundle: &Bundle,
    allowed: &HubPermissions,
) -> Result<Vec<BundleOp>, ContentError> {
    let before = state.applied_bundle();
    let mut ops = Vec::new();
    for (kind, name) in before.items.keys().filter(|key| !bundle.items.contains_key(key)) {
        ops.push(delete_record_op(Collection::Applied, item_id(*kind, name)));
        // This item is no longer in the bundle, so delete the key or policy. If `wan.hub_policy` does not let the hub
        // write it, leave it in place. It then becomes an ordinary local key or policy, which the hub no longer
        // manages.
        match (kind, allowed.require_write_access(*kind, name)) {
            (ItemKind::Key, Ok(())) => ops.push(BundleOp::DeleteKey(name.clone())),
            (ItemKind::Policy, Ok(())) => ops.push(delete_record_op(Collection::AclPolicy, policy_id(name))),
            (ItemKind::Query, Ok(())) => ops.push(delete_record_op(Collection::Query, query_id(name))),
            _ => {}
        }
    }
    for ((kind, name), content) in &bundle.items {
        if before.items.get(&(*kind, name.clone())) != Some(content) {
            ops.push(put_applied_record_op(
                &item_id(*kind, name),
                &Item { kind: *kind, name: name.clone(), content: *content },
            ));
        }
        match kind {
            ItemKind::Key if !has_key_with_content(state, name, content) => {
                ops.push(BundleOp::PutKey(name.clone(), *content))
            }
            ItemKind::Policy => ops.extend(put_policy_op(state, name, decode_item_content(state, content)?)),
            ItemKind::Query => ops.extend(put_query_op(state, name, decode_item_content(state, content)?)),
            _ => {}
        }
    }
    ops.extend(ops_to_delete_extra_keys(state, &bundle.items));
    ops.extend(ops_to_restore_keys(state, &before, bundle, allowed));
    ops.extend(plugin_change_ops(state, &before.items, &bundle.items)?);
    ops.extend(ops_to_update_bundle_records(state, hub, &before, bundle));
    Ok(ops)
}

/// If the site has left the hub that provided the applied bundle, returns the command that deletes the records of that
/// bundle. The bundle's KV keys, policies and plugin files stay at the site.
pub fn command_to_delete_bundle_records(state: &State) -> Option<Command> {
    let hub = state.applied_bundle_record()?.hub;
    // A datacenter keeps the bundle of its former primary until the new one has a revision for it.
    if state.hubs().any(|(name, _)| name == hub) || state.datacenter_hub().is_some() {
        return None;
    }
    let items = state
        .documents_with_id_prefix(Collection::Applied, ITEM_DOCUMENT_ID_PREFIX)
        .map(|(_, document)| document.id.clone());
    let items = items.chain(confirmation::DOCUMENT_IDS.map(str::to_owned));
    let ids = items
        .chain([APPLIED_BUNDLE_DOCUMENT_ID, BUNDLE_CHANGE_DOCUMENT_ID, PREVIOUS_BLOBS_DOCUMENT_ID].map(str::to_owned));
    guarded_apply_command(state, ids.map(|id| delete_record_op(Collection::Applied, id)).collect())
}

/// Returns the topics to watch for local changes to the items of `bundle`: its KV keys, policies and plugin files.
pub fn topics_of_bundle_items(bundle: &Bundle) -> Vec<Topic> {
    let prefixes: Vec<&String> = items_of_kind(&bundle.items, ItemKind::Prefix).map(|(name, _)| name).collect();
    let topics = bundle.items.keys().filter_map(|(kind, name)| match kind {
        ItemKind::Prefix => Some(Topic::KvPrefix(name.clone())),
        ItemKind::Key if !prefixes.iter().any(|prefix| name.starts_with(*prefix)) => Some(Topic::KvKey(name.clone())),
        ItemKind::Policy => Some(Topic::documents(Collection::AclPolicy)),
        ItemKind::Query => Some(Topic::documents(Collection::Query)),
        ItemKind::PluginFile => Some(Topic::PLUGINS),
        _ => None,
    });
    topics.collect::<BTreeSet<_>>().into_iter().collect()
}

/// Returns a precondition for a command: the applied bundle must still be the one in `state`. This keeps a command from
/// a former leader from taking effect.
pub(crate) fn expect_bundle_unchanged_op(state: &State) -> DocumentOp {
    let index =
        state.document(Collection::Applied, APPLIED_BUNDLE_DOCUMENT_ID).value.map_or(0, |head| head.modify_index);
    DocumentOp::Expect { collection: Collection::Applied, id: APPLIED_BUNDLE_DOCUMENT_ID.to_owned(), index }
}

pub(super) fn guarded_apply_command(state: &State, ops: Vec<BundleOp>) -> Option<Command> {
    let condition = BundleOp::Document(expect_bundle_unchanged_op(state));
    (!ops.is_empty()).then(|| Command::ApplyBundle([condition].into_iter().chain(ops).collect()))
}

pub(super) fn items_of_kind(items: &Items, kind: ItemKind) -> impl Iterator<Item = (&String, &BlobRef)> {
    let from = items.range((kind, String::new())..);
    from.map_while(move |((of, name), content)| (*of == kind).then_some((name, content)))
}

pub(super) fn put_applied_record_op(id: &str, value: &impl Serialize) -> BundleOp {
    let text = serde_json::to_string(value).expect("strings and numbers can be serialized");
    let document = Box::new(Document::new(Collection::Applied, id, text.into()));
    BundleOp::Document(DocumentOp::Put { document, cas: None })
}

pub(super) fn delete_record_op(collection: Collection, id: String) -> BundleOp {
    BundleOp::Document(DocumentOp::Delete { collection, id, cas: None })
}

fn has_key_with_content(state: &State, key: &str, content: &BlobRef) -> bool {
    state.kv_get_ref(key).value.is_some_and(|entry| entry.flags == 0 && BlobRef::of(&entry.value) == *content)
}

fn put_policy_op(state: &State, name: &str, PolicyItem { description, rules }: PolicyItem) -> Option<BundleOp> {
    let mut policy = Record::new(Collection::AclPolicy, &policy_id(name), name);
    policy.set("Description", description.into());
    policy.set("Rules", rules.into());
    let stored = Record::by_id(state, Collection::AclPolicy, &policy.id);
    let is_stored = stored.is_some_and(|stored| stored.name == name && stored.members == policy.members);
    (!is_stored).then(|| BundleOp::Document(DocumentOp::Put { document: Box::new(policy.to_document()), cas: None }))
}

fn ops_to_delete_extra_keys<'a>(state: &'a State, items: &'a Items) -> impl Iterator<Item = BundleOp> + 'a {
    let is_extra = |key: &str| !items.contains_key(&(ItemKind::Key, key.to_owned()));
    let prefixes = items_of_kind(items, ItemKind::Prefix).map(|(prefix, _)| prefix);
    let with_extra_keys =
        prefixes.filter(move |prefix| state.kv.entries_with_prefix(prefix).any(|entry| is_extra(&entry.key)));
    with_extra_keys.map(|prefix| BundleOp::PrunePrefix(prefix.clone()))
}

/// Returns the plugin files in `items`, keyed by their names in the site's plugin store. Each value is
/// `(item name, content, version)`.
///
/// A plugin's WebAssembly component can come with a release file, which holds precompiled variants of it (see
/// [`agent_node_rules::plugin::release`]). For a release file, `version` is the digest of that component. For any other file, it
/// is empty.
fn plugin_files_to_store(items: &Items) -> BTreeMap<String, (&String, BlobRef, String)> {
    let files = || items_of_kind(items, ItemKind::PluginFile);
    let components: BTreeMap<String, _> =
        files().map(|file| (release::storage_name_for_releases(file.0), file)).collect();
    let stored = files().map(|(name, content)| match components.get(name) {
        Some((plugin, component)) => (
            release::storage_name_for_releases(&release::plugin_name_with_hub_suffix(plugin)),
            (name, *content, component.digest.hex()),
        ),
        None => (release::plugin_name_with_hub_suffix(name), (name, *content, String::new())),
    });
    stored.collect()
}

fn plugin_change_ops(state: &State, before: &Items, items: &Items) -> Result<Vec<BundleOp>, ContentError> {
    let wanted = plugin_files_to_store(items);
    let removed = plugin_files_to_store(before).into_keys().filter(|name| !wanted.contains_key(name));
    let mut ops: Vec<BundleOp> = removed.map(BundleOp::RemovePlugin).collect();
    for (name, (item, BlobRef { digest, size }, version)) in wanted {
        let summary = "Delivered by the hub".to_owned();
        let signature = plugin_signature(state, items, item)?;
        let version = PluginVersion { digest, version, summary, size, signature, publish_index: 0 };
        let newest = state.plugins.get(&name).and_then(|plugin| plugin.versions.first());
        if newest.is_none_or(|newest| PluginVersion { publish_index: 0, ..newest.clone() } != version) {
            ops.push(BundleOp::PutPlugin(name, Box::new(version)));
        }
    }
    Ok(ops)
}

fn ops_to_update_bundle_records(state: &State, hub: &str, before: &Bundle, bundle: &Bundle) -> Vec<BundleOp> {
    let applied = state.applied_bundle_record();
    let of_this_hub = applied.as_ref().filter(|applied| applied.hub == hub);
    let is_same_revision = of_this_hub.is_some_and(|applied| applied.revision == bundle.revision);
    let is_undo = of_this_hub.is_some_and(|last| last.revision > bundle.revision || is_same_revision && last.is_undo);
    let items = BundleVersion::of(bundle).items.hex();
    let head = AppliedBundleRecord { hub: hub.to_owned(), revision: bundle.revision, is_undo, items };
    let mut ops = Vec::new();
    if !is_same_revision {
        let kept: BTreeSet<Digest> = bundle.items.values().map(|content| content.digest).collect();
        let replaced = before.items.values().map(|content| content.digest).filter(|digest| !kept.contains(digest));
        ops.push(put_applied_record_op(
            PREVIOUS_BLOBS_DOCUMENT_ID,
            &PreviousRevisionBlobs { digests: replaced.map(|digest| digest.hex()).collect() },
        ));
    }
    ops.extend(
        BundleChange::between(state, before, bundle)
            .map(|change| put_applied_record_op(BUNDLE_CHANGE_DOCUMENT_ID, &change)),
    );
    if applied.as_ref() != Some(&head) {
        ops.push(put_applied_record_op(APPLIED_BUNDLE_DOCUMENT_ID, &head));
    }
    ops
}

//! Keeps the site's own keys that a revision overwrites or deletes, so that undoing the revision brings them back.
//!
//! The leader saves each value as a blob before it applies the bundle. The copy stays for as long as the hub manages
//! the key. Only a return to an earlier revision restores it: a later revision that drops the key means to delete it.

use std::cell::LazyCell;
use std::collections::{BTreeMap, BTreeSet};

use agent_core::digest::Digest;
use agent_core::state::blob::{self, BlobRef};
use agent_core::state::bundle::{BundleOp, RevisionId};
use agent_core::state::command::{KvOp, KvWrite};
use agent_core::state::tables::{Collection, UnixMs};
use agent_core::state::{Command, State};
use serde::{Deserialize, Serialize};

use super::limits::HubPermissions;
use super::plan::{delete_record_op, guarded_apply_command, items_of_kind, put_applied_record_op};
use crate::applied::AppliedRecords;
use crate::desired::{Bundle, ItemKind, Items};

const DOCUMENT_ID_PREFIX: &str = "replaced/";

/// The copy of one of the site's own keys.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct ReplacedKey {
    key: String,
    /// The revision that replaced the key.
    revision: RevisionId,
    content: BlobRef,
    flags: u64,
}

impl ReplacedKey {
    fn document_id(&self) -> String {
        format!("{DOCUMENT_ID_PREFIX}{}", Digest::of(self.key.as_bytes()).hex())
    }
}

fn saved_keys(state: &State) -> impl Iterator<Item = ReplacedKey> {
    let documents = state.documents_with_id_prefix(Collection::Applied, DOCUMENT_ID_PREFIX);
    documents.filter_map(|(_, document)| serde_json::from_str(&document.text).ok())
}

pub(super) fn saved_blobs(state: &State) -> impl Iterator<Item = Digest> {
    saved_keys(state).map(|saved| saved.content.digest)
}

fn manages(items: &Items, key: &str) -> bool {
    items.contains_key(&(ItemKind::Key, key.to_owned()))
        || items_of_kind(items, ItemKind::Prefix).any(|(prefix, _)| key.starts_with(prefix))
}

/// Returns the site's own keys that applying `bundle` would overwrite or delete, and whose current value is not saved.
pub fn keys_replaced_by(state: &State, bundle: &Bundle) -> BTreeSet<String> {
    let before = state.applied_bundle().items;
    let added = |kind| items_of_kind(&bundle.items, kind).map(|(name, _)| name);
    let overwritten = added(ItemKind::Key).filter(|key| state.kv_get_ref(key).value.is_some());
    let pruned =
        added(ItemKind::Prefix).flat_map(|prefix| state.kv.entries_with_prefix(prefix)).map(|entry| &entry.key);
    let saved: BTreeMap<String, ReplacedKey> = saved_keys(state).map(|saved| (saved.key.clone(), saved)).collect();
    let is_saved = |key: &str| {
        saved.get(key).zip(state.kv_get_ref(key).value).is_some_and(|(saved, entry)| {
            (saved.revision, saved.flags, saved.content) == (bundle.revision, entry.flags, BlobRef::of(&entry.value))
        })
    };
    overwritten.chain(pruned).filter(|key| !manages(&before, key) && !is_saved(key)).cloned().collect()
}

/// Returns the commands that save `key` before `revision` replaces it. The last one completes the copy.
pub fn commands_to_save_key(state: &State, key: &str, revision: RevisionId, now_ms: UnixMs) -> Vec<Command> {
    let Some(entry) = state.kv_get_ref(key).value else { return Vec::new() };
    let saved = ReplacedKey { key: key.to_owned(), revision, content: BlobRef::of(&entry.value), flags: entry.flags };
    let mut steps =
        if state.has_blob(&saved.content) { Vec::new() } else { blob::ops_to_put_own_blob(&entry.value, now_ms) };
    let last = steps.pop().into_iter().flatten().map(BundleOp::Document);
    let last =
        guarded_apply_command(state, last.chain([put_applied_record_op(&saved.document_id(), &saved)]).collect());
    steps.into_iter().map(Command::Documents).chain(last).collect()
}

/// Returns the operations that restore the keys which `before` had replaced and `bundle` does not manage. A change of
/// labels that keeps the revision also counts as an undo.
pub(super) fn ops_to_restore_keys(
    state: &State,
    before: &Bundle,
    bundle: &Bundle,
    allowed: &HubPermissions,
) -> Vec<BundleOp> {
    let is_undone = |ReplacedKey { key, revision, content, .. }: &ReplacedKey| {
        bundle.revision <= *revision
            && manages(&before.items, key)
            && !manages(&bundle.items, key)
            && state.has_blob(content)
            && allowed.require_write_access(ItemKind::Key, key).is_ok()
    };
    saved_keys(state).filter(is_undone).map(|saved| BundleOp::PutKey(saved.key, saved.content)).collect()
}

/// Returns the commands that delete the copies of keys that the hub no longer manages. They first give a restored key
/// its flags, which a bundle cannot set.
pub fn commands_to_drop_saved_keys(state: &State) -> Vec<Command> {
    let items = LazyCell::new(|| state.applied_bundle().items);
    let mut commands = Vec::new();
    let mut deletions = Vec::new();
    for saved in saved_keys(state).filter(|saved| !manages(&items, &saved.key)) {
        deletions.push(delete_record_op(Collection::Applied, saved.document_id()));
        if let Some(entry) = state.kv_get_ref(&saved.key).value
            && entry.flags != saved.flags
            && BlobRef::of(&entry.value) == saved.content
        {
            let write = KvWrite { key: saved.key.clone(), value: entry.value.clone(), flags: saved.flags };
            commands.push(Command::Kv(KvOp::Cas { write, index: entry.modify_index }));
        }
    }
    commands.extend(guarded_apply_command(state, deletions));
    commands
}

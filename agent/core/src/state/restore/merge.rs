//! Decides which records of the running state survive a restore. This code is part of `apply`, so changing its behavior
//! requires a new command or a new feature level.
//!
//! Some records decide which agents and clusters may connect: the built-in CA, federated datacenters, sites with their
//! policies, peers, invitations and revocations. This module calls them *membership records*. There are two cases:
//!
//! - A cluster restores its own backup. Its current membership records are newer than the backup's, so it keeps them.
//! - A cluster was lost, and a new cluster restores its backup. The new cluster *adopts* the backup: it adds the
//!   backup's membership records to its own. From then on, it issues certificates with the backup's CA. It still trusts
//!   the CA that it had before.
//!
//! A restore never undoes a CA rotation that the cluster knows of.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::delivery_hold::delivery_hold_documents;
use crate::acl::enforcement::{PRE_UPGRADE_SETTING_ID, is_bootstrapped};
use crate::acl::node_token::is_node_token;
use crate::acl::record::ANONYMOUS_ACCESSOR_ID;
use crate::ca::enrollment::{AgentCa, SIGNING_CA_DOCUMENT_ID};
use crate::ca::rotation::FORMER_CA_ID_PREFIX;
use crate::digest::Digest;
use crate::level::SAFE_ROLLOUTS_LEVEL;
use crate::state::alerts::alert_documents_after_restore;
use crate::state::restore::issued_ids::{IdReservationInputs, reserved_ids_document};
use crate::state::tables::{Collection, Document, Index, PluginIndexes, State, UnixMs};

const CLUSTER_MEMBERSHIP_COLLECTIONS: [Collection; 4] =
    [Collection::Authority, Collection::Invitation, Collection::Revocation, Collection::Site];

const ACL_COLLECTIONS: [Collection; 5] =
    [Collection::AclToken, Collection::AclPolicy, Collection::AclRole, Collection::AuthMethod, Collection::BindingRule];

/// The ID of the `Collection::Setting` document that stores the [`AdoptedBackup`] as JSON.
const ADOPTED_BACKUP_SETTING_ID: &str = "adopted-backup";

/// Identifies the backup of a lost cluster from which this cluster has imported ("adopted") the CA, sites, peers and
/// other membership records.
///
/// An operator may later restore another backup of that lost cluster. This record shows whether that backup is newer
/// than the adopted one.
#[derive(Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct AdoptedBackup {
    /// The ID of the restore operation that loaded the backup.
    id: String,
    /// A cluster can be lost and replaced more than once. The cluster that wrote this backup may itself have been
    /// rebuilt from an earlier backup. If so, this is the `id` of that earlier restore operation. Otherwise it is
    /// empty.
    parent: String,
    /// The Raft index at which the backup was saved.
    saved_index: Index,
}

/// Merges the running state `live` into the backup `saved`. Only the records that survive a restore are copied.
///
/// `saved_index` is the Raft index at which the backup was taken. It is passed separately, because the caller has
/// already overwritten every index in `saved` with the index of the restore.
pub(super) fn merge(saved: &mut State, live: &State, id: u128, saved_index: Index, now_ms: UnixMs) {
    let index = saved.index;
    let parent = last_adopted_backup(saved).map(|(adoption, _)| adoption.id).unwrap_or_default();
    let next = AdoptedBackup { id: format!("{id:032x}"), parent, saved_index };
    merge_acls(saved, live);
    merge_alerts(saved, live);
    // Drop the settings that apply only to the cluster that wrote the backup. In particular,
    // `PRE_UPGRADE_SETTING_ID` would open `acl bootstrap` in this cluster.
    for id in [PRE_UPGRADE_SETTING_ID, ADOPTED_BACKUP_SETTING_ID] {
        saved.documents.remove(&(Collection::Setting, id.to_owned()));
    }
    let superseded = decide_membership_merge(saved, live, &next);
    let fleet = documents_for_restored_hub(
        saved,
        live,
        IdReservationInputs { is_foreign: superseded.is_some(), now_ms, random: id as u64 },
    );
    copy_documents(saved, documents_in_collections(live, &[Collection::Setting]));
    copy_documents(saved, fleet);
    match superseded {
        Some(superseded) => merge_membership_records(saved, live, superseded, &next),
        None => keep_live_membership_records(saved, live),
    }
    saved.documents.mark_all_collections_changed(&live.documents, index);
    if live.plugin_indexes != PluginIndexes::default() {
        saved.plugin_indexes = PluginIndexes { changed: index, extinction: index };
    }
    // An earlier agent version may have saved this backup while another restore was in progress. Discard that
    // unfinished restore.
    saved.restoring = None;
}

/// Returns the records to add to the state when a hub is restored.
///
/// Since the backup was taken, the hub may have withdrawn revisions or created new ones. These records therefore pause
/// the delivery of revisions, and keep the hub from reusing revision IDs and rollout IDs.
///
/// Returns nothing below the feature level [`SAFE_ROLLOUTS_LEVEL`], so that a stored log gives the same state
/// when it is replayed.
fn documents_for_restored_hub(saved: &State, live: &State, facts: IdReservationInputs) -> Vec<Arc<Document>> {
    if live.level() < SAFE_ROLLOUTS_LEVEL {
        return Vec::new();
    }
    let documents =
        delivery_hold_documents(saved, facts.now_ms).into_iter().chain(reserved_ids_document(saved, live, facts));
    documents
        .map(|document| Arc::new(Document { create_index: saved.index, modify_index: saved.index, ..document }))
        .collect()
}

/// Keeps the running ACL records if the backup is from before the ACL bootstrap, because such a backup has no
/// management token.
fn merge_acls(saved: &mut State, live: &State) {
    let has_tokens = documents_in_collections(saved, &[Collection::AclToken])
        .iter()
        .any(|token| token.id != ANONYMOUS_ACCESSOR_ID && !is_node_token(token));
    if is_bootstrapped(live) && !(is_bootstrapped(saved) && has_tokens) {
        // Drop the backup's anonymous token. ACLs were not enforced when it was saved, so any caller could have granted
        // it permissions.
        saved.documents.remove(&(Collection::AclToken, ANONYMOUS_ACCESSOR_ID.to_owned()));
        copy_documents(saved, documents_in_collections(live, &ACL_COLLECTIONS));
    }
}

fn merge_alerts(saved: &mut State, live: &State) {
    let merged = alert_documents_after_restore(saved, live);
    for document in documents_in_collections(saved, &[Collection::Alert]) {
        saved.documents.remove(&(document.collection, document.id.clone()));
    }
    copy_documents(saved, merged);
}

/// Decides whether the cluster imports the CA, sites, peers and other membership records from the backup `saved`.
/// `next` identifies that backup, so that it can be compared with a backup that was imported earlier.
///
/// Returns:
///
/// - `None`: import nothing, and keep the cluster's own records.
/// - `Some(0)`: import the records. There is no earlier import to replace.
/// - `Some(index)`: import the records, in place of those that were imported from an older backup at this Raft index.
fn decide_membership_merge(saved: &State, live: &State, next: &AdoptedBackup) -> Option<Index> {
    let is_known = |ca: &AgentCa| live.is_current_or_past_ca(&ca.certificate);
    let is_new = [Collection::Authority, Collection::Site].iter().all(|of| live.last_document_change_index(*of) == 0);
    if backup_has_newer_ca(saved, live) {
        return Some(last_adopted_backup(live).map_or(0, |(_, adopted_at)| adopted_at));
    }
    if is_new || saved.agent_ca().is_some_and(|ca| !is_known(&ca)) {
        return Some(0);
    }
    let (last, adopted_at) = last_adopted_backup(live)?;
    let is_same_source = last.parent == next.parent && saved.agent_ca() == live.agent_ca();
    (is_same_source && last.saved_index < next.saved_index).then_some(adopted_at)
}

/// Whether the backup's CA is a successor of the running CA. This means that the backup contains a CA rotation that
/// this cluster has not seen.
fn backup_has_newer_ca(saved: &State, live: &State) -> bool {
    let (Some(backed_up), Some(running)) = (saved.agent_ca(), live.agent_ca()) else { return false };
    live.level() >= SAFE_ROLLOUTS_LEVEL
        && saved.is_current_or_past_ca(&running.certificate)
        && !live.is_current_or_past_ca(&backed_up.certificate)
}

fn keep_live_membership_records(saved: &mut State, live: &State) {
    for document in documents_in_collections(saved, &CLUSTER_MEMBERSHIP_COLLECTIONS) {
        saved.documents.remove(&(document.collection, document.id.clone()));
    }
    copy_documents(saved, documents_in_collections(live, &CLUSTER_MEMBERSHIP_COLLECTIONS));
}

/// Combines the CAs, sites, peers and other membership records of the running state `live` with those of the backup.
/// The result is left in `saved`. Also stores `adoption`, to remember which backup was imported.
///
/// An operator may restore one backup of a lost cluster, and later a newer one. The records from the first backup are
/// then outdated. `superseded` is the Raft index of the first restore, or zero if there was none. Records in `live`
/// that were last modified at that index are dropped, except for CAs.
fn merge_membership_records(saved: &mut State, live: &State, superseded: Index, adoption: &AdoptedBackup) {
    let is_backup_newer = backup_has_newer_ca(saved, live);
    for document in documents_in_collections(live, &CLUSTER_MEMBERSHIP_COLLECTIONS) {
        // If both `live` and the backup contain this record, the copy in `live` normally wins. But the backup may have
        // a newer CA. The copy in `live` could then trust a CA or a key that has since been withdrawn, so the backup's
        // copy wins instead.
        //
        // This may be the second restore from the same lost cluster. Records that were written after the first restore
        // are then the cluster's own work, and are kept. The backup wins only for the signing CA, and for records that
        // are unchanged since the first restore.
        let is_ca = document.collection == Collection::Authority && document.id == SIGNING_CA_DOCUMENT_ID;
        let is_inherited = is_ca || superseded == 0 || document.modify_index == superseded;
        let is_outdated = is_inherited && saved.document(document.collection, &document.id).value.is_some();
        if is_backup_newer && is_outdated {
            continue;
        }
        if is_ca && saved.agent_ca() != live.agent_ca() {
            let id = format!("{FORMER_CA_ID_PREFIX}{}", Digest::of(document.text.as_bytes()).hex());
            saved.documents.overwrite(Arc::new(Document { id, ..Document::clone(&document) }));
        } else if document.modify_index != superseded || is_former_ca(&document) {
            saved.documents.overwrite(document);
        }
    }
    let text = serde_json::to_string(adoption).expect("strings and numbers can be serialized");
    let marker = Document::new(Collection::Setting, ADOPTED_BACKUP_SETTING_ID, text.into());
    saved.documents.overwrite(Arc::new(Document { create_index: saved.index, modify_index: saved.index, ..marker }));
}

/// Returns the stored `AdoptedBackup`, and the Raft index at which it was written. It identifies the last backup whose
/// membership records were merged into `state`.
fn last_adopted_backup(state: &State) -> Option<(AdoptedBackup, Index)> {
    let document = state.document(Collection::Setting, ADOPTED_BACKUP_SETTING_ID).value?;
    Some((serde_json::from_str(&document.text).ok()?, document.modify_index))
}

fn is_former_ca(document: &Document) -> bool {
    document.collection == Collection::Authority && document.id.starts_with(FORMER_CA_ID_PREFIX)
}

fn documents_in_collections(state: &State, collections: &[Collection]) -> Vec<Arc<Document>> {
    collections.iter().flat_map(|collection| state.document_list(*collection).value).collect()
}

fn copy_documents(to: &mut State, documents: Vec<Arc<Document>>) {
    documents.into_iter().for_each(|document| to.documents.overwrite(document));
}

#[cfg(test)]
mod tests;

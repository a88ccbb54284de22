//! Decides which records of the running state survive a restore. This code is part of `apply`, so changing its behavior
//! requires a new command or a new feature level.
//!
//! A cluster's membership consists of the built-in CA, federated datacenters, sites with their policies, peers,
//! invitations and revocations. When a cluster restores its own backup, it keeps its current membership, which is newer
//! than the backup's. When a new cluster restores the backup of a lost cluster, it adopts the backup's membership in
//! addition to its own. The backup's CA then replaces the new cluster's CA, which stays trusted as a former CA. A
//! restore never undoes a CA rotation that the cluster knows of.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::acl::enforcement::{UPGRADE_SETTING_ID, is_bootstrapped};
use crate::acl::node_token::is_node_token;
use crate::acl::record::ANONYMOUS_ID;
use crate::alert::declarations::alert_documents_after_restore;
use crate::ca::enrollment::{AgentCa, SIGNING_CA_DOCUMENT_ID};
use crate::ca::rotation::FORMER_CA_ID_PREFIX;
use crate::digest::Digest;
use crate::fleet::numbering::{RestoreFacts, reservation_document};
use crate::fleet::rollout::hold::documents_for_restore_hold;
use crate::level::SAFE_ROLLOUTS;
use crate::state::tables::{Collection, Document, Index, PluginIndexes, State, UnixMs};

const MEMBERSHIP_COLLECTIONS: [Collection; 4] =
    [Collection::Authority, Collection::Invitation, Collection::Revocation, Collection::Site];

const ACL_COLLECTIONS: [Collection; 5] =
    [Collection::AclToken, Collection::AclPolicy, Collection::AclRole, Collection::AuthMethod, Collection::BindingRule];

/// The setting that holds the [`MembershipAdoption`].
const MEMBERSHIP_ADOPTION_SETTING_ID: &str = "adopted-backup";

/// Identifies the backup from which this cluster adopted its membership. This lets the cluster recognize a later backup
/// of the same lost cluster.
#[derive(Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct MembershipAdoption {
    /// The ID of the restore.
    id: String,
    /// The ID of the `MembershipAdoption` that the backup contained; empty if the backup contained none.
    parent: String,
    /// The index of the backup.
    saved_index: Index,
}

/// Merges the surviving records of the running state `live` into the backup `saved`. The records of `saved` already
/// carry the Raft index of the restore; `saved_index` is the backup's original index.
pub(super) fn merge(saved: &mut State, live: &State, id: u128, saved_index: Index, now_ms: UnixMs) {
    let index = saved.index;
    let parent = last_adoption(saved).map(|(adoption, _)| adoption.id).unwrap_or_default();
    let next = MembershipAdoption { id: format!("{id:032x}"), parent, saved_index };
    merge_acls(saved, live);
    merge_alerts(saved, live);
    // Drop the settings that apply only to the cluster that wrote the backup. In particular, `UPGRADE_SETTING_ID` would
    // disable ACL enforcement in this cluster.
    for id in [UPGRADE_SETTING_ID, MEMBERSHIP_ADOPTION_SETTING_ID] {
        saved.documents.remove(&(Collection::Setting, id.to_owned()));
    }
    let superseded = decide_membership_adoption(saved, live, &next);
    let fleet = fleet_safeguard_documents(
        saved,
        live,
        RestoreFacts { is_foreign: superseded.is_some(), now_ms, random: id as u64 },
    );
    copy_documents(saved, documents_in_collections(live, &[Collection::Setting]));
    copy_documents(saved, fleet);
    match superseded {
        Some(superseded) => adopt_membership(saved, live, superseded, &next),
        None => keep_membership(saved, live),
    }
    saved.documents.mark_replaced(&live.documents, index);
    if live.plugin_indexes != PluginIndexes::default() {
        saved.plugin_indexes = PluginIndexes { changed: index, extinction: index };
    }
    // An earlier agent version may have saved this backup while another restore was in progress. Discard that
    // unfinished restore.
    saved.restoring = None;
}

/// Returns the documents that prevent a restored hub from sending changes to its sites, and from reusing revision IDs
/// and rollout IDs. Returns no documents if the feature level is below [`SAFE_ROLLOUTS`], because a version 0.7 server
/// may apply the same restore command, and all servers must reach the same state.
fn fleet_safeguard_documents(saved: &State, live: &State, facts: RestoreFacts) -> Vec<Arc<Document>> {
    if live.level() < SAFE_ROLLOUTS {
        return Vec::new();
    }
    let documents =
        documents_for_restore_hold(saved, facts.now_ms).into_iter().chain(reservation_document(saved, live, facts));
    documents
        .map(|document| Arc::new(Document { create_index: saved.index, modify_index: saved.index, ..document }))
        .collect()
}

/// Keeps the running ACL records if the backup is from before the ACL bootstrap, because such a backup has no
/// management token.
fn merge_acls(saved: &mut State, live: &State) {
    let has_tokens = documents_in_collections(saved, &[Collection::AclToken])
        .iter()
        .any(|token| token.id != ANONYMOUS_ID && !is_node_token(token));
    if is_bootstrapped(live) && !(is_bootstrapped(saved) && has_tokens) {
        // Drop the backup's anonymous token, because any caller could grant it permissions while ACLs were not
        // enforced.
        saved.documents.remove(&(Collection::AclToken, ANONYMOUS_ID.to_owned()));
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

/// Decides whether the cluster adopts the backup's membership. `next` describes the proposed adoption. Returns `None`
/// if the cluster only keeps its current membership. Otherwise returns the Raft index of the earlier adoption that
/// `next` supersedes, or zero if no adoption is superseded.
fn decide_membership_adoption(saved: &State, live: &State, next: &MembershipAdoption) -> Option<Index> {
    let is_known = |ca: &AgentCa| live.is_current_or_past_ca(&ca.certificate);
    let is_new = [Collection::Authority, Collection::Site].iter().all(|of| live.documents_change_index(*of) == 0);
    if backup_has_newer_ca(saved, live) {
        return Some(last_adoption(live).map_or(0, |(_, adopted_at)| adopted_at));
    }
    if is_new || saved.agent_ca().is_some_and(|ca| !is_known(&ca)) {
        return Some(0);
    }
    let (last, adopted_at) = last_adoption(live)?;
    let is_same_source = last.parent == next.parent && saved.agent_ca() == live.agent_ca();
    (is_same_source && last.saved_index < next.saved_index).then_some(adopted_at)
}

/// Whether the backup was saved after a rotation that replaced the running CA.
fn backup_has_newer_ca(saved: &State, live: &State) -> bool {
    let (Some(backed_up), Some(running)) = (saved.agent_ca(), live.agent_ca()) else { return false };
    live.level() >= SAFE_ROLLOUTS
        && saved.is_current_or_past_ca(&running.certificate)
        && !live.is_current_or_past_ca(&backed_up.certificate)
}

fn keep_membership(saved: &mut State, live: &State) {
    for document in documents_in_collections(saved, &MEMBERSHIP_COLLECTIONS) {
        saved.documents.remove(&(document.collection, document.id.clone()));
    }
    copy_documents(saved, documents_in_collections(live, &MEMBERSHIP_COLLECTIONS));
}

/// Adds the membership of the running state `live` to the membership of the backup `saved`, and records the adoption.
/// If a record in `live` has the modify index `superseded`, it came from an earlier backup that `saved` replaces. Such
/// records are dropped, except for CAs.
fn adopt_membership(saved: &mut State, live: &State, superseded: Index, adoption: &MembershipAdoption) {
    let is_backup_newer = backup_has_newer_ca(saved, live);
    for document in documents_in_collections(live, &MEMBERSHIP_COLLECTIONS) {
        // If the backup has a newer CA, prefer the backup's version of a record, because the running version might
        // trust a CA or a key that the backup has withdrawn. If this cluster has already adopted an earlier backup,
        // only the signing CA and the records from that earlier backup count as outdated.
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
    let marker = Document::new(Collection::Setting, MEMBERSHIP_ADOPTION_SETTING_ID, text.into());
    saved.documents.overwrite(Arc::new(Document { create_index: saved.index, modify_index: saved.index, ..marker }));
}

/// Returns the last adoption and the index at which it was recorded.
fn last_adoption(state: &State) -> Option<(MembershipAdoption, Index)> {
    let document = state.document(Collection::Setting, MEMBERSHIP_ADOPTION_SETTING_ID).value?;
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
mod fleet_tests;
#[cfg(test)]
mod tests;

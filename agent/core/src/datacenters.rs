//! The durable record of each federated datacenter: its CA, its last addresses, and whether it was removed.
//!
//! The records are `Collection::Setting` documents. A new cluster must be able to federate before it restores a backup,
//! and a write to `Collection::Authority` would keep it from adopting that backup's sites and peers. A CA from an
//! invitation and an operator's removal are stored where version 0.8 stored them, and this module merges them in.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use agent_compat::sort::CompactSort;
use serde::{Deserialize, Serialize};

use crate::ca::enrollment::{DatacenterCa, delete_datacenter_ca_op, put_datacenter_ca_op};
use crate::ca::invitation::{ADDRESSES_MAX, merge_addresses};
use crate::sites::{WanPoolExclusionReason, readmit_datacenter_op};
use crate::state::State;
use crate::state::document::DocumentBody;
use crate::state::tables::{Collection, Document, DocumentOp, UnixMs};
use crate::trailer::is_default;
use crate::watch::Topic;

const ID_PREFIX: &str = "datacenter/";

/// What this datacenter knows about another member of the federation.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct DatacenterRecord {
    /// Orders the admissions and removals under one name. Each raises it, at least to the current time.
    pub generation: u64,
    /// Whether the datacenter was removed from the federation.
    #[serde(skip_serializing_if = "is_default")]
    pub removed: bool,
    /// The datacenter's CA; `None` if the CA files of this datacenter verify its servers.
    #[serde(rename = "CA", skip_serializing_if = "is_default")]
    pub ca: Option<DatacenterCa>,
    /// The other datacenter that exchanged an invitation with this one, and may remove it from the federation.
    #[serde(skip_serializing_if = "is_default")]
    pub sponsor: Option<String>,
    /// The datacenter that passed the record on. It acts for the sponsor until the sponsor itself confirms the record.
    #[serde(skip_serializing_if = "is_default")]
    pub learned_from: Option<String>,
    /// The last addresses of the datacenter's servers, newest first.
    #[serde(skip_serializing_if = "is_default")]
    pub addresses: Vec<String>,
    /// The addresses and DNS names at which a local server has reached the datacenter.
    #[serde(skip_serializing_if = "is_default")]
    pub dialed: Vec<String>,
    /// Whether `force-leave -prune` has removed the last server. The datacenter is then neither listed nor dialed.
    #[serde(skip_serializing_if = "is_default")]
    pub pruned: bool,
    /// The members that the datacenter has removed, with the generation of each removal. Nothing is relayed from them.
    #[serde(skip_serializing_if = "is_default")]
    pub rejects: BTreeMap<String, u64>,
}

impl DatacenterRecord {
    /// The addresses to dial, without duplicates.
    pub fn all_addresses(&self) -> impl Iterator<Item = &String> {
        self.dialed.iter().chain(self.addresses.iter().filter(|address| !self.dialed.contains(address)))
    }

    /// Records the addresses of the live servers.
    pub fn learn_addresses(&mut self, live: &[String]) {
        if live.iter().take(ADDRESSES_MAX).any(|address| !self.addresses.contains(address)) {
            self.addresses = merge_addresses(live, &self.addresses);
        }
    }

    /// Records that a local server has connected to `address`.
    pub fn record_dialed(&mut self, address: &str) {
        if !self.dialed.iter().any(|known| known == address) {
            self.dialed.insert(0, address.to_owned());
            // Evict DNS names last, because they outlive the servers.
            self.dialed[1..].compact_sort_by_key(|known| known.parse::<SocketAddr>().is_ok());
            self.dialed.truncate(ADDRESSES_MAX);
        }
    }

    /// The empty record that follows this one after an admission or a removal.
    pub(crate) fn next_generation(&self, now_ms: UnixMs) -> DatacenterRecord {
        DatacenterRecord { generation: self.generation.saturating_add(1).max(now_ms), ..DatacenterRecord::default() }
    }
}

/// The topics that signal a change of any record.
pub fn topics() -> [Topic; 3] {
    [Collection::Setting, Collection::Authority, Collection::Site].map(Topic::documents)
}

fn stored_record(state: &State, name: &str) -> Option<(DocumentBody<DatacenterRecord>, u64)> {
    let document = state.document(Collection::Setting, &format!("{ID_PREFIX}{name}")).value?;
    Some((DocumentBody::parse(&document.text).ok()?, document.modify_index))
}

pub(crate) fn is_marked_as_removed(state: &State, name: &str) -> bool {
    stored_record(state, name).is_some_and(|(body, _)| body.known.removed)
}

impl State {
    /// The record of a current or removed member of the federation. A member that became a site counts as removed.
    /// Once this datacenter is a site, its hub and the members that the hub introduced have no record.
    pub fn datacenter_record(&self, name: &str) -> Option<DatacenterRecord> {
        let invited = self.invited_datacenter_ca(name).map(|record| record.content.known);
        let stored = stored_record(self, name).map(|(body, _)| body.known);
        let stored = stored.or_else(|| invited.is_some().then(DatacenterRecord::default))?;
        match self.wan_pool_exclusion_reason(name) {
            _ if stored.sponsor.iter().chain(&stored.learned_from).any(|other| is_hub(self, other)) => None,
            Some(WanPoolExclusionReason::Hub) => None,
            exclusion => Some(DatacenterRecord { removed: exclusion.is_some(), ca: invited.or(stored.ca), ..stored }),
        }
    }

    /// All records, by datacenter name.
    pub fn datacenter_records(&self) -> BTreeMap<String, DatacenterRecord> {
        let stored = self.documents_with_id_prefix(Collection::Setting, ID_PREFIX).map(|(name, _)| name);
        let names: BTreeSet<&str> = stored.chain(self.invited_datacenters()).collect();
        names.into_iter().filter_map(|name| Some((name.to_owned(), self.datacenter_record(name)?))).collect()
    }

    /// Whether a datacenter is a current member of the federation.
    pub fn is_federated_with(&self, name: &str) -> bool {
        self.datacenter_record(name).is_some_and(|record| !record.removed)
    }

    /// The CA that authenticates a federated datacenter's servers.
    pub fn datacenter_ca(&self, name: &str) -> Option<DatacenterCa> {
        self.datacenter_record(name)?.ca
    }

    /// Returns the CAs of other datacenters as base64 DER, keyed by datacenter name.
    pub fn datacenter_cas(&self) -> BTreeMap<String, String> {
        self.datacenter_records().into_iter().filter_map(|(name, record)| Some((name, record.ca?.authority))).collect()
    }

    /// Whether a request from the datacenter `from` may be relayed to or through the datacenter `to`.
    pub fn may_relay(&self, from: &str, to: &str) -> bool {
        let removal = self.datacenter_record(to).and_then(|record| record.rejects.get(from).copied());
        let is_readmitted = |removal| self.datacenter_record(from).is_some_and(|record| record.generation > removal);
        self.wan_pool_exclusion_reason(to).is_none() && removal.is_none_or(is_readmitted)
    }
}

/// Returns the writes that store a record; none if it is unchanged.
pub fn put_ops(state: &State, name: &str, mut record: DatacenterRecord) -> Vec<DocumentOp> {
    if state.datacenter_record(name).as_ref() == Some(&record) {
        return Vec::new();
    }
    let mut ops: Vec<_> = readmit_datacenter_op(state, name).filter(|_| !record.removed).into_iter().collect();
    if let Some(invited) = state.invited_datacenter_ca(name) {
        ops.push(match record.ca.take() {
            Some(known) => put_datacenter_ca_op(name, &DocumentBody { known, ..invited.content }, invited.index),
            None => delete_datacenter_ca_op(name),
        });
    }
    let (body, index) = stored_record(state, name).unwrap_or_default();
    let text = DocumentBody { known: record, ..body }.to_json().expect("a struct serializes to a JSON object");
    let document = Document::new(Collection::Setting, &format!("{ID_PREFIX}{name}"), text);
    ops.push(DocumentOp::Put { document: Box::new(document), cas: Some(index) });
    ops
}

/// Returns the writes that change the record of a current member.
pub fn update_ops(state: &State, name: &str, change: impl FnOnce(&mut DatacenterRecord)) -> Vec<DocumentOp> {
    let Some(mut record) = state.datacenter_record(name).filter(|record| !record.removed) else { return Vec::new() };
    change(&mut record);
    put_ops(state, name, record)
}

/// Returns the writes that add a datacenter whose servers the local CA files have verified.
pub fn add_with_shared_ca_ops(state: &State, name: &str) -> Vec<DocumentOp> {
    let is_known = state.datacenter_record(name).is_some() || state.wan_pool_exclusion_reason(name).is_some();
    if is_known { Vec::new() } else { put_ops(state, name, DatacenterRecord::default()) }
}

/// Returns the writes that mark a datacenter as removed.
pub fn remove_ops(state: &State, name: &str, now_ms: UnixMs) -> Vec<DocumentOp> {
    let next = state.datacenter_record(name).unwrap_or_default().next_generation(now_ms);
    put_ops(state, name, DatacenterRecord { removed: true, ..next })
}

/// Whether `name` is a hub of this datacenter.
pub fn is_hub(state: &State, name: &str) -> bool {
    state.wan_pool_exclusion_reason(name) == Some(WanPoolExclusionReason::Hub)
}

/// After this datacenter has become a site, returns the writes that delete the records of its hub and of the members
/// that the hub introduced. Requests for those members then go through the hub.
pub fn leave_federation_of_hub_ops(state: &State) -> Vec<DocumentOp> {
    let documents = state
        .documents_with_id_prefix(Collection::Setting, ID_PREFIX)
        .filter(|(name, _)| stored_record(state, name).is_some() && state.datacenter_record(name).is_none());
    documents
        .map(|(_, document)| DocumentOp::Delete { collection: Collection::Setting, id: document.id.clone(), cas: None })
        .collect()
}

//! Decides which records a datacenter accepts from the members that it is directly connected to.
//!
//! Any member may introduce a new datacenter, because it could also relay that datacenter's requests. Only a
//! datacenter's sponsor and the primary may remove it or change its CA, and no member may change the primary's record.
//! A merge only moves a record forward, so members that disagree cause no repeated writes.

use std::collections::BTreeMap;

use agent_core::ca::enrollment::DatacenterCa;
use agent_core::ca::invitation::{check_addresses, merge_addresses};
use agent_core::datacenters::{DatacenterRecord, is_hub, put_ops, update_ops};
use agent_core::labels::is_valid_name;
use agent_core::sites::WanPoolExclusionReason;
use agent_core::state::State;
use agent_core::state::tables::DocumentOp;

/// The maximum number of records that are accepted from other datacenters, including those of removed members.
pub const RECORDS_MAX: usize = 2_048;

/// The local datacenter.
#[derive(Clone, Debug)]
pub struct Recipient {
    /// Its name.
    pub name: String,
    /// Its `primary_datacenter`; empty if it is the primary.
    pub primary: String,
    /// Its own CA, as DER in base64.
    pub ca: String,
}

/// Why a shared record is not stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SharingError {
    /// The name or an address is malformed.
    #[error("the record has an invalid name or address")]
    Invalid,
    /// A local site has the name.
    #[error("a site of this datacenter has the same name: remove the site or the datacenter")]
    NameOfSite,
    /// The limit is reached.
    #[error("this datacenter already stores {RECORDS_MAX} datacenters")]
    TooMany,
}

/// The records that the datacenter `own_name` sends to the others.
pub fn records_to_share(state: &State, own_name: &str) -> BTreeMap<String, DatacenterRecord> {
    let share = |record: DatacenterRecord| DatacenterRecord {
        addresses: merge_addresses(&record.dialed, &record.addresses),
        sponsor: record.sponsor.or_else(|| record.ca.is_some().then(|| own_name.to_owned())),
        ca: record.ca.map(|ca| DatacenterCa { inviter: false, ..ca }),
        learned_from: None,
        dialed: Vec::new(),
        rejects: BTreeMap::new(),
        ..record
    };
    state.datacenter_records().into_iter().map(|(name, record)| (name, share(record))).collect()
}

impl Recipient {
    /// Returns the writes that merge the record of `name`, which the datacenter `sender` has shared.
    ///
    /// # Errors
    /// See [`SharingError`].
    pub fn merge_ops(
        &self,
        state: &State,
        sender: &str,
        name: &str,
        shared: &DatacenterRecord,
    ) -> Result<Vec<DocumentOp>, SharingError> {
        if !is_valid_name(name)
            || !shared.sponsor.as_deref().is_none_or(is_valid_name)
            || check_addresses(&shared.addresses).is_err()
        {
            return Err(SharingError::Invalid);
        }
        let is_behind_hub =
            is_hub(state, name) || shared.sponsor.as_ref().is_some_and(|sponsor| is_hub(state, sponsor));
        if name == self.name || name == sender || is_behind_hub || !state.is_federated_with(sender) {
            return Ok(Vec::new());
        }
        let exclusion = state.wan_pool_exclusion_reason(name);
        let known = state.datacenter_record(name);
        let is_new = known.is_none();
        // Version 0.8 has stored a removal without a record.
        let known =
            known.or_else(|| exclusion.map(|_| DatacenterRecord { removed: true, ..DatacenterRecord::default() }));
        let is_member = known.as_ref().is_some_and(|known| !known.removed);
        let received = self.to_local_record(state, sender, shared);
        let merged = match known {
            Some(known) => self.merge(sender, name, known, received),
            None => Some(received).filter(|received| !received.removed || sender == self.primary),
        };
        match merged {
            Some(_) if exclusion == Some(WanPoolExclusionReason::Site) => Err(SharingError::NameOfSite),
            Some(_) if is_new && state.datacenter_records().len() >= RECORDS_MAX => Err(SharingError::TooMany),
            Some(merged) => Ok(put_ops(state, name, merged)),
            None if shared.removed && is_member => Ok(update_ops(state, sender, |sender| {
                let generation = sender.rejects.entry(name.to_owned()).or_default();
                *generation = shared.generation.max(*generation);
            })),
            None => Ok(Vec::new()),
        }
    }

    fn to_local_record(&self, state: &State, sender: &str, shared: &DatacenterRecord) -> DatacenterRecord {
        let record =
            DatacenterRecord { generation: shared.generation, removed: shared.removed, ..DatacenterRecord::default() };
        if shared.removed {
            return record;
        }
        // A datacenter without a CA of its own has the sender's. Never pin the local CA, which `ca_file` may withdraw.
        let ca = shared.ca.clone().or_else(|| state.datacenter_ca(sender)).filter(|ca| ca.authority != self.ca);
        let sponsor = ca.as_ref().map(|_| shared.sponsor.as_deref().unwrap_or(sender).to_owned());
        DatacenterRecord {
            ca: ca.map(|ca| DatacenterCa { inviter: false, ..ca }),
            learned_from: sponsor.as_ref().filter(|sponsor| *sponsor != sender).map(|_| sender.to_owned()),
            sponsor,
            addresses: shared.addresses.clone(),
            pruned: shared.pruned,
            ..record
        }
    }

    fn merge(
        &self,
        sender: &str,
        name: &str,
        known: DatacenterRecord,
        received: DatacenterRecord,
    ) -> Option<DatacenterRecord> {
        let is_newer = (received.generation, received.removed) > (known.generation, known.removed);
        if known.removed {
            return (is_newer && !received.removed).then_some(received);
        }
        let is_authority = sender == self.primary || known.sponsor.as_deref() == Some(sender);
        if name == self.primary || !is_authority && known.learned_from.as_deref() != Some(sender) {
            return None;
        }
        let cas = known.ca.as_ref().zip(received.ca.as_ref());
        if cas.is_some_and(|(known, received)| known.is_successor_of(received)) {
            return None;
        }
        let is_rotated = cas.is_some_and(|(known, received)| received.is_successor_of(known));
        match () {
            () if is_newer => Some(received),
            () if received.removed => None,
            () if is_rotated => {
                let inviter = known.ca.as_ref().is_some_and(|ca| ca.inviter);
                Some(DatacenterRecord { ca: received.ca.map(|ca| DatacenterCa { inviter, ..ca }), ..known })
            }
            () => is_authority.then_some(DatacenterRecord { learned_from: None, ..known }),
        }
    }
}

#[cfg(test)]
mod tests;

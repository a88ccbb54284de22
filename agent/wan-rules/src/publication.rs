//! Decides which records a datacenter sends to another.
//!
//! A record has about 1 kB, and every connection could carry all of them in both directions. So a subscriber says which
//! it has. A new record comes at once from its sponsor and the primary. The others send it only if it is still lacking
//! after a while.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use agent_core::Instant;
use agent_core::datacenters::DatacenterRecord;
use agent_core::digest::Digest;
use agent_core::state::State;

use super::sharing::{RECORDS_MAX, Recipient, records_to_share};

/// How long a datacenter without authority over a record waits before it sends it, for each record of the federation.
/// A new member needs that long to store those of its inviter.
const DELAY_PER_RECORD: Duration = Duration::from_millis(500);
const DELAY_MAX: Duration = Duration::from_secs(60);

/// Up to this many records, duplicates cost too little to be worth a delay.
const UNDELAYED_RECORDS_MAX: usize = 4;

/// Identifies a version of a record. It ignores the addresses, because the WAN pool spreads those.
pub type RecordFingerprint = [u8; 8];

/// A record as it is sent.
#[derive(Debug)]
pub struct SharedRecord {
    /// The name of its datacenter.
    pub name: String,
    /// The record.
    pub record: DatacenterRecord,
    fingerprint: RecordFingerprint,
    /// Whether the local record waits for the confirmation of its sponsor or the primary.
    is_unconfirmed: bool,
}

/// The records of the local datacenter, prepared once for all connections.
#[derive(Debug, Default)]
pub struct SharedRecords(Vec<SharedRecord>);

impl SharedRecords {
    /// Reads the records of the datacenter `own_name`.
    pub fn of(state: &State, own_name: &str) -> SharedRecords {
        let prepare = |(name, record): (String, DatacenterRecord)| {
            let version = super::message::to_bytes(&(&name, record.generation, record.removed, &record.ca));
            let fingerprint = *Digest::of(&version).as_bytes().first_chunk().expect("a digest has 32 bytes");
            let is_unconfirmed = state.datacenter_record(&name).is_some_and(|local| local.learned_from.is_some());
            SharedRecord { name, record, fingerprint, is_unconfirmed }
        };
        SharedRecords(records_to_share(state, own_name).into_iter().map(prepare).collect())
    }

    /// Whether the two differ in more than addresses.
    pub fn differs_from(&self, other: &SharedRecords) -> bool {
        let version = |shared: &SharedRecord| (shared.fingerprint, shared.is_unconfirmed);
        !self.0.iter().map(version).eq(other.0.iter().map(version))
    }

    /// The records that the datacenter `sender` need not send to `recipient`, which has these records.
    pub fn not_wanted_from(&self, sender: &str, recipient: &Recipient) -> BTreeSet<RecordFingerprint> {
        let can_confirm = |shared: &SharedRecord| {
            shared.is_unconfirmed && (sender == recipient.primary || shared.record.sponsor.as_deref() == Some(sender))
        };
        self.0.iter().filter(|shared| !can_confirm(shared)).map(|shared| shared.fingerprint).collect()
    }
}

/// What one subscriber has.
#[derive(Debug)]
pub struct Publication {
    own_name: String,
    is_primary: bool,
    has: BTreeSet<RecordFingerprint>,
    /// When to send each record that the subscriber lacks.
    due: BTreeMap<RecordFingerprint, Instant>,
}

impl Publication {
    /// Starts a publication of the datacenter `own_name`.
    pub fn new(own_name: &str, is_primary: bool) -> Publication {
        Publication { own_name: own_name.to_owned(), is_primary, has: BTreeSet::new(), due: BTreeMap::new() }
    }

    /// Takes the concatenated fingerprints that the subscriber has sent.
    pub fn record_held(&mut self, fingerprints: &[u8]) {
        self.has.extend(fingerprints.as_chunks().0.iter().take((2 * RECORDS_MAX).saturating_sub(self.has.len())));
    }

    /// Returns the records to send now, and counts them as sent.
    pub fn take_due<'a>(&mut self, now: Instant, records: &'a SharedRecords) -> Vec<&'a SharedRecord> {
        let delay = (DELAY_PER_RECORD * records.0.len().saturating_sub(UNDELAYED_RECORDS_MAX) as u32).min(DELAY_MAX);
        let earlier = std::mem::take(&mut self.due);
        let mut sent = Vec::new();
        for shared in &records.0 {
            let is_prompt =
                self.is_primary || shared.record.removed || shared.record.sponsor.as_ref() == Some(&self.own_name);
            let due = earlier.get(&shared.fingerprint).copied().unwrap_or(now + delay);
            if !is_prompt && now < due && !self.has.contains(&shared.fingerprint) {
                self.due.insert(shared.fingerprint, due);
            } else if self.has.insert(shared.fingerprint) {
                sent.push(shared);
            }
        }
        sent
    }

    /// When the next record is due.
    pub fn deadline(&self) -> Option<Instant> {
        self.due.values().min().copied()
    }
}

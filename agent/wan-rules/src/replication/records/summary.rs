//! A summary of a datacenter's replicas, with which a new leader compares all records without downloading them.
//!
//! Both sides sort their records into buckets by ID, and hash each bucket. The source sends the buckets that differ.

use std::fmt;
use std::str::FromStr;

use agent_core::acl::record::Record;
use agent_core::digest::Digest;
use agent_core::state::State;
use agent_core::state::tables::{Collection, Document};

use super::{RecordChanges, is_shared, source_datacenter_of, to_replica};

const BUCKETS_MAX: usize = 128;

/// The hash of each bucket. There is at least one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReplicaSummary(Vec<u64>);

/// The text of a summary is malformed.
#[derive(Debug, thiserror::Error)]
#[error("invalid summary: expected up to {BUCKETS_MAX} hexadecimal numbers, separated by dots")]
pub struct InvalidSummary;

fn bucket_of(document: &Document, buckets: usize) -> usize {
    usize::from(Digest::of(document.id.as_bytes()).as_bytes()[0]) % buckets
}

/// A hash that is equal for a record and its replica.
fn content_hash(document: &Document) -> u64 {
    let copy = to_replica(document, "");
    let content = postcard::to_vec(&(copy.collection, &copy.id, &copy.text, &copy.names, copy.expires_ms));
    let digest = Digest::of(&content.expect("postcard supports these types"));
    u64::from_be_bytes(std::array::from_fn(|place| digest.as_bytes()[place]))
}

impl ReplicaSummary {
    /// Summarizes the replicas that came from the datacenter `source`.
    pub fn of_replicas(state: &State, collections: &[Collection], source: &str) -> ReplicaSummary {
        let stored = collections.iter().flat_map(|collection| state.document_list(*collection).value);
        let replicas: Vec<_> =
            stored.filter(|document| source_datacenter_of(&Record::from_document(document)) == Some(source)).collect();
        ReplicaSummary::of(replicas.iter().map(|document| &**document), replicas.len().clamp(1, BUCKETS_MAX))
    }

    fn of<'a>(documents: impl Iterator<Item = &'a Document>, buckets: usize) -> ReplicaSummary {
        let mut hashes = vec![0; buckets];
        for document in documents.filter(|document| is_shared(document)) {
            hashes[bucket_of(document, buckets)] ^= content_hash(document);
        }
        ReplicaSummary(hashes)
    }

    /// Removes from a full listing the records that the summary's sender already has.
    pub fn omit_known_records(&self, listing: &mut RecordChanges) {
        let own = ReplicaSummary::of(listing.changed.iter(), self.0.len());
        listing.changed.retain(|document| {
            let bucket = bucket_of(document, self.0.len());
            own.0[bucket] != self.0[bucket]
        });
    }
}

impl fmt::Display for ReplicaSummary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0.iter().map(|hash| format!("{hash:x}")).collect::<Vec<_>>().join("."))
    }
}

impl FromStr for ReplicaSummary {
    type Err = InvalidSummary;

    fn from_str(text: &str) -> Result<ReplicaSummary, InvalidSummary> {
        let hashes = text.splitn(BUCKETS_MAX, '.').map(|hash| u64::from_str_radix(hash, 16));
        hashes.collect::<Result<_, _>>().map(ReplicaSummary).map_err(|_| InvalidSummary)
    }
}

//! The stored encoding of Raft records.
//!
//! Every record is a version byte followed by the postcard encoding of a type that is defined here. Upgrading openraft
//! or redb therefore cannot change a file's meaning. New fields and variants are only ever appended, and require a new
//! version. Tests pin the encoded bytes. A record that does not parse is an error.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use agent_core::encoding;
use agent_core::state::Proposal;
use openraft::impls::leader_id_std::LeaderId;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::types::{
    Entry, LogId, Membership, Payload, ServerNode, SharedProposal, SnapshotMeta, StoredMembership, Vote,
};
use crate::types::{cluster_id_of, log_id};

/// The version byte that prefixes every record this build writes.
pub const RECORD_VERSION: u8 = 1;

/// An encoded record, shared between the write queue and its other users.
pub type Bytes = Arc<[u8]>;

#[derive(Clone, Copy, Serialize, Deserialize)]
struct LogIdRecord {
    term: u64,
    index: u64,
}

#[derive(Serialize, Deserialize)]
struct VoteRecord {
    term: u64,
    voted_for: u64,
    committed: bool,
}

#[derive(Serialize, Deserialize)]
struct EntryHead {
    id: LogIdRecord,
    payload: PayloadRecord,
}

/// The part of an entry after its ID. For `Proposal`, the proposal itself follows this record as
/// `[command version][postcard]`.
#[derive(Serialize, Deserialize)]
enum PayloadRecord {
    Blank,
    Proposal,
    Membership(MembershipRecord),
}

#[derive(Default, Serialize, Deserialize)]
struct MembershipRecord {
    /// One set of voters, or two during a joint configuration.
    voters: Vec<Vec<u64>>,
    servers: Vec<ServerRecord>,
}

#[derive(Serialize, Deserialize)]
struct ServerRecord {
    raft_id: u64,
    id: String,
    node: String,
    address: SocketAddr,
}

/// The metadata of a stored snapshot.
#[derive(Serialize, Deserialize)]
struct SnapshotRecord {
    last: Option<LogIdRecord>,
    membership_at: Option<LogIdRecord>,
    membership: MembershipRecord,
    chunks: u32,
    size_bytes: u64,
}

/// A snapshot's position in the log and its size on disk.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct SnapshotHead {
    pub(crate) meta: SnapshotMeta,
    pub(crate) chunks: u32,
    pub(crate) size_bytes: u64,
}

fn encode<T: Serialize>(record: &T) -> Vec<u8> {
    postcard::serialize_with_flavor(record, vec![RECORD_VERSION]).expect("Raft records are serializable")
}

/// Decodes a record from the start of `bytes`, and returns it with the remaining bytes.
fn decode<'a, T: DeserializeOwned>(what: &str, bytes: &'a [u8]) -> io::Result<(T, &'a [u8])> {
    match bytes {
        [RECORD_VERSION, rest @ ..] => encoding::take_from_bytes(rest).map_err(|why| damaged_record_error(what, why)),
        [version, ..] => Err(damaged_record_error(what, format!("format version {version} is not supported"))),
        [] => Err(damaged_record_error(what, "the record is empty")),
    }
}

fn damaged_record_error(what: &str, why: impl std::fmt::Display) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("the stored {what} cannot be read: {why}"))
}

impl From<LogId> for LogIdRecord {
    fn from(id: LogId) -> Self {
        LogIdRecord { term: id.leader_id.term, index: id.index }
    }
}

impl From<LogIdRecord> for LogId {
    fn from(LogIdRecord { term, index }: LogIdRecord) -> Self {
        log_id(term, index)
    }
}

impl From<&Membership> for MembershipRecord {
    fn from(membership: &Membership) -> Self {
        let voters = membership.get_joint_config().iter().map(|set| set.iter().copied().collect()).collect();
        let servers = membership
            .nodes()
            .map(|(raft_id, ServerNode { id, node, address, cluster: _ })| ServerRecord {
                raft_id: *raft_id,
                id: id.clone(),
                node: node.clone(),
                address: *address,
            })
            .collect();
        MembershipRecord { voters, servers }
    }
}

/// Builds a membership from its record and the cluster ID in `rest`.
fn decode_membership(MembershipRecord { voters, servers }: MembershipRecord, rest: &[u8]) -> io::Result<Membership> {
    if voters.is_empty() {
        return Ok(Membership::default());
    }
    let cluster = decode_cluster_id(rest)?;
    let voters = voters.into_iter().map(|set| set.into_iter().collect::<BTreeSet<_>>()).collect();
    let nodes: BTreeMap<u64, ServerNode> = servers
        .into_iter()
        .map(|ServerRecord { raft_id, id, node, address }| (raft_id, ServerNode { id, node, address, cluster }))
        .collect();
    Membership::new(voters, nodes).map_err(|why| damaged_record_error("membership", why))
}

/// Appends the cluster ID to a record that contains a membership. A zero ID is omitted, so that old records without a
/// cluster ID keep their encoding.
fn append_cluster_id(cluster: u128, bytes: Vec<u8>) -> Vec<u8> {
    match cluster {
        0 => bytes,
        cluster => postcard::serialize_with_flavor(&cluster, bytes).expect("an integer is serializable"),
    }
}

fn decode_cluster_id(rest: &[u8]) -> io::Result<u128> {
    match rest {
        [] => Ok(0),
        rest => encoding::from_bytes(rest).map_err(|why| damaged_record_error("cluster id", why)),
    }
}

pub(crate) fn encode_vote(vote: &Vote) -> Bytes {
    let Vote { leader_id: LeaderId { term, voted_for }, committed } = *vote;
    encode(&VoteRecord { term, voted_for, committed }).into()
}

pub(crate) fn decode_vote(bytes: &[u8]) -> io::Result<Vote> {
    let (VoteRecord { term, voted_for, committed }, _) = decode("vote", bytes)?;
    Ok(Vote { leader_id: LeaderId { term, voted_for }, committed })
}

pub(crate) fn encode_log_id(id: LogId) -> Bytes {
    encode(&LogIdRecord::from(id)).into()
}

pub(crate) fn decode_log_id(what: &str, bytes: &[u8]) -> io::Result<LogId> {
    decode::<LogIdRecord>(what, bytes).map(|(id, _)| id.into())
}

pub(crate) fn encode_entry(entry: &Entry) -> Bytes {
    let payload = match &entry.payload {
        Payload::Blank => PayloadRecord::Blank,
        Payload::Normal(_) => PayloadRecord::Proposal,
        Payload::Membership(membership) => PayloadRecord::Membership(membership.into()),
    };
    let mut bytes = encode(&EntryHead { id: entry.log_id.into(), payload });
    match &entry.payload {
        Payload::Blank => {}
        Payload::Normal(SharedProposal(proposal)) => bytes.extend_from_slice(&proposal.encode()),
        Payload::Membership(membership) => bytes = append_cluster_id(cluster_id_of(membership), bytes),
    }
    bytes.into()
}

pub(crate) fn decode_entry(bytes: &[u8]) -> io::Result<Entry> {
    let (EntryHead { id, payload }, rest) = decode("log entry", bytes)?;
    let payload = match payload {
        PayloadRecord::Blank => Payload::Blank,
        PayloadRecord::Proposal => {
            let proposal = Proposal::decode(rest).map_err(|why| damaged_record_error("log entry", why))?;
            Payload::Normal(SharedProposal(Arc::new(proposal)))
        }
        PayloadRecord::Membership(record) => Payload::Membership(decode_membership(record, rest)?),
    };
    Ok(Entry { log_id: id.into(), payload })
}

pub(crate) fn encode_snapshot_head(head: &SnapshotHead) -> Bytes {
    let SnapshotHead { meta: SnapshotMeta { last_log_id, last_membership }, chunks, size_bytes } = head;
    let record = SnapshotRecord {
        last: last_log_id.map(Into::into),
        membership_at: last_membership.log_id().map(Into::into),
        membership: last_membership.membership().into(),
        chunks: *chunks,
        size_bytes: *size_bytes,
    };
    append_cluster_id(cluster_id_of(last_membership.membership()), encode(&record)).into()
}

pub(crate) fn decode_snapshot_head(bytes: &[u8]) -> io::Result<SnapshotHead> {
    let (record, rest) = decode("snapshot", bytes)?;
    let SnapshotRecord { last, membership_at, membership: members, chunks, size_bytes } = record;
    let last_membership = StoredMembership::new(membership_at.map(Into::into), decode_membership(members, rest)?);
    let meta = SnapshotMeta { last_log_id: last.map(Into::into), last_membership };
    Ok(SnapshotHead { meta, chunks, size_bytes })
}

#[cfg(test)]
mod tests;

//! The wire format of Raft messages.
//!
//! This module defines the envelope, and the message bodies that openraft does not define. A message with a newer
//! version, another recipient or another cluster is rejected before its body is decoded.

use agent_core::encoding::{self, DecodeError};
use agent_core::state::{Proposal, Reply};
use openraft::raft::{AppendEntriesRequest, AppendError, AppendResult, TransferLeaderRequest, VoteRequest};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::members::Change;
use crate::types::{LogId, SnapshotMeta, SnapshotResponse, TypeConfig, Vote};

/// The version byte that prefixes every message. Most of Raft's own messages use openraft's layout, which a test pins.
/// If an openraft upgrade changes a layout, define the previous one in this module.
pub(crate) const WIRE_VERSION: u8 = 1;

/// The maximum size of a message between servers, in bytes. In practice, the largest message holds a log entry for the
/// largest write that the HTTP API accepts.
pub const MESSAGE_BYTES_MAX: usize = 64 << 20;

/// The size limit of a received snapshot, in bytes.
pub(crate) const SNAPSHOT_BYTES_MAX: u64 = 64 << 30;

/// Replaces the sender's ID in an append, whose vote names the sender anyway. A follower of version 0.11 states its
/// lease only in response to this value.
pub(crate) const ASKS_FOR_LEASE: u64 = 0;

/// The type of a Raft message.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Rpc {
    /// Append entries.
    Append,
    /// An append without entries, which shows that the leader is alive. Small and urgent.
    Heartbeat,
    /// Requests a vote for the sender.
    Vote,
    /// Asks whether the recipient would vote for the sender.
    PreVote,
    /// Delivers a snapshot chunk.
    Snapshot,
    /// Asks the recipient to become the leader.
    TransferLeader,
    /// Forwards a proposal to the leader.
    Forward,
    /// Asks the leader for the read index.
    ReadIndex,
    /// Asks the leader to change the membership.
    Change,
}

/// The reason that a message was rejected. The message had no effect.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RpcRejection {
    /// This build does not support the message's version.
    #[error("the Raft message has version {0}, but this server uses version {WIRE_VERSION}: upgrade the older server")]
    Version(u8),
    /// The sender belongs to another cluster.
    #[error("the Raft message came from a server of another cluster: restart that server with an empty -data-dir")]
    OtherCluster,
    /// The message is for a server with a different node ID. This can happen when an address passes from one server to
    /// another.
    #[error("rejected a Raft message addressed to a server with a different node ID")]
    OtherServer,
    /// The message is malformed.
    #[error("could not decode the Raft message: {0}")]
    Damaged(String),
    /// Raft has stopped on this server.
    #[error("raft has stopped: {0}")]
    Stopped(String),
    /// The message requests a vote, but this server may have lost log entries.
    #[error("this server may have lost log entries, so it does not vote until it has caught up with the leader")]
    Abstains,
}

/// The header of every message, after the version byte.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Envelope {
    /// The sender's cluster ID; zero while it has none.
    pub(crate) cluster: u128,
    /// The sender's Raft ID, or [`ASKS_FOR_LEASE`].
    pub(crate) from: u64,
    /// The recipient's Raft ID.
    pub(crate) to: u64,
}

/// Encodes a message as `[version][envelope][message]`.
pub(crate) fn encode_with_envelope<T: Serialize>(envelope: Envelope, message: &T) -> Vec<u8> {
    let bytes =
        postcard::serialize_with_flavor(&envelope, vec![WIRE_VERSION]).expect("Raft envelopes are serializable");
    postcard::serialize_with_flavor(message, bytes).expect("Raft messages are serializable")
}

/// Splits a message into its envelope and the rest.
pub(crate) fn split_envelope(bytes: &[u8]) -> Result<(Envelope, &[u8]), RpcRejection> {
    match bytes {
        [WIRE_VERSION, rest @ ..] => encoding::take_from_bytes(rest).map_err(malformed_message_rejection),
        [version, ..] => Err(RpcRejection::Version(*version)),
        [] => Err(RpcRejection::Damaged("the message is empty".to_owned())),
    }
}

/// Decodes a message or a response.
pub(crate) fn decode_message<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, RpcRejection> {
    match encoding::take_from_bytes(bytes) {
        Ok((message, [])) => Ok(message),
        Ok((_, rest)) => Err(RpcRejection::Damaged(format!("{} unexpected trailing bytes", rest.len()))),
        Err(why) => Err(malformed_message_rejection(why)),
    }
}

/// Decodes a message as [`crate::Consensus::handle`] would, and discards it. This is the entry point for fuzzing.
///
/// # Errors
/// Returns an [`RpcRejection`] if the message cannot be decoded.
pub fn check_decodable(rpc: Rpc, message: &[u8]) -> Result<(), RpcRejection> {
    let (_, body) = split_envelope(message)?;
    match rpc {
        Rpc::Append | Rpc::Heartbeat => decode_message::<AppendEntriesRequest<TypeConfig>>(body).map(drop),
        Rpc::Vote | Rpc::PreVote => decode_message::<VoteMessage>(body).map(drop),
        Rpc::TransferLeader => decode_message::<TransferLeaderRequest<TypeConfig>>(body).map(drop),
        Rpc::Snapshot => decode_message::<Chunk>(body).map(drop),
        Rpc::Forward => decode_message::<Proposal>(body).map(drop),
        Rpc::ReadIndex => decode_message::<bool>(body).map(drop),
        Rpc::Change => decode_message::<Change>(body).map(drop),
    }
}

pub(crate) fn encode_response<T: Serialize>(answer: &T) -> Vec<u8> {
    postcard::to_vec(answer).expect("Raft responses are serializable")
}

fn malformed_message_rejection(why: DecodeError) -> RpcRejection {
    RpcRejection::Damaged(why.to_string())
}

/// The body of [`Rpc::Vote`] and [`Rpc::PreVote`].
#[derive(Serialize, Deserialize)]
pub(crate) struct VoteMessage {
    pub(crate) vote: Vote,
    pub(crate) last_log_id: Option<LogId>,
    /// Whether the leader of the previous term has asked the candidate to take over.
    pub(crate) is_transfer: bool,
}

impl From<VoteRequest<TypeConfig>> for VoteMessage {
    fn from(VoteRequest { vote, last_log_id, leadership_transfer_from }: VoteRequest<TypeConfig>) -> Self {
        VoteMessage { vote, last_log_id, is_transfer: leadership_transfer_from.is_some() }
    }
}

impl VoteMessage {
    /// Returns the request for a voter whose vote is `own`. A transfer overrides only the lease of the leader that
    /// started it. A term has one leader, so the term identifies that leader.
    ///
    /// Unless that leader `has_lease`, every request overrides openraft's longer lease; see [`crate::election`].
    pub(crate) fn into_request(self, own: Vote, has_lease: bool) -> VoteRequest<TypeConfig> {
        let is_from_own_leader =
            self.is_transfer && self.vote.leader_id.term.checked_sub(1) == Some(own.leader_id.term);
        let leadership_transfer_from = (is_from_own_leader || !has_lease).then_some(own);
        VoteRequest { vote: self.vote, last_log_id: self.last_log_id, leadership_transfer_from }
    }
}

/// The response to [`Rpc::Append`] and [`Rpc::Heartbeat`].
#[derive(Serialize, Deserialize)]
pub(crate) enum AppendResponse {
    /// Never sent. It keeps the numbers of the other variants.
    Success,
    /// The follower has stored the entries up to this one.
    PartialSuccess(Option<LogId>),
    /// The follower lacks the entry that precedes the request's entries.
    Conflict,
    HigherVote(Vote),
    /// A success, after which the follower votes for no other candidate for this many milliseconds.
    SuccessWithLease(u16),
}

impl AppendResponse {
    /// Returns the response to a request whose entries end at `last`.
    pub(crate) fn new(result: AppendResult<TypeConfig>, last: Option<LogId>, lease_ms: u16) -> Self {
        match result {
            Ok(stored) if stored == last => AppendResponse::SuccessWithLease(lease_ms),
            Ok(stored) => AppendResponse::PartialSuccess(stored),
            Err(AppendError::Conflict { .. }) => AppendResponse::Conflict,
            Err(AppendError::HigherVote(vote)) => AppendResponse::HigherVote(vote),
        }
    }

    /// Returns the result of `request`, or `None` if the response cannot belong to that request.
    pub(crate) fn into_result(self, request: &AppendEntriesRequest<TypeConfig>) -> Option<AppendResult<TypeConfig>> {
        Some(match self {
            AppendResponse::Success | AppendResponse::SuccessWithLease(_) => Ok(request.last_log_id()),
            AppendResponse::PartialSuccess(stored) => Ok(stored),
            AppendResponse::Conflict => Err(AppendError::Conflict { log_id: request.prev_log_id?, hint: None }),
            AppendResponse::HigherVote(vote) => Err(AppendError::HigherVote(vote)),
        })
    }
}

/// The response to [`Rpc::Forward`].
#[derive(Serialize, Deserialize)]
pub(crate) enum ForwardResponse {
    Applied {
        index: u64,
        reply: Reply,
    },
    /// Nothing was proposed, because the recipient cannot act as the leader at the moment.
    NotLeader,
    Unknown,
    /// Nothing was proposed, because disk space or memory is short.
    Rejected(String),
}

/// The response to [`Rpc::ReadIndex`].
#[derive(Serialize, Deserialize)]
pub(crate) enum ReadIndexResponse {
    /// The read index. Once this entry is applied, a read has the requested consistency.
    Entry(LogId),
    NotLeader,
}

/// A chunk of a snapshot.
#[derive(Serialize, Deserialize)]
pub(crate) struct Chunk {
    pub(crate) vote: Vote,
    pub(crate) meta: SnapshotMeta,
    pub(crate) size_bytes: u64,
    pub(crate) offset: u64,
    pub(crate) bytes: Vec<u8>,
}

/// The response to [`Rpc::Snapshot`].
#[derive(Serialize, Deserialize)]
pub(crate) enum ChunkResponse {
    /// The sender should continue from this offset.
    From(u64),
    /// The snapshot is complete, and Raft has processed it.
    Whole(SnapshotResponse),
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet};

    use openraft::raft::{TransferLeaderError, TransferLeaderResponse, VoteResponse};

    use super::*;
    use crate::types::{Entry, Membership, Payload, ServerNode, StoredMembership, log_id};

    const ENVELOPE: Envelope = Envelope { cluster: 7, from: 1, to: 300 };

    #[test]
    fn messages_are_unchanged_after_encoding_and_decoding() {
        let sealed = encode_with_envelope(ENVELOPE, &Some(9u64));

        let (envelope, rest) = split_envelope(&sealed).unwrap();

        assert_eq!((envelope, decode_message(rest).unwrap()), (ENVELOPE, Some(9u64)));
        assert_eq!(check_decodable(Rpc::ReadIndex, &encode_with_envelope(ENVELOPE, &true)), Ok(()));
        assert!(check_decodable(Rpc::Vote, &encode_with_envelope(ENVELOPE, &true)).is_err());
        assert_eq!(sealed, [1, 7, 1, 172, 2, 1, 9]);
    }

    #[test]
    fn a_message_is_rejected_if_it_is_truncated_or_padded_or_has_a_newer_version() {
        let whole = encode_with_envelope(ENVELOPE, &Some(9u64));
        for cut in 0..whole.len() {
            let read = split_envelope(&whole[..cut]).and_then(|(_, rest)| decode_message::<Option<u64>>(rest));
            assert!(matches!(read, Err(RpcRejection::Damaged(_))), "cut at {cut}");
        }
        let longer = [whole.as_slice(), &[0]].concat();
        assert!(split_envelope(&longer).and_then(|(_, rest)| decode_message::<Option<u64>>(rest)).is_err());
        let mut newer = whole;
        newer[0] = 2;
        let refused = split_envelope(&newer).unwrap_err();
        assert_eq!(
            refused.to_string(),
            "the Raft message has version 2, but this server uses version 1: upgrade the older server"
        );
    }

    #[test]
    fn raft_messages_keep_the_layout_of_wire_version_1() {
        let vote = Vote::new_committed(2, 9);
        let last = Some(log_id(2, 5));
        let members = Membership::new(vec![BTreeSet::from([9])], BTreeMap::from([(9, ServerNode::default())])).unwrap();
        let members_bytes: &[u8] = &[1, 1, 9, 1, 9, 0, 0, 0, 0, 0, 0, 0, 0, 0];
        let entries = vec![Entry { log_id: log_id(2, 6), payload: Payload::Membership(members.clone()) }];
        let append = AppendEntriesRequest::<TypeConfig> { vote, prev_log_id: last, entries, leader_commit: None };
        assert_eq!(encode_response(&append), [&[2, 1, 9, 1, 1, 2, 5, 1, 2, 6, 2], members_bytes, &[0]].concat());
        assert_eq!(encode_response(&AppendResponse::new(Ok(last), last, 300)), [4, 172, 2]);
        assert_eq!(encode_response(&AppendResponse::Conflict), [2]);
        assert_eq!(encode_response(&AppendResponse::HigherVote(vote)), [3, 2, 1, 9, 1]);

        let request = VoteRequest { vote: Vote::new(3, 8), last_log_id: last, leadership_transfer_from: Some(vote) };
        assert_eq!(encode_response(&VoteMessage::from(request)), [3, 1, 8, 0, 1, 2, 5, 1]);
        assert_eq!(encode_response(&VoteResponse::<TypeConfig>::new(vote, last, false)), [2, 1, 9, 1, 0, 1, 2, 5]);
        assert_eq!(encode_response(&TransferLeaderRequest::<TypeConfig>::new(vote, 8, last)), [2, 1, 9, 1, 8, 1, 2, 5]);
        let refused: TransferLeaderResponse<TypeConfig> =
            Err(TransferLeaderError::LogNotFlushed { expected: last, actual: None });
        assert_eq!(encode_response(&refused), [1, 1, 1, 2, 5, 0]);

        let meta = SnapshotMeta { last_log_id: last, last_membership: StoredMembership::new(None, members) };
        assert_eq!(encode_response(&meta), [&[1, 2, 5, 0], members_bytes, &[0]].concat());
        assert_eq!(encode_response(&SnapshotResponse::new(vote)), [2, 1, 9, 1]);
    }

    #[test]
    fn a_delayed_leadership_transfer_does_not_override_the_lease_of_another_leader() {
        let overrides = |is_transfer, own_term| {
            let message = VoteMessage { vote: Vote::new(5, 8), last_log_id: None, is_transfer };
            message.into_request(Vote::new_committed(own_term, 9), true).leadership_transfer_from.is_some()
        };
        assert!(overrides(true, 4));
        assert!(!overrides(false, 4) && !overrides(true, 3) && !overrides(true, 5));
    }
}

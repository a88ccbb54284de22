//! Gossip messages and their encoding.
//!
//! A packet body is a sequence of length-prefixed messages, so unknown message types can be skipped. A frame body is
//! one [`Request`] or [`StreamResponse`]. New variants and fields must be added after the existing ones. Decoding never
//! panics and allocates no more than the input size.

use std::net::SocketAddr;
use std::sync::Arc;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::input::KeyOperation;
use super::keyring::{KEYS_MAX, Key};
use super::lamport::LamportTime;
use super::member::{MemberProfile, NAME_BYTES_MAX};
use super::user_event::UserEvent;
use crate::coordinate::Coordinate;

/// The size of each message's length prefix.
pub(super) const LENGTH_BYTES: usize = 2;

/// The maximum number of messages in one packet.
const MESSAGES_MAX: usize = 512;

/// The maximum number of members in one full state sync.
pub(super) const MEMBERS_MAX: usize = 32 * 1024;

/// A message in a datagram.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(super) enum Message {
    /// A direct probe.
    Ping { seq: u32, target: Arc<str>, source: Arc<str> },
    /// The response to a probe, with the responder's network coordinate.
    Ack { seq: u32, coordinate: Option<Coordinate> },
    /// A request to probe `target` on the sender's behalf.
    IndirectPing { seq: u32, target: Arc<str> },
    /// A negative ack: the target of an indirect probe has not responded yet. The relaying member sends it to the
    /// requester. Receiving it proves that the requester's own network works.
    Nack { seq: u32 },
    /// A member is alive. `profile` (its ID, address and tags) is included only if other members may not have it yet:
    /// after a join, a restart or a change.
    Alive { name: Arc<str>, incarnation: u64, revision: u64, profile: Option<Arc<MemberProfile>> },
    /// A member is suspected to have failed.
    Suspect { name: Arc<str>, incarnation: u64, accuser: Arc<str> },
    /// A member has failed, or has left if the accuser is that member itself.
    Dead { name: Arc<str>, incarnation: u64, accuser: Arc<str> },
    /// A member intends to join or leave, or is forced to leave.
    Intent { name: Arc<str>, time: LamportTime, leaves: bool, prune: bool },
    /// A user event.
    UserEvent(UserEvent),
    /// A keyring query to all members.
    KeyQuery(KeyQuery),
    /// The response to a keyring query, sent directly to its origin.
    KeyAnswer(KeyResponse),
}

/// A keyring query.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(super) struct KeyQuery {
    pub(super) time: LamportTime,
    pub(super) id: u64,
    pub(super) origin: Arc<str>,
    pub(super) answer_to: SocketAddr,
    /// Whether the query is being resent over a stream, to a member that has not responded to the broadcast. A member
    /// responds to a resent query even if it is a duplicate.
    pub(super) again: bool,
    pub(super) operation: KeyOperation,
}

/// A member's response to a [`KeyQuery`].
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(super) struct KeyResponse {
    pub(super) id: u64,
    pub(super) name: Arc<str>,
    pub(super) error: Option<String>,
    /// The installed keys, primary first.
    pub(super) keys: Vec<Key>,
}

/// The request on a stream.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(super) enum Request {
    /// A full state sync, with the sender's state.
    Exchange(StateSnapshot),
    /// A probe over a stream, for example when datagrams to the target appear to be lost. `messages` carries broadcasts
    /// that the target may have missed.
    Ping { target: Arc<str>, source: Arc<str>, messages: Vec<Vec<u8>> },
    /// Messages that need reliable delivery.
    Deliver { messages: Vec<Vec<u8>> },
}

/// The response on a stream.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(super) enum StreamResponse {
    /// The responder's full state.
    Exchange(StateSnapshot),
    /// An ack, with the responder's broadcasts.
    Ack { messages: Vec<Vec<u8>> },
    /// A rejection, with the reason.
    Refused(String),
}

/// A member's full state.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct StateSnapshot {
    /// Whether this sync is part of a join.
    pub(super) join: bool,
    pub(super) sender: Arc<str>,
    pub(super) time: LamportTime,
    pub(super) event_time: LamportTime,
    pub(super) members: Vec<MemberRecord>,
    pub(super) events: Vec<UserEvent>,
}

/// One member's entry in a full state sync.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(super) struct MemberRecord {
    pub(super) profile: Arc<MemberProfile>,
    pub(super) incarnation: u64,
    pub(super) state: SyncedMemberState,
    pub(super) time: LamportTime,
    /// Seconds since the last state change.
    pub(super) age_s: u32,
}

/// A member's state in a full state sync.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum SyncedMemberState {
    Alive,
    Suspect,
    Leaving,
    Left,
    Failed,
}

impl Message {
    /// Encodes the message, without the length prefix.
    pub(super) fn encode(&self) -> Vec<u8> {
        to_bytes(self)
    }

    /// Decodes a message; `None` if it is malformed or exceeds a limit.
    pub(super) fn decode(bytes: &[u8]) -> Option<Message> {
        from_bytes::<Message>(bytes).filter(Message::is_within_size_limits)
    }

    fn is_within_size_limits(&self) -> bool {
        match self {
            Message::Ping { target, source, .. } => is_name_within_limit(target) && is_name_within_limit(source),
            Message::Ack { coordinate, .. } => coordinate.as_ref().is_none_or(Coordinate::is_valid),
            Message::IndirectPing { target, .. } => is_name_within_limit(target),
            Message::Nack { .. } => true,
            Message::Alive { name, profile, .. } => {
                is_name_within_limit(name)
                    && profile.as_ref().is_none_or(|profile| is_profile_within_limits(profile) && profile.name == *name)
            }
            Message::Suspect { name, accuser, .. } | Message::Dead { name, accuser, .. } => {
                is_name_within_limit(name) && is_name_within_limit(accuser)
            }
            Message::Intent { name, .. } => is_name_within_limit(name),
            Message::UserEvent(event) => is_event_within_limit(event),
            Message::KeyQuery(query) => is_name_within_limit(&query.origin),
            Message::KeyAnswer(answer) => {
                let error_bytes = answer.error.as_ref().map_or(0, String::len);
                is_name_within_limit(&answer.name) && answer.keys.len() <= KEYS_MAX && error_bytes <= 256
            }
        }
    }
}

impl Request {
    pub(super) fn encode(&self) -> Vec<u8> {
        to_bytes(self)
    }

    /// Decodes a request; `None` if it is malformed or exceeds a limit.
    pub(super) fn decode(bytes: &[u8]) -> Option<Request> {
        from_bytes::<Request>(bytes).filter(|request| match request {
            Request::Exchange(snapshot) => snapshot.is_within_size_limits(),
            Request::Ping { target, source, messages } => {
                is_name_within_limit(target) && is_name_within_limit(source) && messages.len() <= MESSAGES_MAX
            }
            Request::Deliver { messages } => messages.len() <= MESSAGES_MAX,
        })
    }
}

impl StreamResponse {
    pub(super) fn encode(&self) -> Vec<u8> {
        to_bytes(self)
    }

    /// Decodes a response; `None` if it is malformed or exceeds a limit.
    pub(super) fn decode(bytes: &[u8]) -> Option<StreamResponse> {
        from_bytes::<StreamResponse>(bytes).filter(|answer| match answer {
            StreamResponse::Exchange(snapshot) => snapshot.is_within_size_limits(),
            StreamResponse::Ack { messages } => messages.len() <= MESSAGES_MAX,
            StreamResponse::Refused(reason) => reason.len() <= 1024,
        })
    }
}

impl StateSnapshot {
    fn is_within_size_limits(&self) -> bool {
        is_name_within_limit(&self.sender)
            && self.members.len() <= MEMBERS_MAX
            && self.members.iter().all(|known| is_profile_within_limits(&known.profile))
            && self.events.iter().all(is_event_within_limit)
    }
}

fn is_name_within_limit(name: &str) -> bool {
    (1..=NAME_BYTES_MAX).contains(&name.len())
}

fn is_profile_within_limits(profile: &MemberProfile) -> bool {
    is_name_within_limit(&profile.name) && profile.tags.is_within_limits()
}

fn is_event_within_limit(event: &UserEvent) -> bool {
    event.fired.is_within_size_limit(super::config::EVENT_SIZE_LIMIT_BYTES_MAX)
}

fn to_bytes<T: Serialize>(value: &T) -> Vec<u8> {
    postcard::to_vec(value).expect("gossip messages are serializable")
}

fn from_bytes<T: DeserializeOwned>(bytes: &[u8]) -> Option<T> {
    postcard::from_bytes(bytes).ok()
}

/// Appends a message with its length prefix.
pub(super) fn append_message(body: &mut Vec<u8>, message: &[u8]) {
    let length = u16::try_from(message.len()).expect("messages are shorter than a datagram");
    body.extend_from_slice(&length.to_be_bytes());
    body.extend_from_slice(message);
}

/// Splits a packet body into messages; `None` if a message is truncated or there are too many messages.
pub(super) fn split_into_messages(mut body: &[u8]) -> Option<Vec<&[u8]>> {
    let mut messages = Vec::new();
    while !body.is_empty() {
        let (length, rest) = body.split_first_chunk::<LENGTH_BYTES>()?;
        let (message, rest) = rest.split_at_checked(usize::from(u16::from_be_bytes(*length)))?;
        if messages.len() == MESSAGES_MAX {
            return None;
        }
        messages.push(message);
        body = rest;
    }
    Some(messages)
}

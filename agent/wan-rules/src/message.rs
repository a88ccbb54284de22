//! The gossip and state sync formats of the WAN pool.
//!
//! ```text
//! gossip (foca's format)  header, member count (u16), members, connection lists (each with a u16 length prefix)
//! changes                 a zero byte, sender, members, changes of connection lists
//! state sync              members, connection lists, a digest, and a summary unless the message is empty
//! ```
//!
//! foca's format carries probes, and the updates of a server of version 0.11 that lacks the recipient's summary. It
//! cannot start with a zero byte, which would be the length of the sender's name.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use agent_core::digest::Digest;
use agent_core::encoding::{self, DecodeError};
use agent_core::fnv;
use agent_core::split_mix::mix_bits;
use foca::{Header, Member, Message, State};
use serde::{Deserialize, Serialize};

use super::directory::ListChange;
use super::member::MemberVersion;
use super::{ConnectionList, Server};

/// The size limit of a gossip message, in bytes. Each message has its own stream, so it need not fit in a datagram.
pub(super) const MESSAGE_BYTES_MAX: usize = 64 << 10;

/// A part of a server's view of the pool.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct PoolUpdates {
    /// The members. In a handshake or a state sync, the sender lists itself last.
    pub members: Vec<Member<Server>>,
    /// The connection lists. Each one says which WAN connections one server has.
    pub notices: Vec<ConnectionList>,
    /// What the sender has, so that it need not send its whole view.
    #[serde(skip)]
    pub summary: Summary,
}

/// Everything that a server has, in 8 bytes for each member.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Summary {
    pub(super) fingerprints: BTreeSet<Fingerprint>,
    /// Whether the response should contain what the sender lacks. Otherwise flooding delivers that.
    pub wants_repair: bool,
}

/// Identifies one version of a member or of a connection list.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct Fingerprint([u8; 4]);

impl Fingerprint {
    pub fn of_member(member: &Member<Server>) -> Fingerprint {
        Fingerprint::of(&member.id().name, MemberVersion::of(member).to_bytes())
    }

    pub fn of_list(of: &str, version: u64) -> Fingerprint {
        Fingerprint::of(of, version.to_le_bytes())
    }

    fn of(name: &str, version: impl IntoIterator<Item = u8>) -> Fingerprint {
        Fingerprint((mix_bits(fnv::hash(name.bytes().chain(version))) as u32).to_le_bytes())
    }
}

/// Returns a digest of the live members and the versions of their connection lists. Failed and left members are omitted,
/// because servers reap them at different times.
pub(super) fn digest<'a>(
    members: impl Iterator<Item = &'a Member<Server>>,
    versions: impl Iterator<Item = (&'a Arc<str>, u64)>,
) -> [u8; 32] {
    let versions: BTreeMap<_, _> = versions.collect();
    let live = members.filter(|member| member.state() != State::Down).map(Member::id);
    let summary: BTreeMap<_, _> =
        live.map(|server| (&server.name, (server.life, versions.get(&server.name)))).collect();
    *Digest::of(&to_bytes(&summary)).as_bytes()
}

impl PoolUpdates {
    /// Whether there are no members and no connection lists.
    fn is_empty(&self) -> bool {
        self.members.is_empty() && self.notices.is_empty()
    }

    /// Encodes a state sync message. `digest` covers everything that the sender knows about the pool.
    pub fn encode(&self, digest: [u8; 32]) -> Vec<u8> {
        let summary = if self.is_empty() { Vec::new() } else { to_bytes(&self.summary) };
        [to_bytes(self), digest.to_vec(), summary].concat()
    }

    /// Decodes a state sync message.
    ///
    /// # Errors
    /// The message is malformed.
    pub fn decode(bytes: &[u8]) -> Result<(PoolUpdates, [u8; 32]), DecodeError> {
        let ((updates, digest), rest): ((PoolUpdates, _), _) = encoding::take_from_bytes(bytes)?;
        let summary = if updates.is_empty() { Summary::default() } else { encoding::from_bytes(rest)? };
        Ok((PoolUpdates { summary, ..updates }, digest))
    }
}

/// Updates without foca's header, which has the whole records of the sender and the recipient.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct Changes {
    pub from: Arc<str>,
    pub members: Vec<Member<Server>>,
    pub lists: Vec<ListChange>,
}

impl Changes {
    pub fn of(from: Arc<str>, updates: PoolUpdates) -> Changes {
        Changes { from, members: updates.members, lists: updates.notices.into_iter().map(Into::into).collect() }
    }

    pub fn encode(&self) -> Vec<u8> {
        to_bytes(&(0_u8, self))
    }

    /// Returns `None` if the message has another format, or is malformed.
    pub fn decode(bytes: &[u8]) -> Option<Changes> {
        encoding::from_bytes(bytes.strip_prefix(&[0])?).ok()
    }
}

pub(super) fn to_bytes(value: &impl Serialize) -> Vec<u8> {
    postcard::to_vec(value).expect("strings, numbers and collections can be serialized")
}

/// Decodes a gossip message; `None` if it is malformed. Skips connection lists in an unknown format.
pub(super) fn decode_gossip(bytes: &[u8]) -> Option<(Header<Server>, PoolUpdates)> {
    if bytes.len() > MESSAGE_BYTES_MAX {
        return None;
    }
    let (header, mut rest) = encoding::take_from_bytes::<Header<Server>>(bytes).ok()?;
    let mut updates = PoolUpdates::default();
    if !rest.is_empty() && header.message != Message::Broadcast {
        for _ in 0..take_u16(&mut rest)? {
            let member;
            (member, rest) = encoding::take_from_bytes(rest).ok()?;
            updates.members.push(member);
        }
    }
    while !rest.is_empty() {
        let length = take_u16(&mut rest)?;
        updates.notices.extend(encoding::from_bytes(rest.split_off(..length)?).ok());
    }
    Some((header, updates))
}

fn take_u16(bytes: &mut &[u8]) -> Option<usize> {
    let (number, rest) = bytes.split_first_chunk()?;
    *bytes = rest;
    Some(u16::from_be_bytes(*number).into())
}

//! The gossip and state sync formats of the WAN pool. Version 0.6 reads and writes both.
//!
//! ```text
//! gossip (foca's format)  header, member count (u16), members, connection lists (each with a u16 length prefix)
//! state sync              members, connection lists, then an optional digest that 0.6 ignores
//! ```

use std::collections::BTreeMap;

use foca::{Header, Member, Message, State};
use serde::{Deserialize, Serialize};

use super::{ConnectionList, Server};
use crate::digest::Digest;

/// The size limit of a gossip message, in bytes. Each message has its own stream, so it need not fit in a datagram.
pub(super) const MESSAGE_BYTES_MAX: usize = 64 << 10;

/// A server's whole view of the pool, or some updates to that view.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct PoolUpdates {
    /// The members. When a server sends its whole view of the pool, it lists itself last.
    pub members: Vec<Member<Server>>,
    /// The connection lists. Each one says which WAN connections one server has.
    pub notices: Vec<ConnectionList>,
}

impl PoolUpdates {
    /// Whether there are no members and no connection lists.
    pub fn is_empty(&self) -> bool {
        self.members.is_empty() && self.notices.is_empty()
    }

    /// Returns a digest of the live members and their connections. Failed and left members are omitted, because servers
    /// reap them at different times.
    pub fn digest(&self) -> [u8; 32] {
        let versions: BTreeMap<_, _> = self.notices.iter().map(|notice| (&notice.of, notice.version)).collect();
        let live = self.members.iter().filter(|member| member.state() != State::Down).map(Member::id);
        let summary: BTreeMap<_, _> =
            live.map(|server| (&server.name, (server.life, versions.get(&server.name)))).collect();
        *Digest::of(&to_bytes(&summary)).as_bytes()
    }

    /// Encodes a state sync message. `digest` covers everything that the sender knows about the pool.
    pub fn encode(&self, digest: Option<[u8; 32]>) -> Vec<u8> {
        let mut bytes = to_bytes(self);
        bytes.extend(digest.iter().flatten());
        bytes
    }

    /// Decodes a state sync message.
    ///
    /// # Errors
    /// The message is malformed.
    pub fn decode(bytes: &[u8]) -> Result<(PoolUpdates, Option<[u8; 32]>), postcard::Error> {
        let (exchange, rest) = postcard::take_from_bytes(bytes)?;
        Ok((exchange, rest.first_chunk().copied()))
    }
}

pub(super) fn to_bytes(value: &impl Serialize) -> Vec<u8> {
    postcard::to_allocvec(value).expect("strings, numbers and collections can be serialized")
}

/// Decodes a gossip message; `None` if it is malformed. Skips connection lists in an unknown format.
pub(super) fn decode_gossip(bytes: &[u8]) -> Option<(Header<Server>, PoolUpdates)> {
    if bytes.len() > MESSAGE_BYTES_MAX {
        return None;
    }
    let (header, mut rest) = postcard::take_from_bytes::<Header<Server>>(bytes).ok()?;
    let mut updates = PoolUpdates::default();
    if !rest.is_empty() && header.message != Message::Broadcast {
        for _ in 0..take_u16(&mut rest)? {
            let member;
            (member, rest) = postcard::take_from_bytes(rest).ok()?;
            updates.members.push(member);
        }
    }
    while !rest.is_empty() {
        let length = take_u16(&mut rest)?;
        updates.notices.extend(postcard::from_bytes(rest.split_off(..length)?).ok());
    }
    Some((header, updates))
}

fn take_u16(bytes: &mut &[u8]) -> Option<usize> {
    let (number, rest) = bytes.split_first_chunk()?;
    *bytes = rest;
    Some(u16::from_be_bytes(*number).into())
}

/// Encodes updates, splitting them across as many gossip messages as necessary. An update that is too large for one
/// message is skipped; the state sync delivers it instead.
pub(super) fn encode_gossip(header: &Header<Server>, updates: &PoolUpdates) -> Vec<Vec<u8>> {
    let header = to_bytes(header);
    let capacity = MESSAGE_BYTES_MAX.saturating_sub(header.len() + size_of::<u16>());
    let members = updates.members.iter().map(|member| (1_u16, to_bytes(member)));
    let notices = updates.notices.iter().map(to_bytes).filter_map(|notice| {
        let length = u16::try_from(notice.len()).ok()?;
        Some((0, [&length.to_be_bytes()[..], &notice].concat()))
    });
    let mut bodies: Vec<(u16, Vec<u8>)> = Vec::new();
    for (members, item) in members.chain(notices).filter(|(_, item)| item.len() <= capacity) {
        match bodies.last_mut().filter(|(_, body)| body.len() + item.len() <= capacity) {
            Some((count, body)) => {
                *count += members;
                body.extend(item);
            }
            None => bodies.push((members, item)),
        }
    }
    bodies.into_iter().map(|(count, body)| [&header[..], &count.to_be_bytes(), &body].concat()).collect()
}

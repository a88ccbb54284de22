//! A server's identity in the WAN pool, and the rule that decides which of two updates about a server is newer.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;

use foca::{Identity, Incarnation, Member, State};
use serde::{Deserialize, Serialize};

/// The tag of a pruned server. Such a server has left the pool and is omitted from member lists.
const PRUNED_TAG: &str = "pruned";

/// A member of the WAN pool: a server in the local datacenter or in a remote one.
///
/// The field `life` acts as the version number of this record. It must change whenever any other field changes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Server {
    /// The node name and the datacenter: `n1.dc1`.
    pub name: Arc<str>,
    /// The generation of this identity. It increases with every restart and rejoin.
    pub life: u64,
    /// The datacenter.
    pub datacenter: Arc<str>,
    /// The node ID.
    pub id: Arc<str>,
    /// The advertised WAN address.
    pub address: SocketAddr,
    /// Whether the server has left the pool, either by itself or because it was forced to.
    pub leaves: bool,
    /// The gossip tags.
    pub tags: Arc<BTreeMap<String, String>>,
}

/// The datacenter in a server's name.
pub fn datacenter_of(server: &str) -> &str {
    server.rsplit_once('.').map_or("", |(_, datacenter)| datacenter)
}

impl Server {
    /// The update that marks this server as left. With `prune`, it also removes the server from member lists.
    pub(super) fn departure_update(&self, prune: bool) -> Member<Server> {
        let mut left = Server { life: self.life.saturating_add(1), leaves: true, ..self.clone() };
        if prune {
            Arc::make_mut(&mut left.tags).insert(PRUNED_TAG.to_owned(), "1".to_owned());
        }
        Member::down(left)
    }

    pub(super) fn is_pruned(&self) -> bool {
        self.leaves && self.tags.contains_key(PRUNED_TAG)
    }
}

impl Identity for Server {
    type Addr = Arc<str>;

    fn addr(&self) -> Arc<str> {
        Arc::clone(&self.name)
    }

    fn renew(&self) -> Option<Server> {
        Some(Server { life: self.life.checked_add(1)?, ..self.clone() })
    }

    fn win_addr_conflict(&self, other: &Server) -> bool {
        self.life > other.life
    }
}

/// The sort key that orders the updates about one server. The update with the greatest key wins. The fields are
/// compared in declaration order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct MemberVersion {
    life: u64,
    leaves: bool,
    is_down: bool,
    incarnation: Incarnation,
    is_suspect: bool,
}

impl MemberVersion {
    pub fn of(member: &Member<Server>) -> MemberVersion {
        let is_down = member.state() == State::Down;
        MemberVersion {
            life: member.id().life,
            leaves: member.id().leaves,
            is_down,
            incarnation: if is_down { 0 } else { member.incarnation() },
            is_suspect: member.state() == State::Suspect,
        }
    }

    pub fn to_bytes(self) -> impl Iterator<Item = u8> {
        let flags = [self.leaves, self.is_down, self.is_suspect].map(u8::from);
        self.life.to_le_bytes().into_iter().chain(self.incarnation.to_le_bytes()).chain(flags)
    }
}

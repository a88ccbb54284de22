//! The types that openraft is instantiated with.
//!
//! These types stay inside this crate. Stored data has separate types in [`crate::record`], so upgrading openraft
//! cannot change the format of a file.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;

use agent_core::state::{Proposal, Reply};
use openraft::impls::leader_id_std::LeaderId;
use serde::{Deserialize, Serialize};

use crate::Server;
use crate::runtime::DeterministicRuntime;

openraft::declare_raft_types!(
    /// Standard Raft: one leader per term, and 64-bit node IDs.
    pub TypeConfig:
        D = SharedProposal,
        R = ApplyResponse,
        NodeId = u64,
        Node = ServerNode,
        LeaderId = LeaderId<u64, u64>,
        AsyncRuntime = DeterministicRuntime,
);

pub(crate) type Entry = openraft::alias::EntryOf<TypeConfig>;
pub(crate) type LogId = openraft::alias::LogIdOf<TypeConfig>;
pub(crate) type Vote = openraft::alias::VoteOf<TypeConfig>;
pub(crate) type Payload = openraft::alias::PayloadOf<TypeConfig>;
pub(crate) type Membership = openraft::Membership<u64, ServerNode>;
pub(crate) type StoredMembership = openraft::alias::StoredMembershipOf<TypeConfig>;
pub(crate) type SnapshotMeta = openraft::alias::SnapshotMetaOf<TypeConfig>;
pub(crate) type Snapshot = openraft::alias::SnapshotOf<TypeConfig, crate::disk::SnapshotData>;
pub(crate) type SnapshotResponse = openraft::raft::SnapshotResponse<TypeConfig>;

/// A proposal in a log entry. It is reference-counted, so that copies of the entry, such as the one in the log's
/// in-memory cache, share it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SharedProposal(pub Arc<Proposal>);

impl fmt::Display for SharedProposal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:032x}", self.0.id)
    }
}

/// The result of applying an entry: the write's index and its reply. `None` for Raft's own entries.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ApplyResponse(pub Option<(u64, Reply)>);

/// A server's record in the replicated membership.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServerNode {
    /// The node ID, as a UUID string.
    pub id: String,
    /// The node name.
    pub node: String,
    /// The RPC address.
    pub address: SocketAddr,
    /// The cluster ID, chosen at random when the cluster was formed. Zero if unknown.
    pub cluster: u128,
}

impl Default for ServerNode {
    /// A placeholder with empty fields.
    fn default() -> Self {
        let address = SocketAddr::new(IpAddr::V4(Ipv4Addr::UNSPECIFIED), 0);
        ServerNode { id: String::new(), node: String::new(), address, cluster: 0 }
    }
}

impl ServerNode {
    /// A member of `cluster`.
    pub(crate) fn new(server: &Server, cluster: u128) -> Self {
        let Server { id, node, address, voter: _ } = server;
        ServerNode { id: id.clone(), node: node.clone(), address: *address, cluster }
    }

    pub(crate) fn to_server(&self, voter: bool) -> Server {
        let ServerNode { id, node, address, cluster: _ } = self;
        Server { id: id.clone(), node: node.clone(), address: *address, voter }
    }
}

/// The Raft ID of a node: the 64-bit FNV-1a hash of its lowercase node ID.
///
/// This function must never change, because Raft IDs are stored in votes and memberships. Among five servers with
/// random UUIDs, the probability of a hash collision is below 1e-18.
pub(crate) fn raft_id(node_id: &str) -> u64 {
    agent_core::fnv::hash(node_id.bytes().map(|byte| byte.to_ascii_lowercase()))
}

/// The cluster ID in `membership`; zero if there is none.
pub(crate) fn cluster_id_of(membership: &Membership) -> u128 {
    membership.nodes().next().map_or(0, |(_, node)| node.cluster)
}

/// Whether the server `id` is the only voter, and therefore forms a quorum by itself.
pub(crate) fn is_sole_voter(membership: &Membership, id: u64) -> bool {
    let sets = membership.get_joint_config();
    !sets.is_empty() && sets.iter().all(|voters| voters.len() == 1 && voters.contains(&id))
}

/// Whether a server counts toward the quorum.
///
/// During a membership change there are two sets of voters, and both must agree (joint consensus, Raft section 6). A
/// server in only one set is being added or removed, so this function does not count it as a voter.
pub(crate) fn is_voter(membership: &Membership, id: u64) -> bool {
    membership.get_joint_config().iter().all(|voters| voters.contains(&id))
}

/// Identifies the leader of `term`.
pub(crate) fn leader_of_term(term: u64) -> openraft::alias::CommittedLeaderIdOf<TypeConfig> {
    log_id(term, 0).leader_id
}

/// The log ID at `index`, proposed in `term`.
pub(crate) fn log_id(term: u64, index: u64) -> LogId {
    LogId::new_term_index(term, index)
}

/// Whether the voters for which `agrees` is true form a quorum, in both halves of a joint configuration.
pub(crate) fn is_quorum(membership: &Membership, agrees: impl Fn(u64) -> bool) -> bool {
    membership
        .get_joint_config()
        .iter()
        .all(|voters| 2 * voters.iter().filter(|id| agrees(**id)).count() > voters.len())
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    #[test]
    fn a_server_is_a_voter_in_a_joint_configuration_only_if_both_voter_sets_include_it() {
        let members: BTreeMap<u64, ServerNode> = (1..=3).map(|id| (id, ServerNode::default())).collect();
        let voters = |sets: &[&[u64]]| {
            let sets = sets.iter().map(|set| set.iter().copied().collect()).collect();
            let membership = Membership::new(sets, members.clone()).unwrap();
            (1..=3).filter(|id| is_voter(&membership, *id)).collect::<Vec<u64>>()
        };
        assert_eq!(voters(&[&[1, 3]]), [1, 3]);
        assert_eq!(voters(&[&[1, 3], &[1, 2, 3]]), [1, 3]);
        assert_eq!(voters(&[&[1, 2, 3]]), [1, 2, 3]);
        assert_eq!(voters(&[&[1, 2, 3], &[1, 2]]), [1, 2]);
    }

    #[test]
    fn the_hash_from_node_id_to_raft_id_is_stable() {
        assert_eq!(raft_id(""), 0xcbf2_9ce4_8422_2325);
        assert_eq!(raft_id("a"), 0xaf63_dc4c_8601_ec8c);
        assert_eq!(raft_id("ADF4238A-882B"), raft_id("adf4238a-882b"));
    }
}

//! Recovers from quorum loss by turning one stopped server's log into a new cluster.
//!
//! The whole log is applied, including entries not known to be committed, because the lost servers may have committed
//! them. The result becomes a snapshot with this server as the only member, and the log is discarded.
//!
//! **The cluster gets a new ID.** Old members may return with conflicting entries at the same indexes, and may even
//! form a quorum. Because of the new ID, the old and the new cluster reject each other's messages, and the new leader
//! does not add the old members.
//!
//! Only one server is recovered, because logs that end at different points are different histories. The other servers
//! then join the new cluster with empty data directories.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::io;
use std::sync::Arc;

use agent_core::state::{State, apply};
use openraft::RaftLogReader;
use openraft::impls::leader_id_std::LeaderId;
use openraft::storage::RaftLogStorage;

use crate::Server;
use crate::compaction::CompactionMeter;
use crate::disk::{Disk, LogIntegrity, LogRecoveryState, Op, snapshot_data, write_durably};
use crate::log::LogStore;
use crate::snapshot::SnapshotStore;
use crate::types::{LogId, Membership, Payload, ServerNode, SharedProposal, SnapshotMeta, StoredMembership, Vote};
use crate::types::{cluster_id_of, log_id, raft_id};

/// The reason that a server cannot be recovered. Nothing was changed, unless the disk failed during a write; in that
/// case, run the command again.
#[derive(Debug, thiserror::Error)]
pub enum RecoverError {
    /// The disk failed or contains invalid data.
    #[error("could not read or write the raft log: {0}")]
    Disk(io::Error),
    /// This server has never joined or formed a cluster.
    #[error("there is nothing to recover because this server was never a member of a cluster")]
    Empty,
    /// The log was found to be damaged, and its repair has not finished.
    #[error("this server's Raft log is damaged: run `lictor operator raft verify` for recovery steps")]
    UnderRepair,
    /// This server is not a member according to the log.
    #[error("node id {id} is not among the servers of this Raft cluster: {}", format_server_list(members))]
    NotMember {
        /// The requested node ID.
        id: String,
        /// The members that the log lists.
        members: Vec<Server>,
    },
}

fn format_server_list(servers: &[Server]) -> String {
    Vec::from_iter(servers.iter().map(|server| format!("{} ({})", server.id, server.node))).join(", ")
}

impl From<io::Error> for RecoverError {
    fn from(source: io::Error) -> Self {
        RecoverError::Disk(source)
    }
}

/// The log and state of a stopped server.
pub struct SurvivingServer {
    /// This server, as recorded in the membership.
    pub server: Server,
    /// The other members, which recovery removes.
    pub others: Vec<Server>,
    /// The state after applying the snapshot and the whole log.
    pub state: State,
    /// Whether the log lost entries to damage.
    pub is_damaged: bool,
    disk: Arc<dyn Disk>,
    last: LogId,
    cluster: u128,
    log: LogStore,
    snapshots: SnapshotStore,
}

impl fmt::Debug for SurvivingServer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Survivor").field("server", &self.server).field("last", &self.last).finish_non_exhaustive()
    }
}

impl SurvivingServer {
    /// Reads the log and state of the server `node_id` from `disk`, without changing them.
    ///
    /// # Errors
    /// Returns a [`RecoverError`] if the disk cannot be read or the server cannot be recovered from it.
    pub async fn examine(disk: Arc<dyn Disk>, node_id: &str) -> Result<SurvivingServer, RecoverError> {
        let meter = Arc::new(CompactionMeter::default());
        let snapshots = SnapshotStore::load(disk.clone(), meter.clone()).await?;
        let mut log = LogStore::load(disk.clone(), meter).await?;
        let is_damaged = log.initial_recovery_state.integrity == LogIntegrity::Damaged;
        let (mut state, mut reached) = load_snapshot_state(&snapshots).await?;
        replay(&mut log, &mut state, &mut reached).await?;
        let membership = reached.last_membership.membership();
        let (Some(last), true) = (reached.last_log_id, membership.nodes().next().is_some()) else {
            return Err(if is_damaged { RecoverError::UnderRepair } else { RecoverError::Empty });
        };
        let voters: BTreeSet<u64> = membership.voter_ids().collect();
        let server = |(id, node): (&u64, &ServerNode)| node.to_server(voters.contains(id));
        let own = raft_id(node_id);
        let (found, others): (Vec<_>, Vec<_>) = membership.nodes().partition(|(id, _)| **id == own);
        match found.into_iter().map(server).next() {
            Some(found) => Ok(SurvivingServer {
                server: found,
                others: others.into_iter().map(server).collect(),
                cluster: cluster_id_of(membership),
                state,
                is_damaged,
                disk,
                last,
                log,
                snapshots,
            }),
            None => {
                let members = membership.nodes().map(server).collect();
                Err(RecoverError::NotMember { id: node_id.to_owned(), members })
            }
        }
    }

    /// Describes a server with an empty `disk`, whose recovery starts a cluster with whatever is put into `state`.
    ///
    /// # Errors
    /// The disk cannot be read.
    pub async fn without_data(disk: Arc<dyn Disk>, server: Server) -> io::Result<SurvivingServer> {
        let meter = Arc::new(CompactionMeter::default());
        let snapshots = SnapshotStore::load(disk.clone(), meter.clone()).await?;
        let log = LogStore::load(disk.clone(), meter).await?;
        let last = log_id(1, 1);
        Ok(SurvivingServer {
            server,
            others: Vec::new(),
            state: State::default(),
            is_damaged: false,
            disk,
            last,
            cluster: 0,
            log,
            snapshots,
        })
    }

    /// The term and index of the last entry. Of two survivors, the one with the higher term is more up to date; with
    /// equal terms, the higher index decides.
    pub fn last_entry(&self) -> (u64, u64) {
        (self.last.leader_id.term, self.last.index)
    }

    /// The cluster ID; zero if unknown.
    pub fn cluster_id(&self) -> u128 {
        self.cluster
    }

    /// Makes the server the only member of a new cluster with the ID `cluster`. That ID must be new. The recovery is
    /// durable when this returns, so the caller can then close the disk.
    ///
    /// # Errors
    /// Returns an error if the disk fails. In that case, run the recovery again.
    pub async fn recover(self, cluster: u128) -> io::Result<()> {
        let mut log = self.log.clone();
        let disk = self.disk.clone();
        let at = self.write_single_member_snapshot(cluster).await?;
        // A crash before this purge is harmless, because startup also discards a log that ends before the snapshot.
        log.purge(at).await?;
        // Mark the log as intact last. The mark allows a server with a damaged log to vote again. If it were set
        // earlier and the recovery were interrupted, the server could vote in its old cluster with entries missing.
        let standing = LogRecoveryState { cluster, has_other_voters: Some(false), ..LogRecoveryState::default() };
        write_durably(&*disk, Op::RecoveryState(standing)).await
    }

    /// Writes the state as a snapshot whose only member is this server, and returns its log ID.
    async fn write_single_member_snapshot(self, cluster: u128) -> io::Result<LogId> {
        let SurvivingServer { server, state, last, mut log, snapshots, .. } = self;
        let own = raft_id(&server.id);
        let voted = log.read_vote().await?.map_or(0, |vote| vote.leader_id.term);
        // Use a term and index that no other server can have used, so that all later entries are newer.
        let term = voted.max(last.leader_id.term) + 1;
        let at = log_id(term, last.index.max(state.index) + 1);
        let nodes = BTreeMap::from([(own, ServerNode::new(&server, cluster))]);
        let membership = Membership::new(vec![BTreeSet::from([own])], nodes).map_err(io::Error::other)?;
        let meta = SnapshotMeta { last_log_id: Some(at), last_membership: StoredMembership::new(Some(at), membership) };
        log.save_vote(&Vote { leader_id: LeaderId { term, voted_for: own }, committed: false }).await?;
        snapshots.store_state_snapshot(&meta, state).await?;
        Ok(at)
    }
}

async fn load_snapshot_state(snapshots: &SnapshotStore) -> io::Result<(State, SnapshotMeta)> {
    let Some(snapshot) = snapshots.current().await? else { return Ok(Default::default()) };
    let state = snapshot_data::decode(&*snapshot.snapshot)?;
    Ok((state, snapshot.meta))
}

/// Applies the log entries after the snapshot, in chunks.
async fn replay(log: &mut LogStore, state: &mut State, reached: &mut SnapshotMeta) -> io::Result<()> {
    loop {
        let next = reached.last_log_id.map_or(0, |id| id.index + 1);
        let entries = log.limited_get_log_entries(next, u64::MAX).await?;
        match entries.first() {
            None => return Ok(()),
            Some(first) if first.log_id.index > next => {
                let why = format!(
                    "entries {next} to {} are missing from both the Raft log and the snapshot",
                    first.log_id.index - 1
                );
                return Err(io::Error::new(io::ErrorKind::InvalidData, why));
            }
            Some(_) => {}
        }
        for entry in entries {
            reached.last_log_id = Some(entry.log_id);
            match entry.payload {
                Payload::Blank => {}
                Payload::Normal(SharedProposal(proposal)) => drop(apply(state, entry.log_id.index, &proposal)),
                Payload::Membership(membership) => {
                    reached.last_membership = StoredMembership::new(Some(entry.log_id), membership);
                }
            }
        }
    }
}

#[cfg(test)]
mod tests;

//! Replaces the gossip key on the leader, after a revocation. [`agent_core::ca::revocation`] records the requests.
//!
//! Members fetch the new key from the leader over RPC: see [`crate::gossip::key_transfer`]. A member that misses the
//! rotation is cut off until it has fetched the keyring: see [`crate::gossip::key_recovery`]. Only a quorum of the
//! servers must take part, because the revoked node could otherwise block the rotation with a silent member.

use std::collections::BTreeSet;
use std::time::Duration;

use agent_core::backoff::Backoff;
use agent_core::ca::revocation::{KeyRotations, finish_key_rotation_op, start_key_rotation_op};
use agent_core::state::State;
use agent_core::state::tables::DocumentOp;
use agent_gossip::keyring::KEYS_MAX;
use agent_gossip::{Key, KeyOperation, KeyOperationReport, Status};
use tokio::time::sleep;

use crate::gossip::key_transfer::{OfferedKeys, without_revoked_nodes};
use crate::gossip::{GossipError, GossipHandle};
use crate::leader::Leader;
use crate::{Server, ServerError};

/// How often a step is sent before the members that do not confirm it are left behind.
const ATTEMPTS_MAX: usize = 3;

const BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(60));

#[derive(Debug, thiserror::Error)]
enum KeyRotationError {
    #[error("too few servers have confirmed the keyring change: check them with `lictor keyring -list`")]
    NoQuorum,
    #[error("members still have other keys: check them with `lictor keyring -list`")]
    OtherKeys,
    #[error(transparent)]
    Gossip(#[from] GossipError),
    #[error(transparent)]
    Server(#[from] ServerError),
}

/// The leader's dependencies for one term.
pub struct KeyRotation<'a> {
    /// This server's access to the replicated state.
    pub server: Server<'a>,
    /// The term in which this server leads.
    pub leader: Leader,
    /// The gossip pool.
    pub gossip: &'a GossipHandle,
    /// The keys that members can fetch from this server.
    pub offered_keys: &'a OfferedKeys,
    /// The name of this server.
    pub node_name: &'a str,
}

impl KeyRotation<'_> {
    /// Performs the requested rotations until the future is dropped.
    pub async fn run(self) {
        loop {
            let changed = self.server.store.watch(&[KeyRotations::topic()]);
            let rotations = self.server.read(KeyRotations::of);
            // Servers return to the key in `encrypt` if they lose their keyring files, or do not keep any.
            let Ok(keys) = self.own_keys().await else { return };
            let has_former_key = keys.first().is_some_and(|primary| rotations.has_replaced(primary));
            if rotations.completed >= rotations.requested && !has_former_key {
                changed.await;
                continue;
            }
            // Retries keep the key, because a keyring has room for only a few.
            let key = self.generate_key();
            let mut backoff = BACKOFF;
            while let Err(error) = Box::pin(self.rotate(&key, rotations.requested)).await {
                tracing::warn!(%error, "could not replace the gossip key after a revocation; retrying");
                sleep(backoff.next_delay()).await;
            }
        }
    }

    async fn rotate(&self, key: &Key, requested: u64) -> Result<(), KeyRotationError> {
        let mut former = self.own_keys().await?;
        if !former.is_empty() {
            former.retain(|held| held != key);
            self.write(|state| start_key_rotation_op(state, &former)).await?;
            self.install(key).await?;
            let report = self.send(KeyOperation::Use(key.clone()).hidden()).await?;
            self.require_quorum(&report)?;
            self.remove_other_keys(key, report).await?;
            tracing::info!("replaced the gossip key after a revocation");
        }
        Ok(self.write(|state| finish_key_rotation_op(state, requested)).await?)
    }

    async fn install(&self, key: &Key) -> Result<(), KeyRotationError> {
        self.offered_keys.offer(key.clone());
        let operation = KeyOperation::Install(key.clone()).hidden();
        let mut report = self.send(operation.clone()).await?;
        if !report.errors.is_empty() && report.keys.len() >= KEYS_MAX {
            // Make room in the full keyrings.
            for unused in report.keys.keys().filter(|held| !report.primary_keys.contains_key(held)).take(KEYS_MAX) {
                if unused != key {
                    self.send(KeyOperation::RemoveHidden(unused.fingerprint())).await?;
                }
            }
            report = self.send(operation).await?;
        }
        self.require_quorum(&report)
    }

    /// Also removes the keys that only other members have, because the revoked node may have installed them.
    async fn remove_other_keys(&self, key: &Key, mut report: KeyOperationReport) -> Result<(), KeyRotationError> {
        let others: Vec<Key> = report.keys.keys().filter(|held| *held != key).take(KEYS_MAX).cloned().collect();
        for other in others {
            // `other` is a key, or the fingerprint of a hidden key. Members accept both.
            report = self.send(KeyOperation::Remove(other)).await?;
        }
        if report.keys.keys().eq([key]) { Ok(()) } else { Err(KeyRotationError::OtherKeys) }
    }

    async fn send(&self, operation: KeyOperation) -> Result<KeyOperationReport, KeyRotationError> {
        let mut attempts = 1;
        loop {
            // A former leader must not disturb the rotation of its successor.
            self.leader.barrier().await?;
            let report = self.gossip.run_keyring_operation(operation.clone()).await?;
            let report = without_revoked_nodes(report, &self.server.read(State::revoked_nodes));
            if report.silent.is_empty() || attempts == ATTEMPTS_MAX {
                return Ok(report);
            }
            attempts += 1;
        }
    }

    /// Requires the confirmation of the leader and a majority of the voters. The others fetch the keys from those.
    fn require_quorum(&self, report: &KeyOperationReport) -> Result<(), KeyRotationError> {
        let roster = self.gossip.roster();
        let alive = roster.members.iter().filter(|member| member.status == Status::Alive);
        let mut confirmed: BTreeSet<&str> = alive.map(|member| &*member.profile.name).collect();
        for name in report.silent.iter().chain(report.errors.keys()) {
            confirmed.remove(name.as_str());
        }
        let mut voters = self.server.consensus.servers();
        voters.retain(|server| server.voter);
        let count = voters.iter().filter(|voter| confirmed.contains(voter.node.as_str())).count();
        let has_quorum = 2 * count > voters.len() && confirmed.contains(self.node_name);
        if has_quorum { Ok(()) } else { Err(KeyRotationError::NoQuorum) }
    }

    async fn own_keys(&self) -> Result<Vec<Key>, GossipError> {
        self.gossip.inspect(|machine| machine.keys().keys().cloned().collect()).await
    }

    async fn write(&self, op: impl Fn(&State) -> DocumentOp) -> Result<(), ServerError> {
        while !self.leader.write_documents(vec![self.server.read(&op)]).await? {}
        Ok(())
    }

    fn generate_key(&self) -> Key {
        let bytes: Vec<u8> = (0..4).flat_map(|_| self.server.env.random.u64().to_be_bytes()).collect();
        Key::new(&bytes).expect("a key can have 32 bytes")
    }
}

//! Lets the servers of a site restart for an update one at a time, and only while the others form a quorum.
//!
//! A server takes its turn by acquiring the *restart lock*. The lock is a replicated document that names the one server
//! that may restart. That server deletes the document once it has reached the hub with its new release, or once it has
//! rolled back to its previous release and caught up with the leader.

use std::time::Duration;

use agent_core::Instant;
use agent_core::state::State;
use agent_core::state::tables::{Collection, Document, DocumentOp, Index};
use serde::{Deserialize, Serialize};

const RESTART_LOCK_DOCUMENT_ID: &str = "update-turn";

/// A server may never come back from its restart, and would then block the other servers forever. So another server may
/// take over the restart lock once the holder has been down for this long. The delay gives the holder time to roll back
/// to its previous release.
const RESTART_LOCK_TIMEOUT: Duration = Duration::from_secs(15 * 60);

#[derive(Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct RestartLock {
    node: String,
}

/// Returns the server that holds the restart lock, and the index at which that server acquired the lock.
fn restart_lock_holder(state: &State) -> Option<(String, Index)> {
    let document = state.document(Collection::Setting, RESTART_LOCK_DOCUMENT_ID).value?;
    Some((serde_json::from_str::<RestartLock>(&document.text).unwrap_or_default().node, document.modify_index))
}

/// Whether a server may restart.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RestartDecision {
    /// The server may restart once these operations have succeeded.
    Take(Vec<DocumentOp>),
    /// Another server holds the restart lock.
    Wait,
    /// The site would lose its quorum while this server restarts, because the listed servers are down.
    Unsafe(Vec<String>),
}

/// Decides when the local server may acquire the restart lock, and keeps the state that it needs while the server
/// waits.
#[derive(Clone, Debug, Default)]
pub struct RestartCoordinator {
    /// Set while the holder of the restart lock is down. Contains the Raft index at which the lock was acquired, and
    /// the time at which the local server first saw the holder down.
    stalled: Option<(Index, Instant)>,
}

impl RestartCoordinator {
    /// Decides whether `node` may restart. `voters` has the name of each voter, and whether that voter is up.
    ///
    /// A site with one or two voters loses its quorum during any restart. At such a site, `node` may restart as long as
    /// all other voters are up.
    pub fn decide_restart(
        &mut self,
        state: &State,
        node: &str,
        voters: &[(String, bool)],
        now: Instant,
    ) -> RestartDecision {
        let turn = restart_lock_holder(state);
        if let Some((holder, index)) = turn.as_ref().filter(|(holder, _)| holder != node) {
            let is_up = voters.iter().any(|(name, is_up)| name == holder && *is_up);
            let stalled = self.stalled.filter(|(seen, _)| seen == index).unwrap_or((*index, now));
            self.stalled = (!is_up).then_some(stalled);
            if is_up || now < stalled.1 + RESTART_LOCK_TIMEOUT {
                return RestartDecision::Wait;
            }
        }
        let others = || voters.iter().filter(|(name, _)| name != node);
        let down: Vec<String> = others().filter(|(_, is_up)| !is_up).map(|(name, _)| name.clone()).collect();
        if !down.is_empty() && others().count() - down.len() <= voters.len() / 2 {
            return RestartDecision::Unsafe(down);
        }
        let text = serde_json::to_string(&RestartLock { node: node.to_owned() }).expect("a string can be serialized");
        let document = Box::new(Document::new(Collection::Setting, RESTART_LOCK_DOCUMENT_ID, text.into()));
        RestartDecision::Take(vec![DocumentOp::Put { document, cas: Some(turn.map_or(0, |(_, index)| index)) }])
    }
}

/// Returns the operations that free the restart lock. They are empty if `node` does not hold the lock.
pub fn ops_to_free_restart_lock(state: &State, node: &str) -> Vec<DocumentOp> {
    let turn = restart_lock_holder(state).filter(|(holder, _)| holder == node);
    let delete = |(_, index)| DocumentOp::Delete {
        collection: Collection::Setting,
        id: RESTART_LOCK_DOCUMENT_ID.to_owned(),
        cas: Some(index),
    };
    turn.into_iter().map(delete).collect()
}

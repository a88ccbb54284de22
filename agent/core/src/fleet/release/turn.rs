//! Lets the servers of a site restart for an update one at a time, and only while the others form a quorum.
//!
//! The *turn* is a replicated document that names the one server that may restart. That server deletes the document
//! once it has proven its new release, or once it has returned to its previous release and caught up with the leader.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::Instant;
use crate::state::State;
use crate::state::tables::{Collection, Document, DocumentOp, Index};

const TURN_ID: &str = "update-turn";

/// How long a server keeps the turn while it is down. During this time, the server may still return to its previous
/// release.
const DOWN_SERVER_TURN_TIMEOUT: Duration = Duration::from_secs(15 * 60);

#[derive(Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Turn {
    node: String,
}

/// Returns the server that has the turn, and the index at which it took the turn.
fn current_turn(state: &State) -> Option<(String, Index)> {
    let document = state.document(Collection::Setting, TURN_ID).value?;
    Some((serde_json::from_str::<Turn>(&document.text).unwrap_or_default().node, document.modify_index))
}

/// Whether a server may restart.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TurnDecision {
    /// The server may restart once these operations have succeeded.
    Take(Vec<DocumentOp>),
    /// Another server has the turn.
    Wait,
    /// The site would lose its quorum during a restart, because the listed servers are down.
    Unsafe(Vec<String>),
}

/// The state of one server while it waits for its turn.
#[derive(Clone, Debug, Default)]
pub struct TurnQueue {
    /// Set while the turn's holder is down. Contains the Raft index at which the holder took the turn, and the time at
    /// which the local server first saw the holder down.
    stalled: Option<(Index, Instant)>,
}

impl TurnQueue {
    /// Decides whether `node` may restart. `voters` has the name of each voter, and whether that voter is up.
    ///
    /// A site with one or two voters loses its quorum during any restart. At such a site, `node` may restart as long as
    /// all other voters are up.
    pub fn decide(&mut self, state: &State, node: &str, voters: &[(String, bool)], now: Instant) -> TurnDecision {
        let turn = current_turn(state);
        if let Some((holder, index)) = turn.as_ref().filter(|(holder, _)| holder != node) {
            let is_up = voters.iter().any(|(name, is_up)| name == holder && *is_up);
            let stalled = self.stalled.filter(|(seen, _)| seen == index).unwrap_or((*index, now));
            self.stalled = (!is_up).then_some(stalled);
            if is_up || now < stalled.1 + DOWN_SERVER_TURN_TIMEOUT {
                return TurnDecision::Wait;
            }
        }
        let others = || voters.iter().filter(|(name, _)| name != node);
        let down: Vec<String> = others().filter(|(_, is_up)| !is_up).map(|(name, _)| name.clone()).collect();
        if !down.is_empty() && others().count() - down.len() <= voters.len() / 2 {
            return TurnDecision::Unsafe(down);
        }
        let text = serde_json::to_string(&Turn { node: node.to_owned() }).expect("a string can be serialized");
        let document = Box::new(Document::new(Collection::Setting, TURN_ID, text.into()));
        TurnDecision::Take(vec![DocumentOp::Put { document, cas: Some(turn.map_or(0, |(_, index)| index)) }])
    }
}

/// Returns the operations that end the turn of `node`. They are empty if the node does not have the turn.
pub fn end_turn_ops(state: &State, node: &str) -> Vec<DocumentOp> {
    let turn = current_turn(state).filter(|(holder, _)| holder == node);
    let delete =
        |(_, index)| DocumentOp::Delete { collection: Collection::Setting, id: TURN_ID.to_owned(), cas: Some(index) };
    turn.into_iter().map(delete).collect()
}

//! The context for applying one command: the state and the topics touched so far.
//!
//! The rules in [`super::kv`], [`super::catalog`], [`super::session`] and [`super::txn`] are methods of
//! [`WriteContext`]. Every change to a record goes through a `mark_` function for that kind of record, so that indexes
//! and topics are always updated together.

use std::collections::BTreeSet;

use super::tables::{Index, State, UnixMs};
use crate::history::CheckTransition;
use crate::watch::Topic;

/// The context of a command that is being applied.
pub(super) struct WriteContext<'a> {
    /// The state being modified.
    pub state: &'a mut State,
    /// The command's log index.
    pub index: Index,
    /// The proposer's wall time.
    pub now_ms: UnixMs,
    /// The watch topics whose data the command has changed so far.
    pub touched: BTreeSet<Topic>,
    /// The check transitions so far. A transition is the addition, removal or status change of a check.
    pub transitions: Vec<CheckTransition>,
}

impl<'a> WriteContext<'a> {
    /// Creates the context for applying the command at `index`, with no changes recorded yet.
    pub fn new(state: &'a mut State, index: Index, now_ms: UnixMs) -> Self {
        WriteContext { state, index, now_ms, touched: BTreeSet::new(), transitions: Vec::new() }
    }

    /// Runs `rules` on a draft of the state, and commits the draft only if `rules` returns `Ok`.
    pub fn run_atomically<T, E>(&mut self, rules: impl FnOnce(&mut WriteContext<'_>) -> Result<T, E>) -> Result<T, E> {
        let mut draft = self.state.clone();
        let mut write = WriteContext::new(&mut draft, self.index, self.now_ms);
        let done = rules(&mut write)?;
        let WriteContext { touched, transitions, .. } = write;
        *self.state = draft;
        self.touched.extend(touched);
        self.transitions.extend(transitions);
        Ok(done)
    }
}

//! The context for applying one command: the state and the topics touched so far.
//!
//! The rules in [`super::kv`], [`super::catalog`], [`super::session`] and [`super::txn`] are methods of [`Write`].
//! Every change to a record goes through a `mark_` function for that kind of record, so that indexes and topics are
//! always updated together.

use std::collections::BTreeSet;

use super::tables::{Index, State, UnixMs};
use crate::history::Transition;
use crate::watch::Topic;

/// The context of a command that is being applied.
pub(super) struct Write<'a> {
    /// The state being modified.
    pub state: &'a mut State,
    /// The command's log index.
    pub index: Index,
    /// The proposer's wall time.
    pub now_ms: UnixMs,
    /// The topics touched so far.
    pub touched: BTreeSet<Topic>,
    /// The check transitions so far. A transition is the addition, removal or status change of a check.
    pub turns: Vec<Transition>,
}

impl<'a> Write<'a> {
    /// Creates a context with no changes.
    pub fn new(state: &'a mut State, index: Index, now_ms: UnixMs) -> Self {
        Write { state, index, now_ms, touched: BTreeSet::new(), turns: Vec::new() }
    }

    /// Runs `rules` on a draft of the state, and commits the draft only if `rules` returns `Ok`.
    pub fn all_or_nothing<T, E>(&mut self, rules: impl FnOnce(&mut Write<'_>) -> Result<T, E>) -> Result<T, E> {
        let mut draft = self.state.clone();
        let mut write = Write::new(&mut draft, self.index, self.now_ms);
        let done = rules(&mut write)?;
        let Write { touched, turns, .. } = write;
        *self.state = draft;
        self.touched.extend(touched);
        self.turns.extend(turns);
        Ok(done)
    }
}

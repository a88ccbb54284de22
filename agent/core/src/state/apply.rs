//! Applies a proposal to the state.
//!
//! Nothing deduplicates proposals: every entry of the log is applied. Raft's `write` therefore retries only a proposal
//! that has certainly not reached the log. A caller that repeats a write with an unknown outcome may apply it twice.

use super::command::{ApplyResult, Proposal};
use super::tables::{Index, State};
use super::write::WriteContext;

/// Applies `proposal` at log index `index`. A pure function of its arguments.
///
/// A rejected command changes only [`State::index`]. The result's `changes` are deduplicated and sorted by
/// [`crate::watch::Topic`].
pub fn apply(state: &mut State, index: Index, proposal: &Proposal) -> ApplyResult {
    state.index = index;
    let mut write = WriteContext::new(state, index, proposal.now_ms);
    write.expire_stale_restore();
    let reply = proposal.command.run(&mut write);
    ApplyResult { index, reply, changes: write.touched.into_iter().collect(), turns: write.transitions }
}

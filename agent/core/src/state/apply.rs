//! Applies a proposal to the state.
//!
//! A proposer that times out and retries can put the same proposal in the log twice. As in Consul, both copies are
//! applied. If deduplication by proposal ID is ever added, it belongs in this module.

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

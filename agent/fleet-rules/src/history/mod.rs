//! The fleet's history: a bounded list of what happened at a hub, when, and on whose request.
//!
//! An event is written in the same command as its change, so the history neither misses a change nor lists one that
//! failed. [`add_history_events`] derives the events from the effect of the command, so the code that makes a change
//! need not describe it.
//!
//! ```text
//! change.rs   a change and its origin
//! changes.rs  the events between two states
//! store.rs    storage, aggregation, retention and queries
//! ```

mod change;
mod changes;
mod store;
#[cfg(test)]
mod tests;

pub use change::{Change, ChangeOrigin};
pub use store::{
    Filter, append_history_ops, events, last_change_index, last_site_failure_index, unrecorded_failures, watch_topic,
};

use agent_core::state::tables::DocumentOp;
use agent_core::state::{Command, Proposal, State, apply};

/// Adds history events to `ops`. The events describe what `ops` will change. Apply the result as one command.
///
/// A concurrent write to the history can make that command fail, so the caller must retry a failed check-and-set.
pub fn add_history_events(state: &State, ops: Vec<DocumentOp>, origin: &ChangeOrigin) -> Vec<DocumentOp> {
    if ops.is_empty() {
        return ops;
    }
    let mut after = state.clone();
    let proposal = Proposal { id: 0, now_ms: origin.now_ms, command: Command::Documents(ops.clone()) };
    apply(&mut after, state.index + 1, &proposal);
    append_history_ops(state, ops, changes::diff_states(state, &after), origin)
}

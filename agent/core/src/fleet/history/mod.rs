//! The fleet's history: a bounded list of what happened at a hub, when, and on whose request.
//!
//! An event is written in the same command as its change, so the history neither misses a change nor lists one that
//! failed. [`with_events`] derives the events from the effect of the command, so the code that makes a change need not
//! describe it.
//!
//! ```text
//! event.rs    the records
//! changes.rs  the events between two states
//! store.rs    storage, aggregation, retention and queries
//! ```

mod changes;
mod event;
mod store;
#[cfg(test)]
mod tests;

pub use event::{Change, Event, EventKind, Origin, SiteEntry};
pub use store::{Filter, append, events, index, latest_failure_index, topic, unrecorded};

use crate::state::tables::DocumentOp;
use crate::state::{Command, Proposal, State, apply};

/// Returns `ops` plus the operations that record their effect in the history, to be applied as one command. A
/// concurrent write to the history can make that command fail, so the caller must retry a failed check-and-set.
pub fn with_events(state: &State, ops: Vec<DocumentOp>, origin: &Origin) -> Vec<DocumentOp> {
    if ops.is_empty() {
        return ops;
    }
    let mut after = state.clone();
    let proposal = Proposal { id: 0, now_ms: origin.now_ms, command: Command::Documents(ops.clone()) };
    apply(&mut after, state.index + 1, &proposal);
    append(state, ops, changes::between(state, &after), origin)
}

//! The IDs in the log lines of a write.
//!
//! - Trace lines show `trace_id`, which is the whole proposal ID.
//! - Debug lines show `request_id`, which is the upper half of the proposal ID. It is the same for all writes of one
//!   request.
//!
//! Every server receives the proposal ID anyway, so Raft messages need no extra field for tracing.

use std::fmt;

use agent_core::state::Proposal;
use tracing::{Level, Span};

use crate::types::{Entry, Payload, SharedProposal};

/// A proposal ID, formatted for logs.
pub(crate) struct TraceId(pub(crate) u128);

impl TraceId {
    /// The ID of the request that proposed the write.
    pub(crate) fn request_id(&self) -> String {
        format!("{:016x}", self.0 >> 64)
    }
}

impl fmt::Display for TraceId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:032x}", self.0)
    }
}

/// Logs the start of a write, and records its ID in the current span, such as that of an HTTP request.
pub(crate) fn log_write_start(proposal: &Proposal) {
    if tracing::enabled!(target: agent_core::trace_target!(), Level::DEBUG) {
        Span::current().record("trace_id", tracing::field::display(TraceId(proposal.id)));
        agent_core::trace!(trace_id = %TraceId(proposal.id), "started a Raft write");
    }
}

/// Logs that an entry is being appended to this server's log.
pub(crate) fn log_appended_entry(entry: &Entry) {
    if let Payload::Normal(SharedProposal(proposal)) = &entry.payload {
        agent_core::trace!(trace_id = %TraceId(proposal.id), index = entry.log_id.index, "appending to the Raft log");
    }
}

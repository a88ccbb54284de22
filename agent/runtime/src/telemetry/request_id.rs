//! Request IDs, which link the debug log lines of one request across agents.
//!
//! A request gets an ID only if debug logging is enabled, or if the request arrives with an ID from another agent. The
//! ID does not change any message format. The ID crosses the network as follows:
//!
//! | Hop | Carrier |
//! |---|---|
//! | Forwarded HTTP request | The fragment of the URI |
//! | Forwarded DNS query | None: every agent derives the ID from the packet |
//! | Raft | The upper half of the proposal ID |
//!
//! An ID is used only for logging. It grants nothing, and HTTP clients cannot choose it.

use std::fmt;

use agent_core::digest::Digest;
use tracing::field::Empty;
use tracing::{Instrument, Level};

use crate::env::BoxFuture;

tokio::task_local! {
    static CURRENT: RequestId;
}

/// Identifies a request in the logs. It is displayed as 16 hexadecimal digits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RequestId(pub u64);

impl RequestId {
    /// The ID of the request that this task is handling, if that request is traced.
    pub fn current() -> Option<RequestId> {
        CURRENT.try_with(|id| *id).ok()
    }

    /// Returns an ID for a new request, or `None` if debug logging is disabled. A nested request gets its parent's ID.
    pub fn generate() -> Option<RequestId> {
        // Do not take the random number from `Env`, because enabling debug logging must not change the random sequence
        // of a simulation.
        is_debug_logging_enabled().then(|| RequestId::current().unwrap_or_else(|| RequestId(rand::random())))
    }

    /// Derives a request ID from a DNS query by hashing the whole packet, including the DNS transaction ID. Returns
    /// `None` unless debug logging is enabled.
    pub fn of_packet(packet: &[u8]) -> Option<RequestId> {
        let digest = is_debug_logging_enabled().then(|| Digest::of(packet))?;
        digest.as_bytes().first_chunk().map(|bytes| RequestId(u64::from_be_bytes(*bytes)))
    }

    /// Parses the displayed form.
    pub fn parse(text: &str) -> Option<RequestId> {
        u64::from_str_radix(text, 16).ok().map(RequestId)
    }

    /// Runs `work` with this request ID. The log lines, forwarded requests and Raft proposals of `work` all carry the
    /// ID.
    ///
    /// The returned future is boxed, so that it does not enlarge the caller's own future when tracing is off.
    pub fn scope<'a, T>(self, work: impl Future<Output = T> + Send + 'a) -> BoxFuture<'a, T> {
        // Leave `trace_id` empty. Raft fills it in when the request proposes a write.
        let span = tracing::debug_span!("request", request_id = %self, trace_id = Empty);
        Box::pin(CURRENT.scope(self, work.instrument(span)))
    }
}

impl fmt::Display for RequestId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

fn is_debug_logging_enabled() -> bool {
    tracing::enabled!(Level::DEBUG)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn disabling_debug_logging_stops_request_id_generation_but_not_propagation() {
        assert_eq!([RequestId::generate(), RequestId::of_packet(b"query"), RequestId::current()], [None; 3]);
        assert_eq!(RequestId(7).scope(async { RequestId::current() }).await, RequestId::parse("0000000000000007"));
    }
}

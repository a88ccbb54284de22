//! Writes the debug log lines of a DNS query, each with the query's [`RequestId`].

use agent_compat::go::uuid_error;
use agent_runtime::telemetry::RequestId;

use crate::packet;

/// Logs a step of a query. `reply` is the answer packet, or empty if there is none yet.
pub(crate) fn log(step: &str, request: &[u8], reply: &[u8]) {
    let Some(id) = RequestId::of_packet(request) else { return };
    let Ok(question) = packet::decode(request) else { return };
    let rcode = reply.get(3).map(|flags| flags & 0x0f);
    tracing::debug!(name = redact(&question.name), "type" = ?question.kind, rcode, request_id = %id, "{step}");
}

/// Hides the UUIDs in a name. The ID of a prepared query is secret, because a client that knows the ID can run the
/// query with the query's stored token.
fn redact(name: &str) -> String {
    Vec::from_iter(name.split('.').map(|label| if uuid_error(label).is_none() { "<hidden>" } else { label })).join(".")
}

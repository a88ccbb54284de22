//! The routing decisions of a proxy: which route a request takes, which instance serves the request, and whether the
//! request is retried.
//!
//! A [`RouteTable`] is compiled once for each version of a discovery chain. Random numbers and the time are inputs.

mod attempts;
mod balancer;
mod framing;
mod headers;
mod matching;
mod outlier;
mod policy;
mod rewrite;
mod settings;
mod table;

use std::time::Duration;

use agent_compat::duration;
use serde_json::Value;

pub use attempts::{ActionAfterAttempt, AttemptHistory, InstanceKey};
pub use balancer::{Affinity, Candidate, LoadBalancer, SelectionInput, stable_hash};
pub use framing::FramingScanner;
pub use headers::HeaderChanges;
pub(super) use matching::host_name;
pub use matching::{HeaderMatch, RequestHead, RequestMatch, TextMatch};
pub use outlier::{InstanceHealth, PassiveHealthCheck};
pub use policy::{AttemptOutcome, RetryPolicy, RoutePolicy, is_idempotent};
pub use rewrite::{PrefixMapping, Rewrite};
pub use settings::{ExposedPath, InboundSettings, UpstreamSettings};
pub use table::{ResolvedDestinations, RouteError, RouteTable, RoutingDecision, WeightedSplit};

use super::shape::values_at_path;

/// The application protocol of a service.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Protocol {
    /// Opaque bytes.
    #[default]
    Tcp,
    /// HTTP/1.1, including WebSocket.
    Http,
    /// HTTP/2, including gRPC.
    Http2,
}

impl Protocol {
    /// Parses a protocol name; `None` if the name is empty. An unknown protocol is forwarded as TCP.
    #[must_use]
    pub fn parse(name: &str) -> Option<Protocol> {
        match name.to_ascii_lowercase().as_str() {
            "" => None,
            "http" => Some(Protocol::Http),
            "http2" | "grpc" => Some(Protocol::Http2),
            _ => Some(Protocol::Tcp),
        }
    }
}

/// Returns the string at a dotted field path; empty if there is no string.
pub(super) fn text_at<'a>(value: &'a Value, path: &str) -> &'a str {
    values_at_path(value, path).into_iter().find_map(Value::as_str).unwrap_or_default()
}

/// Whether the flag at a dotted field path is set.
pub(super) fn flag_at(value: &Value, path: &str) -> bool {
    values_at_path(value, path).into_iter().any(|flag| *flag == true || *flag == "true")
}

/// Returns the positive number at a dotted field path.
pub(super) fn positive_number_at(value: &Value, path: &str) -> Option<usize> {
    values_at_path(value, path).into_iter().find_map(super::proxy_policy::parse_count).filter(|number| *number > 0)
}

/// Returns the positive duration at a dotted field path, written as a string or in nanoseconds. The duration is capped
/// so that no deadline overflows.
pub(super) fn duration_at(value: &Value, path: &str) -> Option<Duration> {
    let nanoseconds = |value: &Value| value.as_i64().or_else(|| duration::parse(value.as_str()?).ok());
    let found = values_at_path(value, path).into_iter().find_map(nanoseconds)?;
    u64::try_from(found).ok().filter(|found| *found > 0).map(|found| Duration::from_nanos(found).min(DURATION_MAX))
}

/// Parses a duration in Go's format; `None` unless the duration is positive.
fn parse_duration(text: &str) -> Option<Duration> {
    duration_at(&text.into(), "")
}

/// Returns the duration at a dotted field path, written as a positive number of milliseconds.
pub(super) fn duration_from_millis_at(value: &Value, path: &str) -> Option<Duration> {
    positive_number_at(value, path).map(|ms| Duration::from_millis(ms as u64).min(DURATION_MAX))
}

const DURATION_MAX: Duration = Duration::from_secs(10 * 365 * 86_400);

#[cfg(test)]
mod tests;

//! The rewrites, timeouts and retries of one route.

use std::time::Duration;

use agent_core::backoff::Backoff;

use super::{HeaderChanges, parse_duration};
use crate::kinds::RouteDestination;
use crate::validation::{ErrorPathExt, ValidationError, invalid};

/// The maximum number of retries of one request, regardless of the configuration.
const RETRIES_MAX: usize = 16;

/// The gRPC status codes that `RetryOn` can name.
const GRPC_CODES: [(&str, u8); 5] =
    [("cancelled", 1), ("deadline-exceeded", 4), ("resource-exhausted", 8), ("internal", 13), ("unavailable", 14)];

/// How a route treats its requests.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RoutePolicy {
    /// The replacement for the matched prefix of the path.
    pub prefix_rewrite: Option<String>,
    /// The timeout for the whole exchange, including retries and the response body.
    pub request_timeout: Option<Duration>,
    /// The longest time without data in either direction.
    pub idle_timeout: Option<Duration>,
    /// When a request is sent again.
    pub retry: RetryPolicy,
    /// The changes to the request headers.
    pub request_headers: HeaderChanges,
    /// The changes to the response.
    pub response_headers: HeaderChanges,
}

impl RoutePolicy {
    /// Compiles the `Destination` of a route.
    ///
    /// # Errors
    /// The rewrite or a header change is invalid.
    pub(crate) fn new(destination: &RouteDestination<'_>) -> Result<RoutePolicy, ValidationError> {
        let headers = |field: &str, block| HeaderChanges::read(block).within(format_args!("{field}: "));
        let rewrite = destination.prefix_rewrite;
        let is_path = |byte: u8| byte.is_ascii_graphic() && !b"?#".contains(&byte);
        if !rewrite.is_empty() && (!rewrite.starts_with('/') || !rewrite.bytes().all(is_path)) {
            return Err(invalid!("PrefixRewrite {rewrite:?} must be a percent-encoded path that starts with '/'"));
        }
        Ok(RoutePolicy {
            prefix_rewrite: (!rewrite.is_empty()).then(|| rewrite.to_owned()),
            request_timeout: parse_duration(destination.request_timeout.0),
            idle_timeout: parse_duration(destination.idle_timeout.0),
            retry: RetryPolicy::new(destination),
            request_headers: headers("RequestHeaders", destination.request_headers)?,
            response_headers: headers("ResponseHeaders", destination.response_headers)?,
        })
    }
}

/// The result of one attempt to send a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AttemptOutcome {
    /// No connection could be opened, so nothing was sent.
    ConnectFailure,
    /// The instance is known not to have processed the request.
    Refused,
    /// The connection failed before the response. The instance may have processed the request.
    Reset,
    /// The instance responded.
    Response {
        /// The HTTP status.
        status: u16,
        /// The `grpc-status` header.
        grpc_status: Option<u8>,
        /// Whether the response has the `x-envoy-ratelimited` header.
        rate_limited: bool,
    },
}

impl AttemptOutcome {
    /// Whether the attempt counts as a failure of the instance and as an error of the upstream.
    #[must_use]
    pub fn is_failure(self) -> bool {
        match self {
            // gRPC codes 2, 4 and 12 to 15 count as failures, because they correspond to HTTP 5xx statuses.
            AttemptOutcome::Response { status, grpc_status, .. } => {
                status >= 500 || matches!(grpc_status, Some(2 | 4 | 12..=15))
            }
            _ => true,
        }
    }
}

/// The retry settings of a route. They apply to every HTTP method. The default retries nothing.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RetryPolicy {
    /// The maximum number of retries after the first attempt.
    pub retries: usize,
    /// The conditions that trigger a retry, by their names in `RetryOn`.
    pub conditions: Vec<String>,
    /// The HTTP statuses that are retried in addition to `conditions`.
    pub statuses: Vec<u16>,
}

impl RetryPolicy {
    /// Reads `NumRetries`, which defaults to 1, and the `RetryOn` fields.
    pub(super) fn new(fields: &RouteDestination<'_>) -> RetryPolicy {
        let named = fields.retry_on.iter().flatten().copied().filter(|name| !name.is_empty());
        let connect = fields.retry_on_connect_failure.then_some("connect-failure");
        let statuses = fields.retry_on_statuses.iter().filter_map(|status| u16::try_from(*status).ok());
        RetryPolicy {
            retries: usize::try_from(fields.retries.max(1)).unwrap_or(usize::MAX),
            conditions: named.chain(connect).map(str::to_owned).collect(),
            statuses: statuses.filter(|status| *status > 0).collect(),
        }
    }

    /// The values that `RetryOn` can list.
    pub fn known_conditions() -> impl Iterator<Item = &'static str> {
        let http = [
            "5xx",
            "gateway-error",
            "reset",
            "connect-failure",
            "refused-stream",
            "retriable-4xx",
            "envoy-ratelimited",
        ];
        http.into_iter().chain(GRPC_CODES.map(|(name, _)| name))
    }

    /// Whether the policy names a condition or a status to retry. `NumRetries` alone retries nothing.
    #[must_use]
    pub fn is_enabled(&self) -> bool {
        !self.conditions.is_empty() || !self.statuses.is_empty()
    }

    /// Whether a request that has been retried `retried` times is sent again.
    #[must_use]
    pub fn allows_retry(&self, outcome: AttemptOutcome, retried: usize) -> bool {
        let is_listed = matches!(outcome, AttemptOutcome::Response { status, .. } if self.statuses.contains(&status));
        retried < self.retries.min(RETRIES_MAX)
            && (is_listed || self.conditions.iter().any(|condition| matches_retry_condition(condition, outcome)))
    }

    /// Returns the delay before a retry: a random time up to a limit. The limit starts at 25 ms and doubles with each
    /// earlier retry, up to 250 ms.
    #[must_use]
    pub fn backoff(retried: usize, random: u64) -> Duration {
        let backoff = Backoff::new(Duration::from_millis(25), Duration::from_millis(250));
        let limit = backoff.delay_after_doublings(u32::try_from(retried).unwrap_or(u32::MAX));
        Duration::from_millis(random % limit.as_millis() as u64)
    }
}

fn matches_retry_condition(condition: &str, outcome: AttemptOutcome) -> bool {
    let AttemptOutcome::Response { status, grpc_status, rate_limited } = outcome else {
        return matches!(
            (condition, outcome),
            ("5xx" | "gateway-error" | "reset", _)
                | ("connect-failure", AttemptOutcome::ConnectFailure)
                | ("refused-stream", AttemptOutcome::Refused)
        );
    };
    match condition {
        "5xx" => status >= 500,
        "gateway-error" => matches!(status, 502..=504),
        "retriable-4xx" => status == 409,
        "envoy-ratelimited" => rate_limited,
        _ => grpc_status.is_some_and(|code| GRPC_CODES.contains(&(condition, code))),
    }
}

/// Whether sending a request twice has the same effect as sending it once (RFC 9110, section 9.2.2).
#[must_use]
pub fn is_idempotent(method: &str) -> bool {
    matches!(method, "GET" | "HEAD" | "OPTIONS" | "TRACE" | "PUT" | "DELETE")
}

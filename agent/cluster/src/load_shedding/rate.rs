//! Request rate limits: `limits.rpc_rate` on the agent that a client calls, and `limits.request_limits` on the server
//! that handles the request.

use std::fmt;

use agent_core::Instant;
use agent_core::token_bucket::{Rate, TokenBucket};
use agent_http::message::ApiError;
use agent_runtime::telemetry::{Counter, Metrics};
use hyper::StatusCode;
use parking_lot::Mutex;

/// The burst size for `limits.request_limits`, as a number of seconds' worth of requests at the configured rate.
const BURST_SECONDS: f64 = 10.0;

/// What a server does with requests above `limits.request_limits`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum RateLimitMode {
    /// Does not apply the limits: excess requests are served, without being counted or logged.
    #[default]
    Disabled,
    /// Counts, logs and serves the excess requests.
    Permissive,
    /// Counts, logs and rejects the excess requests.
    Enforcing,
}

/// The configured limits in requests per second; `None` is unlimited.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct RateLimits {
    /// `limits.request_limits.mode`.
    pub mode: RateLimitMode,
    /// `limits.request_limits.read_rate`.
    pub read_rate: Option<f64>,
    /// `limits.request_limits.write_rate`.
    pub write_rate: Option<f64>,
    /// `limits.rpc_rate`.
    pub rpc_rate: Option<f64>,
    /// `limits.rpc_max_burst`.
    pub rpc_burst: f64,
}

impl RateLimits {
    /// Whether `limits.request_limits` limits any kind of request.
    pub fn has_request_limits(&self) -> bool {
        self.mode != RateLimitMode::Disabled && (self.read_rate.is_some() || self.write_rate.is_some())
    }
}

/// The rate limit that a request counts against.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RateLimitKind {
    /// Requests that this agent makes to a server, including to itself.
    Rpc,
    /// Reads that this server receives.
    Read,
    /// Writes that this server receives.
    Write,
    /// Mesh connections from other datacenters. They are limited to `read_rate`, but have a separate budget, so that
    /// mesh traffic cannot use up the budget of management requests.
    Tunnel,
}

/// The error for a request that exceeded a rate limit. The request was rejected before it had any effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RateExceeded(RateLimitKind);

/// The rate limits of one agent, with the token buckets that track recent requests.
#[derive(Debug, Default)]
pub struct RateLimiter {
    limits: RateLimits,
    buckets: [Mutex<TokenBucket>; 4],
}

impl RateLimiter {
    /// Creates a limiter whose whole burst allowance is still available.
    pub fn new(limits: RateLimits) -> RateLimiter {
        RateLimiter { limits, ..RateLimiter::default() }
    }

    /// The rate limit for one kind of request; `None` if that kind is unlimited.
    pub fn rate(&self, budget: RateLimitKind) -> Option<Rate> {
        let RateLimits { mode, read_rate, write_rate, rpc_rate, rpc_burst } = self.limits;
        let with_burst = |per_second: f64| Rate { per_second, burst: (per_second * BURST_SECONDS).ceil() };
        match budget {
            RateLimitKind::Rpc => rpc_rate.map(|per_second| Rate { per_second, burst: rpc_burst }),
            _ if mode == RateLimitMode::Disabled => None,
            RateLimitKind::Read | RateLimitKind::Tunnel => read_rate.map(with_burst),
            RateLimitKind::Write => write_rate.map(with_burst),
        }
    }

    /// Counts one request.
    ///
    /// # Errors
    /// The rate limit is exceeded, and the limit is enforced.
    pub fn admit(&self, budget: RateLimitKind, now: Instant, metrics: &Metrics) -> Result<(), RateExceeded> {
        let Some(rate) = self.rate(budget) else { return Ok(()) };
        if self.buckets[budget as usize].lock().try_take(rate, now) {
            return Ok(());
        }
        let (counter, enforced) = match budget {
            RateLimitKind::Rpc => (Counter::RpcExceeded, true),
            RateLimitKind::Read | RateLimitKind::Write | RateLimitKind::Tunnel => {
                (Counter::RateLimitExceeded, self.limits.mode == RateLimitMode::Enforcing)
            }
        };
        metrics.increment(counter);
        tracing::debug!(?budget, enforced, "request exceeded a rate limit");
        if enforced { Err(RateExceeded(budget)) } else { Ok(()) }
    }
}

impl fmt::Display for RateExceeded {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self.0 {
            RateLimitKind::Rpc => "RPC rate limit exceeded",
            RateLimitKind::Read | RateLimitKind::Tunnel => {
                "rate limit exceeded, try again later (limits.request_limits.read_rate)"
            }
            RateLimitKind::Write => "rate limit exceeded, try again later (limits.request_limits.write_rate)",
        })
    }
}

impl From<RateExceeded> for ApiError {
    fn from(error: RateExceeded) -> ApiError {
        let status = match error.0 {
            RateLimitKind::Rpc | RateLimitKind::Read | RateLimitKind::Tunnel => StatusCode::TOO_MANY_REQUESTS,
            // Consul responds with 503 instead of 429 if only the leader can serve the request, as is the case for
            // writes.
            RateLimitKind::Write => StatusCode::SERVICE_UNAVAILABLE,
        };
        ApiError::new(status, error.to_string())
    }
}

//! Applies the agent's own restrictions (peering and rate limits) to a request before the request's token is resolved.

use agent_cluster::load_shedding::rate::RateLimitKind;
use agent_http::message::{ApiError, Request};
use hyper::Method;

use super::AgentApi;
use super::routes::{Handler, Route};

/// Routes without a rate limit.
///
/// Operators need the snapshot, status, Raft and autopilot routes during an overload.
///
/// Agents and proxies use the other routes to refresh their cached authorization decisions. If a flood of requests
/// blocked those routes, revoked access would keep working.
const RATE_LIMIT_EXEMPT_ROUTES: [&str; 7] = [
    "/v1/snapshot/part",
    "/v1/status/",
    "/v1/operator/raft/",
    "/v1/operator/autopilot/",
    "/v1/internal/acl/",
    "/v1/agent/connect/authorize",
    "/v1/internal/connect/policy/",
];

/// Checks a request that this agent received directly. Rejects it if it exceeds a rate limit, or if it needs peering
/// while `peering.enabled` is false.
pub(super) fn admit_direct_request(api: &AgentApi, request: &Request, route: &Route) -> Result<(), ApiError> {
    charge_rate_limit(api, route, RateLimitKind::Rpc)?;
    admit_forwarded_request(api, request, route)
}

/// Admits a request that has already passed `limits.rpc_rate` at the agent where it entered the cluster.
pub(super) fn admit_forwarded_request(api: &AgentApi, request: &Request, route: &Route) -> Result<(), ApiError> {
    super::mesh::settings::reject_if_peering_disabled(api, request)?;
    let budget = if request.method == Method::GET { RateLimitKind::Read } else { RateLimitKind::Write };
    if api.identity.server { charge_rate_limit(api, route, budget) } else { Ok(()) }
}

fn charge_rate_limit(api: &AgentApi, route: &Route, budget: RateLimitKind) -> Result<(), ApiError> {
    let is_limited = api.limits.rates.rate(budget).is_some()
        && matches!(route.handler, Handler::Server(_))
        && !RATE_LIMIT_EXEMPT_ROUTES.iter().any(|prefix| route.pattern.starts_with(prefix));
    if is_limited {
        api.limits.rates.admit(budget, api.env.now(), &api.metrics)?;
    }
    Ok(())
}

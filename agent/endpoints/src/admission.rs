//! Applies the agent's own restrictions (peering and rate limits) to a request before the request's token is resolved.

use agent_cluster::load_shedding::rate::RateLimitKind;
use agent_http::message::{ApiError, Request};
use hyper::Method;

use super::AgentApi;
use super::routes::{Handler, Route};

/// Routes without a rate limit. Operators need the snapshot, status, Raft and autopilot routes during an overload. The
/// ACL and mesh authorization routes are exempt so that a flood of requests cannot block a revocation. If those routes
/// were blocked, cached authorization decisions would stay in use after the revocation.
const RATE_LIMIT_EXEMPT_ROUTES: [&str; 7] = [
    "/v1/snapshot/part",
    "/v1/status/",
    "/v1/operator/raft/",
    "/v1/operator/autopilot/",
    "/v1/internal/acl/",
    "/v1/agent/connect/authorize",
    "/v1/internal/connect/policy/",
];

/// Admits a request that enters the cluster at this agent.
pub(super) fn admit_direct(api: &AgentApi, request: &Request, route: &Route) -> Result<(), ApiError> {
    charge_rate_limit(api, route, RateLimitKind::Rpc)?;
    admit_forwarded(api, request, route)
}

/// Admits a request that has already passed `limits.rpc_rate` at the agent where it entered the cluster.
pub(super) fn admit_forwarded(api: &AgentApi, request: &Request, route: &Route) -> Result<(), ApiError> {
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

//! Applies `default_intention_policy` and `peering.enabled` to requests.

use agent_core::acl::Default as DefaultPolicy;
use agent_http::message::{ApiError, Request};

use crate::AgentApi;
use crate::routes::named_peer;

/// The error for anything that involves a peer while peering is disabled.
pub(super) const PEERING_DISABLED: &str = "peering must be enabled to use this endpoint: set peering.enabled = true";

/// The query parameter with which a client agent asks a server to deny by default. It cannot relax a decision.
const DEFAULT_DENY: &str = "default-deny";

/// Rejects a request from or about a peer while peering is disabled.
///
/// # Errors
/// 400, naming the setting.
pub fn check_peering(api: &AgentApi, request: &Request) -> Result<(), ApiError> {
    let involves_peer =
        || request.of_peer.is_some() || named_peer(request).is_some() || request.path.starts_with("/v1/peering");
    if api.limits.mesh.peering_disabled && involves_peer() {
        Err(ApiError::bad_request(PEERING_DISABLED))
    } else {
        Ok(())
    }
}

/// Adds a client agent's default deny to an authorization request that it forwards to a server.
pub fn forward_default_policy(api: &AgentApi, request: &mut Request) {
    if api.limits.mesh.default_intention_policy == Some(DefaultPolicy::Deny)
        && matches!(request.path.as_str(), "/v1/agent/connect/authorize" | "/v1/connect/intentions/check")
    {
        request.raw_query = Some(format!("{DEFAULT_DENY}&{}", request.raw_query.as_deref().unwrap_or_default()));
    }
}

/// Whether a connection that matches no intention is allowed, and why.
pub(super) fn default_decision(api: &AgentApi, request: &Request) -> (bool, &'static str) {
    let acl = &api.access.settings;
    let forwarded = request.has(DEFAULT_DENY).then_some(DefaultPolicy::Deny);
    match forwarded.or(api.limits.mesh.default_intention_policy) {
        Some(policy) => (policy == DefaultPolicy::Allow, "Default intention policy"),
        None if acl.enabled => (acl.default == DefaultPolicy::Allow, "Default behavior configured by ACLs"),
        None => (true, "ACLs disabled, access is allowed by default"),
    }
}

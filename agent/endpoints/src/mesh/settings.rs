//! Applies `default_intention_policy` and `peering.enabled` to requests.

use agent_core::acl::DefaultPolicy;
use agent_http::message::{ApiError, Request, Sender};
use agent_mesh_rules::authorization::ConnectionPolicy;
use agent_mesh_rules::peering::PEERING_DISABLED_MESSAGE;

use crate::AgentApi;
use crate::routes::named_peer;

/// The query parameter with which a client agent asks a server to deny by default. The parameter can only make a
/// decision stricter.
const DEFAULT_DENY_PARAMETER: &str = "default-deny";

/// Rejects a request from or about a peer while peering is disabled.
///
/// # Errors
/// 400, naming the setting.
pub fn reject_if_peering_disabled(api: &AgentApi, request: &Request) -> Result<(), ApiError> {
    let involves_peer = || {
        matches!(request.sender, Sender::Peer { .. })
            || named_peer(request).is_some()
            || request.path.starts_with("/v1/peering")
    };
    if api.limits.mesh.peering_disabled && involves_peer() {
        Err(ApiError::bad_request(PEERING_DISABLED_MESSAGE))
    } else {
        Ok(())
    }
}

/// If this client agent's `default_intention_policy` is `deny`, adds the default-deny parameter to an authorization
/// request that the agent forwards.
pub fn add_default_deny_parameter(api: &AgentApi, request: &mut Request) {
    if api.limits.mesh.default_intention_policy == Some(DefaultPolicy::Deny)
        && (matches!(request.path.as_str(), "/v1/agent/connect/authorize" | "/v1/connect/intentions/check")
            || request.path.starts_with("/v1/internal/connect/policy/"))
    {
        request.raw_query =
            Some(format!("{DEFAULT_DENY_PARAMETER}&{}", request.raw_query.as_deref().unwrap_or_default()));
    }
}

/// This agent's settings for authorizing connections.
pub(super) fn connection_policy(api: &AgentApi) -> ConnectionPolicy {
    let acl = &api.access.settings;
    ConnectionPolicy {
        intention_default: api.limits.mesh.default_intention_policy,
        acl_default: acl.enabled.then_some(acl.default),
        peering_disabled: api.limits.mesh.peering_disabled,
    }
}

/// Returns the [`connection_policy`] for `request`.
///
/// The default intention policy becomes `deny` if the request has `DEFAULT_DENY_PARAMETER`. A client agent adds that
/// parameter if its own default is `deny`.
pub(super) fn connection_policy_for_request(api: &AgentApi, request: &Request) -> ConnectionPolicy {
    let mut policy = connection_policy(api);
    if request.has_parameter(DEFAULT_DENY_PARAMETER) {
        policy.intention_default = Some(DefaultPolicy::Deny);
    }
    policy
}

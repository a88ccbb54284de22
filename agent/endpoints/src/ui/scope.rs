//! What a web UI session may request. Its cookie must never lead to a longer-lived credential.
//!
//! Many routes return or create secrets: snapshots, the keyring, invitations, leaf certificates, prepared queries.
//! A session therefore reaches only the routes listed here, and a new route is closed to it by default.

use agent_http::message::response::Content;
use agent_http::message::{ApiError, Request, Response};
use hyper::{Method, StatusCode};
use serde_json::{Map, Value};

/// Path prefixes that a session may read.
const READ: [&str; 18] = [
    "/v1/agent/checks",
    "/v1/agent/discovery",
    "/v1/agent/measurements",
    "/v1/agent/members",
    "/v1/agent/metrics",
    "/v1/agent/monitor",
    "/v1/agent/plugins",
    "/v1/agent/self",
    "/v1/agent/services",
    "/v1/agent/templates",
    "/v1/catalog/",
    "/v1/coordinate/",
    "/v1/health/",
    "/v1/operator/autopilot/",
    "/v1/operator/links",
    "/v1/peerings",
    "/v1/session/",
    "/v1/status/",
];

/// Path prefixes that a session may use with any method.
const WRITE: [&str; 8] = [
    "/v1/agent/force-leave/",
    "/v1/agent/service/maintenance/",
    "/v1/catalog/deregister",
    "/v1/connect/intentions",
    "/v1/internal/acl/authorize",
    "/v1/internal/ui/",
    "/v1/kv/",
    "/v1/operator/raft/transfer-leader",
];

/// Path prefixes that a session may read, and write with its page key. A write here can create a management token.
const ACL: [&str; 4] = ["/v1/acl/token", "/v1/acl/policy", "/v1/acl/policies", "/v1/acl/role"];

/// Rejects a request that a session may not make.
pub(super) fn check(request: &Request, has_page_key: bool) -> Result<(), ApiError> {
    let is_below = |prefixes: &[&str]| prefixes.iter().any(|prefix| request.path.starts_with(prefix));
    let reads = request.method == Method::GET;
    // Stream events are shared by token and would bypass `hide_secret`.
    let is_acl = is_below(&ACL) && request.follows.is_none();
    if is_below(&WRITE) || reads && is_below(&READ) || is_acl && (reads || has_page_key) {
        return Ok(());
    }
    let remedy = if is_acl {
        "sign in again to change ACLs"
    } else {
        "this endpoint requires an ACL token, not a web UI session"
    };
    Err(ApiError::new(StatusCode::FORBIDDEN, format!("Permission denied: {remedy}")))
}

/// Removes the secret of an existing token from a response to a session. This runs on the agent that holds the
/// session, because a server that answers for it sees only the token.
pub fn hide_secret(request: &Request, response: &mut Response) {
    if request.session.is_some()
        && request.path.starts_with("/v1/acl/token/")
        && let Ok(mut token) = serde_json::from_slice::<Map<String, Value>>(response.whole())
    {
        token.remove("SecretID");
        response.body = Content::Whole(Response::json_body(request, false, &token).into());
    }
}

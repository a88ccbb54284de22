//! Limits which requests a web UI session may make. A caller must never be able to use the session cookie to obtain a
//! longer-lived credential.
//!
//! Many routes return or create secrets: snapshots, the keyring, invitations, leaf certificates, prepared queries.
//! A session therefore reaches only the routes listed here, and a new route is closed to sessions by default.

use agent_api::site::InvitationRequest;
use agent_compat::json;
use agent_http::message::response::Content;
use agent_http::message::{ApiError, Request, Response};
use hyper::{Method, StatusCode};
use serde_json::{Map, Value};

/// Path prefixes that a session may read.
const READABLE_PREFIXES: [&str; 23] = [
    "/v1/agent/checks",
    "/v1/agent/discovery",
    "/v1/agent/findings",
    "/v1/agent/measurements",
    "/v1/agent/members",
    "/v1/agent/metrics",
    "/v1/agent/monitor",
    "/v1/agent/plugins",
    "/v1/agent/self",
    "/v1/agent/services",
    "/v1/agent/shortages",
    "/v1/agent/templates",
    "/v1/catalog/",
    "/v1/coordinate/",
    "/v1/fleet/history",
    "/v1/fleet/rollout",
    "/v1/health/",
    "/v1/operator/autopilot/",
    "/v1/operator/links",
    "/v1/peerings",
    "/v1/session/",
    "/v1/sites",
    "/v1/status/",
];

/// Path prefixes that a session may use with any method.
const WRITABLE_PREFIXES: [&str; 9] = [
    "/v1/agent/force-leave/",
    "/v1/agent/service/maintenance/",
    "/v1/catalog/deregister",
    "/v1/connect/intentions",
    "/v1/internal/acl/authorize",
    "/v1/internal/ui/",
    "/v1/kv/",
    "/v1/operator/raft/transfer-leader",
    "/v1/session/destroy/",
];

/// The path prefixes of the ACL routes that are open to a web UI session.
///
/// The session cookie is enough to read them. A write can create a management token, so it also requires the page key,
/// a second secret that only the UI page holds.
const ACL_PREFIXES: [&str; 4] = ["/v1/acl/token", "/v1/acl/policy", "/v1/acl/policies", "/v1/acl/role"];

/// Paths below `/v1/site/NAME/` that a session may read.
const READABLE_SITE_PATHS: [&str; 3] = ["agent/logs", "agent/metrics", "agent/monitor"];

/// The path prefixes of the fleet routes that accept a `PUT` from a web UI session. These routes admit a device, or
/// pause, resume or undo a rollout. The session cookie is not enough: the request must also include a second secret
/// that the UI page stores (the page key).
///
/// A session cannot start a rollout, or change labels or site policies. Those writes require a token.
const WRITABLE_FLEET_PREFIXES: [&str; 5] = [
    "/v1/fleet/rollout/pause",
    "/v1/fleet/rollout/resume",
    "/v1/fleet/rollout/undo",
    "/v1/sites/approve/",
    "/v1/sites/replace/",
];

/// The path prefixes that a session may read only with the page key. A revision lists digests, from which a short
/// secret can be guessed. The content of its items can hold ACL tokens, so `/v1/fleet/blob/` is closed to sessions.
const REVISION_PREFIXES: [&str; 2] = ["/v1/fleet/revision/", "/v1/fleet/revisions"];

/// The path that creates invitations. A web UI session may `PUT` it, but only to invite sites: see
/// [`restrict_ui_session_invitations`]. Besides the cookie, the request must include the secret that the UI page
/// stores (the page key).
const INVITATION_PATH: &str = "/v1/operator/invitation";

/// Rejects a request that a session may not make. The body has not been read yet.
pub(super) fn check_ui_session_access(request: &Request, has_page_key: bool) -> Result<(), ApiError> {
    let is_below = |prefixes: &[&str]| prefixes.iter().any(|prefix| request.path.starts_with(prefix));
    let site = request.path.strip_prefix("/v1/site/");
    // A session may read ACL data only in ordinary responses, not as an event stream. `follows` is `None` for an
    // ordinary request.
    //
    // The reason is that ACL data contains token secrets. `hide_token_secret_from_ui_session` removes them from an
    // ordinary response. It does not run on a stream's events, because those are shared with other clients.
    let is_acl = is_below(&ACL_PREFIXES) && request.follows.is_none();
    let is_site_read =
        site.is_some_and(|site| site.split_once('/').is_none_or(|(_, rest)| READABLE_SITE_PATHS.contains(&rest)));
    let is_read = request.method == Method::GET && (is_below(&READABLE_PREFIXES) || is_acl || is_site_read);
    // With `fingerprint`, a `DELETE` rejects one pending device. Without it, the request would remove the whole site.
    let rejects_device = request.method == Method::DELETE && site.is_some() && request.has_parameter("fingerprint");
    let is_fleet_path = is_below(&WRITABLE_FLEET_PREFIXES) || request.path == INVITATION_PATH;
    let reads_revision = request.method == Method::GET && is_below(&REVISION_PREFIXES);
    let needs_page_key = is_acl || reads_revision || rejects_device || request.method == Method::PUT && is_fleet_path;
    if is_below(&WRITABLE_PREFIXES) || is_read || needs_page_key && has_page_key {
        return Ok(());
    }
    let remedy = if reads_revision {
        "sign in again to read revisions"
    } else if needs_page_key {
        "sign in again to make this change"
    } else {
        "this endpoint requires an ACL token, not a web UI session"
    };
    Err(ApiError::new(StatusCode::FORBIDDEN, format!("Permission denied: {remedy}")))
}

/// Rejects a request from a web UI session to create an invitation, unless the invitation is only for sites. Any other
/// invitation would let its holder obtain a certificate of this datacenter or join the WAN federation.
///
/// Like [`hide_token_secret_from_ui_session`], this check must run on the agent that holds the session.
pub(crate) fn restrict_ui_session_invitations(request: &Request) -> Result<(), ApiError> {
    let invites_sites = |wanted: InvitationRequest| wanted.site && !wanted.server && !wanted.wan;
    if request.sender.session().is_some()
        && request.path == INVITATION_PATH
        && !json::decode(&request.body).is_ok_and(invites_sites)
    {
        let message =
            "Permission denied: a web UI session can invite only sites; use `lictor invite` with an ACL token";
        return Err(ApiError::new(StatusCode::FORBIDDEN, message));
    }
    Ok(())
}

/// The query parameter that hides the secrets in a list of tokens.
pub const HIDE_SECRETS_PARAMETER: &str = "hide-secrets";

/// Makes a UI session's request for the list of tokens ask for a list without secrets. The list may be streamed, so
/// the secrets cannot be removed afterward.
pub(super) fn hide_listed_secrets_from_ui_session(request: &mut Request) {
    if request.sender.session().is_some() && request.path.starts_with("/v1/acl/tokens") {
        request.query.push((HIDE_SECRETS_PARAMETER.to_owned(), String::new()));
        // A client agent forwards the raw query.
        request.raw_query = Some(agent_compat::go::encode_query(&request.query));
    }
}

/// Removes an existing token's secret from a response to a UI session. This must run on the agent that holds the
/// session: a server that receives the forwarded request sees only the token.
pub fn hide_token_secret_from_ui_session(request: &Request, response: &mut Response) {
    if request.sender.session().is_some()
        && request.path.starts_with("/v1/acl/token/")
        && let Ok(mut token) = serde_json::from_slice::<Map<String, Value>>(response.body_bytes())
    {
        token.remove("SecretID");
        response.body = Content::Whole(Response::json_body(request, false, &token).into());
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use hyper::HeaderMap;

    use super::*;

    #[test]
    fn a_session_cookie_is_not_enough_for_fleet_writes() {
        let cookie = [true, true];
        let page_key = [false, true];
        let token = [false, false];
        for (method, path, expected) in [
            (Method::GET, "/v1/sites?limit=50", cookie),
            (Method::GET, "/v1/site/shop-1", cookie),
            (Method::GET, "/v1/site/shop-1/agent/monitor", cookie),
            (Method::GET, "/v1/site/shop-1/agent/logs?max-age=1h", cookie),
            (Method::GET, "/v1/fleet/rollout", cookie),
            (Method::PUT, "/v1/fleet/rollout/undo", page_key),
            (Method::PUT, "/v1/sites/approve/shop-1?fingerprint=ab", page_key),
            (Method::PUT, "/v1/sites/replace/shop-1?fingerprint=ab", page_key),
            (Method::DELETE, "/v1/site/shop-1?fingerprint=ab", page_key),
            (Method::PUT, "/v1/operator/invitation", page_key),
            (Method::GET, "/v1/operator/invitations", token),
            (Method::DELETE, "/v1/operator/invitation/00", token),
            (Method::DELETE, "/v1/site/shop-1", token),
            (Method::GET, "/v1/site/shop-1/agent/connect/ca/leaf/web", token),
            (Method::GET, "/v1/fleet/revision/1", page_key),
            (Method::GET, "/v1/fleet/revisions", page_key),
            (Method::PUT, "/v1/fleet/revision", token),
            (Method::GET, "/v1/fleet/blob/sha256:00", token),
            (Method::PUT, "/v1/fleet/rollout", token),
            (Method::PUT, "/v1/sites/labels/shop-1", token),
            (Method::PUT, "/v1/sites/forward/shop-1?address=till:22", token),
            (Method::PUT, "/v1/sites/policy/all", token),
        ] {
            let uri = path.parse().expect("a URI");
            let request = Request::new(method.clone(), &uri, &HeaderMap::new(), Bytes::new(), None).expect("a request");
            assert_eq!(
                [false, true].map(|has_key| check_ui_session_access(&request, has_key).is_ok()),
                expected,
                "{method} {path}"
            );
        }
    }

    #[test]
    fn a_ui_session_can_create_invitations_only_for_sites() {
        for (body, is_allowed) in [
            (r#"{"Site": true, "Names": "shop-1"}"#, true),
            ("", false),
            ("{}", false),
            (r#"{"Server": true}"#, false),
            (r#"{"Site": true, "Server": true}"#, false),
            (r#"{"Site": true, "Wan": true}"#, false),
            (r#"{"Site": true, "Site": false}"#, false),
        ] {
            let uri = INVITATION_PATH.parse().expect("a URI");
            let mut request = Request::new(Method::PUT, &uri, &HeaderMap::new(), body.into(), None).expect("a request");
            assert!(restrict_ui_session_invitations(&request).is_ok(), "with a token: {body}");
            request.sender = agent_http::message::Sender::Client { client: None, session: Some(Box::default()) };
            assert_eq!(restrict_ui_session_invitations(&request).is_ok(), is_allowed, "{body}");
        }
    }
}

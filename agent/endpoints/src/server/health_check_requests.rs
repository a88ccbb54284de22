//! Restricts the API requests that come from an agent's HTTP checks. A check sends them on behalf of its author. See
//! [`agent_node_rules::origin`].

use agent_core::acl::record::ANONYMOUS_SECRET;
use agent_http::message::authorize::PERMISSION_DENIED_MESSAGE;
use agent_http::message::{ApiError, Request};
use agent_node_rules::origin::{ApiAccessLevel, ORIGIN_HEADER};
use hyper::StatusCode;
use hyper::header::HeaderMap;

/// Restricts a request if its header shows that an HTTP check sent it. A restricted request is either rejected or
/// prevented from using the default token.
///
/// # Errors
/// 403 if the check may not request this path.
pub(crate) fn restrict_health_check_request(request: &mut Request, headers: &HeaderMap) -> Result<(), ApiError> {
    // A request has few headers, so comparing their names is cheaper than parsing and hashing this one.
    let origins = headers.iter().filter(|(name, _)| *name == ORIGIN_HEADER);
    match ApiAccessLevel::from_origin_headers(origins.map(|(_, value)| value.as_bytes())) {
        ApiAccessLevel::Full => return Ok(()),
        ApiAccessLevel::StatusOnly if !matches!(request.path.as_str(), "/v1/status/leader" | "/v1/status/peers") => {
            let message = format!(
                "{PERMISSION_DENIED_MESSAGE}: a check from a hub, container or discoverer can request only /v1/status/leader and \
                 /v1/status/peers: define the check in a configuration file, or set fleet.allow_agent_api for a hub"
            );
            return Err(ApiError::new(StatusCode::FORBIDDEN, message));
        }
        ApiAccessLevel::OwnToken | ApiAccessLevel::StatusOnly => {}
    }
    request.authorizer.set_token_if_missing(|| ANONYMOUS_SECRET.to_owned());
    Ok(())
}

//! `?max_stale=` and `?leader`, which limit how old the answer to a `?stale` or `?cached` read may be.
//!
//! The agent that receives the read enforces the limit, because the answer may come from its own cache.

use std::time::Duration;

use agent_compat::duration;
use agent_http::message::response::names;
use agent_http::message::{ApiError, Request, Response};

/// Returns the greatest age that the request accepts, if it allows stale data and limits its age. `?max_stale=0s`
/// means no limit.
///
/// # Errors
/// 400 for an invalid `max_stale`.
pub(super) fn age_limit(request: &Request) -> Result<Option<Duration>, ApiError> {
    let limit_ms = match request.parameter("max_stale") {
        None | Some("") => 0,
        Some(text) => duration::parse_ms(text)
            .map_err(|_| ApiError::bad_request("Invalid max_stale value: use a duration such as 5s"))?,
    };
    let limit = match request.is_parameter_enabled("leader") {
        true => Some(Duration::ZERO),
        false => (limit_ms > 0).then_some(Duration::from_millis(limit_ms)),
    };
    Ok(limit.filter(|_| request.has_parameter("stale") || request.has_parameter("cached")))
}

/// Whether a response may be older than `limit`. A server that has not heard from any leader since its start reports no
/// age.
pub(super) fn is_too_old(response: &Response, limit: Duration) -> bool {
    let header = |name| response.headers.get(name).and_then(|value| value.to_str().ok());
    let number = |name| header(name).and_then(|text| text.parse().ok()).unwrap_or(0);
    let last_contact = Duration::from_millis(number(&names::LAST_CONTACT));
    let time_in_cache = Duration::from_secs(number(&hyper::header::AGE));
    let is_age_unknown = last_contact.is_zero() && header(&names::KNOWN_LEADER) == Some("false");
    is_age_unknown || last_contact.max(time_in_cache) > limit
}

/// Turns the request into a read of the current state.
pub(super) fn require_current_state(request: &mut Request) {
    request.remove_parameter("stale");
    request.remove_parameter("cached");
}

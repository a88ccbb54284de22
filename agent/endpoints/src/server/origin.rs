//! Rejects cross-origin writes from browsers.
//!
//! A browser lets any page send some cross-origin requests, and only hides the response from the page. The `Origin`
//! header identifies the page.

use agent_http::message::ApiError;
use hyper::header::{ACCESS_CONTROL_ALLOW_ORIGIN, HOST, HeaderMap, HeaderName, ORIGIN};
use hyper::{Method, StatusCode};

use crate::ApiLimits;

/// The original host, as reported by a proxy. A page cannot send this header without a CORS preflight.
const FORWARDED_HOST: HeaderName = HeaderName::from_static("x-forwarded-host");

/// The browser's report of how the page's origin relates to the request's target.
const SEC_FETCH_SITE: HeaderName = HeaderName::from_static("sec-fetch-site");

/// Rejects a write request from a cross-origin page. As an exception, an origin may write if
/// `http_config.response_headers` allows it to read responses.
///
/// # Errors
/// 403 for a rejected request.
pub(super) fn reject_cross_origin_write(
    method: &Method,
    headers: &HeaderMap,
    limits: &ApiLimits,
) -> Result<(), ApiError> {
    let text = |name: &HeaderName| headers.get(name).and_then(|value| value.to_str().ok());
    let Some(origin) = headers.get(ORIGIN).filter(|_| !matches!(*method, Method::GET | Method::HEAD | Method::OPTIONS))
    else {
        return Ok(());
    };
    let origin = origin.to_str().unwrap_or_default();
    let site = origin.split_once("://").map_or("", |(_, site)| site);
    let is_own = |host: Option<&str>| host.is_some_and(|host| !site.is_empty() && host.eq_ignore_ascii_case(site));
    let mut named = limits.response_headers.iter().filter(|(name, _)| ACCESS_CONTROL_ALLOW_ORIGIN == name.as_str());
    if text(&SEC_FETCH_SITE) == Some("same-origin")
        || is_own(text(&HOST))
        || is_own(text(&FORWARDED_HOST))
        || named.any(|(_, value)| value == "*" || value.eq_ignore_ascii_case(origin))
    {
        return Ok(());
    }
    let refusal = format!(
        "cross-origin write rejected: to allow {origin:?}, set Access-Control-Allow-Origin to that origin \
         in http_config.response_headers"
    );
    Err(ApiError::new(StatusCode::FORBIDDEN, refusal))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cross_origin_write_is_rejected_unless_its_origin_is_allowed() {
        let limits = |allowed: &str| {
            let mut limits = ApiLimits::default();
            limits.response_headers.insert("access-control-allow-origin".to_owned(), allowed.to_owned());
            limits
        };
        let own = "http://consul.example:8500";
        let evil = "https://evil.example";
        for (method, sent, limits, expected) in [
            (Method::PUT, vec![], ApiLimits::default(), true),
            (Method::PUT, vec![("origin", own)], ApiLimits::default(), true),
            (Method::PUT, vec![("origin", "http://CONSUL.example:8500")], ApiLimits::default(), true),
            (Method::PUT, vec![("origin", "http://consul.example")], ApiLimits::default(), false),
            (Method::POST, vec![("origin", evil)], ApiLimits::default(), false),
            (Method::POST, vec![("origin", "null")], ApiLimits::default(), false),
            (Method::GET, vec![("origin", evil)], ApiLimits::default(), true),
            (Method::PUT, vec![("origin", evil), ("x-forwarded-host", "evil.example")], ApiLimits::default(), true),
            (Method::PUT, vec![("origin", evil), ("sec-fetch-site", "same-origin")], ApiLimits::default(), true),
            (Method::PUT, vec![("origin", evil), ("sec-fetch-site", "cross-site")], ApiLimits::default(), false),
            (Method::DELETE, vec![("origin", evil)], limits(evil), true),
            (Method::DELETE, vec![("origin", evil)], limits("*"), true),
            (Method::DELETE, vec![("origin", evil)], limits(own), false),
        ] {
            let mut headers = HeaderMap::new();
            headers.insert(HOST, "consul.example:8500".parse().expect("a header value"));
            for (name, value) in &sent {
                headers.insert(*name, value.parse().expect("a header value"));
            }
            assert_eq!(reject_cross_origin_write(&method, &headers, &limits).is_ok(), expected, "{method} {sent:?}");
        }
    }
}

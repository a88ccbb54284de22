//! Protects a loopback API from DNS rebinding.
//!
//! A web page can let its own name resolve to 127.0.0.1. The browser then treats the API as the page's origin, and lets
//! the page set almost every header. The exception is `Host`, which keeps the page's name.

use std::net::IpAddr;

use agent_core::acl::record::ANONYMOUS_SECRET;
use agent_http::message::{ApiError, Request};
use hyper::StatusCode;
use hyper::header::{HOST, HeaderMap};

use crate::AgentApi;
use crate::routes::route_of;

/// The top-level domains that are reserved, or that no registry sells.
const PRIVATE_DOMAINS: [&str; 11] =
    ["localhost", "localdomain", "local", "internal", "arpa", "test", "lan", "home", "corp", "consul", "svc"];

/// Rejects a request over plain HTTP that a web page on this host may have sent.
///
/// # Errors
/// 403 if the request comes over loopback with a `Host` that a stranger could own, and has no credential.
pub(super) fn reject_rebound_request(api: &AgentApi, request: &Request, headers: &HeaderMap) -> Result<(), ApiError> {
    let is_local = request.sender.client_address().is_some_and(|peer| peer.ip().to_canonical().is_loopback());
    let Some(host) = headers.get(HOST).filter(|_| is_local) else { return Ok(()) };
    let host = String::from_utf8_lossy(host.as_bytes());
    let name = name_without_port(&host);
    if is_trusted_name(name, &api.limits.allowed_hosts) || api.access.settings.enabled && is_left_to_acls(request) {
        return Ok(());
    }
    let token = if api.access.settings.enabled { " or an ACL token" } else { "" };
    let refusal = format!(
        "request for the host {name:?} rejected, because a web page could have sent it: use localhost{token}, or add \
         the name to http_config.allowed_hosts and restart the agent"
    );
    Err(ApiError::new(StatusCode::FORBIDDEN, refusal))
}

/// Whether the request gets nothing unless its credential is valid. The files of the web UI are the same everywhere.
fn is_left_to_acls(request: &Request) -> bool {
    match request.path.as_str() {
        "/v1/acl/bootstrap" => false,
        "/v1/acl/login" | "/v1/internal/ui/login" => true,
        path => {
            !matches!(request.authorizer.token(), "" | ANONYMOUS_SECRET) || route_of(&request.method, path).is_none()
        }
    }
}

fn name_without_port(host: &str) -> &str {
    let end = if host.starts_with('[') { host.find(']').map(|bracket| bracket + 1) } else { host.find(':') };
    host[..end.unwrap_or(host.len())].trim_end_matches('.')
}

fn is_trusted_name(name: &str, allowed: &[String]) -> bool {
    // An address in brackets is an IPv6 address, and public DNS has no hosts with a single label.
    let Some((_, top_level)) = name.rsplit_once('.').filter(|_| !name.starts_with('[')) else { return true };
    name.parse::<IpAddr>().is_ok()
        || PRIVATE_DOMAINS.iter().any(|domain| top_level.eq_ignore_ascii_case(domain))
        || allowed.iter().any(|pattern| matches_pattern(name, pattern))
}

/// A pattern is a name, `*`, or `*.` and a domain.
fn matches_pattern(name: &str, pattern: &str) -> bool {
    let pattern = pattern.trim_end_matches('.');
    match pattern.strip_prefix('*') {
        Some(suffix) => name.to_ascii_lowercase().ends_with(&suffix.to_ascii_lowercase()),
        None => name.eq_ignore_ascii_case(pattern),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_names_that_no_stranger_can_own_are_trusted() {
        let allowed = ["Consul.example.com".to_owned(), "*.example.org".to_owned()];
        let is_trusted = |host: &str| is_trusted_name(name_without_port(host), &allowed);
        let own = "localhost:8500 LOCALHOST. 127.0.0.1:8500 [::1]:8500 [::ffff:127.0.0.1] ui.localhost consul:8500 \
            host.docker.internal consul.service.consul:8500 consul.example.com.:443 a.b.EXAMPLE.org";
        let foreign = "page.example:8500 localhost.page.example 127.0.0.1.page.example page.example. \
            a.consul.example.com notexample.org example.org page.notlocal";
        own.split(' ').for_each(|host| assert!(is_trusted(host), "{host}"));
        foreign.split(' ').for_each(|host| assert!(!is_trusted(host), "{host}"));
        assert!(is_trusted_name("page.example", &["*".to_owned()]));
    }
}

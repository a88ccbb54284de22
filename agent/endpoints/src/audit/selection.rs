//! Decides which requests the audit log records.

use agent_cluster::acl::is_delegated;
use agent_http::message::Request;
use hyper::Method;

/// The paths that are polled by health checks and need no token.
const HEALTH_PROBE_PATHS: [&str; 2] = ["/v1/status/leader", "/v1/status/peers"];

/// The path prefixes of the non-read requests that agents send in the background.
const BACKGROUND_WRITE_PREFIXES: [&str; 3] =
    ["/v1/internal/connect/sign", "/v1/internal/plugin-report/", "/v1/internal/query"];

fn is_read(request: &Request) -> bool {
    matches!(request.method, Method::GET | Method::HEAD)
}

/// Whether to record a request from an HTTP client. Only health probes and the files of the web UI are omitted.
pub(super) fn records_client_request(request: &Request) -> bool {
    !is_read(request) || request.path.starts_with("/v1/") && !HEALTH_PROBE_PATHS.contains(&request.path.as_str())
}

/// Whether to record a forwarded request.
///
/// A request with a client address came from an HTTP client. A request without a client address may come from the
/// sending agent itself, for example from a template, so most reads without an address are not recorded. Reads over
/// site connections are an exception, because those requests never have a client address. Such a read is treated
/// like a client's request, unless it is a blocking query (typical of background work) or is for an internal route.
pub(super) fn records_forwarded_request(request: &Request) -> bool {
    if request.peer.is_some() {
        return records_client_request(request);
    }
    if !is_read(request) {
        return !BACKGROUND_WRITE_PREFIXES.iter().any(|prefix| request.path.starts_with(prefix));
    }
    is_delegated(request.authorizer.token())
        && !request.has_parameter("index")
        && !request.path.starts_with("/v1/internal/")
        && records_client_request(request)
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;

    #[test]
    fn forwarded_requests_are_audited_except_for_background_traffic() {
        let (client, site) = ("192.0.2.1:4000".parse().ok(), "lictor-delegated:site:1");
        for (method, path, token, peer, expected) in [
            (Method::GET, "/v1/kv/a?index=4", "", client, true),
            (Method::GET, "/v1/status/leader", "", client, false),
            (Method::GET, "/v1/kv/a", "", None, false),
            (Method::PUT, "/v1/kv/a", "", None, true),
            (Method::PUT, "/v1/internal/plugin-report/till", "", None, false),
            (Method::PUT, "/v1/internal/plugin-report/till", "", client, true),
            (Method::GET, "/v1/kv/a", site, None, true),
            (Method::GET, "/v1/kv/a?index=4", site, None, false),
            (Method::GET, "/v1/internal/view", site, None, false),
            (Method::DELETE, "/v1/kv/a?index=4", site, None, true),
        ] {
            let request = crate::own_api::request(method.clone(), path, token, Bytes::new()).unwrap();
            assert_eq!(records_forwarded_request(&Request { peer, ..request }), expected, "{method} {path} {peer:?}");
        }
    }
}

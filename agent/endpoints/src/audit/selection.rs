//! Decides which requests the audit log records.

use agent_cluster::acl::is_delegated_token;
use agent_http::message::Request;
use hyper::Method;

/// The paths that are polled by health checks and need no token.
const HEALTH_PROBE_PATHS: [&str; 2] = ["/v1/status/leader", "/v1/status/peers"];

/// The path prefixes of the forwarded writes that are not audited, because agents send them as routine background work.
/// Here, a write is any request other than GET or HEAD.
const UNAUDITED_WRITE_PREFIXES: [&str; 3] =
    ["/v1/internal/connect/sign", "/v1/internal/plugin-report/", "/v1/internal/query"];

fn is_read(request: &Request) -> bool {
    matches!(request.method, Method::GET | Method::HEAD)
}

/// Whether to record a request from an HTTP client. Only health probes and the files of the web UI are omitted.
pub(super) fn should_audit_client_request(request: &Request) -> bool {
    !is_read(request) || request.path.starts_with("/v1/") && !HEALTH_PROBE_PATHS.contains(&request.path.as_str())
}

/// Whether to record a request that another agent has forwarded.
///
/// If the request has a client address, an HTTP client sent it, and the rules for direct requests apply.
///
/// Without a client address, it may be background work of the sending agent, such as a template's query. Writes are
/// still recorded, unless they match `UNAUDITED_WRITE_PREFIXES`. Reads are not.
///
/// Reads over a site connection are an exception, because they lack a client address even if an HTTP client sent them.
/// The rules for direct requests apply to them, but blocking queries and internal routes are skipped as likely
/// background work.
pub(super) fn should_audit_forwarded_request(request: &Request) -> bool {
    if request.sender.client_address().is_some() {
        return should_audit_client_request(request);
    }
    if !is_read(request) {
        return !UNAUDITED_WRITE_PREFIXES.iter().any(|prefix| request.path.starts_with(prefix));
    }
    is_delegated_token(request.authorizer.token())
        && !request.has_parameter("index")
        && !request.path.starts_with("/v1/internal/")
        && should_audit_client_request(request)
}

#[cfg(test)]
mod tests {
    use agent_http::message::Sender;
    use bytes::Bytes;

    use super::*;

    #[test]
    fn forwarded_requests_are_audited_except_for_background_traffic() {
        let client = "192.0.2.1:4000".parse().ok();
        let site = "lictor-delegated:site:1";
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
            let request = crate::in_process_api::build_request(method.clone(), path, token, Bytes::new()).unwrap();
            assert_eq!(
                should_audit_forwarded_request(&Request {
                    sender: Sender::Forwarded { client: peer, agent: "till".into() },
                    ..request
                }),
                expected,
                "{method} {path} {peer:?}"
            );
        }
    }
}

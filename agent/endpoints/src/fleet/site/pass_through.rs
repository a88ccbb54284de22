//! `/v1/site/NAME/agent/...`: lets a caller at the hub read the metrics, log, plugins or templates of a site's leader.
//! [`diagnostics`] serves the endpoints that concern all nodes of the site.
//!
//! The site authorizes the request with the caller's permissions and its own `wan.hub_policy`.

use std::sync::Arc;

use agent_cluster::acl::{is_delegated_token, is_site_request_token};
use agent_compat::go::encode_query;
use agent_fleet_records::registry::SiteChangeError;
use agent_http::message::authorize::permission_denied_error;
use agent_http::message::response::Content;
use agent_http::message::{ApiError, Request, Response};
use agent_wan_rules::target::RemoteTarget;
use bytes::Bytes;
use hyper::header::CONTENT_TYPE;
use hyper::{Method, StatusCode};

use super::diagnostics;
use crate::routes::{Handler, check_route_permission, route_of};
use crate::{Api, ServerApi};

const AGENT_API_PREFIX: &str = "/v1/agent/";
const FORWARDED_ENDPOINTS: [&str; 4] = ["metrics", "monitor", "plugins", "templates"];
const FORWARDED_PARAMETERS: [&str; 5] = ["loglevel", "logjson", "pretty", "node", "max-age"];

/// Forwards a request from the hub to an agent endpoint of a site. `endpoint` is the path below `/v1/agent/`.
pub(super) async fn forward_to_site(
    api: &ServerApi,
    request: &Request,
    site: &str,
    endpoint: &str,
) -> Result<Response, ApiError> {
    // Reject requests from other WAN-federated datacenters, which must not reach a hub's sites.
    if request.sender.is_remote() {
        return Err(permission_denied_error("a site's agents are reachable only from its hub"));
    }
    let is_diagnostic = diagnostics::ENDPOINTS.contains(&endpoint);
    if !is_diagnostic && !FORWARDED_ENDPOINTS.contains(&endpoint) {
        return Err(ApiError::not_found(format!(
            "a site offers only these agent endpoints: {}, {}",
            FORWARDED_ENDPOINTS.join(", "),
            diagnostics::ENDPOINTS.join(", ")
        )));
    }
    api.fleet.registry.site(site).ok_or_else(|| super::api_error(SiteChangeError::Unknown(site.to_owned())))?;
    let mut query = request.query.clone();
    query.retain(|(name, _)| FORWARDED_PARAMETERS.contains(&name.as_str()));
    let wants_prometheus = endpoint == "metrics" && request.wants_prometheus();
    query.extend(wants_prometheus.then(|| ("format".to_owned(), "prometheus".to_owned())));
    query.extend(is_diagnostic.then(|| (diagnostics::SLOW_NODES_PARAMETER.to_owned(), String::new())));
    let prefix = if is_diagnostic { diagnostics::SITE_PATH_PREFIX } else { AGENT_API_PREFIX };
    let target = format!("{prefix}{endpoint}?{}", encode_query(&query));
    let forwarded =
        crate::in_process_api::build_request(Method::GET, &target, request.authorizer.token(), Bytes::new())?;
    let mut response = match is_diagnostic {
        true => api.wan.send_relayed_read(RemoteTarget::Datacenter(site), &forwarded).await,
        false => api.wan.send_remote_http(RemoteTarget::Datacenter(site), &forwarded, false).await,
    };
    if is_diagnostic
        && let Some(all) =
            Box::pin(diagnostics::broken::add_broken_servers(api, &forwarded, site, response.as_ref().ok())).await?
    {
        response = Ok(Response::json(request, false, &all));
    }
    let response = response.map_err(|error| ApiError::new(StatusCode::BAD_GATEWAY, error.to_string()))?;
    // Do not relay a site's 5xx status, which would look like a failure of this server.
    let status = if response.status.is_success() || response.status.is_client_error() {
        response.status
    } else {
        StatusCode::BAD_GATEWAY
    };
    let body = match response.body {
        Content::Whole(bytes) => Content::Whole(ControlCharacterFilter::default().apply(&bytes)),
        Content::Stream(chunks) => {
            let mut filter = ControlCharacterFilter::default();
            Content::Stream(chunks.map(move |chunk| filter.apply(&chunk)))
        }
    };
    let is_json = response.headers.get(CONTENT_TYPE).is_some_and(|sent| sent == "application/json");
    let is_prometheus = status.is_success() && wants_prometheus;
    let mut safe = Response { body, ..Response::empty(status) };
    safe.set_header(
        "content-type",
        match (is_json, is_prometheus) {
            (true, _) => "application/json",
            (false, true) => "text/plain; version=0.0.4; charset=utf-8",
            (false, false) => "text/plain; charset=utf-8",
        },
    );
    safe.set_header("x-content-type-options", "nosniff");
    safe.set_header("content-security-policy", "sandbox; default-src 'none'");
    Ok(safe)
}

/// Replaces the control characters in UTF-8 text, except newlines and tabs, so that a site cannot send control
/// sequences to the caller's terminal.
#[derive(Default)]
struct ControlCharacterFilter {
    previous: u8,
}

impl ControlCharacterFilter {
    fn apply(&mut self, chunk: &[u8]) -> Bytes {
        let replaced = chunk.iter().map(|byte| match (std::mem::replace(&mut self.previous, *byte), *byte) {
            (_, b'\n' | b'\t') => *byte,
            (_, 0..0x20 | 0x7f) => b' ',
            // Replace the control characters U+0080 to U+009F with a no-break space, U+00A0.
            (0xc2, 0x80..0xa0) => 0xa0,
            _ => *byte,
        });
        replaced.collect()
    }
}

/// Whether a forwarded request is a hub's request for one of this agent's endpoints.
pub(crate) fn is_from_hub(request: &Request) -> bool {
    let token = request.authorizer.token();
    request.sender.is_remote()
        && request.method == Method::GET
        && is_delegated_token(token)
        && !is_site_request_token(token)
        && (request.path.starts_with(diagnostics::SITE_PATH_PREFIX)
            || request.path.strip_prefix(AGENT_API_PREFIX).is_some_and(|name| FORWARDED_ENDPOINTS.contains(&name)))
}

/// Serves a request that the hub forwarded to this site. The caller's permissions apply even if ACLs are disabled at
/// the site.
pub(crate) async fn serve_hub_request(server: Arc<ServerApi>, mut request: Request) -> Result<Response, ApiError> {
    if server.limits.blocked.iter().any(|prefix| request.path.starts_with(prefix.as_str())) {
        return Err(ApiError::new(StatusCode::FORBIDDEN, "Endpoint is blocked by agent configuration"));
    }
    if request.path.starts_with(diagnostics::SITE_PATH_PREFIX) {
        return Box::pin(diagnostics::collect_diagnostics(&server, &mut request)).await;
    }
    let route = route_of(&request.method, &request.path)
        .ok_or_else(|| permission_denied_error("this route is not available through the hub"))?;
    let Handler::Here(handler) = route.handler else {
        return Err(permission_denied_error("this route is not available through the hub"));
    };
    request.rest_at = request.path.len();
    crate::token_resolution::resolve_token_on_server(&server, &mut request, route).await?;
    check_route_permission(&server, &request, route)?;
    handler(&Api::Server(server), &request).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn control_characters_are_replaced_even_if_split_across_input_chunks() {
        let text = "a\x1b[2J\r\u{9b}31m\tä€\n".as_bytes();
        let mut filter = ControlCharacterFilter::default();
        let filtered: Vec<u8> = text.chunks(1).flat_map(|chunk| filter.apply(chunk)).collect();
        assert_eq!(String::from_utf8(filtered).unwrap(), "a [2J \u{a0}31m\tä€\n");
    }
}

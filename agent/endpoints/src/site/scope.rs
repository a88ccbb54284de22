//! The routes that a site may call at its hub or at another site. Site policies then decide what it sees there.
//!
//! A route is listed only if it filters by the caller's permissions. New routes are closed to sites.

use agent_http::message::authorize::DENIED;
use agent_http::message::{ApiError, Request};
use hyper::StatusCode;

use crate::ServerApi;
use crate::routes::{BodyLimit, Route};

const ALLOWED: &[(&str, &str)] = &[
    ("GET", "/v1/catalog/connect/"),
    ("GET", "/v1/catalog/node-services/"),
    ("GET", "/v1/catalog/node/"),
    ("GET", "/v1/catalog/nodes"),
    ("GET", "/v1/catalog/service/"),
    ("GET", "/v1/catalog/services"),
    ("PUT", "/v1/catalog/register"),
    ("PUT", "/v1/catalog/deregister"),
    ("GET", "/v1/connect/ca/roots"),
    ("GET", "/v1/health/checks/"),
    ("GET", "/v1/health/connect/"),
    ("GET", "/v1/health/node/"),
    ("GET", "/v1/health/service/"),
    ("GET", "/v1/health/state/"),
    ("GET", "/v1/internal/dns"),
    ("POST", "/v1/internal/query"),
    ("GET", "/v1/kv/"),
    ("PUT", "/v1/kv/"),
    ("DELETE", "/v1/kv/"),
    ("GET", "/v1/plugin/chunk/"),
    ("GET", "/v1/plugin/name/"),
    ("GET", "/v1/plugins"),
    ("PUT", "/v1/txn"),
];

/// Rejects a site's request unless its route is open to sites. A site is not trusted to have applied any limit.
pub(crate) fn check(api: &ServerApi, request: &Request, route: &Route) -> Result<(), ApiError> {
    if !ALLOWED.contains(&(route.method.as_str(), route.pattern)) || request.has("peer") {
        let message =
            format!("{DENIED}: a site can use only the catalog, health, KV and plugin endpoints of other datacenters");
        return Err(ApiError::new(StatusCode::FORBIDDEN, message));
    }
    let bytes_max = match route.body {
        BodyLimit::KvValue => api.limits.kv_value_bytes_max,
        BodyLimit::Txn => api.limits.txn_bytes_max,
        BodyLimit::Snapshot | BodyLimit::Other => crate::routes::OTHER_BYTES_MAX,
    };
    if request.body.len() > bytes_max {
        let message = format!("the request body exceeds the limit of {bytes_max} bytes in {}", api.identity.datacenter);
        return Err(ApiError::new(StatusCode::PAYLOAD_TOO_LARGE, message));
    }
    Ok(())
}

//! The routes that a site may call at its hub or at another site. Site policies then decide which data the site sees.
//!
//! A route is listed only if its handler filters the response by the caller's permissions. A new route is closed to
//! sites until it is listed. Catalog writes are excluded because a site could register any address and open a mesh
//! tunnel to it. Transactions are excluded because their errors reveal which keys exist.

use agent_cluster::acl::{is_delegated_token, is_site_request_token};
use agent_core::state::{State, plugin};
use agent_http::message::authorize::{PERMISSION_DENIED_MESSAGE, Resource, permission_denied_error};
use agent_http::message::{ApiError, Request};
use hyper::StatusCode;

use crate::ServerApi;
use crate::routes::{BodyLimit, Route, RoutePermission, ServingLocation};

const ROUTES_OPEN_TO_SITES: &[(&str, &str)] = &[
    ("GET", "/v1/catalog/connect/"),
    ("GET", "/v1/catalog/node-services/"),
    ("GET", "/v1/catalog/node/"),
    ("GET", "/v1/catalog/nodes"),
    ("GET", "/v1/catalog/service/"),
    ("GET", "/v1/catalog/services"),
    ("GET", "/v1/connect/ca/roots"),
    ("GET", "/v1/health/checks/"),
    ("GET", "/v1/health/connect/"),
    ("GET", "/v1/health/node/"),
    ("GET", "/v1/health/service/"),
    ("GET", "/v1/health/state/"),
    ("GET", "/v1/internal/dns"),
    ("POST", "/v1/internal/query"),
    ("GET", "/v1/internal/view"),
    ("GET", "/v1/kv/"),
    ("PUT", "/v1/kv/"),
    ("DELETE", "/v1/kv/"),
    ("GET", "/v1/plugin/chunk/"),
    ("GET", "/v1/plugin/name/"),
    ("GET", "/v1/plugins"),
];

/// Restricts the requests that arrive over a site connection.
///
/// A site may call only the routes in `ROUTES_OPEN_TO_SITES`. A hub may call other routes too, but may not change the
/// version of a plugin that the site itself declares. Neither may use ACL bootstrap or login.
pub(crate) fn require_route_open_to_site(api: &ServerApi, request: &Request, route: &Route) -> Result<(), ApiError> {
    let token = request.authorizer.token();
    // Reject ACL bootstrap and login, because they issue tokens without requiring any permission and would bypass
    // `wan.hub_policy`.
    if is_delegated_token(token) && route.right == RoutePermission::Nothing && route.pattern.starts_with("/v1/acl/") {
        return Err(ApiError::new(
            StatusCode::FORBIDDEN,
            format!(
                "{PERMISSION_DENIED_MESSAGE}: this ACL request must be sent directly to an agent in datacenter {}",
                api.identity.datacenter
            ),
        ));
    }
    let is_about_content = !route.is_read || matches!(route.right, RoutePermission::Fixed(_, Resource::Fleet));
    if is_delegated_token(token) && route.reach == ServingLocation::Hub && is_about_content {
        return Err(permission_denied_error("this route is not available to other datacenters"));
    }
    if !is_site_request_token(token) {
        match (route.method.as_str(), route.pattern) {
            ("PUT" | "DELETE", "/v1/plugin/name/") => {
                authorize_plugin_version_change(api, request, &plugin::plugin_version_key(request.path_after_route()))?
            }
            ("DELETE", "/v1/kv/") if request.is_parameter_enabled("recurse") => {
                check_recursive_kv_delete(api, request, request.path_after_route())?
            }
            ("PUT" | "DELETE", "/v1/kv/") => authorize_plugin_version_change(api, request, request.path_after_route())?,
            _ => {}
        }
        return Ok(());
    }
    if !ROUTES_OPEN_TO_SITES.contains(&(route.method.as_str(), route.pattern)) || request.has_parameter("peer") {
        let message = format!(
            "{PERMISSION_DENIED_MESSAGE}: a site's access to other datacenters is limited to the KV store, catalog reads \
             and plugin downloads"
        );
        return Err(ApiError::new(StatusCode::FORBIDDEN, message));
    }
    // Enforce the body size limit here, because a site is not trusted to have applied it.
    let bytes_max = match route.body {
        BodyLimit::KvValue => api.limits.kv_value_bytes_max,
        BodyLimit::Txn | BodyLimit::Snapshot | BodyLimit::Other => crate::routes::DEFAULT_BODY_BYTES_MAX,
    };
    if request.body.len() > bytes_max {
        let message = format!(
            "the request body exceeds the limit of {bytes_max} bytes set by datacenter {}",
            api.identity.datacenter
        );
        return Err(ApiError::new(StatusCode::PAYLOAD_TOO_LARGE, message));
    }
    Ok(())
}

/// Stops a hub from changing the version of a plugin that the site itself declares. The KV key `lictor/plugins/<name>`
/// selects that version, so the hub may not write that key.
pub(crate) fn authorize_plugin_version_change(api: &ServerApi, request: &Request, key: &str) -> Result<(), ApiError> {
    match key.strip_prefix(plugin::KEY_PREFIX).filter(|_| is_delegated_token(request.authorizer.token())) {
        Some(name) if !api.fleet.receiver.hub_may_replace_plugin(name) => {
            let message = format!(
                "{PERMISSION_DENIED_MESSAGE}: the hub may not replace the plugin {name:?} of datacenter {}: assign the plugin in the \
                 fleet directory, or add it to fleet.replaceable_plugins on the site's servers",
                api.identity.datacenter
            );
            Err(ApiError::new(StatusCode::FORBIDDEN, message))
        }
        _ => Ok(()),
    }
}

/// Applies [`authorize_plugin_version_change`] before a recursive delete of `prefix`, to each key under it that selects
/// a plugin's version. Without its key, a plugin switches to its newest version, so deleting the key changes the
/// version just as writing it does.
pub(crate) fn check_recursive_kv_delete(api: &ServerApi, request: &Request, prefix: &str) -> Result<(), ApiError> {
    if !is_delegated_token(request.authorizer.token()) {
        return Ok(());
    }
    let keys = api
        .store
        .read(State::plugin_list)
        .value
        .into_iter()
        .map(|found| plugin::plugin_version_key(&found.plugin.name));
    keys.filter(|key| key.starts_with(prefix)).try_for_each(|key| authorize_plugin_version_change(api, request, &key))
}

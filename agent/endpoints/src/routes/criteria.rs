//! Rejects the parts of a request that would narrow it, but that its route does not apply.
//!
//! A client acts on what it gets back, so such a part is never ignored. Empty values are, because clients send them
//! with every request. The handlers apply the parameters that [`CRITERIA`] lists for their routes.

use agent_api::definition::{DecodeError, Fields, Source};
use agent_http::message::{ApiError, Request};
use hyper::Method;
use serde_json::Value;

use super::Route;
use crate::read::check_namespace;

/// A query parameter that narrows a request.
struct Criterion {
    name: &'static str,
    /// The values that select everything.
    neutral_values: &'static [&'static str],
    /// The patterns of the `GET` routes that apply the parameter.
    reads: &'static [&'static str],
    /// The methods and patterns of the other routes that apply it.
    writes: &'static [(Method, &'static str)],
}

const UNSUPPORTED: Criterion = Criterion { name: "", neutral_values: &[""], reads: &[], writes: &[] };

const CRITERIA: &[Criterion] = &[
    Criterion {
        name: "filter",
        reads: &[
            "/v1/acl/tokens",
            "/v1/agent/checks",
            "/v1/agent/members",
            "/v1/agent/services",
            "/v1/catalog/connect/",
            "/v1/catalog/node-services/",
            "/v1/catalog/node/",
            "/v1/catalog/nodes",
            "/v1/catalog/service/",
            "/v1/catalog/services",
            "/v1/config/",
            "/v1/connect/intentions",
            "/v1/health/checks/",
            "/v1/health/connect/",
            "/v1/health/ingress/",
            "/v1/health/node/",
            "/v1/health/service/",
            "/v1/health/state/",
            "/v1/internal/ui/nodes",
            "/v1/internal/ui/services",
            "/v1/sites",
        ],
        ..UNSUPPORTED
    },
    Criterion {
        name: "node-meta",
        reads: &[
            "/v1/catalog/connect/",
            "/v1/catalog/nodes",
            "/v1/catalog/service/",
            "/v1/catalog/services",
            "/v1/health/checks/",
            "/v1/health/connect/",
            "/v1/health/ingress/",
            "/v1/health/service/",
            "/v1/health/state/",
            "/v1/internal/ui/node/",
            "/v1/internal/ui/nodes",
            "/v1/internal/ui/services",
        ],
        ..UNSUPPORTED
    },
    Criterion {
        name: "tag",
        reads: &[
            "/v1/catalog/connect/",
            "/v1/catalog/service/",
            "/v1/catalog/services",
            "/v1/health/connect/",
            "/v1/health/ingress/",
            "/v1/health/service/",
            "/v1/internal/ui/services",
        ],
        writes: &[(Method::PUT, "/v1/event/fire/")],
        ..UNSUPPORTED
    },
    Criterion {
        name: "passing",
        neutral_values: &["false", "False", "0"],
        reads: &[
            "/v1/catalog/connect/",
            "/v1/catalog/service/",
            "/v1/health/checks/",
            "/v1/health/connect/",
            "/v1/health/ingress/",
            "/v1/health/node/",
            "/v1/health/service/",
            "/v1/health/state/",
            "/v1/internal/ui/services",
        ],
        writes: &[],
    },
    Criterion {
        name: "cas",
        writes: &[
            (Method::PUT, "/v1/config"),
            (Method::DELETE, "/v1/config/"),
            (Method::PUT, "/v1/kv/"),
            (Method::DELETE, "/v1/kv/"),
            (Method::PUT, "/v1/operator/autopilot/configuration"),
            (Method::PUT, "/v1/plugin/name/"),
        ],
        ..UNSUPPORTED
    },
    Criterion { name: "authmethod-ns", neutral_values: &["", "default"], ..UNSUPPORTED },
    Criterion { name: "sameness-group", ..UNSUPPORTED },
    Criterion { name: "sg", ..UNSUPPORTED },
];

impl Criterion {
    fn is_ignored_by(&self, route: &Route) -> bool {
        if route.method == Method::GET {
            // A condition on a write does not narrow a read.
            let is_for_writes = self.reads.is_empty() && !self.writes.is_empty();
            return !is_for_writes && !self.reads.contains(&route.pattern);
        }
        !self.writes.iter().any(|(method, pattern)| *method == route.method && *pattern == route.pattern)
    }
}

/// Rejects a query parameter that narrows the request, unless the route applies it.
///
/// # Errors
/// 400, with the name of the parameter.
pub(super) fn reject_ignored_parameters(request: &Request, route: &Route) -> Result<(), ApiError> {
    for (name, value) in &request.query {
        let Some(criterion) = CRITERIA.iter().find(|criterion| criterion.name == name) else { continue };
        if !criterion.neutral_values.contains(&value.as_str()) && criterion.is_ignored_by(route) {
            let Route { method, pattern, .. } = route;
            return Err(ApiError::bad_request(format!(
                "Bad request: {method} {pattern} does not support the ?{name}= parameter: remove it"
            )));
        }
    }
    if route.is_read { Ok(()) } else { check_namespace(request) }
}

/// Rejects a client's request that names another datacenter than `own` only in `?datacenter=`. Consul's Go client sends
/// that parameter together with `?dc=`.
///
/// # Errors
/// 400, with the remedy.
pub(super) fn reject_datacenter_alias(request: &Request, route: &Route, own: &str) -> Result<(), ApiError> {
    let is_ignored = request.parameter("datacenter").is_some_and(|name| !name.is_empty() && name != own)
        && request.parameter("dc").is_none_or(str::is_empty);
    // These routes are about the agent itself, or give the parameter their own meaning.
    if is_ignored && !["/v1/agent/", "/v1/internal/"].iter().any(|prefix| route.pattern.starts_with(prefix)) {
        return Err(ApiError::bad_request("Bad request: the ?datacenter= parameter is not supported: use ?dc="));
    }
    Ok(())
}

/// Rejects a JSON object whose `Namespace` or `Partition` is not the default one.
///
/// # Errors
/// The error names the field.
pub(crate) fn reject_other_namespace_in(object: &Value) -> Result<(), DecodeError> {
    // The caller's decoder reports a value that is not an object.
    let Ok(fields) = Fields::open_any(object, Source::Http, "") else { return Ok(()) };
    let is_other = |name: &&str| fields.get(name).is_some_and(|value| !matches!(value.as_str(), Some("" | "default")));
    match ["Namespace", "Partition"].into_iter().find(is_other) {
        Some(name) => Err(DecodeError::Shape(format!("{name} supports only \"default\": remove the field"))),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::routes::all_routes;

    #[test]
    fn the_listed_routes_exist() {
        for Criterion { name, reads, writes, .. } in CRITERIA {
            for (method, pattern) in reads.iter().map(|pattern| (Method::GET, *pattern)).chain(writes.iter().cloned()) {
                let exists = all_routes().any(|route| route.method == method && route.pattern == pattern);
                assert!(exists, "{name}: {method} {pattern}");
            }
        }
    }
}

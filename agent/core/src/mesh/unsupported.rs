//! Restrictions in config entries that proxies cannot enforce.
//!
//! An intention with such a condition is stored and denies, because rejecting it could leave the destination open.
//! Other restrictions are rejected by [`check`]. The tests classify every field of every kind.

use serde_json::Value;

use super::entry::{Entry, text_in};
use super::proxy_policy::{TlsPolicy, count};
use super::shape::select;

const EXTERNAL_AUTHORIZATION: &str = "builtin/ext-authz";

/// Envoy extensions that can reject requests.
const FILTERS: [&str; 4] = [EXTERNAL_AUTHORIZATION, "builtin/lua", "builtin/wasm", "builtin/http/localratelimit"];

const NO_HTTP: &str =
    "remove the field and enforce the restriction in the service, because lictor's proxies do not parse HTTP";

/// Rejected fields: the path, the values that restrict nothing, and the remedy.
const REJECTED: [(&str, &[&str], &str); 7] = [
    ("RateLimits.InstanceLevel.*", &[], NO_HTTP),
    ("HTTP.SanitizeXForwardedClientCert", &["false"], NO_HTTP),
    ("HTTP.Incoming.RequestNormalization.HeadersWithUnderscoresAction", &["ALLOW"], NO_HTTP),
    (
        "HTTP.Incoming.RequestNormalization.PathWithEscapedSlashesAction",
        &["IMPLEMENTATION_SPECIFIC_DEFAULT", "KEEP_UNCHANGED"],
        NO_HTTP,
    ),
    ("Config.BindAddress", &["0.0.0.0", "::"], "set proxy.config.bind_address in each service definition"),
    ("Redirect.SamenessGroup", &[], "set Peer instead"),
    ("Failover.*.SamenessGroup", &[], "list the peers in Targets instead"),
];

/// Objects that name a routing target. Dropping its namespace or partition would send traffic to the wrong service.
const TARGETS: [&str; 5] = ["Routes.Destination", "Splits", "Redirect", "Failover.*", "Failover.*.Targets"];

const CONNECTION_LIMITS: [&str; 3] =
    ["MaxInboundConnections", "Config.MaxInboundConnections", "UpstreamConfig.*.Limits.MaxConnections"];

/// Fields that apply only to HTTP routing or transparent proxying, which proxies do not offer.
const INAPPLICABLE: [&str; 7] = [
    "TransparentProxy.MeshDestinationsOnly",
    "UpstreamConfig.*.Limits.MaxConcurrentRequests",
    "UpstreamConfig.*.Limits.MaxPendingRequests",
    "Routes.Destination.RequestHeaders",
    "Routes.Destination.ResponseHeaders",
    "Splits.RequestHeaders",
    "Splits.ResponseHeaders",
];

/// Rejects an entry with a restriction that would not be enforced.
///
/// # Errors
/// Names the field and the remedy.
pub fn check(entry: &Entry) -> Result<(), String> {
    let reject = |path: &str, harmless: &[&str], remedy: &str| {
        let is_harmless = |value: &Value| value.as_str().is_some_and(|value| harmless.contains(&value));
        match entry.select(path).into_iter().all(is_harmless) {
            true => Ok(()),
            false => Err(format!("{path} is not supported: {remedy}")),
        }
    };
    for (path, harmless, remedy) in REJECTED {
        reject(path, harmless, remedy)?;
    }
    let use_default = "remove the field or use \"default\"";
    for target in TARGETS {
        reject(&format!("{target}.Namespace"), &["default"], use_default)?;
        reject(&format!("{target}.Partition"), &["default"], use_default)?;
    }
    for path in CONNECTION_LIMITS {
        if entry.select(path).into_iter().any(|limit| count(limit).is_none()) {
            return Err(format!("{path} must be a non-negative number"));
        }
    }
    match entry.kind {
        "exported-services" => reject("Services.Namespace", &["default", "*"], use_default),
        "mesh" => entry.members.get("TLS").map_or(Ok(()), |tls| TlsPolicy::read(tls).map(drop)),
        _ => entry.members.get("EnvoyExtensions").map_or(Ok(()), check_extensions),
    }
}

/// Rejects Envoy extensions that are marked as required or can reject requests.
///
/// # Errors
/// Names the extension and the remedy.
pub fn check_extensions(extensions: &Value) -> Result<(), String> {
    for extension in select(extensions, "") {
        let name = select(extension, "Name").into_iter().find_map(Value::as_str).unwrap_or_default();
        if FILTERS.contains(&name) || !select(extension, "Required").is_empty() {
            return Err(format!(
                "EnvoyExtensions entry {name:?} is not supported: remove the extension and implement its \
                 behavior in the service"
            ));
        }
    }
    Ok(())
}

/// The ways in which an accepted entry behaves differently from what it says.
#[must_use]
pub fn warnings(entry: &Entry) -> Vec<String> {
    if requires_jwt(entry) {
        let name = &entry.name;
        return vec![format!(
            "JWT is not supported, so this entry denies all connections to {name:?}: remove the JWT field and verify \
             JWTs in the service itself"
        )];
    }
    let denied = entry.list_of("Sources").iter().filter_map(|source| {
        let (field, name) = (condition(entry, source)?, text_in(source, "Name"));
        Some(format!(
            "{field} is not supported, so this entry denies all connections from {name:?}: set only Name, Peer and \
             Action in each source"
        ))
    });
    let ignored = INAPPLICABLE.iter().filter(|path| !entry.select(path).is_empty());
    denied
        .chain(ignored.map(|path| {
            format!("{path} has no effect: lictor's proxies only forward TCP connections to configured upstreams")
        }))
        .collect()
}

/// The field that makes an intention depend on something that proxies cannot evaluate.
pub(super) fn condition(entry: &Entry, source: &Value) -> Option<&'static str> {
    let conditions = [
        ("JWT", requires_jwt(entry)),
        ("Permissions", !select(source, "Permissions").is_empty()),
        ("Partition", !matches!(text_in(source, "Partition"), "" | "default")),
        ("SamenessGroup", !text_in(source, "SamenessGroup").is_empty()),
    ];
    conditions.into_iter().find_map(|(field, is_set)| is_set.then_some(field))
}

/// Whether an intentions entry has a `JWT` field other than an empty block.
pub(super) fn requires_jwt(entry: &Entry) -> bool {
    entry.select("JWT").into_iter().any(|jwt| !jwt.is_object() || !select(jwt, "*").is_empty())
}

/// Whether an entry stored by an earlier version delegates authorization to another service.
pub(super) fn has_external_authorization(entry: &Entry) -> bool {
    entry.select("EnvoyExtensions.Name").into_iter().any(|name| name == EXTERNAL_AUTHORIZATION)
}

#[cfg(test)]
mod tests;

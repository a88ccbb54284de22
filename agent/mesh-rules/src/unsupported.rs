//! Restrictions in config entries that proxies cannot enforce.
//!
//! An intention with an unenforceable condition is stored and denies connections, because rejecting the intention could
//! leave the destination open. Other restrictions are rejected by [`check_restrictions`]. The tests classify every
//! field of the kinds that configure sidecars.

use serde_json::Value;

use super::Kind;
use super::chain::EntryLookup;
use super::entry::Entry;
use super::kinds::{IntentionSource, Mesh};
use super::normalization::RequestNormalizer;
use super::proxy_policy::{TlsPolicy, parse_count};
use super::shape::values_at_path;
use super::validation::{ValidationError, invalid};

const EXT_AUTHZ_EXTENSION: &str = "builtin/ext-authz";

/// Envoy extensions that can reject requests.
const EXTENSIONS_THAT_REJECT_REQUESTS: [&str; 4] =
    [EXT_AUTHZ_EXTENSION, "builtin/lua", "builtin/wasm", "builtin/http/localratelimit"];

/// The rejected fields, as `(path, exempt values, remedy)`. A field is still accepted if it has one of the exempt
/// values, because those values restrict nothing.
const REJECTED_FIELDS: [(&str, &[&str], &str); 4] = [
    ("RateLimits.InstanceLevel.*", &[], "remove the field and limit the rate in the service"),
    ("Config.BindAddress", &["0.0.0.0", "::"], "set proxy.config.bind_address in each service definition"),
    ("Redirect.SamenessGroup", &[], "set Peer instead"),
    ("Failover.*.SamenessGroup", &[], "list the peers in Targets instead"),
];

/// The paths of the objects that name a routing target. Ignoring a target's namespace or partition would send traffic
/// to the wrong service.
const ROUTING_TARGET_FIELDS: [&str; 5] =
    ["Routes.Destination", "Splits", "Redirect", "Failover.*", "Failover.*.Targets"];

const CONNECTION_LIMIT_PATHS: [&str; 3] =
    ["MaxInboundConnections", "Config.MaxInboundConnections", "UpstreamConfig.*.Limits.MaxConnections"];

/// Rejects an entry with a restriction that would not be enforced.
///
/// # Errors
/// The entry has such a restriction. The error names the field and the remedy.
pub fn check_restrictions(entry: &Entry) -> Result<(), ValidationError> {
    let reject = |path: &str, harmless: &[&str], remedy: &'static str| {
        let is_harmless = |value: &Value| value.as_str().is_some_and(|value| harmless.contains(&value));
        match entry.values_at_path(path).into_iter().all(is_harmless) {
            true => Ok(()),
            false => Err(ValidationError::unsupported(path, remedy)),
        }
    };
    for (path, harmless, remedy) in REJECTED_FIELDS {
        reject(path, harmless, remedy)?;
    }
    let use_default = "remove the field or use \"default\"";
    for target in ROUTING_TARGET_FIELDS {
        reject(&format!("{target}.Namespace"), &["default"], use_default)?;
        reject(&format!("{target}.Partition"), &["default"], use_default)?;
    }
    for path in CONNECTION_LIMIT_PATHS {
        if entry.values_at_path(path).into_iter().any(|limit| parse_count(limit).is_none()) {
            return Err(invalid!("{path} must be a non-negative number"));
        }
    }
    match entry.kind {
        Kind::ExportedServices => reject("Services.Namespace", &["default", "*"], use_default),
        Kind::ServiceIntentions => {
            for path in ["JWT", "Sources.Permissions.JWT"] {
                check_jwt_providers(path, &entry.values_at_path(path))?;
            }
            Ok(())
        }
        Kind::Mesh => {
            let Mesh { tls, http } = Mesh::of(&entry.members);
            TlsPolicy::read(tls)?;
            RequestNormalizer::parse(http).map(drop)
        }
        _ => entry.members.get("EnvoyExtensions").map_or(Ok(()), check_envoy_extensions),
    }
}

/// Rejects an Envoy extension if the extension is marked as required or is able to deny requests.
///
/// # Errors
/// The list contains such an extension. The error names the extension and the remedy.
pub fn check_envoy_extensions(extensions: &Value) -> Result<(), ValidationError> {
    for extension in values_at_path(extensions, "") {
        let name = values_at_path(extension, "Name").into_iter().find_map(Value::as_str).unwrap_or_default();
        if EXTENSIONS_THAT_REJECT_REQUESTS.contains(&name) || !values_at_path(extension, "Required").is_empty() {
            return Err(ValidationError::Unsupported {
                field: format!("EnvoyExtensions entry {name:?}"),
                remedy: "remove the extension and implement its behavior in the service",
            });
        }
    }
    Ok(())
}

/// Returns the name of an unsupported field that is set in an intention's source, such as `Partition`. If such a field
/// is set, lictor cannot identify the source.
pub(super) fn unsupported_source_field(source: &IntentionSource<'_>) -> Option<&'static str> {
    let fields = [
        ("Partition", !matches!(source.partition, "" | "default")),
        ("SamenessGroup", !source.sameness_group.is_empty()),
    ];
    fields.into_iter().find_map(|(field, is_set)| is_set.then_some(field))
}

/// Whether an intentions entry has a `JWT` field.
pub(super) fn requires_jwt(entry: &Entry) -> bool {
    !entry.values_at_path("JWT").is_empty()
}

/// Rejects a `JWT` block without providers, such as a template with an empty list produces. No JWT could satisfy it.
pub(super) fn check_jwt_providers(path: &str, blocks: &[&Value]) -> Result<(), ValidationError> {
    if blocks.iter().any(|block| block.is_object() && values_at_path(block, "*").is_empty()) {
        return Err(invalid!("{path}.Providers is empty: name a jwt-provider entry, or remove the JWT block"));
    }
    Ok(())
}

/// Returns the reason for denying all connections to a service, if a config entry delegates the authorization of those
/// connections to an Envoy extension. Such an entry exists only if an earlier version of lictor stored it.
pub(super) fn ext_authz_denial_reason(find: &EntryLookup<'_>, service: &str) -> Option<String> {
    let delegates =
        |entry: &Entry| entry.values_at_path("EnvoyExtensions.Name").iter().any(|name| *name == EXT_AUTHZ_EXTENSION);
    let entry = [find(Kind::ServiceDefaults, service), find(Kind::ProxyDefaults, "global")]
        .into_iter()
        .flatten()
        .find(delegates)?;
    Some(format!("Denied because {} uses EnvoyExtensions, which is not supported", Entry::id(entry.kind, &entry.name)))
}

#[cfg(test)]
mod tests;

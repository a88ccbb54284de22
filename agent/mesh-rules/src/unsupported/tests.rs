//! Tests that every field of a sidecar's config entries is classified, for example as implemented or as safe to ignore.
//! When you add a field, add it to one of the lists here.

use std::collections::BTreeSet;

use serde_json::json;

use super::*;
use crate::shape::{FieldShape, Shape};

/// Fields that take effect.
const IMPLEMENTED_FIELDS: &str =
    "Action Consumers Datacenter Datacenters DefaultSubset Failover Filter MaxInboundConnections
    Name OnlyPassing Peer Protocol Redirect Routes Service ServiceSubset Services Sources Splits Subsets TLS Targets
    Type Weight";

/// Fields that can restrict traffic. No such restriction is silently ignored: it is enforced, rejected, treated as a
/// deny, or reported by the `unsupported` module.
const TRAFFIC_RESTRICTING_FIELDS: &str =
    "Config EnvoyExtensions HTTP JWT Namespace Partition Permissions RateLimits RequestHeaders
    ResponseHeaders SamenessGroup TransparentProxy UpstreamConfig";

/// Fields that could only make a proxy less strict. Ignoring them is safe, because the proxy then keeps enforcing its
/// usual requirements.
const SECURITY_RELAXING_FIELDS: &str =
    "AllowEnablingPermissiveMutualTLS Checks Expose ExternalSNI ListenerPort LocalPathPort
    MutualTLSMode ParsedFromCheck Path Paths";

/// Fields for routing, tuning and metadata, which restrict nothing.
const NON_RESTRICTING_FIELDS: &str =
    "AccessLogs BalanceInboundConnections CaseInsensitive ConnectTimeout Contains Description
    Destination Exact FailoverPolicy Header IdleTimeout IgnoreCase Invert LegacyCreateTime LegacyID LegacyMeta
    LegacyUpdateTime LoadBalancer LocalConnectTimeoutMs LocalRequestTimeoutMs Match MeshGateway Methods Mode NumRetries
    PathExact PathPrefix PathRegex Peering Policy Precedence Prefix PrefixRewrite Present PrioritizeByLocality
    QueryParam Regex RequestTimeout RetryOn RetryOnConnectFailure RetryOnStatusCodes Suffix ValidateClusters";

/// The config entry kinds that do not configure sidecar proxies. Their traffic restrictions are tested in
/// `gateway::tests` and `access::tests`.
const NON_SIDECAR_KINDS: &str =
    "api-gateway file-system-certificate http-route ingress-gateway inline-certificate jwt-provider
    tcp-route terminating-gateway";

#[test]
fn every_sidecar_config_field_has_a_security_classification() {
    let mut fields = BTreeSet::new();
    for kind in Kind::ALL.iter().filter(|kind| !NON_SIDECAR_KINDS.split_whitespace().any(|other| other == kind.name()))
    {
        collect_field_names(&Shape::Object(kind.fields()), &mut fields);
    }
    let classified = [IMPLEMENTED_FIELDS, TRAFFIC_RESTRICTING_FIELDS, SECURITY_RELAXING_FIELDS, NON_RESTRICTING_FIELDS]
        .into_iter()
        .flat_map(str::split_whitespace)
        .collect();
    assert_eq!(fields.symmetric_difference(&classified).collect::<Vec<_>>(), Vec::<&&str>::new());
}

#[test]
fn a_restriction_that_proxies_cannot_enforce_is_rejected_with_the_field_name() {
    for (kind, field, value) in [
        ("service-defaults", "RateLimits", json!({"instance_level": {"requests_per_second": 5}})),
        ("service-defaults", "EnvoyExtensions", json!([{"name": "builtin/ext-authz"}])),
        ("proxy-defaults", "EnvoyExtensions", json!({"Name": "other", "Required": true})),
        ("proxy-defaults", "Config", json!({"bind_address": "10.0.0.1"})),
        ("proxy-defaults", "Config", json!({"max_inbound_connections": "many"})),
        ("mesh", "HTTP", json!({"Incoming": {"RequestNormalization": {"HeadersWithUnderscoresAction": "drop"}}})),
        ("mesh", "TLS", json!({"Incoming": {"TLSMinVersion": "TLSv9"}})),
        ("service-resolver", "Redirect", json!({"Service": "db", "Partition": "team"})),
        ("service-resolver", "Failover", json!({"*": {"Targets": [{"Namespace": "team"}]}})),
        ("exported-services", "Services", json!([{"Name": "db", "Namespace": "team"}])),
        ("service-intentions", "JWT", json!({"Providers": []})),
        ("service-intentions", "Sources", json!([{"Name": "db", "Permissions": [{"Action": "allow", "jwt": {}}]}])),
    ] {
        let error = check_restrictions(&entry(kind, field, &value)).expect_err(field).to_string();
        assert!(error.starts_with(field), "{error}");
    }
}

#[test]
fn harmless_values_of_security_related_fields_are_accepted() {
    for (kind, field, value) in [
        ("service-defaults", "RateLimits", json!({"InstanceLevel": {"RequestsPerSecond": 0, "Routes": null}})),
        ("proxy-defaults", "EnvoyExtensions", json!([{"Name": "builtin/otel-access-logging", "Required": false}])),
        ("proxy-defaults", "Config", json!({"bind_address": "0.0.0.0", "max_inbound_connections": 0})),
        ("mesh", "HTTP", json!({"SanitizeXForwardedClientCert": false})),
        ("service-resolver", "Redirect", json!({"Service": "db", "Namespace": "default"})),
        ("service-intentions", "JWT", json!(null)),
    ] {
        assert_eq!(check_restrictions(&entry(kind, field, &value)), Ok(()), "{field}");
    }
}

fn entry(kind: &str, field: &str, value: &Value) -> Entry {
    Entry::decode(&json!({"Kind": kind, "Name": "web", field: value})).expect("a well-formed entry")
}

fn collect_field_names(shape: &Shape, fields: &mut BTreeSet<&'static str>) {
    match shape {
        Shape::Object(members) => {
            for FieldShape { name, shape, .. } in *members {
                fields.insert(name);
                collect_field_names(shape, fields);
            }
        }
        Shape::List(item) | Shape::Map(item) => collect_field_names(item, fields),
        Shape::Text | Shape::Flag | Shape::Integer | Shape::Number | Shape::Duration | Shape::Any => {}
    }
}

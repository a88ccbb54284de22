//! The audit of config entry fields. A field added to a kind must be classified here.

use std::collections::BTreeSet;

use serde_json::json;

use super::*;
use crate::mesh::shape::{FieldShape, Shape};

/// Fields that take effect.
const IMPLEMENTED_FIELDS: &str =
    "Action Consumers Datacenter Datacenters DefaultSubset Failover Filter MaxInboundConnections
    Name OnlyPassing Peer Protocol Redirect Routes Service ServiceSubset Services Sources Splits Subsets TLS Targets
    Type Weight";

/// Fields that hold restrictions. Each restriction is enforced, rejected, treated as a deny, or reported by the
/// `unsupported` module.
const INSPECTED_FIELDS: &str =
    "Config EnvoyExtensions HTTP JWT Namespace Partition Permissions RateLimits RequestHeaders
    ResponseHeaders SamenessGroup TransparentProxy UpstreamConfig";

/// Fields that are safe to ignore, because they could only relax a requirement that proxies always enforce.
const RELAXING_FIELDS: &str = "AllowEnablingPermissiveMutualTLS Checks Expose ExternalSNI ListenerPort LocalPathPort
    MutualTLSMode ParsedFromCheck Path Paths";

/// Fields for routing, tuning and metadata, which restrict nothing.
const UNRESTRICTIVE_FIELDS: &str =
    "AccessLogs BalanceInboundConnections CaseInsensitive ConnectTimeout Contains Description
    Destination Exact FailoverPolicy Header IdleTimeout IgnoreCase Invert LegacyCreateTime LegacyID LegacyMeta
    LegacyUpdateTime LoadBalancer LocalConnectTimeoutMs LocalRequestTimeoutMs Match MeshGateway Methods Mode NumRetries
    PathExact PathPrefix PathRegex Peering Policy Precedence Prefix PrefixRewrite Present PrioritizeByLocality
    QueryParam Regex RequestTimeout RetryOn RetryOnConnectFailure RetryOnStatusCodes Suffix ValidateClusters";

/// The kinds that do not configure sidecars. `gateway::tests` and `access::tests` cover their restrictions.
const NON_SIDECAR_KINDS: &str =
    "api-gateway file-system-certificate http-route ingress-gateway inline-certificate jwt-provider
    tcp-route terminating-gateway";

#[test]
fn every_config_entry_field_is_listed_as_implemented_inspected_or_safe_to_ignore() {
    let mut fields = BTreeSet::new();
    for kind in Kind::ALL.iter().filter(|kind| !NON_SIDECAR_KINDS.split_whitespace().any(|other| other == kind.name()))
    {
        collect_field_names(&Shape::Object(kind.fields()), &mut fields);
    }
    let classified = [IMPLEMENTED_FIELDS, INSPECTED_FIELDS, RELAXING_FIELDS, UNRESTRICTIVE_FIELDS]
        .into_iter()
        .flat_map(str::split_whitespace)
        .collect();
    assert_eq!(fields.symmetric_difference(&classified).collect::<Vec<_>>(), Vec::<&&str>::new());
}

#[test]
fn an_unenforceable_restriction_is_rejected_with_an_error_that_names_the_field() {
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
    ] {
        let error = check(&entry(kind, field, &value)).expect_err(field).to_string();
        assert!(error.starts_with(field), "{error}");
    }
}

#[test]
fn values_that_restrict_nothing_are_accepted() {
    for (kind, field, value) in [
        ("service-defaults", "RateLimits", json!({"InstanceLevel": {"RequestsPerSecond": 0, "Routes": null}})),
        ("proxy-defaults", "EnvoyExtensions", json!([{"Name": "builtin/otel-access-logging", "Required": false}])),
        ("proxy-defaults", "Config", json!({"bind_address": "0.0.0.0", "max_inbound_connections": 0})),
        ("mesh", "HTTP", json!({"SanitizeXForwardedClientCert": false})),
        ("service-resolver", "Redirect", json!({"Service": "db", "Namespace": "default"})),
        ("service-intentions", "JWT", json!({"Providers": []})),
    ] {
        assert_eq!(check(&entry(kind, field, &value)), Ok(()), "{field}");
    }
}

fn entry(kind: &str, field: &str, value: &Value) -> Entry {
    Entry::read(&json!({"Kind": kind, "Name": "web", field: value})).expect("a well-formed entry")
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

//! The fields of each kind of config entry, as named in the API of Consul 1.8 and later. The fields of the
//! gateways' kinds are in [`super::gateway::entry_fields`].
//!
//! Fields that only Envoy implements are stored and returned unchanged. [`super::report`] warns about them.

use std::collections::BTreeMap;

use serde_json::Value;

use super::typed_views::{DecodedWithJson, DurationText, NullableStrings, blocks};

/// The supported fields of `UpstreamConfig` in `service-defaults`, as dotted paths separated by whitespace. Within one
/// segment of a path, `|` separates alternatives: `Overrides.Name|Peer` stands for `Overrides.Name` and
/// `Overrides.Peer`.
const SUPPORTED_UPSTREAM_CONFIG_FIELDS: &str = "Overrides.Name|Peer Defaults|Overrides.Protocol|ConnectTimeoutMs
    Defaults|Overrides.Limits.MaxConnections|MaxPendingRequests|MaxConcurrentRequests
    Defaults|Overrides.PassiveHealthCheck.Interval|MaxFailures|EnforcingConsecutive5xx
    Defaults|Overrides.PassiveHealthCheck.MaxEjectionPercent|BaseEjectionTime";

/// The supported fields of `Config` in `proxy-defaults`. The value is a list of field names, separated by `|` or
/// whitespace.
const SUPPORTED_PROXY_DEFAULTS_FIELDS: &str = "Protocol|MaxInboundConnections|HandshakeTimeoutMs
    LocalConnectTimeoutMs|LocalRequestTimeoutMs|LocalIdleTimeoutMs";

blocks! {
    /// A `service-defaults` entry. Its proxy settings are read by [`super::proxy_policy::ProxySettings`].
    struct ServiceDefaults<'a> {
        "Protocol" as protocol: &'a str, Always, Applied;
        "Mode": &str, IfSet, Ignored;
        "TransparentProxy": &Value, IfSet, Ignored;
        "MutualTLSMode": &str, IfSet, Ignored;
        "MeshGateway" as mesh_gateway: MeshGatewayConfig<'a>, Always, Ignored;
        "Expose": Expose, Always, Applied;
        "ExternalSNI" as external_sni: &'a str, IfSet, Ignored;
        "UpstreamConfig": &Value, IfSet, Only(SUPPORTED_UPSTREAM_CONFIG_FIELDS);
        "Destination": &Value, IfSet, Ignored;
        "MaxInboundConnections": i64, IfSet, Applied;
        "LocalConnectTimeoutMs": i64, IfSet, Applied;
        "LocalRequestTimeoutMs": i64, IfSet, Applied;
        "BalanceInboundConnections": &str, IfSet, Ignored;
        "RateLimits": &Value, IfSet, Ignored;
        "EnvoyExtensions": &Value, IfSet, Ignored;
    }

    /// The `proxy-defaults` entry. Its proxy settings are read by [`super::proxy_policy::ProxySettings`].
    struct ProxyDefaults<'a> {
        "Config" as config: &'a Value, IfSet, Only(SUPPORTED_PROXY_DEFAULTS_FIELDS);
        "Mode": &str, IfSet, Ignored;
        "TransparentProxy": &Value, IfSet, Ignored;
        "MutualTLSMode": &str, IfSet, Ignored;
        "MeshGateway" as mesh_gateway: MeshGatewayConfig<'a>, Always, Ignored;
        "Expose": Expose, Always, Applied;
        "AccessLogs": &Value, IfSet, Only("Enabled");
        "EnvoyExtensions": &Value, IfSet, Ignored;
        "FailoverPolicy": &Value, IfSet, Ignored;
        "PrioritizeByLocality": &Value, IfSet, Ignored;
    }

    struct MeshGatewayConfig<'a> {
        "Mode" as mode: &'a str, IfSet, Ignored;
    }

    struct Expose {
        "Checks": bool, IfSet, Ignored;
        "Paths": Vec<ExposePath>, IfSet, Applied;
    }

    struct ExposePath {
        "ListenerPort": i64, IfSet, Applied;
        "Path": &str, IfSet, Applied;
        "LocalPathPort": i64, IfSet, Applied;
        "Protocol": &str, IfSet, Applied;
        "ParsedFromCheck": bool, Always, Informational;
    }

    /// A `service-router` entry.
    struct ServiceRouter<'a> {
        "Routes" as routes: Vec<DecodedWithJson<'a, ServiceRoute<'a>>>, Always, Applied;
    }

    struct ServiceRoute<'a> {
        "Match" as conditions: RouteMatch<'a>, IfSet, Applied;
        "Destination" as destination: RouteDestination<'a>, IfSet, Applied;
    }

    struct RouteMatch<'a> {
        "HTTP" as http: DecodedWithJson<'a, HttpMatch<'a>>, IfSet, Applied;
    }

    struct HttpMatch<'a> {
        "PathExact" as path_exact: &'a str, IfSet, Applied;
        "PathPrefix" as path_prefix: &'a str, IfSet, Applied;
        "PathRegex" as path_regex: &'a str, IfSet, Applied;
        "CaseInsensitive" as case_insensitive: bool, IfSet, Applied;
        "Header" as headers: Vec<HeaderCondition<'a>>, IfSet, Applied;
        "QueryParam" as query: Vec<QueryCondition<'a>>, IfSet, Applied;
        "Methods" as methods: NullableStrings<'a>, IfSet, Applied;
    }

    struct HeaderCondition<'a> {
        "Name" as name: &'a str, Always, Applied;
        "Present" as present: bool, IfSet, Applied;
        "Exact" as exact: &'a str, IfSet, Applied;
        "Prefix" as prefix: &'a str, IfSet, Applied;
        "Suffix" as suffix: &'a str, IfSet, Applied;
        "Contains" as contains: &'a str, IfSet, Applied;
        "Regex" as regex: &'a str, IfSet, Applied;
        "IgnoreCase" as ignore_case: bool, IfSet, Applied;
        "Invert" as invert: bool, IfSet, Applied;
    }

    struct QueryCondition<'a> {
        "Name" as name: &'a str, Always, Applied;
        "Present" as present: bool, IfSet, Applied;
        "Exact" as exact: &'a str, IfSet, Applied;
        "Regex" as regex: &'a str, IfSet, Applied;
    }

    struct RouteDestination<'a> {
        "Service" as service: &'a str, IfSet, Applied;
        "ServiceSubset" as subset: &'a str, IfSet, Applied;
        "Namespace": &str, IfSet, Checked;
        "Partition": &str, IfSet, Checked;
        "PrefixRewrite" as prefix_rewrite: &'a str, IfSet, Applied;
        "RequestTimeout" as request_timeout: DurationText<'a>, IfSet, Applied;
        "IdleTimeout" as idle_timeout: DurationText<'a>, IfSet, Applied;
        "NumRetries" as retries: i64, IfSet, Applied;
        "RetryOnConnectFailure" as retry_on_connect_failure: bool, IfSet, Applied;
        "RetryOn" as retry_on: NullableStrings<'a>, IfSet, Applied;
        "RetryOnStatusCodes" as retry_on_statuses: Vec<i64>, IfSet, Applied;
        "RequestHeaders" as request_headers: &'a Value, IfSet, Applied;
        "ResponseHeaders" as response_headers: &'a Value, IfSet, Applied;
    }

    /// The content of a `RequestHeaders` or `ResponseHeaders` field. The header filters of an `http-route` entry have
    /// the same format.
    struct HeaderModifiers<'a> {
        "Add" as add: BTreeMap<&'a str, &'a str>, IfSet, Applied;
        "Set" as set: BTreeMap<&'a str, &'a str>, IfSet, Applied;
        "Remove" as remove: NullableStrings<'a>, IfSet, Applied;
    }

    /// A `service-splitter` entry.
    struct ServiceSplitter<'a> {
        "Splits" as splits: Vec<ServiceSplit<'a>>, Always, Applied;
    }

    struct ServiceSplit<'a> {
        "Weight" as weight: f64, Always, Applied;
        "Service" as service: &'a str, IfSet, Applied;
        "ServiceSubset" as subset: &'a str, IfSet, Applied;
        "Namespace": &str, IfSet, Checked;
        "Partition": &str, IfSet, Checked;
        "RequestHeaders" as request_headers: &'a Value, IfSet, Applied;
        "ResponseHeaders" as response_headers: &'a Value, IfSet, Applied;
    }

    /// A `service-resolver` entry.
    struct ServiceResolver<'a> {
        "DefaultSubset" as default_subset: &'a str, IfSet, Applied;
        "Subsets" as subsets: BTreeMap<&'a str, ResolverSubset<'a>>, IfSet, Applied;
        "Redirect" as redirect: Option<DecodedWithJson<'a, Redirect<'a>>>, IfSet, Applied;
        "Failover" as failover: BTreeMap<&'a str, ResolverFailover<'a>>, IfSet, Applied;
        "ConnectTimeout" as connect_timeout: DurationText<'a>, IfSet, Applied;
        "RequestTimeout" as request_timeout: DurationText<'a>, IfSet, Applied;
        "LoadBalancer" as load_balancer: &'a Value, IfSet, Only("Policy|LeastRequestConfig|HashPolicies");
        "PrioritizeByLocality": &Value, IfSet, Ignored;
    }

    struct ResolverSubset<'a> {
        "Filter" as filter: &'a str, IfSet, Applied;
        "OnlyPassing" as only_passing: bool, IfSet, Applied;
    }

    struct Redirect<'a> {
        "Service" as service: &'a str, IfSet, Applied;
        "ServiceSubset" as subset: &'a str, IfSet, Applied;
        "Namespace": &str, IfSet, Checked;
        "Partition": &str, IfSet, Checked;
        "Datacenter" as datacenter: &'a str, IfSet, Applied;
        "Peer" as peer: &'a str, IfSet, Applied;
        "SamenessGroup": &str, IfSet, Checked;
    }

    struct ResolverFailover<'a> {
        "Service" as service: &'a str, IfSet, Applied;
        "ServiceSubset" as subset: &'a str, IfSet, Applied;
        "Namespace" as namespace: &'a str, IfSet, Ignored;
        "Datacenters" as datacenters: NullableStrings<'a>, IfSet, Applied;
        "Targets" as targets: Vec<FailoverTarget<'a>>, IfSet, Applied;
        "Policy": &Value, IfSet, Ignored;
        "SamenessGroup" as sameness_group: &'a str, IfSet, Ignored;
    }

    struct FailoverTarget<'a> {
        "Service" as service: &'a str, IfSet, Applied;
        "ServiceSubset" as subset: &'a str, IfSet, Applied;
        "Namespace": &str, IfSet, Checked;
        "Partition": &str, IfSet, Checked;
        "Datacenter" as datacenter: &'a str, IfSet, Applied;
        "Peer" as peer: &'a str, IfSet, Applied;
    }

    /// A `service-intentions` entry.
    struct IntentionsEntry<'a> {
        "Sources" as sources: Vec<DecodedWithJson<'a, IntentionSource<'a>>>, Always, Applied;
        "JWT": &Value, IfSet, Applied;
    }

    struct IntentionSource<'a> {
        "Name" as name: &'a str, Always, Applied;
        "Namespace" as namespace: &'a str, IfSet, Applied;
        "Partition" as partition: &'a str, IfSet, Checked;
        "Peer" as peer: &'a str, IfSet, Applied;
        "SamenessGroup" as sameness_group: &'a str, IfSet, Checked;
        "Action" as action: &'a str, IfSet, Applied;
        "Permissions" as permissions: &'a Value, IfSet, Applied;
        "Precedence": i64, Always, Informational;
        "LegacyID" as id: &'a str, IfSet, Informational;
        "Type" as source_type: &'a str, Always, Checked;
        "Description" as description: &'a str, IfSet, Informational;
        "LegacyMeta" as meta: &'a Value, IfSet, Informational;
        "LegacyCreateTime" as created_at: &'a str, IfSet, Informational;
        "LegacyUpdateTime" as updated_at: &'a str, IfSet, Informational;
    }

    /// The `exported-services` entry.
    struct ExportedServices<'a> {
        "Services" as services: Vec<ExportedService<'a>>, Always, Applied;
    }

    struct ExportedService<'a> {
        "Name" as name: &'a str, Always, Applied;
        "Namespace": &str, IfSet, Ignored;
        "Consumers" as consumers: Vec<Consumer<'a>>, Always, Applied;
    }

    struct Consumer<'a> {
        "Peer" as peer: &'a str, IfSet, Applied;
        "Partition" as partition: &'a str, IfSet, Ignored;
        "SamenessGroup" as sameness_group: &'a str, IfSet, Ignored;
    }

    /// The `mesh` entry.
    struct Mesh<'a> {
        "TransparentProxy": &Value, IfSet, Ignored;
        "AllowEnablingPermissiveMutualTLS": bool, IfSet, Ignored;
        "TLS" as tls: &'a Value, IfSet, Applied;
        "HTTP" as http: &'a Value, IfSet, Applied;
        "Peering": &Value, IfSet, Ignored;
        "ValidateClusters": bool, IfSet, Ignored;
    }

    /// A `jwt-provider` entry.
    struct JwtProvider<'a> {
        "JSONWebKeySet" as key_set: JsonWebKeySet<'a>, IfSet, Applied;
        "Issuer" as issuer: &'a str, IfSet, Applied;
        "Audiences" as audiences: NullableStrings<'a>, IfSet, Applied;
        "Locations" as locations: Vec<JwtLocation<'a>>, IfSet, Applied;
        "Forwarding" as forwarding: Option<JwtForwarding<'a>>, IfSet, Applied;
        "ClockSkewSeconds" as clock_skew_s: Option<i64>, IfSet, Applied;
        "CacheConfig": &Value, IfSet, Ignored;
    }

    struct JsonWebKeySet<'a> {
        "Local" as local: Option<LocalKeySet<'a>>, IfSet, Applied;
        "Remote" as remote: Option<RemoteKeySet<'a>>, IfSet, Applied;
    }

    struct LocalKeySet<'a> {
        "JWKS" as jwks: &'a str, IfSet, Applied;
        "Filename" as filename: &'a str, IfSet, Checked;
    }

    struct RemoteKeySet<'a> {
        "URI" as uri: &'a str, IfSet, Applied;
        "RequestTimeoutMs" as timeout_ms: Option<i64>, IfSet, Applied;
        "CacheDuration" as cache_duration: DurationText<'a>, IfSet, Applied;
        "FetchAsynchronously": bool, IfSet, Informational;
        "UseSNI": bool, IfSet, Informational;
        "RetryPolicy": &Value, IfSet, Ignored;
        "JWKSCluster" as cluster: JwksCluster<'a>, IfSet, Applied;
    }

    struct JwksCluster<'a> {
        "DiscoveryType": &str, IfSet, Ignored;
        "ConnectTimeout": DurationText<'a>, IfSet, Ignored;
        "TLSCertificates" as certificates: DecodedWithJson<'a, JwksCertificates<'a>>, IfSet, Applied;
    }

    struct JwksCertificates<'a> {
        "CaCertificateProviderInstance": &Value, IfSet, Checked;
        "TrustedCA" as trusted_ca: TrustedCa<'a>, IfSet, Applied;
    }

    struct TrustedCa<'a> {
        "Filename": &str, IfSet, Checked;
        "EnvironmentVariable": &str, IfSet, Checked;
        "InlineString" as inline_string: &'a str, IfSet, Applied;
        "InlineBytes" as inline_bytes: &'a str, IfSet, Applied;
    }

    struct JwtLocation<'a> {
        "Header" as header: Option<JwtHeader<'a>>, IfSet, Applied;
        "QueryParam" as query: Option<NamedLocation<'a>>, IfSet, Applied;
        "Cookie" as cookie: Option<NamedLocation<'a>>, IfSet, Applied;
    }

    struct JwtHeader<'a> {
        "Name" as name: &'a str, IfSet, Applied;
        "ValuePrefix" as value_prefix: &'a str, IfSet, Applied;
        "Forward" as forward: bool, IfSet, Applied;
    }

    struct NamedLocation<'a> {
        "Name" as name: &'a str, IfSet, Applied;
    }

    struct JwtForwarding<'a> {
        "HeaderName" as header_name: &'a str, IfSet, Applied;
        "PadForwardPayloadHeader" as pads_payload: bool, IfSet, Applied;
    }
}

impl<'a> QueryCondition<'a> {
    /// Converts this query parameter condition to a header condition. A header condition has all the same fields, and
    /// more.
    pub fn as_header_condition(&self) -> HeaderCondition<'a> {
        let QueryCondition { name, present, exact, regex } = *self;
        HeaderCondition { name, present, exact, regex, ..HeaderCondition::default() }
    }
}

//! Encodes config entries with the field names and types that Consul's Go client decodes.
//!
//! A stored entry differs from that format in two ways. Its durations are all strings, whereas most Go types take only
//! nanoseconds. Its free-form blocks keep their author's spelling, such as `max_failures = "3"`. The stored format
//! cannot change, because servers and proxies of version 0.11 read it.
//!
//! Encoding changes no meaning and drops nothing. A value that does not fit its type is returned as it was written.

use agent_compat::duration;
use serde_json::{Map, Value};

use self::GoType::{Any, Flag, Integer, List, Nanoseconds, StringMap, Struct, Text};
use super::Kind;
use super::shape::{decode_flag, decode_integer, decode_text, is_same_field_name};

/// The JSON type of a field in Consul's Go client.
#[derive(Clone, Copy)]
enum GoType {
    /// A string, or a duration that is encoded as one.
    Text,
    Flag,
    Integer,
    Nanoseconds,
    Any,
    List(&'static GoType),
    StringMap(&'static GoType),
    /// Fields that are not listed stay as they are.
    Struct(&'static [(&'static str, GoType)]),
}

const TEXTS: GoType = List(&Text);
const META: (&str, GoType) = ("Meta", StringMap(&Text));

const HEADER_CHANGES: GoType = Struct(&[("Add", StringMap(&Text)), ("Set", StringMap(&Text)), ("Remove", TEXTS)]);
const REQUEST_HEADERS: (&str, GoType) = ("RequestHeaders", HEADER_CHANGES);
const RESPONSE_HEADERS: (&str, GoType) = ("ResponseHeaders", HEADER_CHANGES);

const PASSIVE_HEALTH_CHECK: (&str, GoType) = (
    "PassiveHealthCheck",
    Struct(&[
        ("Interval", Nanoseconds),
        ("MaxFailures", Integer),
        ("EnforcingConsecutive5xx", Integer),
        ("MaxEjectionPercent", Integer),
        ("BaseEjectionTime", Nanoseconds),
    ]),
);

const MAX_CONNECTIONS: (&str, GoType) = ("MaxConnections", Integer);
const MAX_PENDING_REQUESTS: (&str, GoType) = ("MaxPendingRequests", Integer);
const MAX_CONCURRENT_REQUESTS: (&str, GoType) = ("MaxConcurrentRequests", Integer);

const ONLY_MODE: GoType = Struct(&[("Mode", Text)]);
const FAILOVER_POLICY: GoType = Struct(&[("Mode", Text), ("Regions", TEXTS)]);

const TRANSPARENT_PROXY: (&str, GoType) =
    ("TransparentProxy", Struct(&[("OutboundListenerPort", Integer), ("DialedDirectly", Flag)]));

const ENVOY_EXTENSIONS: (&str, GoType) = (
    "EnvoyExtensions",
    List(&Struct(&[
        ("Name", Text),
        ("Required", Flag),
        ("Arguments", StringMap(&Any)),
        ("ConsulVersion", Text),
        ("EnvoyVersion", Text),
    ])),
);

const UPSTREAM: GoType = Struct(&[
    ("Name", Text),
    ("Partition", Text),
    ("Namespace", Text),
    ("Peer", Text),
    ("EnvoyListenerJSON", Text),
    ("EnvoyClusterJSON", Text),
    ("Protocol", Text),
    ("ConnectTimeoutMs", Integer),
    ("Limits", Struct(&[MAX_CONNECTIONS, MAX_PENDING_REQUESTS, MAX_CONCURRENT_REQUESTS])),
    PASSIVE_HEALTH_CHECK,
    ("MeshGateway", ONLY_MODE),
    ("BalanceOutboundConnections", Text),
]);

const SERVICE_DEFAULTS: GoType = Struct(&[
    META,
    TRANSPARENT_PROXY,
    ("UpstreamConfig", Struct(&[("Overrides", List(&UPSTREAM)), ("Defaults", UPSTREAM)])),
    ("Destination", Struct(&[("Addresses", TEXTS), ("Port", Integer)])),
    // An entry with any limit is rejected.
    ("RateLimits", Struct(&[("InstanceLevel", Struct(&[]))])),
    ENVOY_EXTENSIONS,
]);

const ACCESS_LOGS: GoType = Struct(&[
    ("Enabled", Flag),
    ("DisableListenerLogs", Flag),
    ("Type", Text),
    ("Path", Text),
    ("JSONFormat", Text),
    ("TextFormat", Text),
]);

const PROXY_DEFAULTS: GoType = Struct(&[
    META,
    ("Config", StringMap(&Any)),
    TRANSPARENT_PROXY,
    ("AccessLogs", ACCESS_LOGS),
    ENVOY_EXTENSIONS,
    ("FailoverPolicy", FAILOVER_POLICY),
    ("PrioritizeByLocality", ONLY_MODE),
]);

const ROUTE: GoType = Struct(&[(
    "Destination",
    Struct(&[("RequestTimeout", Text), ("IdleTimeout", Text), REQUEST_HEADERS, RESPONSE_HEADERS]),
)]);

const HASH_POLICY: GoType = Struct(&[
    ("Field", Text),
    ("FieldValue", Text),
    ("CookieConfig", Struct(&[("Session", Flag), ("TTL", Nanoseconds), ("Path", Text)])),
    ("SourceIP", Flag),
    ("Terminal", Flag),
]);

const LOAD_BALANCER: GoType = Struct(&[
    ("Policy", Text),
    ("RingHashConfig", Struct(&[("MinimumRingSize", Integer), ("MaximumRingSize", Integer)])),
    ("LeastRequestConfig", Struct(&[("ChoiceCount", Integer)])),
    ("HashPolicies", List(&HASH_POLICY)),
]);

const SERVICE_RESOLVER: GoType = Struct(&[
    META,
    ("Failover", StringMap(&Struct(&[("Policy", FAILOVER_POLICY)]))),
    ("ConnectTimeout", Text),
    ("RequestTimeout", Text),
    ("LoadBalancer", LOAD_BALANCER),
    ("PrioritizeByLocality", ONLY_MODE),
]);

const JWT_CLAIM: GoType = Struct(&[("Path", TEXTS), ("Value", Text)]);
const JWT: (&str, GoType) =
    ("JWT", Struct(&[("Providers", List(&Struct(&[("Name", Text), ("VerifyClaims", List(&JWT_CLAIM))])))]));

const HEADER_CONDITION: GoType = Struct(&[
    ("Name", Text),
    ("Present", Flag),
    ("Exact", Text),
    ("Prefix", Text),
    ("Suffix", Text),
    ("Contains", Text),
    ("Regex", Text),
    ("Invert", Flag),
    ("IgnoreCase", Flag),
]);

const HTTP_PERMISSION: GoType = Struct(&[
    ("PathExact", Text),
    ("PathPrefix", Text),
    ("PathRegex", Text),
    ("Header", List(&HEADER_CONDITION)),
    ("Methods", TEXTS),
]);

const INTENTION_SOURCE: GoType = Struct(&[
    ("Permissions", List(&Struct(&[("Action", Text), ("HTTP", HTTP_PERMISSION), JWT]))),
    ("LegacyMeta", StringMap(&Text)),
]);

const TLS_MIN_VERSION: (&str, GoType) = ("TLSMinVersion", Text);
const TLS_MAX_VERSION: (&str, GoType) = ("TLSMaxVersion", Text);
const CIPHER_SUITES: (&str, GoType) = ("CipherSuites", TEXTS);
const MESH_TLS: GoType = Struct(&[TLS_MIN_VERSION, TLS_MAX_VERSION, CIPHER_SUITES]);

const REQUEST_NORMALIZATION: GoType = Struct(&[
    ("InsecureDisablePathNormalization", Flag),
    ("MergeSlashes", Flag),
    ("PathWithEscapedSlashesAction", Text),
    ("HeadersWithUnderscoresAction", Text),
]);

const MESH_HTTP: GoType = Struct(&[
    ("SanitizeXForwardedClientCert", Flag),
    ("Incoming", Struct(&[("RequestNormalization", REQUEST_NORMALIZATION)])),
]);

const MESH: GoType = Struct(&[
    META,
    ("TransparentProxy", Struct(&[("MeshDestinationsOnly", Flag)])),
    ("TLS", Struct(&[("Incoming", MESH_TLS), ("Outgoing", MESH_TLS)])),
    ("HTTP", MESH_HTTP),
    ("Peering", Struct(&[("PeerThroughMeshGateways", Flag)])),
]);

const BACKOFF: GoType = Struct(&[("BaseInterval", Nanoseconds), ("MaxInterval", Nanoseconds)]);
const CERTIFICATE_PROVIDER: GoType = Struct(&[("InstanceName", Text), ("CertificateName", Text)]);

const JWKS_CLUSTER: GoType = Struct(&[
    ("ConnectTimeout", Nanoseconds),
    ("TLSCertificates", Struct(&[("CaCertificateProviderInstance", CERTIFICATE_PROVIDER)])),
]);

const REMOTE_KEY_SET: GoType = Struct(&[
    ("CacheDuration", Nanoseconds),
    ("RetryPolicy", Struct(&[("NumRetries", Integer), ("RetryPolicyBackOff", BACKOFF)])),
    ("JWKSCluster", JWKS_CLUSTER),
]);

const JWT_PROVIDER: GoType = Struct(&[
    META,
    ("JSONWebKeySet", Struct(&[("Remote", REMOTE_KEY_SET)])),
    ("CacheConfig", Struct(&[("Size", Integer)])),
]);

const SDS: (&str, GoType) = ("SDS", Struct(&[("ClusterName", Text), ("CertResource", Text)]));
const INGRESS_TLS: (&str, GoType) =
    ("TLS", Struct(&[("Enabled", Flag), SDS, TLS_MIN_VERSION, TLS_MAX_VERSION, CIPHER_SUITES]));
const INGRESS_SERVICE: GoType =
    Struct(&[("TLS", Struct(&[SDS])), REQUEST_HEADERS, RESPONSE_HEADERS, PASSIVE_HEALTH_CHECK]);

const INGRESS_GATEWAY: GoType = Struct(&[
    META,
    INGRESS_TLS,
    ("Listeners", List(&Struct(&[INGRESS_TLS, ("Services", List(&INGRESS_SERVICE))]))),
    ("Defaults", Struct(&[MAX_CONNECTIONS, MAX_PENDING_REQUESTS, MAX_CONCURRENT_REQUESTS, PASSIVE_HEALTH_CHECK])),
]);

const API_LISTENER: GoType = Struct(&[("Override", Struct(&[JWT])), ("Default", Struct(&[JWT]))]);
const TIMEOUT_FILTER: GoType = Struct(&[("RequestTimeout", Nanoseconds), ("IdleTimeout", Nanoseconds)]);
const FILTERS: (&str, GoType) = ("Filters", Struct(&[("TimeoutFilter", TIMEOUT_FILTER), JWT]));
const HTTP_RULE: GoType = Struct(&[FILTERS, ("Services", List(&Struct(&[FILTERS])))]);

/// Returns the types of a kind's durations and free-form blocks. All other fields are stored with the right type.
const fn type_of(kind: Kind) -> GoType {
    match kind {
        Kind::ApiGateway => Struct(&[META, ("Listeners", List(&API_LISTENER))]),
        Kind::HttpRoute => Struct(&[META, ("Rules", List(&HTTP_RULE))]),
        Kind::IngressGateway => INGRESS_GATEWAY,
        Kind::JwtProvider => JWT_PROVIDER,
        Kind::Mesh => MESH,
        Kind::ProxyDefaults => PROXY_DEFAULTS,
        Kind::ServiceDefaults => SERVICE_DEFAULTS,
        Kind::ServiceIntentions => Struct(&[META, ("Sources", List(&INTENTION_SOURCE)), JWT]),
        Kind::ServiceResolver => SERVICE_RESOLVER,
        Kind::ServiceRouter => Struct(&[META, ("Routes", List(&ROUTE))]),
        Kind::ServiceSplitter => Struct(&[META, ("Splits", List(&Struct(&[REQUEST_HEADERS, RESPONSE_HEADERS])))]),
        Kind::ExportedServices
        | Kind::FileSystemCertificate
        | Kind::InlineCertificate
        | Kind::TcpRoute
        | Kind::TerminatingGateway => Struct(&[META]),
    }
}

/// Converts the JSON of a stored entry to the JSON that `/v1/config` returns.
#[must_use]
pub fn encode_entry(kind: Kind, stored: &Value) -> Value {
    let mut entry = encode(stored, type_of(kind));
    if kind == Kind::ServiceIntentions {
        super::intention::hide_generated_ids(&mut entry);
    }
    entry
}

/// Encodes a route of a `service-router` entry, for a discovery chain.
pub(super) fn encode_route(stored: &Value) -> Value {
    encode(stored, ROUTE)
}

/// Encodes the `LoadBalancer` of a `service-resolver` entry, for a discovery chain.
pub(super) fn encode_load_balancer(stored: &Value) -> Value {
    encode(stored, LOAD_BALANCER)
}

fn encode(value: &Value, wanted: GoType) -> Value {
    convert(value, wanted).unwrap_or_else(|| value.clone())
}

/// Returns `None` if the value does not fit the type, or needs no conversion.
fn convert(value: &Value, wanted: GoType) -> Option<Value> {
    if value.is_null() {
        return None;
    }
    match wanted {
        Any => None,
        Text => decode_text(value).ok(),
        Flag => decode_flag(value).ok(),
        Integer => decode_integer(value).ok(),
        Nanoseconds => match value.as_str() {
            Some("") => Some(0.into()),
            Some(text) => duration::parse(text).ok().map(Value::from),
            None => decode_integer(value).ok(),
        },
        List(item) => Some(one_or_many(value).iter().map(|one| encode(one, *item)).collect()),
        StringMap(item) => merge_blocks(value, |key, one| (key.to_owned(), encode(one, *item))),
        Struct(fields) => merge_blocks(value, |written, one| {
            match fields.iter().find(|(name, _)| is_same_field_name(written, name)) {
                Some((name, field)) => ((*name).to_owned(), encode(one, *field)),
                None => (written.to_owned(), one.clone()),
            }
        }),
    }
}

fn one_or_many(value: &Value) -> &[Value] {
    value.as_array().map_or(std::slice::from_ref(value), Vec::as_slice)
}

/// Makes one object of an object, or of the list that HCL makes of blocks. Returns `None` if a field occurs twice.
fn merge_blocks(value: &Value, encode_field: impl Fn(&str, &Value) -> (String, Value)) -> Option<Value> {
    let mut merged = Map::new();
    for block in one_or_many(value) {
        for (written, field) in block.as_object()? {
            let (name, field) = encode_field(written, field);
            if merged.insert(name, field).is_some() {
                return None;
            }
        }
    }
    Some(merged.into())
}

#[cfg(test)]
mod tests;

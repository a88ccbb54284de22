//! The fields of the gateways' config entries.

use serde_json::Value;

use crate::kinds::HeaderModifiers;
use crate::typed_views::{DecodedWithJson, DurationText, NullableStrings, blocks};

/// The fields in an ingress gateway's `Defaults` that have an effect, as paths separated by `|`.
const SUPPORTED_INGRESS_DEFAULTS_FIELDS: &str =
    "MaxConnections|MaxPendingRequests|MaxConcurrentRequests|PassiveHealthCheck";

blocks! {
    /// An `ingress-gateway` entry.
    struct IngressGateway<'a> {
        "TLS" as tls: &'a Value, IfSet, Applied;
        "Listeners" as listeners: Vec<DecodedWithJson<'a, IngressListener<'a>>>, Always, Applied;
        "Defaults" as defaults: &'a Value, IfSet, Only(SUPPORTED_INGRESS_DEFAULTS_FIELDS);
    }

    struct IngressListener<'a> {
        "Port" as port: i64, Always, Applied;
        "Protocol" as protocol: &'a str, Always, Applied;
        "TLS" as tls: &'a Value, IfSet, Applied;
        "Services" as services: Vec<DecodedWithJson<'a, IngressService<'a>>>, Always, Applied;
    }

    struct IngressService<'a> {
        "Name" as name: &'a str, Always, Applied;
        "Hosts" as hosts: NullableStrings<'a>, Always, Applied;
        "Namespace" as namespace: &'a str, IfSet, Checked;
        "Partition" as partition: &'a str, IfSet, Checked;
        "TLS" as tls: &'a Value, IfSet, Checked;
        "RequestHeaders" as request_headers: &'a Value, IfSet, Applied;
        "ResponseHeaders" as response_headers: &'a Value, IfSet, Applied;
        "MaxConnections": i64, IfSet, Applied;
        "MaxPendingRequests": i64, IfSet, Applied;
        "MaxConcurrentRequests": i64, IfSet, Applied;
        "PassiveHealthCheck": &Value, IfSet, Applied;
    }

    /// The content of the `TLS` field of an ingress gateway or of its listener.
    struct IngressTls<'a> {
        "Enabled" as enabled: bool, IfSet, Applied;
        "TLSMinVersion" as min_version: &'a str, IfSet, Applied;
        "TLSMaxVersion" as max_version: &'a str, IfSet, Applied;
        "CipherSuites" as cipher_suites: NullableStrings<'a>, IfSet, Applied;
        "SDS" as sds: &'a Value, IfSet, Checked;
    }

    /// A `terminating-gateway` entry.
    struct TerminatingGateway<'a> {
        "Services" as services: Vec<LinkedService<'a>>, IfSet, Applied;
    }

    struct LinkedService<'a> {
        "Name" as name: &'a str, IfSet, Applied;
        "Namespace" as namespace: &'a str, IfSet, Checked;
        "CAFile" as ca_file: &'a str, IfSet, Applied;
        "CertFile" as cert_file: &'a str, IfSet, Applied;
        "KeyFile" as key_file: &'a str, IfSet, Applied;
        "SNI" as sni: &'a str, IfSet, Applied;
        "DisableAutoHostRewrite": bool, IfSet, Informational;
    }

    /// An `api-gateway` entry. Gateway and route entries accept a `Status` field but do not store it. Clients send that
    /// field when they write back an entry that they have read.
    struct ApiGateway<'a> {
        "Listeners" as listeners: Vec<ApiListener<'a>>, Always, Applied;
        "Status": &Value, IfSet, Informational;
    }

    struct ApiListener<'a> {
        "Name" as name: &'a str, Always, Applied;
        "Hostname" as hostname: &'a str, IfSet, Applied;
        "Port" as port: i64, Always, Applied;
        "Protocol" as protocol: &'a str, Always, Applied;
        "TLS" as tls: DecodedWithJson<'a, ApiTls<'a>>, IfSet, Applied;
        "Override" as override_policy: &'a Value, IfSet, Checked;
        "Default" as default_policy: &'a Value, IfSet, Checked;
    }

    struct ApiTls<'a> {
        "Certificates" as certificates: Vec<Reference<'a>>, IfSet, Applied;
        "MaxVersion" as max_version: &'a str, IfSet, Applied;
        "MinVersion" as min_version: &'a str, IfSet, Applied;
        "CipherSuites" as cipher_suites: NullableStrings<'a>, IfSet, Applied;
    }

    /// A reference to another config entry.
    struct Reference<'a> {
        "Kind" as kind: &'a str, Always, Applied;
        "Name" as name: &'a str, Always, Applied;
        "SectionName" as section: &'a str, IfSet, Applied;
        "Namespace" as namespace: &'a str, IfSet, Checked;
        "Partition" as partition: &'a str, IfSet, Checked;
    }

    /// An `http-route` entry.
    struct HttpRoute<'a> {
        "Parents" as parents: Vec<Reference<'a>>, Always, Applied;
        "Rules" as rules: Vec<HttpRule<'a>>, Always, Applied;
        "Hostnames" as hostnames: NullableStrings<'a>, IfSet, Applied;
        "Status": &Value, IfSet, Informational;
    }

    struct HttpRule<'a> {
        "Filters" as filters: Filters<'a>, IfSet, Applied;
        "ResponseFilters" as response_filters: ResponseFilters<'a>, IfSet, Applied;
        "Matches" as matches: Vec<RuleMatch<'a>>, IfSet, Applied;
        "Services" as services: Vec<HttpService<'a>>, Always, Applied;
    }

    struct HttpService<'a> {
        "Name" as name: &'a str, Always, Applied;
        "Weight" as weight: Option<i64>, IfWritten, Applied;
        "Filters" as filters: Filters<'a>, IfSet, Applied;
        "ResponseFilters" as response_filters: ResponseFilters<'a>, IfSet, Applied;
        "Namespace" as namespace: &'a str, IfSet, Checked;
        "Partition" as partition: &'a str, IfSet, Checked;
    }

    struct Filters<'a> {
        "Headers" as headers: Vec<DecodedWithJson<'a, HeaderModifiers<'a>>>, IfSet, Applied;
        "URLRewrite" as rewrite: Option<UrlRewrite<'a>>, IfSet, Applied;
        "RetryFilter" as retry: Option<RetryFilter<'a>>, IfSet, Applied;
        "TimeoutFilter" as timeout: Option<TimeoutFilter<'a>>, IfSet, Applied;
        "JWT" as jwt: &'a Value, IfSet, Checked;
    }

    struct ResponseFilters<'a> {
        "Headers" as headers: Vec<DecodedWithJson<'a, HeaderModifiers<'a>>>, IfSet, Applied;
    }

    struct UrlRewrite<'a> {
        "Path" as path: &'a str, IfSet, Applied;
    }

    struct RetryFilter<'a> {
        "NumRetries" as retries: i64, IfSet, Applied;
        "RetryOn" as retry_on: NullableStrings<'a>, IfSet, Applied;
        "RetryOnStatusCodes" as statuses: Vec<i64>, IfSet, Applied;
        "RetryOnConnectFailure" as on_connect_failure: bool, IfSet, Applied;
        "RetryOnConnectionFailure" as on_connection_failure: bool, IfSet, Applied;
    }

    struct TimeoutFilter<'a> {
        "RequestTimeout" as request: DurationText<'a>, IfSet, Applied;
        "IdleTimeout" as idle: DurationText<'a>, IfSet, Applied;
    }

    struct RuleMatch<'a> {
        "Headers" as headers: Vec<NamedCondition<'a>>, IfSet, Applied;
        "Method" as method: &'a str, IfSet, Applied;
        "Path" as path: PathCondition<'a>, IfSet, Applied;
        "Query" as query: Vec<NamedCondition<'a>>, IfSet, Applied;
    }

    /// A condition on a header or a query parameter.
    struct NamedCondition<'a> {
        "Match" as comparison: &'a str, Always, Applied;
        "Name" as name: &'a str, Always, Applied;
        "Value" as value: &'a str, IfSet, Applied;
    }

    struct PathCondition<'a> {
        "Match" as comparison: &'a str, IfSet, Applied;
        "Value" as value: &'a str, IfSet, Applied;
    }

    /// A `tcp-route` entry.
    struct TcpRoute<'a> {
        "Parents" as parents: Vec<Reference<'a>>, Always, Applied;
        "Services" as services: Vec<TcpService<'a>>, Always, Applied;
        "Status": &Value, IfSet, Informational;
    }

    struct TcpService<'a> {
        "Name" as name: &'a str, Always, Applied;
        "Namespace" as namespace: &'a str, IfSet, Checked;
        "Partition" as partition: &'a str, IfSet, Checked;
    }

    /// An `inline-certificate` or `file-system-certificate` entry.
    struct CertificateEntry<'a> {
        "Certificate" as chain: &'a str, Always, Applied;
        "PrivateKey" as key: &'a str, Always, Applied;
    }
}

//! The kinds of config entries and their fields, as named in the API of Consul 1.8 and later.
//!
//! Fields that only Envoy implements are stored and returned unchanged. [`super::report`] names them.

use super::gateway::shapes::{API_GATEWAY, CERTIFICATE, HTTP_ROUTE, TCP_ROUTE};
use super::shape::FieldVisibility::{Always, IfSet};
use super::shape::Shape::{Any, Duration, Flag, Integer, List, Map, Number, Object, Text};
use super::shape::{Member, Shape};

pub(super) const TEXTS: Shape = List(&Text);

const MESH_GATEWAY: Shape = Object(&[Member("Mode", Text, IfSet)]);

const EXPOSE: Shape = Object(&[
    Member("Checks", Flag, IfSet),
    Member(
        "Paths",
        List(&Object(&[
            Member("ListenerPort", Integer, IfSet),
            Member("Path", Text, IfSet),
            Member("LocalPathPort", Integer, IfSet),
            Member("Protocol", Text, IfSet),
            Member("ParsedFromCheck", Flag, Always),
        ])),
        IfSet,
    ),
]);

const SERVICE_DEFAULTS: &[Member] = &[
    Member("Protocol", Text, Always),
    Member("Mode", Text, IfSet),
    Member("TransparentProxy", Any, IfSet),
    Member("MutualTLSMode", Text, IfSet),
    Member("MeshGateway", MESH_GATEWAY, Always),
    Member("Expose", EXPOSE, Always),
    Member("ExternalSNI", Text, IfSet),
    Member("UpstreamConfig", Any, IfSet),
    Member("Destination", Any, IfSet),
    Member("MaxInboundConnections", Integer, IfSet),
    Member("LocalConnectTimeoutMs", Integer, IfSet),
    Member("LocalRequestTimeoutMs", Integer, IfSet),
    Member("BalanceInboundConnections", Text, IfSet),
    Member("RateLimits", Any, IfSet),
    Member("EnvoyExtensions", Any, IfSet),
];

const PROXY_DEFAULTS: &[Member] = &[
    Member("Config", Any, IfSet),
    Member("Mode", Text, IfSet),
    Member("TransparentProxy", Any, IfSet),
    Member("MutualTLSMode", Text, IfSet),
    Member("MeshGateway", MESH_GATEWAY, Always),
    Member("Expose", EXPOSE, Always),
    Member("AccessLogs", Any, IfSet),
    Member("EnvoyExtensions", Any, IfSet),
    Member("FailoverPolicy", Any, IfSet),
    Member("PrioritizeByLocality", Any, IfSet),
];

pub(super) const HEADER_MATCH: Shape = Object(&[
    Member("Name", Text, Always),
    Member("Present", Flag, IfSet),
    Member("Exact", Text, IfSet),
    Member("Prefix", Text, IfSet),
    Member("Suffix", Text, IfSet),
    Member("Contains", Text, IfSet),
    Member("Regex", Text, IfSet),
    Member("IgnoreCase", Flag, IfSet),
    Member("Invert", Flag, IfSet),
]);

const ROUTE_MATCH: Shape = Object(&[Member(
    "HTTP",
    Object(&[
        Member("PathExact", Text, IfSet),
        Member("PathPrefix", Text, IfSet),
        Member("PathRegex", Text, IfSet),
        Member("CaseInsensitive", Flag, IfSet),
        Member("Header", List(&HEADER_MATCH), IfSet),
        Member(
            "QueryParam",
            List(&Object(&[
                Member("Name", Text, Always),
                Member("Present", Flag, IfSet),
                Member("Exact", Text, IfSet),
                Member("Regex", Text, IfSet),
            ])),
            IfSet,
        ),
        Member("Methods", TEXTS, IfSet),
    ]),
    IfSet,
)]);

const ROUTE_DESTINATION: Shape = Object(&[
    Member("Service", Text, IfSet),
    Member("ServiceSubset", Text, IfSet),
    Member("Namespace", Text, IfSet),
    Member("Partition", Text, IfSet),
    Member("PrefixRewrite", Text, IfSet),
    Member("RequestTimeout", Duration, IfSet),
    Member("IdleTimeout", Duration, IfSet),
    Member("NumRetries", Integer, IfSet),
    Member("RetryOnConnectFailure", Flag, IfSet),
    Member("RetryOn", TEXTS, IfSet),
    Member("RetryOnStatusCodes", List(&Integer), IfSet),
    Member("RequestHeaders", Any, IfSet),
    Member("ResponseHeaders", Any, IfSet),
]);

const SERVICE_ROUTER: &[Member] = &[Member(
    "Routes",
    List(&Object(&[Member("Match", ROUTE_MATCH, IfSet), Member("Destination", ROUTE_DESTINATION, IfSet)])),
    Always,
)];

const SERVICE_SPLITTER: &[Member] = &[Member(
    "Splits",
    List(&Object(&[
        Member("Weight", Number, Always),
        Member("Service", Text, IfSet),
        Member("ServiceSubset", Text, IfSet),
        Member("Namespace", Text, IfSet),
        Member("Partition", Text, IfSet),
        Member("RequestHeaders", Any, IfSet),
        Member("ResponseHeaders", Any, IfSet),
    ])),
    Always,
)];

const SERVICE_RESOLVER: &[Member] = &[
    Member("DefaultSubset", Text, IfSet),
    Member("Subsets", Map(&Object(&[Member("Filter", Text, IfSet), Member("OnlyPassing", Flag, IfSet)])), IfSet),
    Member(
        "Redirect",
        Object(&[
            Member("Service", Text, IfSet),
            Member("ServiceSubset", Text, IfSet),
            Member("Namespace", Text, IfSet),
            Member("Partition", Text, IfSet),
            Member("Datacenter", Text, IfSet),
            Member("Peer", Text, IfSet),
            Member("SamenessGroup", Text, IfSet),
        ]),
        IfSet,
    ),
    Member(
        "Failover",
        Map(&Object(&[
            Member("Service", Text, IfSet),
            Member("ServiceSubset", Text, IfSet),
            Member("Namespace", Text, IfSet),
            Member("Datacenters", TEXTS, IfSet),
            Member(
                "Targets",
                List(&Object(&[
                    Member("Service", Text, IfSet),
                    Member("ServiceSubset", Text, IfSet),
                    Member("Namespace", Text, IfSet),
                    Member("Partition", Text, IfSet),
                    Member("Datacenter", Text, IfSet),
                    Member("Peer", Text, IfSet),
                ])),
                IfSet,
            ),
            Member("Policy", Any, IfSet),
            Member("SamenessGroup", Text, IfSet),
        ])),
        IfSet,
    ),
    Member("ConnectTimeout", Duration, IfSet),
    Member("RequestTimeout", Duration, IfSet),
    Member("LoadBalancer", Any, IfSet),
    Member("PrioritizeByLocality", Any, IfSet),
];

const SERVICE_INTENTIONS: &[Member] = &[
    Member(
        "Sources",
        List(&Object(&[
            Member("Name", Text, Always),
            Member("Namespace", Text, IfSet),
            Member("Partition", Text, IfSet),
            Member("Peer", Text, IfSet),
            Member("SamenessGroup", Text, IfSet),
            Member("Action", Text, IfSet),
            Member("Permissions", Any, IfSet),
            Member("Precedence", Integer, Always),
            Member("LegacyID", Text, IfSet),
            Member("Type", Text, Always),
            Member("Description", Text, IfSet),
            Member("LegacyMeta", Any, IfSet),
            Member("LegacyCreateTime", Text, IfSet),
            Member("LegacyUpdateTime", Text, IfSet),
        ])),
        Always,
    ),
    Member("JWT", Any, IfSet),
];

const INGRESS_GATEWAY: &[Member] = &[
    Member("TLS", Any, IfSet),
    Member(
        "Listeners",
        List(&Object(&[
            Member("Port", Integer, Always),
            Member("Protocol", Text, Always),
            Member("TLS", Any, IfSet),
            Member(
                "Services",
                List(&Object(&[
                    Member("Name", Text, Always),
                    Member("Hosts", TEXTS, Always),
                    Member("Namespace", Text, IfSet),
                    Member("Partition", Text, IfSet),
                    Member("TLS", Any, IfSet),
                    Member("RequestHeaders", Any, IfSet),
                    Member("ResponseHeaders", Any, IfSet),
                    Member("MaxConnections", Integer, IfSet),
                    Member("MaxPendingRequests", Integer, IfSet),
                    Member("MaxConcurrentRequests", Integer, IfSet),
                    Member("PassiveHealthCheck", Any, IfSet),
                ])),
                Always,
            ),
        ])),
        Always,
    ),
    Member("Defaults", Any, IfSet),
];

const TERMINATING_GATEWAY: &[Member] = &[Member(
    "Services",
    List(&Object(&[
        Member("Name", Text, IfSet),
        Member("Namespace", Text, IfSet),
        Member("CAFile", Text, IfSet),
        Member("CertFile", Text, IfSet),
        Member("KeyFile", Text, IfSet),
        Member("SNI", Text, IfSet),
        Member("DisableAutoHostRewrite", Flag, IfSet),
    ])),
    IfSet,
)];

const EXPORTED_SERVICES: &[Member] = &[Member(
    "Services",
    List(&Object(&[
        Member("Name", Text, Always),
        Member("Namespace", Text, IfSet),
        Member(
            "Consumers",
            List(&Object(&[
                Member("Peer", Text, IfSet),
                Member("Partition", Text, IfSet),
                Member("SamenessGroup", Text, IfSet),
            ])),
            Always,
        ),
    ])),
    Always,
)];

const MESH: &[Member] = &[
    Member("TransparentProxy", Any, IfSet),
    Member("AllowEnablingPermissiveMutualTLS", Flag, IfSet),
    Member("TLS", Any, IfSet),
    Member("HTTP", Any, IfSet),
    Member("Peering", Any, IfSet),
    Member("ValidateClusters", Flag, IfSet),
];

const JWKS_CERTIFICATES: Shape = Object(&[
    Member("CaCertificateProviderInstance", Any, IfSet),
    Member(
        "TrustedCA",
        Object(&[
            Member("Filename", Text, IfSet),
            Member("EnvironmentVariable", Text, IfSet),
            Member("InlineString", Text, IfSet),
            Member("InlineBytes", Text, IfSet),
        ]),
        IfSet,
    ),
]);

const REMOTE_JWKS: Shape = Object(&[
    Member("URI", Text, IfSet),
    Member("RequestTimeoutMs", Integer, IfSet),
    Member("CacheDuration", Duration, IfSet),
    Member("FetchAsynchronously", Flag, IfSet),
    Member("UseSNI", Flag, IfSet),
    Member("RetryPolicy", Any, IfSet),
    Member(
        "JWKSCluster",
        Object(&[
            Member("DiscoveryType", Text, IfSet),
            Member("ConnectTimeout", Duration, IfSet),
            Member("TLSCertificates", JWKS_CERTIFICATES, IfSet),
        ]),
        IfSet,
    ),
]);

const JWT_LOCATION: Shape = Object(&[
    Member(
        "Header",
        Object(&[Member("Name", Text, IfSet), Member("ValuePrefix", Text, IfSet), Member("Forward", Flag, IfSet)]),
        IfSet,
    ),
    Member("QueryParam", Object(&[Member("Name", Text, IfSet)]), IfSet),
    Member("Cookie", Object(&[Member("Name", Text, IfSet)]), IfSet),
]);

const JWT_PROVIDER: &[Member] = &[
    Member(
        "JSONWebKeySet",
        Object(&[
            Member("Local", Object(&[Member("JWKS", Text, IfSet), Member("Filename", Text, IfSet)]), IfSet),
            Member("Remote", REMOTE_JWKS, IfSet),
        ]),
        IfSet,
    ),
    Member("Issuer", Text, IfSet),
    Member("Audiences", TEXTS, IfSet),
    Member("Locations", List(&JWT_LOCATION), IfSet),
    Member(
        "Forwarding",
        Object(&[Member("HeaderName", Text, IfSet), Member("PadForwardPayloadHeader", Flag, IfSet)]),
        IfSet,
    ),
    Member("ClockSkewSeconds", Integer, IfSet),
    Member("CacheConfig", Any, IfSet),
];

/// The kinds, by name, with the members that only they have.
pub(super) const KINDS: &[(&str, &[Member])] = &[
    ("api-gateway", API_GATEWAY),
    ("exported-services", EXPORTED_SERVICES),
    ("file-system-certificate", CERTIFICATE),
    ("http-route", HTTP_ROUTE),
    ("ingress-gateway", INGRESS_GATEWAY),
    ("inline-certificate", CERTIFICATE),
    ("jwt-provider", JWT_PROVIDER),
    ("mesh", MESH),
    ("proxy-defaults", PROXY_DEFAULTS),
    ("service-defaults", SERVICE_DEFAULTS),
    ("service-intentions", SERVICE_INTENTIONS),
    ("service-resolver", SERVICE_RESOLVER),
    ("service-router", SERVICE_ROUTER),
    ("service-splitter", SERVICE_SPLITTER),
    ("tcp-route", TCP_ROUTE),
    ("terminating-gateway", TERMINATING_GATEWAY),
];

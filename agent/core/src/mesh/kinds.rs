//! The kinds of config entries and their fields, as named in the API of Consul 1.8 and later.
//!
//! Fields that only Envoy implements are stored and returned unchanged. [`super::report`] names them.

use super::gateway::shapes::{API_GATEWAY, CERTIFICATE, HTTP_ROUTE, TCP_ROUTE};
use super::shape::FieldVisibility::{Always, IfSet};
use super::shape::Shape::{Any, Duration, Flag, Integer, List, Map, Number, Object, Text};
use super::shape::{FieldShape, Shape};

pub(super) const TEXTS: Shape = List(&Text);

const MESH_GATEWAY: Shape = Object(&[FieldShape("Mode", Text, IfSet)]);

const EXPOSE: Shape = Object(&[
    FieldShape("Checks", Flag, IfSet),
    FieldShape(
        "Paths",
        List(&Object(&[
            FieldShape("ListenerPort", Integer, IfSet),
            FieldShape("Path", Text, IfSet),
            FieldShape("LocalPathPort", Integer, IfSet),
            FieldShape("Protocol", Text, IfSet),
            FieldShape("ParsedFromCheck", Flag, Always),
        ])),
        IfSet,
    ),
]);

const SERVICE_DEFAULTS: &[FieldShape] = &[
    FieldShape("Protocol", Text, Always),
    FieldShape("Mode", Text, IfSet),
    FieldShape("TransparentProxy", Any, IfSet),
    FieldShape("MutualTLSMode", Text, IfSet),
    FieldShape("MeshGateway", MESH_GATEWAY, Always),
    FieldShape("Expose", EXPOSE, Always),
    FieldShape("ExternalSNI", Text, IfSet),
    FieldShape("UpstreamConfig", Any, IfSet),
    FieldShape("Destination", Any, IfSet),
    FieldShape("MaxInboundConnections", Integer, IfSet),
    FieldShape("LocalConnectTimeoutMs", Integer, IfSet),
    FieldShape("LocalRequestTimeoutMs", Integer, IfSet),
    FieldShape("BalanceInboundConnections", Text, IfSet),
    FieldShape("RateLimits", Any, IfSet),
    FieldShape("EnvoyExtensions", Any, IfSet),
];

const PROXY_DEFAULTS: &[FieldShape] = &[
    FieldShape("Config", Any, IfSet),
    FieldShape("Mode", Text, IfSet),
    FieldShape("TransparentProxy", Any, IfSet),
    FieldShape("MutualTLSMode", Text, IfSet),
    FieldShape("MeshGateway", MESH_GATEWAY, Always),
    FieldShape("Expose", EXPOSE, Always),
    FieldShape("AccessLogs", Any, IfSet),
    FieldShape("EnvoyExtensions", Any, IfSet),
    FieldShape("FailoverPolicy", Any, IfSet),
    FieldShape("PrioritizeByLocality", Any, IfSet),
];

pub(super) const HEADER_MATCH: Shape = Object(&[
    FieldShape("Name", Text, Always),
    FieldShape("Present", Flag, IfSet),
    FieldShape("Exact", Text, IfSet),
    FieldShape("Prefix", Text, IfSet),
    FieldShape("Suffix", Text, IfSet),
    FieldShape("Contains", Text, IfSet),
    FieldShape("Regex", Text, IfSet),
    FieldShape("IgnoreCase", Flag, IfSet),
    FieldShape("Invert", Flag, IfSet),
]);

const ROUTE_MATCH: Shape = Object(&[FieldShape(
    "HTTP",
    Object(&[
        FieldShape("PathExact", Text, IfSet),
        FieldShape("PathPrefix", Text, IfSet),
        FieldShape("PathRegex", Text, IfSet),
        FieldShape("CaseInsensitive", Flag, IfSet),
        FieldShape("Header", List(&HEADER_MATCH), IfSet),
        FieldShape(
            "QueryParam",
            List(&Object(&[
                FieldShape("Name", Text, Always),
                FieldShape("Present", Flag, IfSet),
                FieldShape("Exact", Text, IfSet),
                FieldShape("Regex", Text, IfSet),
            ])),
            IfSet,
        ),
        FieldShape("Methods", TEXTS, IfSet),
    ]),
    IfSet,
)]);

const ROUTE_DESTINATION: Shape = Object(&[
    FieldShape("Service", Text, IfSet),
    FieldShape("ServiceSubset", Text, IfSet),
    FieldShape("Namespace", Text, IfSet),
    FieldShape("Partition", Text, IfSet),
    FieldShape("PrefixRewrite", Text, IfSet),
    FieldShape("RequestTimeout", Duration, IfSet),
    FieldShape("IdleTimeout", Duration, IfSet),
    FieldShape("NumRetries", Integer, IfSet),
    FieldShape("RetryOnConnectFailure", Flag, IfSet),
    FieldShape("RetryOn", TEXTS, IfSet),
    FieldShape("RetryOnStatusCodes", List(&Integer), IfSet),
    FieldShape("RequestHeaders", Any, IfSet),
    FieldShape("ResponseHeaders", Any, IfSet),
]);

const SERVICE_ROUTER: &[FieldShape] = &[FieldShape(
    "Routes",
    List(&Object(&[FieldShape("Match", ROUTE_MATCH, IfSet), FieldShape("Destination", ROUTE_DESTINATION, IfSet)])),
    Always,
)];

const SERVICE_SPLITTER: &[FieldShape] = &[FieldShape(
    "Splits",
    List(&Object(&[
        FieldShape("Weight", Number, Always),
        FieldShape("Service", Text, IfSet),
        FieldShape("ServiceSubset", Text, IfSet),
        FieldShape("Namespace", Text, IfSet),
        FieldShape("Partition", Text, IfSet),
        FieldShape("RequestHeaders", Any, IfSet),
        FieldShape("ResponseHeaders", Any, IfSet),
    ])),
    Always,
)];

const SERVICE_RESOLVER: &[FieldShape] = &[
    FieldShape("DefaultSubset", Text, IfSet),
    FieldShape(
        "Subsets",
        Map(&Object(&[FieldShape("Filter", Text, IfSet), FieldShape("OnlyPassing", Flag, IfSet)])),
        IfSet,
    ),
    FieldShape(
        "Redirect",
        Object(&[
            FieldShape("Service", Text, IfSet),
            FieldShape("ServiceSubset", Text, IfSet),
            FieldShape("Namespace", Text, IfSet),
            FieldShape("Partition", Text, IfSet),
            FieldShape("Datacenter", Text, IfSet),
            FieldShape("Peer", Text, IfSet),
            FieldShape("SamenessGroup", Text, IfSet),
        ]),
        IfSet,
    ),
    FieldShape(
        "Failover",
        Map(&Object(&[
            FieldShape("Service", Text, IfSet),
            FieldShape("ServiceSubset", Text, IfSet),
            FieldShape("Namespace", Text, IfSet),
            FieldShape("Datacenters", TEXTS, IfSet),
            FieldShape(
                "Targets",
                List(&Object(&[
                    FieldShape("Service", Text, IfSet),
                    FieldShape("ServiceSubset", Text, IfSet),
                    FieldShape("Namespace", Text, IfSet),
                    FieldShape("Partition", Text, IfSet),
                    FieldShape("Datacenter", Text, IfSet),
                    FieldShape("Peer", Text, IfSet),
                ])),
                IfSet,
            ),
            FieldShape("Policy", Any, IfSet),
            FieldShape("SamenessGroup", Text, IfSet),
        ])),
        IfSet,
    ),
    FieldShape("ConnectTimeout", Duration, IfSet),
    FieldShape("RequestTimeout", Duration, IfSet),
    FieldShape("LoadBalancer", Any, IfSet),
    FieldShape("PrioritizeByLocality", Any, IfSet),
];

const SERVICE_INTENTIONS: &[FieldShape] = &[
    FieldShape(
        "Sources",
        List(&Object(&[
            FieldShape("Name", Text, Always),
            FieldShape("Namespace", Text, IfSet),
            FieldShape("Partition", Text, IfSet),
            FieldShape("Peer", Text, IfSet),
            FieldShape("SamenessGroup", Text, IfSet),
            FieldShape("Action", Text, IfSet),
            FieldShape("Permissions", Any, IfSet),
            FieldShape("Precedence", Integer, Always),
            FieldShape("LegacyID", Text, IfSet),
            FieldShape("Type", Text, Always),
            FieldShape("Description", Text, IfSet),
            FieldShape("LegacyMeta", Any, IfSet),
            FieldShape("LegacyCreateTime", Text, IfSet),
            FieldShape("LegacyUpdateTime", Text, IfSet),
        ])),
        Always,
    ),
    FieldShape("JWT", Any, IfSet),
];

const INGRESS_GATEWAY: &[FieldShape] = &[
    FieldShape("TLS", Any, IfSet),
    FieldShape(
        "Listeners",
        List(&Object(&[
            FieldShape("Port", Integer, Always),
            FieldShape("Protocol", Text, Always),
            FieldShape("TLS", Any, IfSet),
            FieldShape(
                "Services",
                List(&Object(&[
                    FieldShape("Name", Text, Always),
                    FieldShape("Hosts", TEXTS, Always),
                    FieldShape("Namespace", Text, IfSet),
                    FieldShape("Partition", Text, IfSet),
                    FieldShape("TLS", Any, IfSet),
                    FieldShape("RequestHeaders", Any, IfSet),
                    FieldShape("ResponseHeaders", Any, IfSet),
                    FieldShape("MaxConnections", Integer, IfSet),
                    FieldShape("MaxPendingRequests", Integer, IfSet),
                    FieldShape("MaxConcurrentRequests", Integer, IfSet),
                    FieldShape("PassiveHealthCheck", Any, IfSet),
                ])),
                Always,
            ),
        ])),
        Always,
    ),
    FieldShape("Defaults", Any, IfSet),
];

const TERMINATING_GATEWAY: &[FieldShape] = &[FieldShape(
    "Services",
    List(&Object(&[
        FieldShape("Name", Text, IfSet),
        FieldShape("Namespace", Text, IfSet),
        FieldShape("CAFile", Text, IfSet),
        FieldShape("CertFile", Text, IfSet),
        FieldShape("KeyFile", Text, IfSet),
        FieldShape("SNI", Text, IfSet),
        FieldShape("DisableAutoHostRewrite", Flag, IfSet),
    ])),
    IfSet,
)];

const EXPORTED_SERVICES: &[FieldShape] = &[FieldShape(
    "Services",
    List(&Object(&[
        FieldShape("Name", Text, Always),
        FieldShape("Namespace", Text, IfSet),
        FieldShape(
            "Consumers",
            List(&Object(&[
                FieldShape("Peer", Text, IfSet),
                FieldShape("Partition", Text, IfSet),
                FieldShape("SamenessGroup", Text, IfSet),
            ])),
            Always,
        ),
    ])),
    Always,
)];

const MESH: &[FieldShape] = &[
    FieldShape("TransparentProxy", Any, IfSet),
    FieldShape("AllowEnablingPermissiveMutualTLS", Flag, IfSet),
    FieldShape("TLS", Any, IfSet),
    FieldShape("HTTP", Any, IfSet),
    FieldShape("Peering", Any, IfSet),
    FieldShape("ValidateClusters", Flag, IfSet),
];

const JWKS_CERTIFICATES: Shape = Object(&[
    FieldShape("CaCertificateProviderInstance", Any, IfSet),
    FieldShape(
        "TrustedCA",
        Object(&[
            FieldShape("Filename", Text, IfSet),
            FieldShape("EnvironmentVariable", Text, IfSet),
            FieldShape("InlineString", Text, IfSet),
            FieldShape("InlineBytes", Text, IfSet),
        ]),
        IfSet,
    ),
]);

const REMOTE_JWKS: Shape = Object(&[
    FieldShape("URI", Text, IfSet),
    FieldShape("RequestTimeoutMs", Integer, IfSet),
    FieldShape("CacheDuration", Duration, IfSet),
    FieldShape("FetchAsynchronously", Flag, IfSet),
    FieldShape("UseSNI", Flag, IfSet),
    FieldShape("RetryPolicy", Any, IfSet),
    FieldShape(
        "JWKSCluster",
        Object(&[
            FieldShape("DiscoveryType", Text, IfSet),
            FieldShape("ConnectTimeout", Duration, IfSet),
            FieldShape("TLSCertificates", JWKS_CERTIFICATES, IfSet),
        ]),
        IfSet,
    ),
]);

const JWT_LOCATION: Shape = Object(&[
    FieldShape(
        "Header",
        Object(&[
            FieldShape("Name", Text, IfSet),
            FieldShape("ValuePrefix", Text, IfSet),
            FieldShape("Forward", Flag, IfSet),
        ]),
        IfSet,
    ),
    FieldShape("QueryParam", Object(&[FieldShape("Name", Text, IfSet)]), IfSet),
    FieldShape("Cookie", Object(&[FieldShape("Name", Text, IfSet)]), IfSet),
]);

const JWT_PROVIDER: &[FieldShape] = &[
    FieldShape(
        "JSONWebKeySet",
        Object(&[
            FieldShape("Local", Object(&[FieldShape("JWKS", Text, IfSet), FieldShape("Filename", Text, IfSet)]), IfSet),
            FieldShape("Remote", REMOTE_JWKS, IfSet),
        ]),
        IfSet,
    ),
    FieldShape("Issuer", Text, IfSet),
    FieldShape("Audiences", TEXTS, IfSet),
    FieldShape("Locations", List(&JWT_LOCATION), IfSet),
    FieldShape(
        "Forwarding",
        Object(&[FieldShape("HeaderName", Text, IfSet), FieldShape("PadForwardPayloadHeader", Flag, IfSet)]),
        IfSet,
    ),
    FieldShape("ClockSkewSeconds", Integer, IfSet),
    FieldShape("CacheConfig", Any, IfSet),
];

/// The config entry kinds, by name, each with the fields that are specific to that kind.
pub(super) const KINDS: &[(&str, &[FieldShape])] = &[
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

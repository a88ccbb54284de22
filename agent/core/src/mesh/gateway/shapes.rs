//! The fields of the API gateway's config entries.

use crate::mesh::kinds::TEXTS;
use crate::mesh::shape::FieldVisibility::{Always, IfSet};
use crate::mesh::shape::Shape::{Any, Duration, Flag, Integer, List, Map, Object, Text};
use crate::mesh::shape::{FieldShape, Shape};

const REFERENCES: Shape = List(&Object(&[
    FieldShape("Kind", Text, Always),
    FieldShape("Name", Text, Always),
    FieldShape("SectionName", Text, IfSet),
    FieldShape("Namespace", Text, IfSet),
    FieldShape("Partition", Text, IfSet),
]));

/// The `Status` field, which is accepted because clients send it back with an entry that they have read. It is not
/// stored.
const STATUS: FieldShape = FieldShape("Status", Any, IfSet);

const LISTENER_TLS: Shape = Object(&[
    FieldShape("Certificates", REFERENCES, IfSet),
    FieldShape("MaxVersion", Text, IfSet),
    FieldShape("MinVersion", Text, IfSet),
    FieldShape("CipherSuites", TEXTS, IfSet),
]);

pub const API_GATEWAY: &[FieldShape] = &[
    FieldShape(
        "Listeners",
        List(&Object(&[
            FieldShape("Name", Text, Always),
            FieldShape("Hostname", Text, IfSet),
            FieldShape("Port", Integer, Always),
            FieldShape("Protocol", Text, Always),
            FieldShape("TLS", LISTENER_TLS, IfSet),
            FieldShape("Override", Any, IfSet),
            FieldShape("Default", Any, IfSet),
        ])),
        Always,
    ),
    STATUS,
];

const HEADER_FILTERS: Shape = List(&Object(&[
    FieldShape("Add", Map(&Text), IfSet),
    FieldShape("Remove", TEXTS, IfSet),
    FieldShape("Set", Map(&Text), IfSet),
]));

const FILTERS: Shape = Object(&[
    FieldShape("Headers", HEADER_FILTERS, IfSet),
    FieldShape("URLRewrite", Object(&[FieldShape("Path", Text, IfSet)]), IfSet),
    FieldShape(
        "RetryFilter",
        Object(&[
            FieldShape("NumRetries", Integer, IfSet),
            FieldShape("RetryOn", TEXTS, IfSet),
            FieldShape("RetryOnStatusCodes", List(&Integer), IfSet),
            FieldShape("RetryOnConnectFailure", Flag, IfSet),
            FieldShape("RetryOnConnectionFailure", Flag, IfSet),
        ]),
        IfSet,
    ),
    FieldShape(
        "TimeoutFilter",
        Object(&[FieldShape("RequestTimeout", Duration, IfSet), FieldShape("IdleTimeout", Duration, IfSet)]),
        IfSet,
    ),
    FieldShape("JWT", Any, IfSet),
]);

const RESPONSE_FILTERS: Shape = Object(&[FieldShape("Headers", HEADER_FILTERS, IfSet)]);

const CONDITIONS: Shape = List(&Object(&[
    FieldShape("Match", Text, Always),
    FieldShape("Name", Text, Always),
    FieldShape("Value", Text, IfSet),
]));

const MATCH: Shape = Object(&[
    FieldShape("Headers", CONDITIONS, IfSet),
    FieldShape("Method", Text, IfSet),
    FieldShape("Path", Object(&[FieldShape("Match", Text, IfSet), FieldShape("Value", Text, IfSet)]), IfSet),
    FieldShape("Query", CONDITIONS, IfSet),
]);

const HTTP_SERVICE: Shape = Object(&[
    FieldShape("Name", Text, Always),
    FieldShape("Weight", Integer, IfSet),
    FieldShape("Filters", FILTERS, IfSet),
    FieldShape("ResponseFilters", RESPONSE_FILTERS, IfSet),
    FieldShape("Namespace", Text, IfSet),
    FieldShape("Partition", Text, IfSet),
]);

pub const HTTP_ROUTE: &[FieldShape] = &[
    FieldShape("Parents", REFERENCES, Always),
    FieldShape(
        "Rules",
        List(&Object(&[
            FieldShape("Filters", FILTERS, IfSet),
            FieldShape("ResponseFilters", RESPONSE_FILTERS, IfSet),
            FieldShape("Matches", List(&MATCH), IfSet),
            FieldShape("Services", List(&HTTP_SERVICE), Always),
        ])),
        Always,
    ),
    FieldShape("Hostnames", TEXTS, IfSet),
    STATUS,
];

pub const TCP_ROUTE: &[FieldShape] = &[
    FieldShape("Parents", REFERENCES, Always),
    FieldShape(
        "Services",
        List(&Object(&[
            FieldShape("Name", Text, Always),
            FieldShape("Namespace", Text, IfSet),
            FieldShape("Partition", Text, IfSet),
        ])),
        Always,
    ),
    STATUS,
];

pub const CERTIFICATE: &[FieldShape] =
    &[FieldShape("Certificate", Text, Always), FieldShape("PrivateKey", Text, Always)];

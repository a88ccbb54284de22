//! The fields of the API gateway's config entries.

use crate::mesh::kinds::TEXTS;
use crate::mesh::shape::FieldVisibility::{Always, IfSet};
use crate::mesh::shape::Shape::{Any, Duration, Flag, Integer, List, Map, Object, Text};
use crate::mesh::shape::{Member, Shape};

const REFERENCES: Shape = List(&Object(&[
    Member("Kind", Text, Always),
    Member("Name", Text, Always),
    Member("SectionName", Text, IfSet),
    Member("Namespace", Text, IfSet),
    Member("Partition", Text, IfSet),
]));

/// Clients send it back with an entry that they have read. It is not stored.
const STATUS: Member = Member("Status", Any, IfSet);

const LISTENER_TLS: Shape = Object(&[
    Member("Certificates", REFERENCES, IfSet),
    Member("MaxVersion", Text, IfSet),
    Member("MinVersion", Text, IfSet),
    Member("CipherSuites", TEXTS, IfSet),
]);

pub const API_GATEWAY: &[Member] = &[
    Member(
        "Listeners",
        List(&Object(&[
            Member("Name", Text, Always),
            Member("Hostname", Text, IfSet),
            Member("Port", Integer, Always),
            Member("Protocol", Text, Always),
            Member("TLS", LISTENER_TLS, IfSet),
            Member("Override", Any, IfSet),
            Member("Default", Any, IfSet),
        ])),
        Always,
    ),
    STATUS,
];

const HEADER_FILTERS: Shape = List(&Object(&[
    Member("Add", Map(&Text), IfSet),
    Member("Remove", TEXTS, IfSet),
    Member("Set", Map(&Text), IfSet),
]));

const FILTERS: Shape = Object(&[
    Member("Headers", HEADER_FILTERS, IfSet),
    Member("URLRewrite", Object(&[Member("Path", Text, IfSet)]), IfSet),
    Member(
        "RetryFilter",
        Object(&[
            Member("NumRetries", Integer, IfSet),
            Member("RetryOn", TEXTS, IfSet),
            Member("RetryOnStatusCodes", List(&Integer), IfSet),
            Member("RetryOnConnectFailure", Flag, IfSet),
            Member("RetryOnConnectionFailure", Flag, IfSet),
        ]),
        IfSet,
    ),
    Member(
        "TimeoutFilter",
        Object(&[Member("RequestTimeout", Duration, IfSet), Member("IdleTimeout", Duration, IfSet)]),
        IfSet,
    ),
    Member("JWT", Any, IfSet),
]);

const RESPONSE_FILTERS: Shape = Object(&[Member("Headers", HEADER_FILTERS, IfSet)]);

const CONDITIONS: Shape =
    List(&Object(&[Member("Match", Text, Always), Member("Name", Text, Always), Member("Value", Text, IfSet)]));

const MATCH: Shape = Object(&[
    Member("Headers", CONDITIONS, IfSet),
    Member("Method", Text, IfSet),
    Member("Path", Object(&[Member("Match", Text, IfSet), Member("Value", Text, IfSet)]), IfSet),
    Member("Query", CONDITIONS, IfSet),
]);

const HTTP_SERVICE: Shape = Object(&[
    Member("Name", Text, Always),
    Member("Weight", Integer, IfSet),
    Member("Filters", FILTERS, IfSet),
    Member("ResponseFilters", RESPONSE_FILTERS, IfSet),
    Member("Namespace", Text, IfSet),
    Member("Partition", Text, IfSet),
]);

pub const HTTP_ROUTE: &[Member] = &[
    Member("Parents", REFERENCES, Always),
    Member(
        "Rules",
        List(&Object(&[
            Member("Filters", FILTERS, IfSet),
            Member("ResponseFilters", RESPONSE_FILTERS, IfSet),
            Member("Matches", List(&MATCH), IfSet),
            Member("Services", List(&HTTP_SERVICE), Always),
        ])),
        Always,
    ),
    Member("Hostnames", TEXTS, IfSet),
    STATUS,
];

pub const TCP_ROUTE: &[Member] = &[
    Member("Parents", REFERENCES, Always),
    Member(
        "Services",
        List(&Object(&[
            Member("Name", Text, Always),
            Member("Namespace", Text, IfSet),
            Member("Partition", Text, IfSet),
        ])),
        Always,
    ),
    STATUS,
];

pub const CERTIFICATE: &[Member] = &[Member("Certificate", Text, Always), Member("PrivateKey", Text, Always)];

//! The audit of definition fields: a field that is accepted but never read must be listed here with a reason.

use serde_json::json;

use super::{Proxy, Source, check, proxy, service};

/// The fields that are accepted but never read, each with the reason why it is safe to ignore. A field that restricts
/// access must not be ignored.
const IGNORED_FIELDS: [(&str, &str); 10] = [
    ("Locality", "a routing hint"),
    ("Shell", "commands are always given as arguments"),
    ("ProxyHTTP", "for exposed paths, which proxies never open"),
    ("ProxyGRPC", "for exposed paths, which proxies never open"),
    ("Mode", "there is no transparent proxy listener"),
    ("TransparentProxy", "there is no transparent proxy listener"),
    ("MutualTLSMode", "mTLS is always required"),
    ("AccessLogs", "logging"),
    ("LocalServiceSocketPath", "the address of the local service"),
    ("LocalBindSocketMode", "applies to LocalBindSocketPath, which is rejected"),
];

#[test]
fn every_accepted_field_is_decoded_or_listed_as_ignored() {
    let decoders = [
        (service::FIELDS, concat!(include_str!("service.rs"), include_str!("listeners.rs"))),
        (check::FIELDS, concat!(include_str!("check.rs"), include_str!("plugin_tls.rs"))),
        (proxy::FIELDS, include_str!("proxy.rs")),
        (proxy::UPSTREAM_FIELDS, include_str!("proxy.rs")),
    ];
    for (fields, source) in decoders {
        for field in fields {
            // Count how often the field name occurs in the decoder's source code. One occurrence is always in the list
            // of accepted fields. Any further occurrence means that the decoder reads the field.
            let is_read = source.matches(&format!("{field:?}")).count() > 1;
            assert!(is_read || IGNORED_FIELDS.iter().any(|(name, _)| name == field), "{field} is not classified");
        }
    }
}

#[test]
fn an_unenforceable_proxy_restriction_is_rejected() {
    for (field, written) in [
        ("EnvoyExtensions", json!({"EnvoyExtensions": [{"Name": "builtin/ext-authz"}]})),
        ("LocalBindSocketPath", json!({"Upstreams": [{"LocalBindSocketPath": "/run/db.sock"}]})),
        ("DestinationPartition", json!({"Upstreams": [{"DestinationPartition": "team"}]})),
        ("DestinationNamespace", json!({"Upstreams": [{"DestinationNamespace": "team"}]})),
    ] {
        let error = Proxy::decode(&written, Source::Http).expect_err(field).to_string();
        assert!(error.starts_with(field), "{error}");
    }
}

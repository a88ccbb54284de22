//! Warnings about values that are valid but probably unintended. They are not errors, because stored entries and
//! users' files contain them.

use std::time::Duration;

use agent_compat::duration;
use agent_core::state::State;
use serde_json::Value;

use super::chain::{EntryLookup, service_protocol};
use super::entry::{Entry, string_field_of};
use super::normalization::escape_as_request_path;
use super::proxy_policy::parse_count;
use super::routing::{ExposedPath, Protocol, RetryPolicy, duration_at};
use super::shape::values_at_path;
use super::{Kind, gateway, unsupported};
use crate::gateway::GatewayLinks;

const PROTOCOL_FIELDS: [&str; 3] = ["Protocol", "Config.Protocol", "UpstreamConfig.*.Protocol"];

/// The paths of the blocks that configure retries.
const RETRY_BLOCK_PATHS: [&str; 3] =
    ["Routes.Destination", "Rules.Filters.RetryFilter", "Rules.Services.Filters.RetryFilter"];

/// The valid values of each enumerated field. Protocols and retry conditions are checked separately.
const VALID_VALUES_BY_FIELD: [(&str, &[&str]); 2] = [
    ("LoadBalancer.Policy", &["round_robin", "random", "least_request", "ring_hash", "maglev"]),
    ("LoadBalancer.HashPolicies.Field", &["header", "cookie", "query_parameter"]),
];

const MILLISECOND_FIELDS: [&str; 5] = [
    "Config.HandshakeTimeoutMs",
    "Config.LocalConnectTimeoutMs",
    "Config.LocalRequestTimeoutMs",
    "Config.LocalIdleTimeoutMs",
    "UpstreamConfig.*.ConnectTimeoutMs",
];

/// The dotted paths of the fields that limit connections and requests. A malformed limit counts as 0.
const LIMIT_FIELDS: [&str; 4] = [
    "Config.MaxInboundConnections",
    "UpstreamConfig.*.Limits.MaxConnections",
    "UpstreamConfig.*.Limits.MaxPendingRequests",
    "UpstreamConfig.*.Limits.MaxConcurrentRequests",
];

const PERCENTAGE_FIELDS: [&str; 2] = [
    "UpstreamConfig.*.PassiveHealthCheck.MaxEjectionPercent",
    "UpstreamConfig.*.PassiveHealthCheck.EnforcingConsecutive5xx",
];

/// The fields whose value is a URL path that is compared with request paths.
const URL_PATH_FIELDS: [&str; 4] = [
    "Routes.Match.HTTP.PathExact",
    "Routes.Match.HTTP.PathPrefix",
    "Sources.Permissions.HTTP.PathExact",
    "Sources.Permissions.HTTP.PathPrefix",
];

const DURATION_FIELDS: [&str; 10] = [
    "ConnectTimeout",
    "RequestTimeout",
    "Routes.Destination.RequestTimeout",
    "Routes.Destination.IdleTimeout",
    "Rules.Filters.TimeoutFilter.RequestTimeout",
    "Rules.Filters.TimeoutFilter.IdleTimeout",
    "Rules.Services.Filters.TimeoutFilter.RequestTimeout",
    "Rules.Services.Filters.TimeoutFilter.IdleTimeout",
    "UpstreamConfig.*.PassiveHealthCheck.Interval",
    "UpstreamConfig.*.PassiveHealthCheck.BaseEjectionTime",
];

/// Returns warnings about probably unintended values in `fields`. `fields` has the layout of a config entry, but may
/// also come from a proxy's registration.
pub(super) fn suspicious_value_warnings(fields: &Value) -> Vec<String> {
    let checks: [fn(&Value) -> Vec<String>; 5] = [
        unknown_value_warnings,
        numeric_field_warnings,
        retry_setting_warnings,
        url_path_warnings,
        incomplete_block_warnings,
    ];
    checks.iter().flat_map(|check| check(fields)).collect()
}

fn strings_at_path<'a>(fields: &'a Value, path: &str) -> impl Iterator<Item = &'a str> + use<'a> {
    values_at_path(fields, path).into_iter().filter_map(Value::as_str)
}

fn unknown_enum_value_warnings(fields: &Value, path: &str, known: &[&str]) -> Vec<String> {
    let unknown = strings_at_path(fields, path).filter(|name| !known.contains(name));
    unknown.map(|name| format!("{path} {name:?} has no effect: use one of {}", known.join(", "))).collect()
}

fn unknown_value_warnings(fields: &Value) -> Vec<String> {
    let mut warnings = Vec::new();
    for path in PROTOCOL_FIELDS {
        for name in strings_at_path(fields, path).filter(|name| is_tcp(name) && !name.eq_ignore_ascii_case("tcp")) {
            warnings.push(format!("{path} {name:?} is unknown and is treated as tcp: use tcp, http, http2 or grpc"));
        }
    }
    warnings.extend(
        VALID_VALUES_BY_FIELD.iter().flat_map(|(path, known)| unknown_enum_value_warnings(fields, path, known)),
    );
    warnings
}

fn numeric_field_warnings(fields: &Value) -> Vec<String> {
    let mut warnings = Vec::new();
    for path in DURATION_FIELDS {
        let durations = values_at_path(fields, path).into_iter().filter_map(|value| duration_at(value, ""));
        warnings.extend(durations.filter(|duration| *duration < Duration::from_millis(1)).map(|duration| {
            format!("{path} is only {} nanoseconds: write a duration with a unit, such as \"5s\"", duration.as_nanos())
        }));
    }
    for path in DURATION_FIELDS {
        for text in strings_at_path(fields, path).filter(|text| duration::parse(text).is_err()) {
            warnings.push(format!("{path} {text:?} has no effect: write a duration with a unit, such as \"5s\""));
        }
    }
    for path in LIMIT_FIELDS {
        for value in values_at_path(fields, path).into_iter().filter(|value| parse_count(value).is_none()) {
            warnings.push(format!("{path} {value} allows no traffic: write a non-negative number"));
        }
    }
    for path in MILLISECOND_FIELDS {
        for value in values_at_path(fields, path).into_iter().filter(|value| parse_count(value).is_none()) {
            warnings.push(format!("{path} {value} has no effect: write a number of milliseconds without a unit"));
        }
    }
    for path in PERCENTAGE_FIELDS {
        for value in values_at_path(fields, path)
            .into_iter()
            .filter(|value| parse_count(value).is_none_or(|percent| percent > 100))
        {
            warnings.push(format!("{path} {value} is not a percentage: write a number from 0 to 100"));
        }
    }
    warnings
}

fn retry_setting_warnings(fields: &Value) -> Vec<String> {
    let known = Vec::from_iter(RetryPolicy::known_conditions());
    let mut warnings = Vec::new();
    for path in RETRY_BLOCK_PATHS {
        warnings.extend(unknown_enum_value_warnings(fields, &format!("{path}.RetryOn"), &known));
        for block in values_at_path(fields, path) {
            let is_set = |name: &str| !values_at_path(block, name).is_empty();
            let conditions = ["RetryOn", "RetryOnStatusCodes", "RetryOnConnectFailure", "RetryOnConnectionFailure"];
            if is_set("NumRetries") && !conditions.into_iter().any(is_set) {
                warnings.push(format!(
                    "{path}.NumRetries has no effect: set RetryOn, RetryOnStatusCodes or RetryOnConnectFailure"
                ));
            }
            let is_status = |value: &Value| parse_count(value).is_some_and(|status| (100..600).contains(&status));
            for value in values_at_path(block, "RetryOnStatusCodes").into_iter().filter(|value| !is_status(value)) {
                warnings.push(format!("{path}.RetryOnStatusCodes {value} has no effect: it is not an HTTP status"));
            }
        }
    }
    warnings
}

fn url_path_warnings(fields: &Value) -> Vec<String> {
    let literal = values_at_path(fields, "Rules.Matches.Path").into_iter();
    let literal = literal.filter(|path| !string_field_of(path, "Match").eq_ignore_ascii_case("regex"));
    let of_rules = literal.map(|path| ("Rules.Matches.Path.Value", string_field_of(path, "Value")));
    let all = URL_PATH_FIELDS
        .iter()
        .flat_map(|field| strings_at_path(fields, field).map(|path| (*field, path)))
        .chain(of_rules);
    let warning = |(field, path): (&str, &str)| match escape_as_request_path(path) {
        _ if path.contains('?') => Some(format!("{field} {path:?} never matches: remove the query")),
        normal if normal != path => {
            Some(format!("{field} is not spelled as in a normalized request: write {normal:?}"))
        }
        _ => None,
    };
    let mut warnings: Vec<String> = all.filter_map(warning).collect();
    for permission in values_at_path(fields, "Sources.Permissions") {
        let is_deny = strings_at_path(permission, "Action").any(|action| action == "deny");
        let advice = |pattern: &str| match is_deny {
            true => pattern.contains('%').then_some("misses other spellings of the path: write it without escapes"),
            false => (!pattern.is_ascii()).then_some("misses escaped requests: write non-ASCII characters as %XX"),
        };
        let found = strings_at_path(permission, "HTTP.PathRegex").filter_map(advice);
        warnings.extend(found.map(|advice| format!("Sources.Permissions.HTTP.PathRegex {advice}")));
    }
    warnings
}

fn incomplete_block_warnings(fields: &Value) -> Vec<String> {
    let mut warnings = Vec::new();
    for (place, path) in values_at_path(fields, "Expose.Paths").into_iter().enumerate() {
        if ExposedPath::read(path).is_none() {
            warnings.push(format!(
                "Expose.Paths[{place}] has no effect: set ListenerPort, LocalPathPort and a Path that starts with a slash"
            ));
        }
    }
    for (place, rule) in values_at_path(fields, "Rules").into_iter().enumerate() {
        let services = values_at_path(rule, "Services");
        let weighted = services.iter().filter(|service| !values_at_path(service, "Weight").is_empty()).count();
        let drained = services.iter().filter(|service| service["Weight"] == 0).count();
        if services.is_empty() {
            warnings.push(format!("Rules[{place}] has no Services, so matching requests get status 404"));
        } else if (1..services.len() - drained).contains(&weighted) {
            warnings.push(format!(
                "Rules[{place}] has a service without a Weight, which counts as 1: set it to 0 to stop its traffic"
            ));
        }
    }
    warnings
}

/// Returns warnings about the effects of an entry on other entries.
pub(super) fn warnings_about_other_entries(entry: &Entry, state: &State) -> Vec<String> {
    let find = |kind: Kind, name: &str| Entry::find(state, kind, name);
    let has_subsets = |resolver: &Entry| !resolver.values_at_path("Subsets.*").is_empty();
    match entry.kind {
        Kind::ServiceDefaults if is_tcp(&service_protocol(&find, &entry.name)) => {
            protocol_mismatch_warnings(&entry.name, state)
        }
        Kind::ServiceResolver
            if has_subsets(entry) && !state.gateways_of(Kind::TerminatingGateway, &entry.name).is_empty() =>
        {
            vec![unused_subsets_warning(&entry.name)]
        }
        Kind::TcpRoute => gateway::shadowed_listener_warnings(entry, state),
        Kind::TerminatingGateway => {
            let linked = entry.values_at_path("Services.Name").into_iter().filter_map(Value::as_str);
            let resolvers = linked.filter_map(|name| find(Kind::ServiceResolver, name));
            resolvers.filter(has_subsets).map(|resolver| unused_subsets_warning(&resolver.name)).collect()
        }
        _ => Vec::new(),
    }
}

/// Returns warnings about the effects of deleting the `service-defaults` entry of a service. `after` looks up entries
/// as they are after the deletion.
pub(super) fn service_defaults_deletion_warnings(service: &str, state: &State, after: &EntryLookup<'_>) -> Vec<String> {
    let was_tcp = is_tcp(&service_protocol(&|kind, name| Entry::find(state, kind, name), service));
    if !was_tcp && is_tcp(&service_protocol(after, service)) {
        protocol_mismatch_warnings(service, state)
    } else {
        Vec::new()
    }
}

fn is_tcp(protocol: &str) -> bool {
    Protocol::parse(protocol) == Some(Protocol::Tcp)
}

fn unused_subsets_warning(service: &str) -> String {
    format!("the Subsets of {service:?} filter its terminating gateways, not the instances behind them")
}

/// Returns warnings about the intentions, ingress gateways and HTTP routes that expect `service` to speak HTTP,
/// although its protocol is TCP.
fn protocol_mismatch_warnings(service: &str, state: &State) -> Vec<String> {
    let checks_requests =
        |entry: Entry| unsupported::requires_jwt(&entry) || !entry.values_at_path("Sources.Permissions").is_empty();
    let mut effects = Vec::new();
    if Entry::find(state, Kind::ServiceIntentions, service).is_some_and(checks_requests) {
        effects.push("its intentions with Permissions or JWT deny all matching connections".to_owned());
    }
    let lists_service = |parent: &Value| {
        let mut names = values_at_path(parent, "Services.Name").into_iter().filter_map(Value::as_str);
        names.any(|name| name.eq_ignore_ascii_case(service))
    };
    for (kind, field) in [(Kind::IngressGateway, "Listeners"), (Kind::HttpRoute, "Rules")] {
        for other in state.config_entries_as_json(kind) {
            if values_at_path(&other, field)
                .into_iter()
                .any(|one| !is_tcp(string_field_of(one, "Protocol")) && lists_service(one))
            {
                effects.push(format!("the {kind} entry {:?} sends it HTTP/1.1", string_field_of(&other, "Name")));
            }
        }
    }
    let warning =
        |effect| format!("{service:?} has the protocol tcp, but {effect}: set Protocol to http, http2 or grpc");
    effects.into_iter().map(warning).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn each_suspicious_config_value_causes_exactly_one_warning() {
        type EntryBuilder = fn(Value) -> Value;
        let cases: [(EntryBuilder, Value, Value, &str); 14] = [
            (|v| json!({"Config": {"max_inbound_connections": v}}), json!("ten"), json!("10"), "allows no traffic"),
            (
                |v| json!({"UpstreamConfig": {"Defaults": {"PassiveHealthCheck": {"Interval": v}}}}),
                json!("10"),
                json!("0s"),
                "with a unit",
            ),
            (
                |v| json!({"Sources": {"Permissions": {"Action": "deny", "HTTP": {"PathRegex": v}}}}),
                json!("/%40"),
                json!("/@é"),
                "without escapes",
            ),
            (
                |v| json!({"Sources": {"Permissions": {"Action": "allow", "HTTP": {"PathRegex": v}}}}),
                json!("/é"),
                json!("/%C3%A9"),
                "%XX",
            ),
            (|v| json!({"LoadBalancer": {"policy": v}}), json!("ring-hash"), json!("ring_hash"), "use one of"),
            (
                |v| json!({"LoadBalancer": {"HashPolicies": [{"Field": v}]}}),
                json!("headers"),
                json!("header"),
                "one of",
            ),
            (|v| json!({"Config": {"local_request_timeout_ms": v}}), json!("500ms"), json!("500"), "without a unit"),
            (
                |v| json!({"Expose": {"Paths": {"Path": v, "ListenerPort": 1, "LocalPathPort": 2}}}),
                json!("a"),
                json!("/a"),
                "Paths[0]",
            ),
            (
                |v| json!({"Routes": {"Destination": {"NumRetries": 2, "RetryOn": v}}}),
                json!([]),
                json!(["5xx"]),
                "NumRetries",
            ),
            (|v| json!({"Routes": {"Destination": {"RetryOnStatusCodes": [v]}}}), json!(5030), json!(503), "5030"),
            (
                |v| json!({"UpstreamConfig": {"Defaults": {"PassiveHealthCheck": {"MaxEjectionPercent": v}}}}),
                json!(500),
                json!(50),
                "500",
            ),
            (
                |v| json!({"Routes": {"Match": {"HTTP": {"PathPrefix": v}}}}),
                json!("/é %7e"),
                json!("/%C3%A9%20~"),
                "/%C3%A9%20~",
            ),
            (|v| json!({"Rules": {"Services": v}}), json!([]), json!([{"Name": "a"}, {"Name": "b"}]), "404"),
            (
                |v| json!({"Rules": {"Services": [{"Weight": 100}, {"Weight": v}]}}),
                json!(null),
                json!(0),
                "counts as 1",
            ),
        ];
        for (layout, wrong, right, expected) in cases {
            let warnings = suspicious_value_warnings(&layout(wrong));
            assert!(warnings.len() == 1 && warnings[0].contains(expected), "{expected}: {warnings:?}");
            assert_eq!(suspicious_value_warnings(&layout(right)), Vec::<String>::new());
        }
    }
}

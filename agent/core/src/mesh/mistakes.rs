//! Warnings about values that are valid but unlikely to be meant. Version 0.6 accepted them, so they are not errors.

use std::time::Duration;

use serde_json::Value;

use super::chain::protocol;
use super::entry::{Entry, text_in};
use super::gateway::{HTTP_ROUTE, INGRESS, TERMINATING};
use super::routing::{Protocol, RetryPolicy, duration_at};
use super::shape::select;
use super::{intention, unsupported};
use crate::state::State;

const PROTOCOLS: [&str; 3] = ["Protocol", "Config.Protocol", "UpstreamConfig.*.Protocol"];

const RETRY_CONDITIONS: [&str; 3] =
    ["Routes.Destination.RetryOn", "Rules.Filters.RetryFilter.RetryOn", "Rules.Services.Filters.RetryFilter.RetryOn"];

const DURATIONS: [&str; 10] = [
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

/// Unknown names, and durations without a unit.
pub(super) fn of_entry(entry: &Entry) -> Vec<String> {
    let mut warnings = Vec::new();
    let names = |path: &str| entry.select(path).into_iter().filter_map(Value::as_str).collect::<Vec<_>>();
    for path in PROTOCOLS {
        let unknown = names(path).into_iter().filter(|name| is_tcp(name) && !name.eq_ignore_ascii_case("tcp"));
        warnings.extend(
            unknown
                .map(|name| format!("{path} {name:?} is unknown and is treated as tcp: use tcp, http, http2 or grpc")),
        );
    }
    let known: Vec<&str> = RetryPolicy::known_conditions().collect();
    for path in RETRY_CONDITIONS {
        let unknown = names(path).into_iter().filter(|name| !known.contains(name));
        warnings.extend(unknown.map(|name| format!("{path} {name:?} has no effect: use one of {}", known.join(", "))));
    }
    for path in DURATIONS {
        let durations = entry.select(path).into_iter().filter_map(|value| duration_at(value, ""));
        warnings.extend(durations.filter(|duration| *duration < Duration::from_millis(1)).map(|duration| {
            format!("{path} is only {} nanoseconds: write a duration with a unit, such as \"5s\"", duration.as_nanos())
        }));
    }
    warnings
}

/// The effects of an entry on other entries.
pub(super) fn conflicts(entry: &Entry, state: &State) -> Vec<String> {
    let find = |kind: &str, name: &str| Entry::find(state, kind, name);
    let has_subsets = |resolver: &Entry| !resolver.select("Subsets.*").is_empty();
    match entry.kind {
        "service-defaults" if is_tcp(&protocol(&find, &entry.name)) => http_dependents(&entry.name, state),
        "service-resolver" if has_subsets(entry) && !state.gateways_of(TERMINATING, &entry.name).is_empty() => {
            vec![unused_subsets(&entry.name)]
        }
        TERMINATING => {
            let linked = entry.select("Services.Name").into_iter().filter_map(Value::as_str);
            let resolvers = linked.filter_map(|name| find("service-resolver", name));
            resolvers.filter(has_subsets).map(|resolver| unused_subsets(&resolver.name)).collect()
        }
        _ => Vec::new(),
    }
}

fn is_tcp(protocol: &str) -> bool {
    Protocol::parse(protocol) == Some(Protocol::Tcp)
}

fn unused_subsets(service: &str) -> String {
    format!("the Subsets of {service:?} filter its terminating gateways, not the instances behind them")
}

/// The entries that expect a TCP service to speak HTTP.
fn http_dependents(service: &str, state: &State) -> Vec<String> {
    let checks_requests =
        |entry: Entry| unsupported::requires_jwt(&entry) || !entry.select("Sources.Permissions").is_empty();
    let mut effects = Vec::new();
    if Entry::find(state, intention::KIND, service).is_some_and(checks_requests) {
        effects.push("its intentions with Permissions or JWT deny all matching connections".to_owned());
    }
    let lists_service = |parent: &Value| {
        let mut names = select(parent, "Services.Name").into_iter().filter_map(Value::as_str);
        names.any(|name| name.eq_ignore_ascii_case(service))
    };
    for (kind, field) in [(INGRESS, "Listeners"), (HTTP_ROUTE, "Rules")] {
        for other in state.entries_of(kind) {
            if select(&other, field).into_iter().any(|one| !is_tcp(text_in(one, "Protocol")) && lists_service(one)) {
                effects.push(format!("the {kind} entry {:?} sends it HTTP/1.1", text_in(&other, "Name")));
            }
        }
    }
    let warning =
        |effect| format!("{service:?} has the protocol tcp, but {effect}: set Protocol to http, http2 or grpc");
    effects.into_iter().map(warning).collect()
}

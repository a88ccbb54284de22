//! Validates a single config entry, with Consul's error messages. [`super::chain`] checks consistency between entries.

use std::collections::BTreeSet;

use agent_compat::duration;
use agent_core::filter::{Filter, RecordKind};
use serde_json::Value;

use super::entry::{Entry, objects_mut};
use super::gateway::entry_fields::{IngressGateway, LinkedService, TerminatingGateway};
use super::jwt_provider::Provider;
use super::kinds::{
    ExportedServices, HeaderCondition, QueryCondition, ServiceDefaults, ServiceResolver, ServiceRoute, ServiceRouter,
    ServiceSplit, ServiceSplitter,
};
use super::routing::{HeaderChanges, RequestMatch, RoutePolicy};
use super::validation::{ErrorPathExt, ValidationError, invalid};
use super::{Kind, gateway, intention, unsupported};

/// The required sum of the weights of a splitter.
const TOTAL_WEIGHT: f64 = 100.0;

/// Validates an entry and normalizes it for storage.
///
/// # Errors
/// The entry is invalid. The error names the invalid field.
pub fn check_entry(entry: &mut Entry) -> Result<(), ValidationError> {
    if entry.name.is_empty() {
        return Err(invalid!("Name is required"));
    }
    if entry.name.contains(char::is_control) {
        return Err(invalid!("Name must not contain control characters"));
    }
    unsupported::check_restrictions(entry)?;
    match entry.kind {
        Kind::ServiceDefaults => {
            let protocol = ServiceDefaults::of(&entry.members).protocol.to_lowercase();
            entry.members.insert("Protocol".to_owned(), protocol.into());
            Ok(())
        }
        Kind::ServiceIntentions => intention::check_entry(entry),
        Kind::ServiceResolver => check_resolver(entry),
        Kind::ServiceRouter => check_router(entry),
        Kind::ServiceSplitter => check_splitter(entry),
        Kind::IngressGateway => check_ingress_gateway(entry),
        Kind::TerminatingGateway => check_terminating_gateway(entry),
        Kind::ExportedServices => check_exported_services(entry),
        Kind::JwtProvider => Provider::read(entry).map(drop),
        Kind::ApiGateway | Kind::HttpRoute | Kind::TcpRoute | Kind::InlineCertificate | Kind::FileSystemCertificate => {
            gateway::check_entry(entry)
        }
        _ => Ok(()),
    }?;
    check_routing(entry)
}

/// Rejects a route or a split that proxies could not apply.
pub(super) fn check_routing(entry: &Entry) -> Result<(), ValidationError> {
    for (place, route) in ServiceRouter::of(&entry.members).routes.iter().enumerate() {
        RequestMatch::read(route.conditions.http.json).within(format_args!("Routes[{place}].Match.HTTP: "))?;
        RoutePolicy::new(&route.destination).within(format_args!("Routes[{place}].Destination: "))?;
    }
    for (place, split) in ServiceSplitter::of(&entry.members).splits.iter().enumerate() {
        for (field, block) in [("RequestHeaders", split.request_headers), ("ResponseHeaders", split.response_headers)] {
            HeaderChanges::read(block).within(format_args!("Splits[{place}].{field}: "))?;
        }
    }
    Ok(())
}

fn count_non_empty(values: &[&str]) -> usize {
    values.iter().filter(|value| !value.is_empty()).count()
}

fn check_router(entry: &mut Entry) -> Result<(), ValidationError> {
    for route in objects_mut(entry.members.get_mut("Routes")) {
        for method in route.pointer_mut("/Match/HTTP/Methods").and_then(Value::as_array_mut).into_iter().flatten() {
            *method = method.as_str().unwrap_or_default().to_uppercase().into();
        }
    }
    for (place, route) in ServiceRouter::of(&entry.members).routes.iter().enumerate() {
        check_route(route).within(format_args!("Route[{place}] "))?;
    }
    Ok(())
}

fn check_route(route: &ServiceRoute<'_>) -> Result<(), ValidationError> {
    let http = &route.conditions.http;
    if count_non_empty(&[http.path_exact, http.path_prefix, http.path_regex]) > 1 {
        return Err(invalid!("should only contain at most one of PathExact, PathPrefix, or PathRegex"));
    }
    for (field, path) in [("PathExact", http.path_exact), ("PathPrefix", http.path_prefix)] {
        if !path.is_empty() && !path.starts_with('/') {
            return Err(invalid!("{field} doesn't start with '/': {path:?}"));
        }
    }
    let query: Vec<_> = http.query.iter().map(QueryCondition::as_header_condition).collect();
    for (list, conditions, choices) in [
        ("Header", &http.headers, "Present, Exact, Prefix, Suffix, or Regex"),
        ("QueryParam", &query, "Present, Exact, or Regex"),
    ] {
        for (at, condition) in conditions.iter().enumerate() {
            let HeaderCondition { name, present, exact, prefix, suffix, contains, regex, .. } = *condition;
            if name.is_empty() {
                return Err(invalid!("{list}[{at}] missing required Name field"));
            }
            if usize::from(present) + count_non_empty(&[exact, prefix, suffix, contains, regex]) != 1 {
                return Err(invalid!("{list}[{at}] should only contain one of {choices}"));
            }
        }
    }
    let mut seen = BTreeSet::new();
    if let Some(method) = http.methods.iter().flatten().find(|method| !seen.insert(**method)) {
        return Err(invalid!("Methods contains {method:?} more than once"));
    }
    if !route.destination.prefix_rewrite.is_empty() && count_non_empty(&[http.path_exact, http.path_prefix]) == 0 {
        return Err(invalid!("cannot make use of PrefixRewrite without configuring either PathExact or PathPrefix"));
    }
    Ok(())
}

fn check_splitter(entry: &Entry) -> Result<(), ValidationError> {
    let splits = ServiceSplitter::of(&entry.members).splits;
    if splits.is_empty() {
        return Err(invalid!("no splits configured"));
    }
    let mut seen = BTreeSet::new();
    let mut sum = 0.0;
    for ServiceSplit { service, subset, weight, .. } in splits {
        let service = if service.is_empty() { &entry.name } else { service };
        if !seen.insert((service, subset)) {
            return Err(invalid!(
                "split destination occurs more than once: service={service:?}, subset={subset:?}, namespace=\"\""
            ));
        }
        if weight < 0.0 {
            return Err(invalid!("the weight of service={service:?}, subset={subset:?} must not be negative"));
        }
        sum += weight;
    }
    // The weights must add up to 100. Allow a rounding error of less than 0.005.
    match ((sum - TOTAL_WEIGHT) * 100.0).round() == 0.0 {
        true => Ok(()),
        false => Err(invalid!("the sum of all split weights must be 100, not {sum:.6}")),
    }
}

/// Whether a subset name is a valid DNS label.
fn is_dns_label(name: &str) -> bool {
    let is_letter = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit();
    let bytes = name.as_bytes();
    bytes.len() <= 63
        && bytes.iter().all(|byte| is_letter(*byte) || *byte == b'-')
        && bytes.first().zip(bytes.last()).is_some_and(|(first, last)| is_letter(*first) && is_letter(*last))
}

fn check_resolver(entry: &Entry) -> Result<(), ValidationError> {
    let resolver = ServiceResolver::of(&entry.members);
    for (name, subset) in &resolver.subsets {
        if name.is_empty() {
            return Err(invalid!("Subset defined with empty name"));
        }
        if !is_dns_label(name) {
            return Err(invalid!(
                "Subset {name:?} is invalid: must be 63 characters or fewer, begin or end with lower case alphanumeric characters, and contain lower case alphanumeric characters or '-' in between"
            ));
        }
        Filter::compile(RecordKind::Health, subset.filter)
            .map_err(|error| invalid!("Filter for subset {name:?} is not a valid expression: {error}"))?;
    }
    let is_subset = |name: &str| name.is_empty() || resolver.subsets.contains_key(name);
    let default = resolver.default_subset;
    if !is_subset(default) {
        return Err(invalid!("DefaultSubset {default:?} is not a valid subset"));
    }
    if let Some(redirect) = &resolver.redirect {
        if !resolver.failover.is_empty() {
            return Err(invalid!("Redirect and Failover cannot both be set"));
        }
        if redirect.json.as_object().is_none_or(serde_json::Map::is_empty) {
            return Err(invalid!("Redirect is empty"));
        }
        if redirect.service.is_empty() {
            if !redirect.subset.is_empty() {
                return Err(invalid!("Redirect.ServiceSubset defined without Redirect.Service"));
            }
            if redirect.datacenter.is_empty() && redirect.peer.is_empty() {
                return Err(invalid!("Redirect needs a Service, a Datacenter or a Peer"));
            }
        }
    }
    for (&subset, to) in &resolver.failover {
        if subset != "*" && !is_subset(subset) {
            return Err(invalid!("Bad Failover[{subset:?}]: not a valid subset"));
        }
        let has_list = !to.datacenters.is_empty() || !to.targets.is_empty();
        if !has_list && count_non_empty(&[to.service, to.subset, to.namespace, to.sameness_group]) == 0 {
            return Err(invalid!(
                "Bad Failover[{subset:?}] one of Service, ServiceSubset, Namespace, or Datacenters is required"
            ));
        }
        let own = to.subset;
        if (to.service.is_empty() || to.service == entry.name) && !is_subset(own) {
            return Err(invalid!(
                "Bad Failover[{subset:?}].ServiceSubset {own:?} is not a valid subset of {:?}",
                entry.name
            ));
        }
        if to.datacenters.contains(&Some("")) {
            return Err(invalid!("Bad Failover[{subset:?}].Datacenters: found empty datacenter"));
        }
    }
    let text = resolver.connect_timeout.0;
    if duration::parse(text).is_ok_and(|nanoseconds| nanoseconds < 0) {
        return Err(invalid!("Bad ConnectTimeout '{text}', must be >= 0"));
    }
    Ok(())
}

fn check_ingress_gateway(entry: &mut Entry) -> Result<(), ValidationError> {
    for listener in objects_mut(entry.members.get_mut("Listeners")) {
        gateway::normalize_protocol(listener);
    }
    let mut ports = BTreeSet::new();
    for listener in IngressGateway::of(&entry.members).listeners {
        if !listener.json.is_object() {
            return Err(invalid!("each item of Listeners must be an object"));
        }
        let port = listener.port;
        let protocol = listener.protocol;
        let services = &listener.services;
        if !ports.insert(port) {
            return Err(invalid!("port {port} declared on two listeners"));
        }
        if !["tcp", "http", "http2", "grpc"].contains(&protocol) {
            return Err(invalid!(
                "protocol must be 'tcp', 'http', 'http2', or 'grpc'. '{protocol}' is an unsupported protocol"
            ));
        }
        if services.is_empty() {
            return Err(invalid!("No service declared for listener with port {port}"));
        }
        if services.len() > 1 && protocol == "tcp" {
            return Err(invalid!(
                "Multiple services per listener are only supported for protocol = 'http' (listener on port {port})"
            ));
        }
        for service in services {
            let name = service.name;
            if name.is_empty() {
                return Err(invalid!("Service name cannot be blank (listener on port {port})"));
            }
            if name == "*" && protocol == "tcp" {
                return Err(invalid!(
                    "Wildcard service name is only valid for protocol = 'http' (listener on port {port})"
                ));
            }
            if name == "*" && !service.hosts.is_empty() {
                return Err(invalid!(
                    "Associating hosts to a wildcard service is not supported (listener on port {port})"
                ));
            }
        }
    }
    Ok(())
}

fn check_terminating_gateway(entry: &Entry) -> Result<(), ValidationError> {
    let mut seen = BTreeSet::new();
    for LinkedService { name, ca_file, cert_file, key_file, .. } in TerminatingGateway::of(&entry.members).services {
        if name.is_empty() {
            return Err(invalid!("Service name cannot be blank."));
        }
        if !seen.insert(name) {
            return Err(invalid!("Service {name:?} was specified more than once"));
        }
        // A client certificate needs all three files. `CAFile` may also be set by itself, in which case the gateway
        // presents no client certificate.
        if count_non_empty(&[cert_file, key_file]) > 0 && count_non_empty(&[ca_file, cert_file, key_file]) < 3 {
            return Err(invalid!(
                "Service {name:?} must have a CertFile, CAFile, and KeyFile specified for TLS origination"
            ));
        }
    }
    Ok(())
}

fn check_exported_services(entry: &Entry) -> Result<(), ValidationError> {
    for (place, service) in ExportedServices::of(&entry.members).services.iter().enumerate() {
        if service.name.is_empty() {
            return Err(invalid!("Services[{place}]: service name cannot be empty"));
        }
        let consumers = &service.consumers;
        if consumers.is_empty() {
            return Err(invalid!("Services[{place}]: must have at least one consumer"));
        }
        if consumers.iter().any(|one| count_non_empty(&[one.peer, one.partition, one.sameness_group]) != 1) {
            return Err(invalid!("Services[{place}]: each consumer must name one peer in its Peer field"));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// Returns the validation error for an entry, or an empty string if it is valid.
    fn validation_error(kind: &str, members: Value) -> String {
        let mut written = members;
        written["Kind"] = kind.into();
        written["Name"] = "db".into();
        let mut entry = Entry::decode(&written).expect("a well-formed entry");
        check_entry(&mut entry).err().map(|error| error.to_string()).unwrap_or_default()
    }

    #[test]
    fn invalid_config_entries_are_rejected() {
        let v1 = json!({"v1": {"Filter": "Service.Meta.version == v1"}});
        for (kind, members, expected) in [
            ("service-splitter", json!({}), "no splits configured"),
            (
                "service-splitter",
                json!({"Splits": [{"Weight": 50.5}]}),
                "the sum of all split weights must be 100, not 50.500000",
            ),
            ("service-splitter", json!({"Splits": [{"Weight": 33.33}, {"Weight": 66.67, "Service": "a"}]}), ""),
            (
                "service-resolver",
                json!({"Subsets": v1, "DefaultSubset": "v1", "Failover": {"v1": {"Service": "a"}}}),
                "",
            ),
            (
                "service-resolver",
                json!({"Subsets": v1, "DefaultSubset": "v2"}),
                "DefaultSubset \"v2\" is not a valid subset",
            ),
            ("service-resolver", json!({"Redirect": {}}), "Redirect is empty"),
            ("service-resolver", json!({"ConnectTimeout": "-3s"}), "Bad ConnectTimeout '-3s', must be >= 0"),
            (
                "service-router",
                json!({"Routes": [{"Match": {"HTTP": {"PathPrefix": "/a"}}, "Destination": {"PrefixRewrite": "/b"}}]}),
                "",
            ),
            (
                "service-router",
                json!({"Routes": [{"Match": {"HTTP": {"Methods": ["get", "GET"]}}}]}),
                "Route[0] Methods contains \"GET\" more than once",
            ),
            (
                "terminating-gateway",
                json!({"Services": [{"Name": "a", "CertFile": "c"}]}),
                "Service \"a\" must have a CertFile, CAFile, and KeyFile specified for TLS origination",
            ),
        ] {
            assert_eq!(validation_error(kind, members.clone()), expected, "{members}");
        }
        let wrong =
            validation_error("service-resolver", json!({"Subsets": {"v1": {"Filter": "Service.Meta.version =="}}}));
        assert!(wrong.starts_with("Filter for subset \"v1\" is not a valid expression: "), "{wrong}");
    }
}

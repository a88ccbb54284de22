//! Validates a single config entry, with Consul's error messages. [`super::chain`] checks consistency between entries.

use std::collections::BTreeSet;

use agent_compat::duration;
use serde_json::Value;

use super::entry::{Entry, items, text_in};
use super::jwt_provider::{self, Provider};
use super::routing::{HeaderChanges, RequestMatch, RoutePolicy};
use super::{gateway, intention, unsupported};
use crate::filter::{Family, Filter};

/// The required sum of the weights of a splitter.
const TOTAL_WEIGHT: f64 = 100.0;

/// Validates an entry and normalizes it for storage.
///
/// # Errors
/// Names the invalid field.
pub fn check(entry: &mut Entry) -> Result<(), String> {
    if entry.name.is_empty() {
        return Err("Name is required".to_owned());
    }
    if entry.name.contains(char::is_control) {
        return Err("Name must not contain control characters".to_owned());
    }
    unsupported::check(entry)?;
    match entry.kind {
        "service-defaults" => {
            let protocol = entry.text("Protocol").to_lowercase();
            entry.members.insert("Protocol".to_owned(), protocol.into());
            Ok(())
        }
        "service-intentions" => intention::check_entry(entry),
        "service-resolver" => check_resolver(entry),
        "service-router" => check_router(entry),
        "service-splitter" => check_splitter(entry),
        "ingress-gateway" => check_ingress_gateway(entry),
        "terminating-gateway" => check_terminating_gateway(entry),
        "exported-services" => check_exported_services(entry),
        jwt_provider::KIND => Provider::read(entry).map(drop),
        gateway::API
        | gateway::HTTP_ROUTE
        | gateway::TCP_ROUTE
        | gateway::INLINE_CERTIFICATE
        | gateway::FILE_CERTIFICATE => gateway::check(entry),
        _ => Ok(()),
    }?;
    check_routing(entry)
}

/// Rejects a route or a split that proxies could not apply.
pub(super) fn check_routing(entry: &Entry) -> Result<(), String> {
    for (place, route) in entry.list_of("Routes").iter().enumerate() {
        RequestMatch::read(&route["Match"]["HTTP"]).map_err(|why| format!("Routes[{place}].Match.HTTP: {why}"))?;
        RoutePolicy::read(&route["Destination"]).map_err(|why| format!("Routes[{place}].Destination: {why}"))?;
    }
    for (place, split) in entry.list_of("Splits").iter().enumerate() {
        for field in ["RequestHeaders", "ResponseHeaders"] {
            HeaderChanges::read(&split[field]).map_err(|why| format!("Splits[{place}].{field}: {why}"))?;
        }
    }
    Ok(())
}

fn count_set_fields(object: &Value, members: &[&str]) -> usize {
    members.iter().filter(|member| object.get(**member).is_some()).count()
}

fn check_router(entry: &mut Entry) -> Result<(), String> {
    for (place, route) in
        entry.members.get_mut("Routes").and_then(Value::as_array_mut).into_iter().flatten().enumerate()
    {
        let wrong = |why: String| Err(format!("Route[{place}] {why}"));
        let http = route.get_mut("Match").and_then(|found| found.get_mut("HTTP"));
        let mut names_path = false;
        if let Some(http) = http {
            if count_set_fields(http, &["PathExact", "PathPrefix", "PathRegex"]) > 1 {
                return wrong("should only contain at most one of PathExact, PathPrefix, or PathRegex".to_owned());
            }
            for path in ["PathExact", "PathPrefix"] {
                let text = text_in(http, path);
                names_path |= !text.is_empty();
                if !text.is_empty() && !text.starts_with('/') {
                    return wrong(format!("{path} doesn't start with '/': {text:?}"));
                }
            }
            for (list, ways, words) in [
                (
                    "Header",
                    &["Present", "Exact", "Prefix", "Suffix", "Contains", "Regex"][..],
                    "Present, Exact, Prefix, Suffix, or Regex",
                ),
                ("QueryParam", &["Present", "Exact", "Regex"], "Present, Exact, or Regex"),
            ] {
                for (at, one) in items(http.get(list)).iter().enumerate() {
                    if text_in(one, "Name").is_empty() {
                        return wrong(format!("{list}[{at}] missing required Name field"));
                    }
                    if count_set_fields(one, ways) != 1 {
                        return wrong(format!("{list}[{at}] should only contain one of {words}"));
                    }
                }
            }
            let mut seen = BTreeSet::new();
            for method in http.get_mut("Methods").and_then(Value::as_array_mut).into_iter().flatten() {
                let name = method.as_str().unwrap_or_default().to_uppercase();
                if !seen.insert(name.clone()) {
                    return wrong(format!("Methods contains {name:?} more than once"));
                }
                *method = name.into();
            }
        }
        let rewrites = route.get("Destination").is_some_and(|to| !text_in(to, "PrefixRewrite").is_empty());
        if rewrites && !names_path {
            return wrong(
                "cannot make use of PrefixRewrite without configuring either PathExact or PathPrefix".to_owned(),
            );
        }
    }
    Ok(())
}

/// Returns the service that part of an entry refers to. The default is the service that the entry is named after.
fn service_of<'a>(part: &'a Value, entry: &'a Entry) -> &'a str {
    match text_in(part, "Service") {
        "" => &entry.name,
        service => service,
    }
}

fn check_splitter(entry: &mut Entry) -> Result<(), String> {
    let splits = entry.list_of("Splits");
    if splits.is_empty() {
        return Err("no splits configured".to_owned());
    }
    let (mut seen, mut sum) = (BTreeSet::new(), 0.0);
    for split in splits {
        let (service, subset) = (service_of(split, entry), text_in(split, "ServiceSubset"));
        if !seen.insert((service, subset)) {
            return Err(format!(
                "split destination occurs more than once: service={service:?}, subset={subset:?}, namespace=\"\""
            ));
        }
        let weight = split.get("Weight").and_then(Value::as_f64).unwrap_or(0.0);
        if weight < 0.0 {
            return Err(format!("the weight of service={service:?}, subset={subset:?} must not be negative"));
        }
        sum += weight;
    }
    // Rounding ignores differences below 0.01.
    match ((sum - TOTAL_WEIGHT) * 100.0).round() == 0.0 {
        true => Ok(()),
        false => Err(format!("the sum of all split weights must be 100, not {sum:.6}")),
    }
}

/// Whether a subset name is a valid DNS label.
fn is_label(name: &str) -> bool {
    let is_letter = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit();
    let bytes = name.as_bytes();
    bytes.len() <= 63
        && bytes.iter().all(|byte| is_letter(*byte) || *byte == b'-')
        && bytes.first().zip(bytes.last()).is_some_and(|(first, last)| is_letter(*first) && is_letter(*last))
}

fn check_resolver(entry: &mut Entry) -> Result<(), String> {
    let subsets = entry.members.get("Subsets").and_then(Value::as_object);
    for (name, subset) in subsets.into_iter().flatten() {
        if name.is_empty() {
            return Err("Subset defined with empty name".to_owned());
        }
        if !is_label(name) {
            return Err(format!(
                "Subset {name:?} is invalid: must be 63 characters or fewer, begin or end with lower case alphanumeric characters, and contain lower case alphanumeric characters or '-' in between"
            ));
        }
        Filter::compile(Family::Health, text_in(subset, "Filter"))
            .map_err(|error| format!("Filter for subset {name:?} is not a valid expression: {error}"))?;
    }
    let is_subset = |name: &str| name.is_empty() || subsets.is_some_and(|subsets| subsets.contains_key(name));
    let default = entry.text("DefaultSubset");
    if !is_subset(default) {
        return Err(format!("DefaultSubset {default:?} is not a valid subset"));
    }
    let failover = entry.members.get("Failover").and_then(Value::as_object).filter(|failover| !failover.is_empty());
    if let Some(redirect) = entry.members.get("Redirect") {
        if failover.is_some() {
            return Err("Redirect and Failover cannot both be set".to_owned());
        }
        if redirect.as_object().is_none_or(serde_json::Map::is_empty) {
            return Err("Redirect is empty".to_owned());
        }
        if text_in(redirect, "Service").is_empty() {
            if !text_in(redirect, "ServiceSubset").is_empty() {
                return Err("Redirect.ServiceSubset defined without Redirect.Service".to_owned());
            }
            if text_in(redirect, "Datacenter").is_empty() && text_in(redirect, "Peer").is_empty() {
                return Err("Redirect needs a Service, a Datacenter or a Peer".to_owned());
            }
        }
    }
    for (subset, to) in failover.into_iter().flatten() {
        if subset != "*" && !is_subset(subset) {
            return Err(format!("Bad Failover[{subset:?}]: not a valid subset"));
        }
        if count_set_fields(to, &["Service", "ServiceSubset", "Namespace", "Datacenters", "Targets", "SamenessGroup"])
            == 0
        {
            return Err(format!(
                "Bad Failover[{subset:?}] one of Service, ServiceSubset, Namespace, or Datacenters is required"
            ));
        }
        let own = text_in(to, "ServiceSubset");
        if service_of(to, entry) == entry.name && !is_subset(own) {
            return Err(format!(
                "Bad Failover[{subset:?}].ServiceSubset {own:?} is not a valid subset of {:?}",
                entry.name
            ));
        }
        if items(to.get("Datacenters")).iter().any(|datacenter| datacenter.as_str() == Some("")) {
            return Err(format!("Bad Failover[{subset:?}].Datacenters: found empty datacenter"));
        }
    }
    for member in ["ConnectTimeout", "RequestTimeout"] {
        let text = entry.text(member);
        if duration::parse(text).is_ok_and(|nanoseconds| nanoseconds < 0) {
            return Err(format!("Bad {member} '{text}', must be >= 0"));
        }
    }
    Ok(())
}

fn check_ingress_gateway(entry: &mut Entry) -> Result<(), String> {
    let mut ports = BTreeSet::new();
    for listener in entry.members.get_mut("Listeners").and_then(Value::as_array_mut).into_iter().flatten() {
        if !listener.is_object() {
            return Err("each item of Listeners must be an object".to_owned());
        }
        let port = listener.get("Port").and_then(Value::as_i64).unwrap_or(0);
        if !ports.insert(port) {
            return Err(format!("port {port} declared on two listeners"));
        }
        let protocol = match text_in(listener, "Protocol").to_lowercase() {
            empty if empty.is_empty() => "tcp".to_owned(),
            protocol => protocol,
        };
        if !["tcp", "http", "http2", "grpc"].contains(&protocol.as_str()) {
            return Err(format!(
                "protocol must be 'tcp', 'http', 'http2', or 'grpc'. '{protocol}' is an unsupported protocol"
            ));
        }
        listener["Protocol"] = protocol.as_str().into();
        let services = items(listener.get("Services"));
        if services.is_empty() {
            return Err(format!("No service declared for listener with port {port}"));
        }
        if services.len() > 1 && protocol == "tcp" {
            return Err(format!(
                "Multiple services per listener are only supported for protocol = 'http' (listener on port {port})"
            ));
        }
        for service in services {
            let name = text_in(service, "Name");
            if name.is_empty() {
                return Err(format!("Service name cannot be blank (listener on port {port})"));
            }
            if name == "*" && protocol == "tcp" {
                return Err(format!(
                    "Wildcard service name is only valid for protocol = 'http' (listener on port {port})"
                ));
            }
            if name == "*" && !items(service.get("Hosts")).is_empty() {
                return Err(format!(
                    "Associating hosts to a wildcard service is not supported (listener on port {port})"
                ));
            }
        }
    }
    Ok(())
}

fn check_terminating_gateway(entry: &mut Entry) -> Result<(), String> {
    let mut seen = BTreeSet::new();
    for service in entry.list_of("Services") {
        let name = text_in(service, "Name");
        if name.is_empty() {
            return Err("Service name cannot be blank.".to_owned());
        }
        if !seen.insert(name) {
            return Err(format!("Service {name:?} was specified more than once"));
        }
        // `CAFile` alone is valid: the gateway then presents no client certificate.
        if count_set_fields(service, &["CertFile", "KeyFile"]) > 0
            && count_set_fields(service, &["CAFile", "CertFile", "KeyFile"]) < 3
        {
            return Err(format!(
                "Service {name:?} must have a CertFile, CAFile, and KeyFile specified for TLS origination"
            ));
        }
    }
    Ok(())
}

fn check_exported_services(entry: &mut Entry) -> Result<(), String> {
    for (place, service) in entry.list_of("Services").iter().enumerate() {
        if text_in(service, "Name").is_empty() {
            return Err(format!("Services[{place}]: service name cannot be empty"));
        }
        let consumers = items(service.get("Consumers"));
        if consumers.is_empty() {
            return Err(format!("Services[{place}]: must have at least one consumer"));
        }
        if consumers.iter().any(|consumer| count_set_fields(consumer, &["Peer", "Partition", "SamenessGroup"]) != 1) {
            return Err(format!("Services[{place}]: each consumer must name one peer in its Peer field"));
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
        Entry::read(&written).and_then(|mut entry| check(&mut entry)).err().unwrap_or_default()
    }

    #[test]
    fn invalid_entries_are_rejected() {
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

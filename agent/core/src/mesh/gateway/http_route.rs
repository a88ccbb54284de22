//! Reads the rules of an `http-route` entry.

use serde_json::{Value, json};

use super::listener::Rule;
use super::{Backend, check_tenancy, list};
use crate::mesh::entry::text_in;
use crate::mesh::routing::{HeaderChanges, HeaderMatch, RequestMatch, RoutePolicy, TextMatch};
use crate::mesh::shape::select;

const METHODS: [&str; 9] = ["CONNECT", "DELETE", "GET", "HEAD", "OPTIONS", "PATCH", "POST", "PUT", "TRACE"];

pub(super) const NO_JWT: &str = "JWT is not supported at a gateway: require the JWT in the service's intentions";

/// Compiles an `http-route` entry. Each item of a rule's `Matches` becomes one `Rule`, as does a rule without
/// `Matches`.
pub(super) fn rules(route: &Value) -> Result<Vec<Rule>, String> {
    let mut rules = Vec::new();
    for (place, fields) in list(route, "Rules").iter().enumerate() {
        let at = |part: &str, index: usize, why: String| format!("Rules[{place}].{part}[{index}]: {why}");
        // Validate the rule's filters here, because the rule may have no services.
        policy(fields, &Value::Null).map_err(|why| format!("Rules[{place}]: {why}"))?;
        let services = list(fields, "Services").iter().enumerate();
        let backends = services.map(|(index, one)| backend(fields, one).map_err(|why| at("Services", index, why)));
        let backends: Vec<Backend> = backends.collect::<Result<_, _>>()?;
        let matches = list(fields, "Matches");
        for (index, one) in matches.iter().chain(matches.is_empty().then_some(&Value::Null)).enumerate() {
            let conditions = conditions(one).map_err(|why| at("Matches", index, why))?;
            rules.push(Rule { conditions, backends: backends.clone() });
        }
    }
    Ok(rules)
}

pub(super) fn service_name(service: &Value) -> Result<String, String> {
    check_tenancy(service)?;
    match text_in(service, "Name") {
        "" | "*" => Err("Name must name one service".to_owned()),
        name => Ok(name.to_owned()),
    }
}

fn backend(rule: &Value, service: &Value) -> Result<Backend, String> {
    let weight = service.get("Weight").map_or(Some(1), |weight| u32::try_from(weight.as_u64()?).ok());
    Ok(Backend {
        service: service_name(service)?,
        policy: policy(rule, service)?,
        weight: weight.ok_or("Weight must be a positive 32-bit number")?,
        ..Backend::default()
    })
}

/// Builds the route policy for one service of a rule. The service's filters override the rule's filters.
fn policy(rule: &Value, service: &Value) -> Result<RoutePolicy, String> {
    if [rule, service].iter().any(|parent| !select(parent, "Filters.JWT.*").is_empty()) {
        return Err(format!("Filters.{NO_JWT}"));
    }
    let filter = |name: &str| service["Filters"].get(name).unwrap_or(&rule["Filters"][name]);
    let (retry, timeout) = (filter("RetryFilter"), filter("TimeoutFilter"));
    let headers = |field: &str| {
        let mut blocks = list(&rule[field], "Headers").iter().chain(list(&service[field], "Headers"));
        blocks.try_fold(HeaderChanges::default(), |outer, block| match HeaderChanges::read(block) {
            Ok(inner) => Ok(inner.merge_with_outer(&outer)),
            Err(why) => Err(format!("{field}.Headers: {why}")),
        })
    };
    let destination = json!({
        "PrefixRewrite": filter("URLRewrite")["Path"],
        "RequestTimeout": timeout["RequestTimeout"], "IdleTimeout": timeout["IdleTimeout"],
        "NumRetries": retry["NumRetries"], "RetryOn": retry["RetryOn"], "RetryOnStatusCodes": retry["RetryOnStatusCodes"],
        "RetryOnConnectFailure": retry["RetryOnConnectFailure"] == true || retry["RetryOnConnectionFailure"] == true,
    });
    let policy = RoutePolicy::read(&destination).map_err(|why| why.replace("PrefixRewrite", "URLRewrite.Path"))?;
    Ok(RoutePolicy { request_headers: headers("Filters")?, response_headers: headers("ResponseFilters")?, ..policy })
}

fn conditions(fields: &Value) -> Result<RequestMatch, String> {
    let method = text_in(fields, "Method").to_uppercase();
    if !method.is_empty() && !METHODS.contains(&method.as_str()) {
        return Err(format!("Method must be one of {}", METHODS.join(", ")));
    }
    let named = |field: &str, allowed: &[&str]| -> Result<Vec<HeaderMatch>, String> {
        let read = |one: &Value| {
            let (name, value) = (text_in(one, "Name").to_owned(), text_match(field, one, allowed)?);
            match name.is_empty() {
                true => Err(format!("{field}.Name is required")),
                false => Ok(HeaderMatch { name, value, ignore_case: false, invert: false }),
            }
        };
        list(fields, field).iter().map(read).collect()
    };
    let mut headers = named("Headers", &["exact", "prefix", "suffix", "present", "regex"])?;
    headers.iter_mut().for_each(|header| header.name.make_ascii_lowercase());
    let path = match select(fields, "Path.*").is_empty() {
        true => None,
        false => Some(text_match("Path", &fields["Path"], &["exact", "prefix", "regex"])?),
    };
    if matches!(&path, Some(TextMatch::Exact(path) | TextMatch::Prefix(path)) if !path.starts_with('/')) {
        return Err("Path.Value must start with a slash".to_owned());
    }
    Ok(RequestMatch {
        path,
        methods: Some(method).filter(|method| !method.is_empty()).into_iter().collect(),
        headers,
        query: named("Query", &["exact", "present", "regex"])?,
        ..RequestMatch::default()
    })
}

fn text_match(field: &str, fields: &Value, allowed: &[&str]) -> Result<TextMatch, String> {
    let (kind, value) = (text_in(fields, "Match").to_lowercase(), text_in(fields, "Value").to_owned());
    match kind.as_str() {
        kind if !allowed.contains(&kind) => Err(format!("{field}.Match must be one of {}", allowed.join(", "))),
        "exact" => Ok(TextMatch::Exact(value)),
        "prefix" => Ok(TextMatch::Prefix(value)),
        "suffix" => Ok(TextMatch::Suffix(value)),
        "present" => Ok(TextMatch::Present),
        _ => TextMatch::regex(&value).map_err(|why| format!("{field}.Value: {why}")),
    }
}

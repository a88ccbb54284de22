//! Reads the rules of an `http-route` entry.

use super::entry_fields::{HttpRule, HttpService, NamedCondition, RetryFilter, RuleMatch, TimeoutFilter};
use super::listener::Rule;
use super::{Backend, check_tenancy};
use crate::kinds::{HeaderModifiers, RouteDestination};
use crate::routing::{HeaderChanges, HeaderMatch, RequestMatch, RoutePolicy, TextMatch};
use crate::shape::values_at_path;
use crate::typed_views::DecodedWithJson;
use crate::validation::{ErrorPathExt, ValidationError, invalid};

const METHODS: [&str; 9] = ["CONNECT", "DELETE", "GET", "HEAD", "OPTIONS", "PATCH", "POST", "PUT", "TRACE"];

pub(super) const JWT_UNSUPPORTED_MESSAGE: &str =
    "JWT is not supported at a gateway: require the JWT in the service's intentions";

/// Compiles the rules of an `http-route` entry. For example, a rule with three `Matches` becomes three compiled rules.
/// A rule without `Matches` becomes one compiled rule, which matches every request.
pub(super) fn compile_route_rules(written: &[HttpRule<'_>]) -> Result<Vec<Rule>, ValidationError> {
    let mut rules = Vec::new();
    for (place, fields) in written.iter().enumerate() {
        // Validate the rule's filters by building a policy for an empty placeholder service and discarding the result.
        // Otherwise the filters of a rule without services would not be validated.
        build_route_policy(fields, &HttpService::default()).within(format_args!("Rules[{place}]: "))?;
        let services = fields.services.iter().enumerate();
        let backends = services
            .map(|(index, one)| build_backend(fields, one).within(format_args!("Rules[{place}].Services[{index}]: ")));
        let backends: Vec<Backend> = backends.collect::<Result<_, _>>()?;
        // Go's client writes 0 for every weight that is not set.
        let has_weights = fields.services.iter().any(|service| service.weight != Some(0));
        let weighted = backends.into_iter().zip(&fields.services);
        let in_use = weighted.filter(|(_, service)| !has_weights || service.weight != Some(0));
        let backends: Vec<Backend> = in_use.map(|(backend, _)| backend).collect();
        let matches = &fields.matches;
        let any_request = RuleMatch::default();
        for (index, one) in matches.iter().chain(matches.is_empty().then_some(&any_request)).enumerate() {
            let conditions = parse_request_match(one).within(format_args!("Rules[{place}].Matches[{index}]: "))?;
            rules.push(Rule { conditions, backends: backends.clone() });
        }
    }
    Ok(rules)
}

pub(super) fn service_name(name: &str, namespace: &str, partition: &str) -> Result<String, ValidationError> {
    check_tenancy(namespace, partition)?;
    match name {
        "" | "*" => Err(invalid!("Name must name one service")),
        name => Ok(name.to_owned()),
    }
}

fn build_backend(rule: &HttpRule<'_>, service: &HttpService<'_>) -> Result<Backend, ValidationError> {
    let weight = u32::try_from(service.weight.unwrap_or(1).max(1)).ok();
    Ok(Backend {
        service: service_name(service.name, service.namespace, service.partition)?,
        policy: build_route_policy(rule, service)?,
        weight: weight.ok_or_else(|| invalid!("Weight must be a positive 32-bit number"))?,
        ..Backend::default()
    })
}

/// Builds the route policy for one service of a rule. The service's filters override the rule's filters.
fn build_route_policy(rule: &HttpRule<'_>, service: &HttpService<'_>) -> Result<RoutePolicy, ValidationError> {
    let inner = &service.filters;
    let outer = &rule.filters;
    if [outer, inner].iter().any(|filters| !values_at_path(filters.jwt, "").is_empty()) {
        return Err(invalid!("Filters.{JWT_UNSUPPORTED_MESSAGE}"));
    }
    let no_retry = RetryFilter::default();
    let no_timeout = TimeoutFilter::default();
    let retry = inner.retry.as_ref().or(outer.retry.as_ref()).unwrap_or(&no_retry);
    let timeout = inner.timeout.as_ref().or(outer.timeout.as_ref()).unwrap_or(&no_timeout);
    let destination = RouteDestination {
        prefix_rewrite: inner.rewrite.as_ref().or(outer.rewrite.as_ref()).map_or("", |rewrite| rewrite.path),
        request_timeout: timeout.request,
        idle_timeout: timeout.idle,
        retries: retry.retries,
        retry_on: retry.retry_on.clone(),
        retry_on_statuses: retry.statuses.clone(),
        retry_on_connect_failure: retry.on_connect_failure || retry.on_connection_failure,
        ..RouteDestination::default()
    };
    let policy = RoutePolicy::new(&destination)
        .map_err(|why| ValidationError::Invalid(why.to_string().replace("PrefixRewrite", "URLRewrite.Path")))?;
    let response_filters = [&rule.response_filters.headers[..], &service.response_filters.headers];
    Ok(RoutePolicy {
        request_headers: merge_headers("Filters", [&outer.headers, &inner.headers])?,
        response_headers: merge_headers("ResponseFilters", response_filters)?,
        ..policy
    })
}

/// Merges the header filters of a rule and of its service. If several filters set the same header, the last value wins.
fn merge_headers(
    field: &str,
    filters: [&[DecodedWithJson<'_, HeaderModifiers<'_>>]; 2],
) -> Result<HeaderChanges, ValidationError> {
    filters.into_iter().flatten().try_fold(HeaderChanges::default(), |outer, block| {
        let inner = HeaderChanges::read(block.json).within(format_args!("{field}.Headers: "))?;
        Ok(inner.merge_with_outer_splitter(&outer))
    })
}

fn parse_request_match(fields: &RuleMatch<'_>) -> Result<RequestMatch, ValidationError> {
    let method = fields.method.to_uppercase();
    if !method.is_empty() && !METHODS.contains(&method.as_str()) {
        return Err(invalid!("Method must be one of {}", METHODS.join(", ")));
    }
    let named =
        |field: &str, list: &[NamedCondition<'_>], allowed: &[&str]| -> Result<Vec<HeaderMatch>, ValidationError> {
            let read = |one: &NamedCondition<'_>| {
                let name = one.name.to_owned();
                let value = parse_text_match(field, one.comparison, one.value, allowed)?;
                match name.is_empty() {
                    true => Err(invalid!("{field}.Name is required")),
                    false => Ok(HeaderMatch { name, value, ignore_case: false, invert: false }),
                }
            };
            list.iter().map(read).collect()
        };
    let mut headers = named("Headers", &fields.headers, &["exact", "prefix", "suffix", "present", "regex"])?;
    headers.iter_mut().for_each(|header| header.name.make_ascii_lowercase());
    let path = match (fields.path.comparison, fields.path.value) {
        ("", "") => None,
        (comparison, value) => Some(parse_text_match("Path", comparison, value, &["exact", "prefix", "regex"])?),
    };
    if matches!(&path, Some(TextMatch::Exact(path) | TextMatch::Prefix(path)) if !path.starts_with('/')) {
        return Err(invalid!("Path.Value must start with a slash"));
    }
    Ok(RequestMatch {
        path,
        methods: Some(method).filter(|method| !method.is_empty()).into_iter().collect(),
        headers,
        query: named("Query", &fields.query, &["exact", "present", "regex"])?,
        ..RequestMatch::default()
    })
}

fn parse_text_match(
    field: &str,
    comparison: &str,
    value: &str,
    allowed: &[&str],
) -> Result<TextMatch, ValidationError> {
    let kind = comparison.to_lowercase();
    let value = value.to_owned();
    match kind.as_str() {
        kind if !allowed.contains(&kind) => Err(invalid!("{field}.Match must be one of {}", allowed.join(", "))),
        "exact" => Ok(TextMatch::Exact(value)),
        "prefix" => Ok(TextMatch::Prefix(value)),
        "suffix" => Ok(TextMatch::Suffix(value)),
        "present" => Ok(TextMatch::Present),
        _ => TextMatch::regex(&value).within(format_args!("{field}.Value: ")),
    }
}

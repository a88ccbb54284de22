//! Produces a warning for every part of a stored config entry that will not work as its author specified.
//!
//! The schema of each kind states the `FieldEffect` of its fields. A field causes a warning unless the schema lists it
//! as supported. A new or misspelled field inside a free-form block therefore cannot go unnoticed.

use std::collections::BTreeSet;

use agent_core::state::State;
use serde_json::{Value, json};

use super::access::{JwtRequirement, Permission};
use super::chain::{EntryLookup, service_protocol};
use super::entry::Entry;
use super::gateway::entry_fields::TerminatingGateway;
use super::intention::SERVICE_WILDCARD;
use super::jwt_provider::Provider;
use super::kinds::IntentionsEntry;
use super::shape::{FieldEffect, Shape, is_same_field_name, values_at_path};
use super::{Kind, gateway, rules, unsupported, value_warnings};

/// The supported fields of `Config` in the registration of a proxy or gateway. The value is a list of field names,
/// separated by `|` or whitespace.
const SUPPORTED_PROXY_FIELDS: &str = "BindAddress|BindPort|Protocol|MaxInboundConnections|HandshakeTimeoutMs
    LocalConnectTimeoutMs|LocalRequestTimeoutMs|LocalIdleTimeoutMs";

/// The supported fields of an upstream's `Config` in a proxy registration. The value is a list of dotted field paths,
/// in which `a|b` means `a` or `b`.
const SUPPORTED_UPSTREAM_FIELDS: &str =
    "Protocol|ConnectTimeoutMs Limits.MaxConnections|MaxPendingRequests|MaxConcurrentRequests
    PassiveHealthCheck.Interval|MaxFailures|EnforcingConsecutive5xx|MaxEjectionPercent|BaseEjectionTime";

/// Settings, as (field name, value), that match what proxies do anyway. They cause no warning.
const HARMLESS_FIELD_VALUES: [(&str, &str); 5] = [
    ("Namespace", "default"),
    ("Namespace", "*"),
    ("Partition", "default"),
    ("Mode", "direct"),
    ("MutualTLSMode", "strict"),
];

const NO_TRANSPARENT_PROXY_REASON: &str =
    "transparent proxying is not supported, so list the upstreams in the registration";
const NO_MESH_GATEWAY_REASON: &str = "the servers relay connections to other datacenters and peers, not mesh gateways";
const UNKNOWN_FIELD_REASON: &str = "it is misspelled, or lictor's proxy does not implement it";
const ALWAYS_MTLS_REASON: &str = "proxies always require mTLS";

/// Explains why a field has no effect, as (field name, reason). A pair also covers the fields below the named field. If
/// several pairs match, the warning uses the first.
const INEFFECTIVE_FIELD_REASONS: [(&str, &str); 11] = [
    ("MeshGateway", NO_MESH_GATEWAY_REASON),
    ("Peering", NO_MESH_GATEWAY_REASON),
    ("Mode", NO_TRANSPARENT_PROXY_REASON),
    ("TransparentProxy", NO_TRANSPARENT_PROXY_REASON),
    ("Destination", NO_TRANSPARENT_PROXY_REASON),
    ("MutualTLSMode", ALWAYS_MTLS_REASON),
    ("AllowEnablingPermissiveMutualTLS", ALWAYS_MTLS_REASON),
    ("AccessLogs", "access logs go to the agent's log, in its format"),
    ("Checks", "the agent runs health checks directly, not through the proxy"),
    ("Consumers", "only Peer is supported"),
    ("BindAddress", "set proxy.config.bind_address in each service definition"),
];

/// The warnings that depend only on the entry.
#[must_use]
fn single_entry_warnings(entry: &Entry) -> Vec<String> {
    let mut warnings: Vec<String> =
        unsupported::check_restrictions(entry).err().iter().map(ToString::to_string).collect();
    warnings.extend(ineffective_fields(entry).iter().map(|path| {
        let known = INEFFECTIVE_FIELD_REASONS
            .iter()
            .find(|(name, _)| path.split('.').any(|field| is_same_field_name(field, name)));
        format!("{path} has no effect: {}", known.map_or(UNKNOWN_FIELD_REASON, |(_, why)| why))
    }));
    let invalid = rules::check_routing(entry).err();
    warnings.extend(invalid.map(|why| format!("requests that reach an invalid route or split fail: {why}")));
    warnings.extend(header_variable_warnings(entry));
    warnings.extend(value_warnings::suspicious_value_warnings(&Value::Object(entry.members.clone())));
    match entry.kind {
        Kind::ServiceIntentions => warnings.extend(invalid_source_warnings(entry)),
        Kind::JwtProvider => warnings.extend(unusable_provider_warning(entry)),
        Kind::TerminatingGateway => warnings.extend(unused_sni_warnings(entry)),
        _ => {}
    }
    warnings.iter().map(|warning| collapse_whitespace(warning)).collect()
}

/// Returns the warnings about `entry`, including those that arise from the entries that it refers to.
#[must_use]
pub fn warnings(entry: &Entry, find: &EntryLookup<'_>) -> Vec<String> {
    [single_entry_warnings(entry), cross_entry_warnings(entry, find)].concat()
}

/// Returns all warnings for an entry, including warnings about the other entries that depend on it.
#[must_use]
pub fn all_entry_warnings(entry: &Entry, state: &State) -> Vec<String> {
    let mut all = warnings(entry, &|kind, name| Entry::find(state, kind, name));
    all.extend(
        value_warnings::warnings_about_other_entries(entry, state).iter().map(|warning| collapse_whitespace(warning)),
    );
    all
}

/// Returns warnings about what would break if the entry with this kind and name were deleted.
///
/// Each warning is paired with the entry to report it under. That is normally the entry that would break, such as a
/// route whose gateway is deleted. The warnings about deleting a `service-defaults` entry are all paired with the
/// deleted entry.
#[must_use]
pub fn deletion_warnings(kind: Kind, name: &str, state: &State) -> Vec<(Entry, String)> {
    let dependent_kinds: &[Kind] = match kind {
        Kind::InlineCertificate | Kind::FileSystemCertificate => &[Kind::ApiGateway],
        Kind::ApiGateway => &[Kind::HttpRoute, Kind::TcpRoute],
        Kind::JwtProvider => &[Kind::ServiceIntentions],
        _ => &[],
    };
    let before = |kind: Kind, name: &str| Entry::find(state, kind, name);
    let is_deleted = |entry: &Entry| Entry::id(entry.kind, &entry.name) == Entry::id(kind, name);
    let after = |kind: Kind, name: &str| before(kind, name).filter(|entry| !is_deleted(entry));
    let mut added = Vec::new();
    if let Some(deleted) = before(kind, name).filter(|entry| entry.kind == Kind::ServiceDefaults) {
        let effects = value_warnings::service_defaults_deletion_warnings(name, state, &after);
        added.extend(effects.iter().map(|warning| (deleted.clone(), collapse_whitespace(warning))));
    }
    for entry in dependent_kinds.iter().flat_map(|kind| Entry::list(state, Some(*kind))) {
        let known = cross_entry_warnings(&entry, &before);
        let new = cross_entry_warnings(&entry, &after).into_iter().filter(|warning| !known.contains(warning));
        added.extend(new.map(|warning| (entry.clone(), warning)));
    }
    added
}

/// Returns the warnings about the proxy in a service definition. The service may itself be the proxy, or have a sidecar
/// proxy.
#[must_use]
pub fn registration_warnings(service: &Value) -> Vec<String> {
    let mut ineffective = BTreeSet::new();
    let mut warnings = Vec::new();
    for proxy in ["Proxy", "Connect.SidecarService.Proxy"].iter().flat_map(|path| values_at_path(service, path)) {
        for (path, listed) in [("Config", SUPPORTED_PROXY_FIELDS), ("Upstreams.Config", SUPPORTED_UPSTREAM_FIELDS)] {
            let patterns: Vec<&str> = listed.split_whitespace().collect();
            for (name, value) in values_at_path(proxy, path).into_iter().filter_map(Value::as_object).flatten() {
                collect_ineffective_fields(name, value, path, &patterns, &mut ineffective);
            }
        }
        let upstreams = json!({"UpstreamConfig": {"Defaults": values_at_path(proxy, "Upstreams.Config")}});
        let of_upstreams = value_warnings::suspicious_value_warnings(&upstreams);
        warnings.extend(value_warnings::suspicious_value_warnings(proxy));
        warnings.extend(of_upstreams.iter().map(|warning| warning.replace("UpstreamConfig.*", "Upstreams.Config")));
    }
    warnings.extend(ineffective.iter().map(|path| format!("{path} has no effect: {UNKNOWN_FIELD_REASON}")));
    warnings.iter().map(|warning| format!("Proxy.{}", collapse_whitespace(warning))).collect()
}

fn cross_entry_warnings(entry: &Entry, find: &EntryLookup<'_>) -> Vec<String> {
    let found = if entry.kind == Kind::ServiceIntentions {
        missing_prerequisite_warnings(entry, find)
    } else {
        gateway::gateway_entry_warnings(entry, find)
    };
    found.iter().map(|warning| collapse_whitespace(warning)).collect()
}

fn collapse_whitespace(text: &str) -> String {
    text.split_whitespace().collect::<Vec<_>>().join(" ")
}

/// Lists the supported fields of `shape`. Setting any other field causes a "has no effect" warning. Returns `None` if
/// everything in `shape` is supported.
///
/// Each field is given as a path with dots, such as `Outer.Inner`. As in [`FieldEffect::Only`], `*` matches any field
/// name, and `a|b` matches either name.
fn supported_field_paths(shape: &Shape) -> Option<Vec<String>> {
    let below = |name: &str, paths: Vec<String>| paths.iter().map(|path| format!("{name}.{path}")).collect::<Vec<_>>();
    let fields = match shape {
        Shape::Object(fields) => fields,
        Shape::List(item) => return supported_field_paths(item),
        Shape::Map(item) => return supported_field_paths(item).map(|paths| below("*", paths)),
        Shape::Text | Shape::Flag | Shape::Integer | Shape::Number | Shape::Duration | Shape::Any => return None,
    };
    let mut paths = Vec::new();
    let mut has_ineffective_field = false;
    for field in *fields {
        let inner = match field.effect {
            FieldEffect::Applied => supported_field_paths(&field.shape),
            FieldEffect::Only(listed) => Some(listed.split_whitespace().map(str::to_owned).collect()),
            FieldEffect::Checked | FieldEffect::Informational => None,
            FieldEffect::Ignored => Some(Vec::new()),
        };
        has_ineffective_field |= inner.is_some();
        paths.extend(inner.map_or_else(|| vec![field.name.to_owned()], |inner| below(field.name, inner)));
    }
    has_ineffective_field.then_some(paths)
}

/// The paths of the fields that are set but have no effect.
fn ineffective_fields(entry: &Entry) -> BTreeSet<String> {
    let Some(effective) = supported_field_paths(&Shape::Object(entry.kind.fields())) else { return BTreeSet::new() };
    let patterns: Vec<&str> = effective.iter().map(String::as_str).chain(["Meta"]).collect();
    let mut found = BTreeSet::new();
    for (name, value) in &entry.members {
        collect_ineffective_fields(name, value, "", &patterns, &mut found);
    }
    found
}

/// Searches the field `name` and its descendants for fields that have no effect, and adds their paths to `found`.
/// `patterns` are the paths of the supported fields, relative to `parent`.
fn collect_ineffective_fields(
    name: &str,
    value: &Value,
    parent: &str,
    patterns: &[&str],
    found: &mut BTreeSet<String>,
) {
    let matching = patterns.iter().filter_map(|pattern| {
        let (names, rest) = pattern.split_once('.').unwrap_or((pattern, ""));
        names.split('|').any(|known| known == "*" || is_same_field_name(name, known)).then_some(rest)
    });
    let below: Vec<&str> = matching.collect();
    if below.contains(&"")
        || !has_any_value(value)
        || HARMLESS_FIELD_VALUES.iter().any(|(field, usual)| is_same_field_name(name, field) && value == usual)
    {
        return;
    }
    let path = if parent.is_empty() { name.to_owned() } else { format!("{parent}.{name}") };
    for item in values_at_path(value, "") {
        match item.as_object().filter(|_| !below.is_empty()) {
            Some(fields) => {
                fields.iter().for_each(|(name, value)| collect_ineffective_fields(name, value, &path, &below, found))
            }
            None => drop(found.insert(path.clone())),
        }
    }
}

fn has_any_value(value: &Value) -> bool {
    values_at_path(value, "")
        .into_iter()
        .any(|item| item.as_object().is_none_or(|fields| fields.values().any(has_any_value)))
}

/// Returns a warning for each header value with a `%NAME%` variable. Envoy replaces such variables, but lictor's proxy
/// does not.
fn header_variable_warnings(entry: &Entry) -> BTreeSet<String> {
    let parents =
        ["Routes.Destination.*", "Splits.*", "Listeners.Services.*", "Rules.*.Headers", "Rules.Services.*.Headers"];
    let paths = parents.iter().flat_map(|parent| ["Add", "Set"].map(|field| format!("{parent}.{field}.*")));
    let is_variable = |value: &&str| {
        let name = value.split_once('%').and_then(|(_, rest)| rest.split_once('%')).map_or("", |(name, _)| name);
        name.bytes().take_while(u8::is_ascii_uppercase).count() > 2
    };
    let values = paths.flat_map(|path| entry.values_at_path(&path)).filter_map(Value::as_str).filter(is_variable);
    values.map(|value| format!("the header value {value:?} is sent as written: variables have no effect")).collect()
}

fn invalid_source_warnings(entry: &Entry) -> Vec<String> {
    if let Err(why) = JwtRequirement::of_entry(entry) {
        return vec![format!("this entry denies all connections to {:?}, because it is invalid: {why}", entry.name)];
    }
    let sources = IntentionsEntry::of(&entry.members).sources;
    let denied = sources.iter().filter_map(|source| {
        let why = match unsupported::unsupported_source_field(source) {
            Some(field) => format!("{field} is not supported: remove the field"),
            None => format!("the source is invalid: {}", Permission::read_all(source).err()?),
        };
        Some(format!("this entry denies all connections from {:?}, because {why}", source.name))
    });
    denied.collect()
}

/// Checks the prerequisites of the HTTP conditions in an intentions entry. Returns a warning if the service does not
/// use HTTP, or if a required JWT provider is missing.
fn missing_prerequisite_warnings(entry: &Entry, find: &EntryLookup<'_>) -> Vec<String> {
    let name = &entry.name;
    let mut warnings = Vec::new();
    let uses = [
        ("JWT", unsupported::requires_jwt(entry)),
        ("Permissions", !entry.values_at_path("Sources.Permissions").is_empty()),
    ];
    for (field, _) in uses.into_iter().filter(|(_, is_used)| *is_used) {
        if name == SERVICE_WILDCARD {
            warnings.push(format!("{field} denies all matching connections to services whose protocol is tcp"));
        } else if !["http", "http2", "grpc"].contains(&service_protocol(find, name).as_str()) {
            warnings.push(format!(
                "{field} applies to HTTP requests, so this entry denies all matching connections to {name:?}: set \
                 Protocol to http, http2 or grpc in its service-defaults entry"
            ));
        }
    }
    let paths = ["JWT.Providers.Name", "Sources.Permissions.JWT.Providers.Name"];
    let providers: BTreeSet<&str> =
        paths.iter().flat_map(|path| entry.values_at_path(path)).filter_map(Value::as_str).collect();
    for provider in providers.into_iter().filter(|provider| find(Kind::JwtProvider, provider).is_none()) {
        warnings
            .push(format!("the jwt-provider entry {provider:?} does not exist, so proxies accept none of its JWTs"));
    }
    warnings
}

fn unusable_provider_warning(entry: &Entry) -> Option<String> {
    let why = match Provider::read(entry) {
        Ok(provider) => format!("{} is not supported: put the content into the entry", provider.unsupported_field()?),
        Err(why) => why.to_string(),
    };
    Some(format!("proxies accept no JWT of this provider, because {why}"))
}

fn unused_sni_warnings(entry: &Entry) -> impl Iterator<Item = String> {
    let services = TerminatingGateway::of(&entry.members).services.into_iter();
    let plaintext = services.filter(|one| !one.sni.is_empty() && one.ca_file.is_empty());
    let names = plaintext.map(|one| Value::from(Some(one.name).filter(|name| !name.is_empty())));
    names.map(|name| format!("SNI has no effect for service {name}: set CAFile to connect with TLS"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(kind: &str, mut fields: Value) -> Entry {
        (fields["Kind"], fields["Name"]) = (kind.into(), "web".into());
        Entry::decode(&fields).expect("a well-formed entry")
    }

    #[test]
    fn warnings_list_every_field_that_has_no_effect_and_no_other_field() {
        let limits = json!({"defaults": [{"limits": {"max_connections": 5, "max_conections": 5}}]});
        for (kind, fields, expected) in [
            ("service-defaults", json!({"Protocol": "http", "Mode": "direct", "Meta": {"a": "b"}}), ""),
            ("service-defaults", json!({"Mode": "transparent", "MeshGateway": {"Mode": "local"}}), "MeshGateway Mode"),
            ("service-defaults", json!({"UpstreamConfig": limits}), "UpstreamConfig.defaults.limits.max_conections"),
            ("proxy-defaults", json!({"Config": {"protocol": "http", "envoy_x": "1"}}), "Config.envoy_x"),
            ("proxy-defaults", json!({"AccessLogs": {"Enabled": true, "Path": "/x"}}), "AccessLogs.Path"),
            ("mesh", json!({"TransparentProxy": {"MeshDestinationsOnly": false}, "Peering": {"A": true}}), "Peering"),
            (
                "service-resolver",
                json!({"Failover": {"*": {"Service": "a", "Policy": {"Mode": "x"}}}}),
                "Failover.*.Policy",
            ),
            (
                "exported-services",
                json!({"Services": {"Name": "a", "Consumers": {"Partition": "b"}}}),
                "Services.Consumers.Partition",
            ),
        ] {
            let found: Vec<String> = ineffective_fields(&entry(kind, fields)).into_iter().collect();
            assert_eq!(found.join(" "), expected);
        }
    }

    #[test]
    fn invalid_proxy_settings_in_a_registration_are_reported() {
        let upstream = json!({"config": {"protocol": "htpp", "limits": [{"max_connections": 1, "max_conections": 1}]}});
        let config = json!({"bind_address": "::1", "max_inbound_conections": 1, "local_idle_timeout_ms": "1s"});
        let service = json!({"connect": {"sidecar_service": {"proxy": {"config": config, "upstreams": [upstream]}}}});
        let warnings = registration_warnings(&service);
        let fields: Vec<&str> = warnings.iter().filter_map(|warning| warning.split(' ').next()).collect();
        let expected = [
            "Proxy.Config.LocalIdleTimeoutMs",
            "Proxy.Upstreams.Config.Protocol",
            "Proxy.Config.max_inbound_conections",
            "Proxy.Upstreams.Config.limits.max_conections",
        ];
        assert_eq!(fields, expected);
    }

    #[test]
    fn an_invalid_or_unsupported_intention_causes_a_warning() {
        let http = entry("service-defaults", json!({"Protocol": "http"}));
        let with_http = |kind: Kind, _: &str| (kind == http.kind).then(|| http.clone());
        let permitting =
            |http: Value| json!({"Sources": {"Name": "a", "Permissions": {"Action": "allow", "HTTP": http}}});
        let valid = entry("service-intentions", permitting(json!({"PathPrefix": "/"})));
        assert_eq!(warnings(&valid, &with_http), Vec::<String>::new());
        assert!(warnings(&valid, &|_, _| None)[0].contains("set Protocol to http"));
        for (fields, expected) in [
            (permitting(json!({"PathPrefx": "/"})), "invalid config key \"HTTP.PathPrefx\""),
            (permitting(json!({"PathPrefix": "admin"})), "Permissions[0].HTTP.PathPrefix must start with a slash"),
            (json!({"JWT": {"Providers": {"Name": "idp"}}}), "the jwt-provider entry \"idp\" does not exist"),
            (json!({"Sources": {"Name": "a", "Partition": "b"}}), "Partition is not supported"),
        ] {
            let found = warnings(&entry("service-intentions", fields), &with_http);
            assert!(found.len() == 1 && found[0].contains(expected), "{found:?}");
        }
    }
}

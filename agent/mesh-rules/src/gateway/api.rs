//! Validates and compiles an `api-gateway` entry with its routes and certificates.

use std::collections::BTreeSet;

use agent_core::state::State;
use serde_json::Value;

use super::entry_fields::{ApiGateway, ApiListener, ApiTls, CertificateEntry, Reference, TcpService};
use super::http_route::{self, JWT_UNSUPPORTED_MESSAGE, service_name};
use super::route::Route;
use super::{
    Backend, Certificate, Listener, ListenerError, ListenerTls, Routes, VirtualHosts, chain_protocol, check_tenancy,
    normalize_protocol, parse_listener_port,
};
use crate::Kind;
use crate::chain::EntryLookup;
use crate::entry::{Entry, objects_mut, string_field_of};
use crate::gateway::GatewayLinks;
use crate::proxy_policy::{TlsConfig, TlsParameters};
use crate::shape::values_at_path;
use crate::typed_views::Field;
use crate::validation::{ErrorPathExt, ValidationError, invalid};

pub(super) fn check_gateway(entry: &mut Entry) -> Result<(), ValidationError> {
    entry.members.remove("Status");
    for listener in objects_mut(entry.members.get_mut("Listeners")) {
        normalize_protocol(listener);
        set_default_kind(listener.pointer_mut("/TLS/Certificates"), Kind::InlineCertificate);
    }
    let listeners = ApiGateway::of(&entry.members).listeners;
    if listeners.is_empty() {
        return Err(invalid!("Listeners must contain at least one listener"));
    }
    let mut names = BTreeSet::new();
    let mut ports = BTreeSet::new();
    for (place, listener) in listeners.iter().enumerate() {
        check_listener(listener).within(format_args!("Listeners[{place}]."))?;
        if !names.insert(listener.name) {
            return Err(invalid!("Listeners[{place}].Name is already used by another listener"));
        }
        if !ports.insert(parse_listener_port(listener.port).within(format_args!("Listeners[{place}]."))?) {
            return Err(invalid!("Listeners[{place}].Port is already used by another listener"));
        }
    }
    Ok(())
}

fn check_listener(listener: &ApiListener<'_>) -> Result<(), ValidationError> {
    if listener.name.is_empty() {
        return Err(invalid!("Name is required"));
    }
    if !matches!(listener.protocol, "http" | "tcp") {
        return Err(invalid!("Protocol must be http or tcp"));
    }
    match listener.hostname {
        "" => {}
        _ if listener.protocol == "tcp" => return Err(invalid!("Hostname requires the protocol http")),
        host => check_host(host).within("Hostname ")?,
    }
    for (field, policy) in [("Default", listener.default_policy), ("Override", listener.override_policy)] {
        if !values_at_path(policy, "*").is_empty() {
            return Err(invalid!("{field}.{JWT_UNSUPPORTED_MESSAGE}"));
        }
    }
    check_references(&listener.tls.certificates, &[Kind::InlineCertificate, Kind::FileSystemCertificate])
        .within("TLS.Certificates")?;
    if listener.tls.certificates.is_empty() && !values_at_path(listener.tls.json, "*").is_empty() {
        return Err(invalid!("TLS.Certificates is required if TLS has other fields"));
    }
    tls_parameters(&listener.tls).map(drop)
}

fn check_host(host: &str) -> Result<(), ValidationError> {
    let is_name = |name: &str| {
        !name.is_empty() && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte))
    };
    match host == "*" || is_name(host.strip_prefix("*.").unwrap_or(host)) {
        true => Ok(()),
        false => Err(invalid!("{host:?} must be a DNS name without a port, and only its first label can be *")),
    }
}

/// Sets the `Kind` of each reference that has none.
fn set_default_kind(references: Option<&mut Value>, kind: Kind) {
    for reference in objects_mut(references).filter(|reference| string_field_of(reference, "Kind").is_empty()) {
        reference["Kind"] = kind.name().into();
    }
}

/// Validates references to other entries, which must have one of `kinds`.
fn check_references(references: &[Reference<'_>], kinds: &[Kind]) -> Result<(), ValidationError> {
    let kinds: Vec<&str> = kinds.iter().map(|kind| kind.name()).collect();
    for (place, reference) in references.iter().enumerate() {
        if reference.name.is_empty() {
            return Err(invalid!("[{place}].Name is required"));
        }
        check_tenancy(reference.namespace, reference.partition).within(format_args!("[{place}]."))?;
        if !kinds.contains(&reference.kind) {
            return Err(invalid!("[{place}].Kind must be {}", kinds.join(" or ")));
        }
    }
    Ok(())
}

pub(super) fn check_route(entry: &mut Entry) -> Result<(), ValidationError> {
    entry.members.remove("Status");
    set_default_kind(entry.members.get_mut("Parents"), Kind::ApiGateway);
    let view = entry.to_api_json();
    let route = Route::from_api_json(&view);
    check_references(&route.parents, &[Kind::ApiGateway]).within("Parents")?;
    route.hostnames.into_iter().flatten().try_for_each(check_host).within("Hostnames: ")?;
    match &route.tcp_services[..] {
        [] => http_route::compile_route_rules(&route.rules).map(drop),
        [service] => tcp_backend(service).map(drop).within("Services[0]."),
        _ => Err(invalid!("Services must name only one service: use a service-resolver for failover")),
    }
}

fn tcp_backend(service: &TcpService<'_>) -> Result<Backend, ValidationError> {
    Ok(Backend { service: service_name(service.name, service.namespace, service.partition)?, ..Backend::default() })
}

/// Reads a certificate entry. An error never contains the private key.
pub(super) fn read_certificate_entry(entry: &Value) -> Result<Certificate, ValidationError> {
    let CertificateEntry { chain, key } = CertificateEntry::decode(entry);
    let chain = chain.to_owned();
    let key = key.to_owned();
    if entry["Kind"] == Kind::FileSystemCertificate.name() {
        return match [&chain, &key].iter().all(|path| !path.is_empty() && !path.contains(char::is_control)) {
            true => Ok(Certificate::Files { chain, key }),
            false => Err(invalid!("Certificate and PrivateKey must be the paths of files")),
        };
    }
    // Unlike `PrivateKey`, `Certificate` is visible to every reader of the entry, so it must not contain a key.
    if !chain.contains("-----BEGIN CERTIFICATE-----") || chain.contains("PRIVATE KEY-----") {
        return Err(invalid!("Certificate must contain only certificates in PEM format"));
    }
    match key.contains("PRIVATE KEY-----") {
        true => Ok(Certificate::Inline { chain, key }),
        false => Err(invalid!("PrivateKey must be a private key in PEM format")),
    }
}

fn tls_parameters(tls: &ApiTls<'_>) -> Result<TlsParameters, ValidationError> {
    let ApiTls { min_version, max_version, .. } = *tls;
    let fields = TlsConfig { min_version, max_version, cipher_suites: tls.cipher_suites.clone() };
    TlsParameters::read_allowing_rsa_suites(&fields)
        .map_err(|why| invalid!("TLS.{}", why.to_string().replace("TLSM", "M")))
}

/// Returns the TLS settings of a listener. A missing certificate is an error, so that the listener stays closed instead
/// of falling back to plaintext.
fn read_listener_tls(
    listener: &ApiListener<'_>,
    find: &dyn Fn(&str, &str) -> Option<Value>,
) -> Result<Option<ListenerTls>, ValidationError> {
    let load = |&Reference { kind, name, .. }: &Reference<'_>| {
        read_certificate_entry(&find(kind, name).ok_or_else(|| invalid!("the {kind} entry {name:?} does not exist"))?)
    };
    let certificates: Vec<_> = listener.tls.certificates.iter().map(load).collect::<Result<_, _>>()?;
    let parameters = tls_parameters(&listener.tls)?;
    Ok((!certificates.is_empty()).then_some(ListenerTls { parameters, certificates }))
}

fn listener_error(listener: &ApiListener<'_>, cause: ValidationError) -> ListenerError {
    ListenerError::Api { name: listener.name.to_owned(), cause }
}

/// Compiles the listeners of an API gateway. `entries` holds the gateway's routes and certificates. A listener that
/// must stay closed yields an `Err` with the reason.
pub(super) fn compile_api_listeners(gateway: &Value, entries: &[Value]) -> Vec<Result<Listener, ListenerError>> {
    let find = |kind: &str, name: &str| {
        entries
            .iter()
            .find(|one| one["Kind"] == kind && string_field_of(one, "Name").eq_ignore_ascii_case(name))
            .cloned()
    };
    let name = string_field_of(gateway, "Name");
    let all_routes = Vec::from_iter(entries.iter().map(Route::from_api_json));
    let compile = |fields: &ApiListener<'_>| -> Result<Listener, ValidationError> {
        let bound: Vec<&Route<'_>> = all_routes.iter().filter(|route| route.is_bound(name, fields)).collect();
        Ok(Listener {
            port: parse_listener_port(fields.port)?,
            tls: read_listener_tls(fields, &find)?,
            routes: compile_listener_routes(fields, &bound)?,
        })
    };
    let listeners = ApiGateway::decode(gateway).listeners;
    listeners.iter().map(|fields| compile(fields).map_err(|why| listener_error(fields, why))).collect()
}

fn compile_listener_routes(listener: &ApiListener<'_>, bound: &[&Route<'_>]) -> Result<Routes, ValidationError> {
    if listener.protocol != "http" {
        // If several TCP routes name the same listener, the oldest route applies.
        let oldest = bound.iter().min_by_key(|route| route.create_index);
        let service =
            oldest.and_then(|route| route.tcp_services.first()).ok_or_else(|| invalid!("no tcp-route names it"))?;
        return Ok(Routes::Tcp(Box::new(tcp_backend(service)?)));
    }
    let mut virtual_hosts = VirtualHosts::default();
    for route in bound {
        let name = Value::from(route.name);
        let rules = http_route::compile_route_rules(&route.rules).within(format_args!("http-route {name}: "))?;
        for host in route.common_hosts(listener) {
            rules.iter().for_each(|rule| virtual_hosts.add(&host, rule.clone()));
        }
    }
    Ok(Routes::Http(virtual_hosts))
}

pub(super) fn listener_tls_problems(entry: &Entry, find: &EntryLookup<'_>) -> Vec<String> {
    let find = |kind: &str, name: &str| find(kind.parse().ok()?, name).as_ref().map(Entry::to_api_json);
    let problem =
        |one: &ApiListener<'_>| read_listener_tls(one, &find).err().map(|why| listener_error(one, why).to_string());
    ApiGateway::of(&entry.members).listeners.iter().filter_map(problem).collect()
}

pub(super) fn route_problems(entry: &Entry, find: &EntryLookup<'_>) -> Vec<String> {
    let view = entry.to_api_json();
    let mut problems = Vec::new();
    let route = Route::from_api_json(&view);
    if route.parents.is_empty() {
        problems.push("the route has no effect: name an api-gateway in Parents".to_owned());
    }
    for (place, parent) in route.parents.iter().enumerate() {
        let why = explain_unmatched_parent(parent, &route, find(Kind::ApiGateway, parent.name).as_ref());
        problems.extend(why.map(|why| format!("Parents[{place}] has no effect: {why}")));
    }
    if route.is_http {
        let names: BTreeSet<&str> = route.services().collect();
        problems.extend(names.into_iter().filter_map(|service| tcp_protocol_warning(find, service)));
    }
    problems
}

/// Explains why an item of a route's `Parents` matches no listener. Returns `None` if the item matches a listener.
fn explain_unmatched_parent(parent: &Reference<'_>, route: &Route<'_>, gateway: Option<&Entry>) -> Option<String> {
    let Reference { name, section, .. } = *parent;
    let Some(gateway) = gateway else { return Some(format!("the api-gateway entry {name:?} does not exist")) };
    let mut listeners = ApiGateway::of(&gateway.members).listeners;
    if listeners.iter().any(|listener| route.parent_selects_listener(parent, &gateway.name, listener)) {
        return None;
    }
    listeners.retain(|listener| section.is_empty() || section == listener.name);
    let protocol = if route.is_http { "http" } else { "tcp" };
    let missing = if listeners.is_empty() {
        format!("the name {section:?}")
    } else if listeners.iter().all(|listener| listener.protocol != protocol) {
        format!("the protocol {protocol}")
    } else {
        "a Hostname that overlaps the route's Hostnames".to_owned()
    };
    Some(format!("the route selects no listener of {name:?} with {missing}"))
}

/// Returns a warning for each listener on which an older `tcp-route` takes precedence over `entry`.
pub(crate) fn shadowed_listener_warnings(entry: &Entry, state: &State) -> Vec<String> {
    let view = entry.to_api_json();
    let others = Vec::from_iter(state.config_entries_as_json(Kind::TcpRoute));
    let mut warnings = Vec::new();
    let route = Route::from_api_json(&view);
    for gateway in state.config_entries_as_json(Kind::ApiGateway) {
        let name = string_field_of(&gateway, "Name");
        for listener in ApiGateway::decode(&gateway).listeners.iter().filter(|one| route.is_bound(name, one)) {
            let bound = others.iter().map(Route::from_api_json).filter(|other| other.is_bound(name, listener));
            let oldest = bound.min_by_key(|other| other.create_index);
            warnings.extend(oldest.filter(|oldest| !oldest.name.eq_ignore_ascii_case(&entry.name)).map(|oldest| {
                let [listener, oldest] = [listener.name, oldest.name].map(Value::from);
                format!("the route has no effect at the listener {listener}: the older tcp-route {oldest} applies")
            }));
        }
    }
    warnings
}

/// Returns a warning if a service behind an HTTP listener has the protocol `tcp`.
pub(super) fn tcp_protocol_warning(find: &EntryLookup<'_>, service: &str) -> Option<String> {
    (chain_protocol(find, service) == "tcp").then(|| {
        format!(
            "service {service:?} has the protocol tcp, so the gateway sends it HTTP/1.1: check its name, and set \
             Protocol in its service-defaults entry"
        )
    })
}

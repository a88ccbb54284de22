//! Validates and compiles an `api-gateway` entry with its routes and certificates.

use std::collections::BTreeSet;

use serde_json::{Value, json};

use super::http_route::{self, NO_JWT, service_name};
use super::{API, FILE_CERTIFICATE, HTTP_ROUTE, INLINE_CERTIFICATE, TCP_ROUTE};
use super::{Backend, Certificate, Listener, ListenerTls, Routes, VirtualHosts};
use super::{check_tenancy, list, port, protocol, texts};
use crate::mesh::chain::EntryLookup;
use crate::mesh::entry::{Entry, text_in};
use crate::mesh::proxy_policy::TlsParameters;
use crate::mesh::routing::host_name;
use crate::mesh::shape::select;
use crate::state::State;

pub(super) fn check(entry: &mut Entry) -> Result<(), String> {
    entry.members.remove("Status");
    let listeners = entry.members.get_mut("Listeners").and_then(Value::as_array_mut);
    let listeners = listeners.ok_or("Listeners must contain at least one listener")?;
    let (mut names, mut ports) = (BTreeSet::new(), BTreeSet::new());
    for (place, listener) in listeners.iter_mut().enumerate() {
        let at = |why: String| format!("Listeners[{place}].{why}");
        check_listener(listener).map_err(at)?;
        if !names.insert(text_in(listener, "Name").to_owned()) {
            return Err(at("Name is already used by another listener".to_owned()));
        }
        if !ports.insert(port(listener).map_err(at)?) {
            return Err(at("Port is already used by another listener".to_owned()));
        }
    }
    Ok(())
}

fn check_listener(listener: &mut Value) -> Result<(), String> {
    if text_in(listener, "Name").is_empty() {
        return Err("Name is required".to_owned());
    }
    listener["Protocol"] = match text_in(listener, "Protocol").to_lowercase().as_str() {
        "" | "tcp" => "tcp".into(),
        "http" => "http".into(),
        _ => return Err("Protocol must be http or tcp".to_owned()),
    };
    match text_in(listener, "Hostname") {
        "" => {}
        _ if listener["Protocol"] == "tcp" => return Err("Hostname requires the protocol http".to_owned()),
        host => check_host(host).map_err(|why| format!("Hostname {why}"))?,
    }
    if let Some(policy) = ["Default", "Override"].into_iter().find(|one| !select(&listener[one], "*.*").is_empty()) {
        return Err(format!("{policy}.{NO_JWT}"));
    }
    let references = listener.get_mut("TLS").and_then(|tls| tls.get_mut("Certificates"));
    check_references(references, &[INLINE_CERTIFICATE, FILE_CERTIFICATE])
        .map_err(|why| format!("TLS.Certificates{why}"))?;
    if list(&listener["TLS"], "Certificates").is_empty() && !select(listener, "TLS.*").is_empty() {
        return Err("TLS.Certificates is required if TLS has other fields".to_owned());
    }
    tls_parameters(listener).map(drop)
}

fn check_host(host: &str) -> Result<(), String> {
    let is_name = |name: &str| {
        !name.is_empty() && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte))
    };
    match host == "*" || is_name(host.strip_prefix("*.").unwrap_or(host)) {
        true => Ok(()),
        false => Err(format!("{host:?} must be a DNS name without a port, and only its first label can be *")),
    }
}

/// Validates references to other entries. The first of `kinds` is the default.
fn check_references(references: Option<&mut Value>, kinds: &[&str]) -> Result<(), String> {
    for (place, reference) in references.and_then(Value::as_array_mut).into_iter().flatten().enumerate() {
        if text_in(reference, "Name").is_empty() {
            return Err(format!("[{place}].Name is required"));
        }
        check_tenancy(reference).map_err(|why| format!("[{place}].{why}"))?;
        if text_in(reference, "Kind").is_empty() {
            reference["Kind"] = kinds[0].into();
        }
        if !kinds.contains(&text_in(reference, "Kind")) {
            return Err(format!("[{place}].Kind must be {}", kinds.join(" or ")));
        }
    }
    Ok(())
}

pub(super) fn check_route(entry: &mut Entry) -> Result<(), String> {
    entry.members.remove("Status");
    check_references(entry.members.get_mut("Parents"), &[API]).map_err(|why| format!("Parents{why}"))?;
    let route = entry.view();
    texts(&route, "Hostnames").try_for_each(check_host).map_err(|why| format!("Hostnames: {why}"))?;
    match list(&route, "Services") {
        [] => http_route::rules(&route).map(drop),
        [service] => service_name(service).map(drop).map_err(|why| format!("Services[0].{why}")),
        _ => Err("Services must name only one service: use a service-resolver for failover".to_owned()),
    }
}

/// Reads a certificate entry. An error never contains the private key.
pub(super) fn certificate(entry: &Value) -> Result<Certificate, String> {
    let [chain, key] = ["Certificate", "PrivateKey"].map(|field| text_in(entry, field).to_owned());
    if entry["Kind"] == FILE_CERTIFICATE {
        return match [&chain, &key].iter().all(|path| !path.is_empty() && !path.contains(char::is_control)) {
            true => Ok(Certificate::Files { chain, key }),
            false => Err("Certificate and PrivateKey must be the paths of files".to_owned()),
        };
    }
    // Unlike `PrivateKey`, `Certificate` is visible to every reader of the entry, so it must not contain a key.
    if !chain.contains("-----BEGIN CERTIFICATE-----") || chain.contains("PRIVATE KEY-----") {
        return Err("Certificate must contain only certificates in PEM format".to_owned());
    }
    match key.contains("PRIVATE KEY-----") {
        true => Ok(Certificate::Inline { chain, key }),
        false => Err("PrivateKey must be a private key in PEM format".to_owned()),
    }
}

fn tls_parameters(listener: &Value) -> Result<TlsParameters, String> {
    let tls = &listener["TLS"];
    let fields = json!({
        "TLSMinVersion": tls["MinVersion"], "TLSMaxVersion": tls["MaxVersion"], "CipherSuites": tls["CipherSuites"],
    });
    TlsParameters::read_for_any_key_type(&fields).map_err(|why| format!("TLS.{}", why.replace("TLSM", "M")))
}

/// Returns the TLS settings of a listener. A missing certificate is an error, so that the listener stays closed instead
/// of falling back to plaintext.
fn tls(listener: &Value, find: &dyn Fn(&str, &str) -> Option<Value>) -> Result<Option<ListenerTls>, String> {
    let load = |reference: &Value| {
        let (kind, name) = (text_in(reference, "Kind"), text_in(reference, "Name"));
        certificate(&find(kind, name).ok_or_else(|| format!("the {kind} entry {name:?} does not exist"))?)
    };
    let certificates: Vec<_> = list(&listener["TLS"], "Certificates").iter().map(load).collect::<Result<_, _>>()?;
    let parameters = tls_parameters(listener)?;
    Ok((!certificates.is_empty()).then_some(ListenerTls { parameters, certificates }))
}

/// Whether `parent`, an item of a route's `Parents`, selects this listener of the gateway.
fn parent_selects_listener(parent: &Value, route: &Value, gateway: &Value, listener: &Value) -> bool {
    let (section, kind) = (text_in(parent, "SectionName"), text_in(route, "Kind"));
    text_in(parent, "Name").eq_ignore_ascii_case(text_in(gateway, "Name"))
        && (section.is_empty() || section == text_in(listener, "Name"))
        && kind == if listener["Protocol"] == "http" { HTTP_ROUTE } else { TCP_ROUTE }
        && !hosts(route, listener).is_empty()
}

pub(super) fn is_bound(route: &Value, gateway: &Value, listener: &Value) -> bool {
    list(route, "Parents").iter().any(|parent| parent_selects_listener(parent, route, gateway, listener))
}

/// The host patterns that both a route and a listener cover.
pub(super) fn hosts(route: &Value, listener: &Value) -> Vec<String> {
    let own = Some(host_name(text_in(listener, "Hostname"))).filter(|host| !host.is_empty());
    let own = own.unwrap_or_else(|| "*".to_owned());
    if list(route, "Hostnames").is_empty() {
        return vec![own];
    }
    let covers =
        |pattern: &str, host: &str| pattern.strip_prefix('*').map_or(pattern == host, |end| host.ends_with(end));
    let narrower = |host: String| match covers(&own, &host) {
        true => Some(host),
        false => covers(&host, &own).then(|| own.clone()),
    };
    texts(route, "Hostnames").map(host_name).filter_map(narrower).collect()
}

/// The names of the services of a route.
pub(super) fn services(route: &Value) -> impl Iterator<Item = &str> {
    select(route, "Rules.Services.Name").into_iter().chain(select(route, "Services.Name")).filter_map(Value::as_str)
}

fn closed_listener_message(listener: &Value, why: &str) -> String {
    format!("listener {:?} stays closed: {why}", text_in(listener, "Name"))
}

/// Compiles the listeners of an API gateway. An `Err` item says why that listener stays closed. `entries` has the
/// gateway's routes and certificates.
pub(super) fn listeners(gateway: &Value, entries: &[Value]) -> Vec<Result<Listener, String>> {
    let find = |kind: &str, name: &str| {
        entries.iter().find(|one| one["Kind"] == kind && text_in(one, "Name").eq_ignore_ascii_case(name)).cloned()
    };
    let compile = |fields: &Value| -> Result<Listener, String> {
        let bound: Vec<&Value> = entries.iter().filter(|route| is_bound(route, gateway, fields)).collect();
        Ok(Listener { port: port(fields)?, tls: tls(fields, &find)?, routes: routes(fields, &bound)? })
    };
    list(gateway, "Listeners")
        .iter()
        .map(|fields| compile(fields).map_err(|why| closed_listener_message(fields, &why)))
        .collect()
}

fn routes(listener: &Value, bound: &[&Value]) -> Result<Routes, String> {
    if listener["Protocol"] != "http" {
        // The oldest route keeps the listener when a second route names it.
        let oldest = bound.iter().min_by_key(|route| route["CreateIndex"].as_u64());
        let service = oldest.and_then(|route| list(route, "Services").first()).ok_or("no tcp-route names it")?;
        return Ok(Routes::Tcp(Box::new(Backend { service: service_name(service)?, ..Backend::default() })));
    }
    let mut virtual_hosts = VirtualHosts::default();
    for route in bound {
        let rules = http_route::rules(route).map_err(|why| format!("http-route {}: {why}", route["Name"]))?;
        for host in hosts(route, listener) {
            rules.iter().for_each(|rule| virtual_hosts.add(&host, rule.clone()));
        }
    }
    Ok(Routes::Http(virtual_hosts))
}

pub(super) fn problems(entry: &Entry, find: &EntryLookup<'_>) -> Vec<String> {
    let find = |kind: &str, name: &str| find(kind, name).as_ref().map(Entry::view);
    let problem = |listener: &Value| tls(listener, &find).err().map(|why| closed_listener_message(listener, &why));
    entry.list_of("Listeners").iter().filter_map(problem).collect()
}

pub(super) fn route_problems(entry: &Entry, find: &EntryLookup<'_>) -> Vec<String> {
    let (route, mut problems) = (entry.view(), Vec::new());
    if list(&route, "Parents").is_empty() {
        problems.push("the route has no effect: name an api-gateway in Parents".to_owned());
    }
    for (place, parent) in list(&route, "Parents").iter().enumerate() {
        let gateway = find(API, text_in(parent, "Name")).as_ref().map(Entry::view);
        let why = why_unbound(parent, &route, gateway.as_ref());
        problems.extend(why.map(|why| format!("Parents[{place}] has no effect: {why}")));
    }
    if entry.kind == HTTP_ROUTE {
        let names: BTreeSet<&str> = services(&route).collect();
        problems.extend(names.into_iter().filter_map(|service| protocol_problem(find, service)));
    }
    problems
}

/// Returns the reason why a parent of a route selects no listener; `None` if the parent selects a listener.
fn why_unbound(parent: &Value, route: &Value, gateway: Option<&Value>) -> Option<String> {
    let (name, section) = (text_in(parent, "Name"), text_in(parent, "SectionName"));
    let Some(gateway) = gateway else { return Some(format!("the api-gateway entry {name:?} does not exist")) };
    let mut listeners: Vec<&Value> = list(gateway, "Listeners").iter().collect();
    if listeners.iter().any(|listener| parent_selects_listener(parent, route, gateway, listener)) {
        return None;
    }
    listeners.retain(|listener| section.is_empty() || section == text_in(listener, "Name"));
    let protocol = if route["Kind"] == HTTP_ROUTE { "http" } else { "tcp" };
    let missing = if listeners.is_empty() {
        format!("the name {section:?}")
    } else if listeners.iter().all(|listener| listener["Protocol"] != protocol) {
        format!("the protocol {protocol}")
    } else {
        "a Hostname that overlaps the route's Hostnames".to_owned()
    };
    Some(format!("the route selects no listener of {name:?} with {missing}"))
}

/// Reports the listeners at which an older `tcp-route` applies instead of `entry`.
pub(in crate::mesh) fn shadowed_listeners(entry: &Entry, state: &State) -> Vec<String> {
    let (route, mut warnings) = (entry.view(), Vec::new());
    for gateway in state.entries_of(API) {
        for listener in list(&gateway, "Listeners").iter().filter(|listener| is_bound(&route, &gateway, listener)) {
            let bound = state.entries_of(TCP_ROUTE).filter(|other| is_bound(other, &gateway, listener));
            let oldest = bound.min_by_key(|other| other["CreateIndex"].as_u64());
            warnings.extend(oldest.filter(|oldest| !text_in(oldest, "Name").eq_ignore_ascii_case(&entry.name)).map(
                |oldest| {
                    let (listener, oldest) = (&listener["Name"], &oldest["Name"]);
                    format!("the route has no effect at the listener {listener}: the older tcp-route {oldest} applies")
                },
            ));
        }
    }
    warnings
}

/// Returns a warning if a service behind an HTTP listener has the protocol `tcp`.
pub(super) fn protocol_problem(find: &EntryLookup<'_>, service: &str) -> Option<String> {
    (protocol(find, service) == "tcp").then(|| {
        format!(
            "service {service:?} has the protocol tcp, so the gateway sends it HTTP/1.1: check its name, and set \
             Protocol in its service-defaults entry"
        )
    })
}

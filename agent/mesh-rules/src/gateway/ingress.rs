//! Compiles an `ingress-gateway` entry. Version 0.6 stored these entries with little validation, so a stored listener
//! may be impossible to serve as written. Such a listener is reported and stays closed.

use std::collections::BTreeSet;

use serde_json::{Value, json};

use super::entry_fields::{IngressGateway, IngressListener, IngressService, IngressTls};
use super::listener::Rule;
use super::{
    Backend, Certificate, GatewayLink, Listener, ListenerError, ListenerTls, Routes, VirtualHosts, chain_protocol,
    check_tenancy, parse_listener_port,
};
use crate::chain::EntryLookup;
use crate::entry::Entry;
use crate::intention::SERVICE_WILDCARD;
use crate::kinds::RouteDestination;
use crate::proxy_policy::{TlsConfig, TlsParameters};
use crate::routing::{RoutePolicy, UpstreamSettings, host_name};
use crate::shape::{self, values_at_path};
use crate::typed_views::DecodedWithJson;
use crate::validation::{ErrorPathExt, ValidationError, invalid};

const SDS_UNSUPPORTED_HINT: &str = "use an api-gateway entry with your own certificate";

/// Compiles the listeners of an ingress gateway. Wildcards expand to the services in `links`. A listener that is
/// invalid or uses an unsupported setting yields an `Err` with the reason, and must stay closed.
pub(super) fn compile_ingress_listeners(
    gateway: &IngressGateway<'_>,
    links: &[GatewayLink],
) -> Vec<Result<Listener, ListenerError>> {
    let compiled = gateway.listeners.iter().map(|fields| compile_ingress_listener(gateway, fields, links)).enumerate();
    compiled.map(|(index, one)| one.map_err(|cause| ListenerError::Ingress { index, cause })).collect()
}

fn compile_ingress_listener(
    gateway: &IngressGateway<'_>,
    fields: &IngressListener<'_>,
    links: &[GatewayLink],
) -> Result<Listener, ValidationError> {
    let port = parse_listener_port(fields.port)?;
    let tls = read_ingress_tls(gateway, fields)?;
    let services = &fields.services;
    if matches!(fields.protocol, "" | "tcp") {
        let service = services.first().ok_or_else(|| invalid!("Services is empty"))?;
        return Ok(Listener { port, tls, routes: Routes::Tcp(Box::new(compile_ingress_backend(gateway, service)?)) });
    }
    let mut hosts = VirtualHosts::default();
    let mut add = |host: &str, backend: Backend| hosts.add(host, Rule { backends: vec![backend], ..Rule::default() });
    for service in services {
        let backend = compile_ingress_backend(gateway, service)?;
        if backend.service == SERVICE_WILDCARD {
            for link in links.iter().filter(|link| link.from_wildcard && link.port == port) {
                let backend = Backend { service: link.service.clone(), from_wildcard: true, ..backend.clone() };
                add(&default_host(&link.service), backend);
            }
        } else if service.hosts.is_empty() {
            add(&default_host(&backend.service), backend);
        } else {
            service.hosts.iter().flatten().copied().for_each(|host| add(host, backend.clone()));
        }
    }
    Ok(Listener { port, tls, routes: Routes::Http(hosts) })
}

fn default_host(service: &str) -> String {
    format!("{service}.ingress.*")
}

fn compile_ingress_backend(
    gateway: &IngressGateway<'_>,
    service: &DecodedWithJson<'_, IngressService<'_>>,
) -> Result<Backend, ValidationError> {
    check_tenancy(service.namespace, service.partition)?;
    if !values_at_path(service.tls, "SDS.*").is_empty() {
        return Err(ValidationError::unsupported("TLS.SDS", SDS_UNSUPPORTED_HINT));
    }
    // In an ingress entry, the limit fields are at the same level as `PassiveHealthCheck`. Wrap the limit fields in a
    // `Limits` block, where `UpstreamSettings` expects them.
    let settings = |fields: &Value| {
        UpstreamSettings::read(
            &json!({"Limits": fields, "PassiveHealthCheck": values_at_path(fields, "PassiveHealthCheck")}),
        )
    };
    let IngressService { request_headers, response_headers, .. } = **service;
    Ok(Backend {
        service: service.name.to_owned(),
        settings: settings(service.json).or_defaults(settings(gateway.defaults)),
        policy: RoutePolicy::new(&RouteDestination {
            request_headers,
            response_headers,
            ..RouteDestination::default()
        })?,
        ..Backend::default()
    })
}

/// Returns the TLS settings of a listener. They override the gateway's settings, but cannot disable TLS.
fn read_ingress_tls(
    gateway: &IngressGateway<'_>,
    listener: &IngressListener<'_>,
) -> Result<Option<ListenerTls>, ValidationError> {
    let read = |tls| shape::read(tls, IngressTls::FIELDS).within("TLS: ");
    let mut fields = read(gateway.tls)?;
    fields.extend(read(listener.tls)?);
    let IngressTls { enabled, min_version, max_version, cipher_suites, sds } = IngressTls::of(&fields);
    if !values_at_path(sds, "*").is_empty() {
        return Err(ValidationError::unsupported("TLS.SDS", SDS_UNSUPPORTED_HINT));
    }
    if !enabled {
        return Ok(None);
    }
    let config = TlsConfig { min_version, max_version, cipher_suites };
    let parameters = TlsParameters::read(&config).within("TLS.")?;
    Ok(Some(ListenerTls { parameters, certificates: vec![Certificate::Mesh] }))
}

pub(super) fn certificate_names(gateway: &IngressGateway<'_>, datacenter: &str) -> Vec<String> {
    let mut names = BTreeSet::new();
    for listener in gateway.listeners.iter().filter(|one| matches!(read_ingress_tls(gateway, one), Ok(Some(_)))) {
        names.extend(["*.ingress.consul".to_owned(), format!("*.ingress.{datacenter}.consul")]);
        names.extend(
            listener.services.iter().flat_map(|service| service.hosts.iter().flatten().copied()).map(host_name),
        );
    }
    let is_label = |label: &str| {
        (1..=63).contains(&label.len()) && label.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-')
    };
    names.into_iter().filter(|name| name.strip_prefix("*.").unwrap_or(name).split('.').all(is_label)).collect()
}

pub(super) fn ingress_warnings(entry: &Entry, find: &EntryLookup<'_>) -> Vec<String> {
    let gateway = IngressGateway::of(&entry.members);
    let closed = compile_ingress_listeners(&gateway, &[]).into_iter().filter_map(Result::err);
    let mut problems: Vec<String> = closed.map(|error| error.to_string()).collect();
    for (place, listener) in gateway.listeners.iter().enumerate() {
        let at = format!("Listeners[{place}]");
        let wanted = listener.protocol;
        let has_tls_settings = [gateway.tls, listener.tls].iter().any(|tls| !values_at_path(tls, "*").is_empty());
        if has_tls_settings && matches!(read_ingress_tls(&gateway, listener), Ok(None)) {
            problems.push(format!("TLS has no effect on {at}: set TLS.Enabled"));
        }
        for service in &listener.services {
            let name = service.name;
            if wanted == "tcp" {
                let fields = ["Hosts", "RequestHeaders", "ResponseHeaders"].into_iter();
                let unused = fields.filter(|field| !values_at_path(service.json, field).is_empty());
                problems.extend(unused.map(|field| format!("{at}.Services.{field} has no effect on a tcp listener")));
            } else if name != SERVICE_WILDCARD {
                problems.extend(super::api::tcp_protocol_warning(find, name));
            }
        }
        if wanted == "tcp" && listener.services.iter().any(|one| chain_protocol(find, one.name) != "tcp") {
            problems.push(format!("{at} forwards TCP, so the service-router of its HTTP service has no effect on it"));
        }
    }
    problems
}

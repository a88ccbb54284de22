//! Compiles an `ingress-gateway` entry. Version 0.6 stored these entries with little validation, so a listener that
//! cannot be served as written is reported and stays closed.

use std::collections::BTreeSet;

use serde_json::{Value, json};

use super::listener::Rule;
use super::{Backend, Certificate, Link, Listener, ListenerTls, Routes, VirtualHosts};
use super::{check_tenancy, list, port, protocol, texts};
use crate::mesh::chain::EntryLookup;
use crate::mesh::entry::{Entry, text_in};
use crate::mesh::intention::ALL;
use crate::mesh::kinds::TEXTS;
use crate::mesh::proxy_policy::TlsParameters;
use crate::mesh::routing::host_name;
use crate::mesh::routing::{RoutePolicy, UpstreamSettings};
use crate::mesh::shape::FieldVisibility::IfSet;
use crate::mesh::shape::Shape::{Any, Flag, Text};
use crate::mesh::shape::{self, FieldShape, select};

const TLS: &[FieldShape] = &[
    FieldShape("Enabled", Flag, IfSet),
    FieldShape("TLSMinVersion", Text, IfSet),
    FieldShape("TLSMaxVersion", Text, IfSet),
    FieldShape("CipherSuites", TEXTS, IfSet),
    FieldShape("SDS", Any, IfSet),
];

const NO_SDS: &str = "TLS.SDS is not supported: use an api-gateway entry with your own certificate";

/// Compiles the listeners of an ingress gateway. An `Err` item says why that listener stays closed. `links` has the
/// services that the wildcards stand for.
pub(super) fn listeners(gateway: &Value, links: &[Link]) -> Vec<Result<Listener, String>> {
    let compile = |(place, fields)| {
        listener(gateway, fields, links).map_err(|why| format!("Listeners[{place}] stays closed: {why}"))
    };
    list(gateway, "Listeners").iter().enumerate().map(compile).collect()
}

fn listener(gateway: &Value, fields: &Value, links: &[Link]) -> Result<Listener, String> {
    let (port, tls, services) = (port(fields)?, tls(gateway, fields)?, list(fields, "Services"));
    if matches!(text_in(fields, "Protocol"), "" | "tcp") {
        let service = services.first().ok_or("Services is empty")?;
        return Ok(Listener { port, tls, routes: Routes::Tcp(Box::new(backend(gateway, service)?)) });
    }
    let mut hosts = VirtualHosts::default();
    let mut add = |host: &str, backend: Backend| hosts.add(host, Rule { backends: vec![backend], ..Rule::default() });
    for service in services {
        let backend = backend(gateway, service)?;
        if backend.service == ALL {
            for link in links.iter().filter(|link| link.from_wildcard && link.port == port) {
                let backend = Backend { service: link.service.clone(), from_wildcard: true, ..backend.clone() };
                add(&default_host(&link.service), backend);
            }
        } else if list(service, "Hosts").is_empty() {
            add(&default_host(&backend.service), backend);
        } else {
            texts(service, "Hosts").for_each(|host| add(host, backend.clone()));
        }
    }
    Ok(Listener { port, tls, routes: Routes::Http(hosts) })
}

fn default_host(service: &str) -> String {
    format!("{service}.ingress.*")
}

fn backend(gateway: &Value, service: &Value) -> Result<Backend, String> {
    check_tenancy(service)?;
    if !select(service, "TLS.SDS.*").is_empty() {
        return Err(NO_SDS.to_owned());
    }
    // An ingress entry has the limits next to `PassiveHealthCheck`, but `UpstreamSettings` expects them in a `Limits`
    // block.
    let settings = |fields: &Value| {
        UpstreamSettings::read(&json!({"Limits": fields, "PassiveHealthCheck": select(fields, "PassiveHealthCheck")}))
    };
    Ok(Backend {
        service: text_in(service, "Name").to_owned(),
        settings: settings(service).or(settings(&gateway["Defaults"])),
        policy: RoutePolicy::read(service)?,
        ..Backend::default()
    })
}

/// Returns the TLS settings of a listener. They override the gateway's settings, but cannot disable TLS.
fn tls(gateway: &Value, listener: &Value) -> Result<Option<ListenerTls>, String> {
    let read = |parent: &Value| shape::read(&parent["TLS"], TLS).map_err(|why| format!("TLS: {why}"));
    let mut fields = read(gateway)?;
    fields.extend(read(listener)?);
    let fields = Value::Object(fields);
    if !select(&fields, "SDS.*").is_empty() {
        return Err(NO_SDS.to_owned());
    }
    if fields["Enabled"] != true {
        return Ok(None);
    }
    let parameters = TlsParameters::read(&fields).map_err(|why| format!("TLS.{why}"))?;
    Ok(Some(ListenerTls { parameters, certificates: vec![Certificate::Mesh] }))
}

pub(super) fn certificate_names(gateway: &Value, datacenter: &str) -> Vec<String> {
    let mut names = BTreeSet::new();
    for listener in list(gateway, "Listeners").iter().filter(|one| matches!(tls(gateway, one), Ok(Some(_)))) {
        names.extend(["*.ingress.consul".to_owned(), format!("*.ingress.{datacenter}.consul")]);
        names.extend(list(listener, "Services").iter().flat_map(|service| texts(service, "Hosts")).map(host_name));
    }
    let is_label = |label: &str| {
        (1..=63).contains(&label.len()) && label.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-')
    };
    names.into_iter().filter(|name| name.strip_prefix("*.").unwrap_or(name).split('.').all(is_label)).collect()
}

pub(super) fn problems(entry: &Entry, find: &EntryLookup<'_>) -> Vec<String> {
    let gateway = entry.view();
    let mut problems: Vec<String> = listeners(&gateway, &[]).into_iter().filter_map(Result::err).collect();
    for (place, listener) in list(&gateway, "Listeners").iter().enumerate() {
        let (at, wanted) = (format!("Listeners[{place}]"), text_in(listener, "Protocol"));
        let has_tls_settings = [&gateway, listener].iter().any(|parent| !select(parent, "TLS.*").is_empty());
        if has_tls_settings && matches!(tls(&gateway, listener), Ok(None)) {
            problems.push(format!("TLS has no effect on {at}: set TLS.Enabled"));
        }
        for service in list(listener, "Services") {
            let name = text_in(service, "Name");
            if wanted == "tcp" {
                let fields = ["Hosts", "RequestHeaders", "ResponseHeaders"].into_iter();
                let unused = fields.filter(|field| !select(service, field).is_empty());
                problems.extend(unused.map(|field| format!("{at}.Services.{field} has no effect on a tcp listener")));
            } else if name != ALL {
                problems.extend(super::api::protocol_problem(find, name));
            }
        }
        if wanted == "tcp" && list(listener, "Services").iter().any(|one| protocol(find, text_in(one, "Name")) != "tcp")
        {
            problems.push(format!("{at} forwards TCP, so the service-router of its HTTP service has no effect on it"));
        }
    }
    problems
}

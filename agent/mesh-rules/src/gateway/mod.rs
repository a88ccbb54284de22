//! The rules of the gateways that an agent runs.
//!
//! A server collects the config entries of one gateway in a [`Snapshot`]. The agent compiles the snapshot into
//! [`Listener`]s. The same `Listener` type represents the listeners of both `ingress-gateway` and `api-gateway`
//! entries, including their routes. Each [`GatewayLink`] associates a gateway with one of its services. The catalog and
//! terminating gateways both use these links.

mod api;
pub(super) mod entry_fields;
mod http_route;
mod ingress;
mod links;
mod listener;
mod route;
mod snapshot;
#[cfg(test)]
mod tests;

pub use agent_core::state::catalog::TERMINATING_SERVICE_KIND;
use serde_json::Value;

use super::Kind;
use super::chain::{EntryLookup, chain_protocol, service_protocol};
use super::entry::{Entry, string_field_of};
use super::validation::{ValidationError, invalid};

pub(super) use api::shadowed_listener_warnings;
pub use links::{GatewayLink, GatewayLinks, gateway_link_topics};
pub use listener::{Backend, Certificate, Listener, ListenerError, ListenerTls, Routes, VirtualHosts};
pub use snapshot::{GatewaySnapshots, Snapshot};

/// The service kind of an ingress gateway.
pub(crate) const INGRESS_SERVICE_KIND: &str = Kind::IngressGateway.name();
/// The service kinds of gateways.
pub const KINDS: [&str; 3] = [INGRESS_SERVICE_KIND, Kind::ApiGateway.name(), TERMINATING_SERVICE_KIND];

/// Validates an API gateway, route or certificate entry, and fills in its defaults.
pub(super) fn check_entry(entry: &mut Entry) -> Result<(), ValidationError> {
    match entry.kind {
        Kind::ApiGateway => api::check_gateway(entry),
        Kind::HttpRoute | Kind::TcpRoute => api::check_route(entry),
        _ => api::read_certificate_entry(&entry.to_api_json()).map(drop),
    }
}

/// Returns a warning for each part of `entry` that the gateway will not serve. The result depends on the other entries,
/// which `find` looks up.
pub(super) fn gateway_entry_warnings(entry: &Entry, find: &EntryLookup<'_>) -> Vec<String> {
    match entry.kind {
        Kind::IngressGateway => ingress::ingress_warnings(entry, find),
        Kind::ApiGateway => api::listener_tls_problems(entry, find),
        Kind::HttpRoute | Kind::TcpRoute => api::route_problems(entry, find),
        _ => Vec::new(),
    }
}

/// Returns the DNS names for the leaf certificate of an ingress gateway. The list is empty unless a listener uses TLS.
#[must_use]
pub fn certificate_names(entry: &Entry, datacenter: &str) -> Vec<String> {
    ingress::certificate_names(&entry_fields::IngressGateway::of(&entry.members), datacenter)
}

/// Converts the `Protocol` of a listener to lowercase. The default is `tcp`.
pub(super) fn normalize_protocol(listener: &mut Value) {
    listener["Protocol"] = match string_field_of(listener, "Protocol") {
        "" => "tcp".into(),
        protocol => protocol.to_lowercase().into(),
    };
}

fn parse_listener_port(number: i64) -> Result<u16, ValidationError> {
    let port = u16::try_from(number).ok();
    port.filter(|port| *port > 0).ok_or_else(|| invalid!("Port must be between 1 and 65535"))
}

/// Rejects a reference to another namespace or partition. Otherwise the traffic would reach the local service of the
/// same name.
fn check_tenancy(namespace: &str, partition: &str) -> Result<(), ValidationError> {
    let fields = [("Namespace", namespace), ("Partition", partition)];
    match fields.into_iter().find(|(_, value)| !matches!(*value, "" | "default")) {
        Some((field, _)) => Err(ValidationError::unsupported(field, "remove the field or use \"default\"")),
        None => Ok(()),
    }
}

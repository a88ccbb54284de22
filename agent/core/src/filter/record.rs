//! Reads field values for filters from the records of [`crate::state::tables`].
//!
//! Records do not store their datacenter, so wrappers such as `NodeRow` add it. Selector paths have been validated
//! against [`super::schema`]. An unknown path reads as `Value::Unset`.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::sync::Arc;

use serde_json::Value as Json;

use super::{Filterable, Value};
use crate::state::tables::{Check, Node, Service, ServiceAddress, Weights};

/// A node as `/v1/catalog/nodes` lists it.
#[derive(Clone, Copy, Debug)]
pub struct NodeRow<'a> {
    /// The node.
    pub node: &'a Node,
    /// The catalog's datacenter.
    pub datacenter: &'a str,
}

/// An instance as `/v1/catalog/service/:name` lists it.
#[derive(Clone, Copy, Debug)]
pub struct InstanceRow<'a> {
    /// The instance's node.
    pub node: &'a Node,
    /// The instance.
    pub service: &'a Service,
    /// The catalog's datacenter.
    pub datacenter: &'a str,
}

/// An instance with its health as `/v1/health/service/:name` lists it.
#[derive(Clone, Copy, Debug)]
pub struct HealthRow<'a> {
    /// The instance's node.
    pub node: &'a Node,
    /// The instance.
    pub service: &'a Service,
    /// The checks that determine the instance's health.
    pub checks: &'a [Arc<Check>],
    /// The catalog's datacenter.
    pub datacenter: &'a str,
}

impl Filterable for NodeRow<'_> {
    fn select(&self, path: &[String]) -> Value<'_> {
        select_node_field(self.node, self.datacenter, path)
    }
}

impl Filterable for Service {
    fn select(&self, path: &[String]) -> Value<'_> {
        select_service_field(self, path)
    }
}

impl Filterable for Check {
    fn select(&self, path: &[String]) -> Value<'_> {
        let Some((head, _)) = path.split_first() else { return Value::Unset };
        match head.as_str() {
            "Node" => self.node.as_str().into(),
            "CheckID" => self.id.as_str().into(),
            "Name" => self.name.as_str().into(),
            "Status" => self.status.as_str().into(),
            "Notes" => self.notes.as_str().into(),
            "Output" => self.output.as_str().into(),
            "ServiceID" => self.service_id.as_str().into(),
            "ServiceName" => self.service_name.as_str().into(),
            "ServiceTags" => Value::Strings(&self.service_tags),
            "Type" => self.kind.as_str().into(),
            _ => Value::Unset,
        }
    }
}

impl Filterable for InstanceRow<'_> {
    fn select(&self, path: &[String]) -> Value<'_> {
        let Some((head, rest)) = path.split_first() else { return Value::Unset };
        let service = self.service;
        match head.as_str() {
            "NodeMeta" => select_text_map_entry(&self.node.meta, rest),
            "ServiceKind" => service.kind.as_str().into(),
            "ServiceID" => service.id.as_str().into(),
            "ServiceName" => service.name.as_str().into(),
            "ServiceTags" => Value::Strings(&service.tags),
            "ServiceAddress" => service.address.as_str().into(),
            "ServiceTaggedAddresses" => select_address_map_entry(&service.tagged_addresses, rest),
            "ServiceWeights" => select_weights_field(service.weights, rest),
            "ServiceMeta" => select_text_map_entry(&service.meta, rest),
            "ServicePort" => Value::Int(i64::from(service.port)),
            "ServicePorts" => select_ports_field(service, rest),
            "ServiceSocketPath" => Value::Text(service.listeners().socket_path.into()),
            "ServiceEnableTagOverride" => Value::Bool(service.enable_tag_override),
            "ServiceProxy" => select_proxy_field(service, rest),
            "ServiceConnect" => Value::Bool(service.connect_native),
            _ => select_node_field(self.node, self.datacenter, path),
        }
    }
}

impl Filterable for HealthRow<'_> {
    fn select(&self, path: &[String]) -> Value<'_> {
        let Some((head, rest)) = path.split_first() else { return Value::Unset };
        match (head.as_str(), rest) {
            ("Node", rest) => select_node_field(self.node, self.datacenter, rest),
            ("Service", rest) => select_service_field(self.service, rest),
            ("Checks", []) => Value::Count(self.checks.len()),
            ("Checks", rest) => Value::Each(self.checks.iter().map(|check| check.select(rest)).collect()),
            _ => Value::Unset,
        }
    }
}

fn select_node_field<'a>(node: &'a Node, datacenter: &'a str, path: &[String]) -> Value<'a> {
    let Some((head, rest)) = path.split_first() else { return Value::Unset };
    match head.as_str() {
        "ID" => node.id.as_str().into(),
        "Node" => node.name.as_str().into(),
        "Address" => node.address.as_str().into(),
        "Datacenter" => datacenter.into(),
        "TaggedAddresses" => select_text_map_entry(&node.tagged_addresses, rest),
        "Meta" => select_text_map_entry(&node.meta, rest),
        _ => Value::Unset,
    }
}

fn select_service_field<'a>(service: &'a Service, path: &[String]) -> Value<'a> {
    let Some((head, rest)) = path.split_first() else { return Value::Unset };
    match head.as_str() {
        "Kind" => service.kind.as_str().into(),
        "ID" => service.id.as_str().into(),
        "Service" => service.name.as_str().into(),
        "Tags" => Value::Strings(&service.tags),
        "Address" => service.address.as_str().into(),
        "TaggedAddresses" => select_address_map_entry(&service.tagged_addresses, rest),
        "Meta" => select_text_map_entry(&service.meta, rest),
        "Port" => Value::Int(i64::from(service.port)),
        "Ports" => select_ports_field(service, rest),
        "SocketPath" => Value::Text(service.listeners().socket_path.into()),
        "Weights" => select_weights_field(service.weights, rest),
        "EnableTagOverride" => Value::Bool(service.enable_tag_override),
        "Proxy" => select_proxy_field(service, rest),
        "Connect" => Value::Bool(service.connect_native),
        _ => Value::Unset,
    }
}

fn select_text_map_entry<'a>(map: &'a BTreeMap<String, String>, rest: &[String]) -> Value<'a> {
    match rest.first() {
        None => Value::TextMap(map),
        Some(key) => map.get(key).map_or(Value::Missing, |value| value.as_str().into()),
    }
}

fn select_address_map_entry<'a>(map: &'a BTreeMap<String, ServiceAddress>, rest: &[String]) -> Value<'a> {
    let Some((key, field)) = rest.split_first() else { return Value::AddressMap(map) };
    let Some(found) = map.get(key) else { return Value::Missing };
    match field.first().map(String::as_str) {
        Some("Address") => found.address.as_str().into(),
        Some("Port") => Value::Int(i64::from(found.port)),
        _ => Value::Unset,
    }
}

fn select_weights_field<'a>(weights: Weights, rest: &[String]) -> Value<'a> {
    match rest.first().map(String::as_str) {
        Some("Passing") => Value::Int(i64::from(weights.passing)),
        Some("Warning") => Value::Int(i64::from(weights.warning)),
        _ => Value::Unset,
    }
}

fn select_ports_field<'a>(service: &Service, rest: &[String]) -> Value<'a> {
    select_json(&serde_json::json!(service.listeners().ports), rest)
}

/// Reads the field at the path `rest` within the service's `Proxy` object. That object is stored as the JSON that the
/// client sent, so it is parsed on demand.
fn select_proxy_field<'a>(service: &Service, rest: &[String]) -> Value<'a> {
    if service.proxy_json.is_empty() {
        return value_of_unset_field(rest);
    }
    serde_json::from_str(&service.proxy_json)
        .map_or_else(|_| value_of_unset_field(rest), |json| select_json(&json, rest))
}

fn select_json<'a>(json: &Json, path: &[String]) -> Value<'a> {
    match (json, path.split_first()) {
        (Json::Array(list), None) => Value::Count(list.len()),
        (Json::Array(list), Some(_)) => Value::Each(list.iter().map(|one| select_json(one, path)).collect()),
        (Json::Object(map), Some((head, rest))) => {
            match map.iter().find(|(key, _)| key_matches_field_name(key, head)) {
                Some((_, value)) => select_json(value, rest),
                None => value_of_unset_field(path),
            }
        }
        (Json::String(text), None) => Value::Text(Cow::Owned(text.clone())),
        (Json::Bool(flag), None) => Value::Bool(*flag),
        (Json::Number(number), None) => number.as_i64().map_or(Value::Unset, Value::Int),
        (Json::Null | Json::String(_) | Json::Bool(_) | Json::Number(_) | Json::Object(_), _) => {
            value_of_unset_field(path)
        }
    }
}

/// Returns the value of the field at `path` when that field is not set. This is normally `Value::Unset`.
///
/// A field inside a missing list, such as `Upstreams.Datacenter`, has no values at all. Every comparison with such a
/// field is false.
fn value_of_unset_field<'a>(path: &[String]) -> Value<'a> {
    let inside_list = matches!(path, [.., list, _] if list == "Upstreams" || list == "Paths");
    if inside_list || path.first().is_some_and(|head| head == "Upstreams" && path.len() > 1) {
        return Value::Each(Vec::new());
    }
    Value::Unset
}

/// Whether the client-supplied key `written` refers to the field `name`. The comparison ignores letter case and
/// underscores, because clients may use any case, including snake_case.
fn key_matches_field_name(written: &str, name: &str) -> bool {
    written
        .bytes()
        .filter(|byte| *byte != b'_')
        .map(|byte| byte.to_ascii_lowercase())
        .eq(name.bytes().map(|byte| byte.to_ascii_lowercase()))
}

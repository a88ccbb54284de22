//! The template functions that read the catalog and the KV store.

use std::collections::BTreeMap;

use lictor_plugin::{Result, catalog};
use minijinja::value::{Kwargs, Serde};
use minijinja::{Environment, Error, Value, context};
use serde::Serialize;

use crate::error::invalid_quoting;

pub const FUNCTIONS: [&str; 5] = ["service", "services", "nodes", "key", "tree"];

pub fn register(environment: &mut Environment) {
    environment.add_function("service", service);
    environment.add_function("services", || {
        to_jinja_result(catalog::services(""), &[])
            .map(|all| to_list_value(all, |(name, tags)| context! { name, tags }))
    });
    environment.add_function("nodes", || {
        to_jinja_result(catalog::nodes(""), &[]).map(|all| to_list_value(all, |node| to_value(Node::from(node))))
    });
    environment.add_function("key", key);
    environment.add_function("tree", |prefix: String| {
        to_jinja_result(catalog::tree(&prefix), &[&prefix]).map(|all| to_list_value(all, kv_entry_to_value))
    });
}

#[derive(Serialize)]
struct Node {
    name: String,
    address: String,
    datacenter: String,
    meta: BTreeMap<String, String>,
}

impl From<catalog::Node> for Node {
    fn from(catalog::Node { name, address, datacenter, meta }: catalog::Node) -> Node {
        Node { name, address, datacenter, meta: meta.into_iter().collect() }
    }
}

fn service(name: String, named: Kwargs) -> Result<Value, Error> {
    let tag: Option<String> = named.get("tag")?;
    let datacenter: Option<String> = named.get("datacenter")?;
    let passing: Option<bool> = named.get("passing")?;
    named.assert_all_used()?;
    let tag = tag.unwrap_or_default();
    let datacenter = datacenter.unwrap_or_default();
    let instances = to_jinja_result(
        catalog::instances(&name, &tag, passing.unwrap_or(true), &datacenter),
        &[&name, &tag, &datacenter],
    )?;
    Ok(to_list_value(instances, |instance| {
        let catalog::Instance { id, service, node, address, port, tags, meta, weights, health } = instance;
        let meta: BTreeMap<_, _> = meta.into_iter().collect();
        let health = match health {
            catalog::Health::Passing => "passing",
            catalog::Health::Warning => "warning",
            catalog::Health::Critical => "critical",
            catalog::Health::Maintenance => "maintenance",
        };
        let node = to_value(Node::from(node));
        context! { id, service, node, address, port, tags, meta, weight => weights.0, health }
    }))
}

fn key(path: String, default: Option<String>) -> Result<String, Error> {
    match (to_jinja_result(catalog::key(&path), &[&path])?, default) {
        (Some(entry), _) => Ok(String::from_utf8_lossy(&entry.value).into_owned()),
        (None, Some(default)) => Ok(default),
        (None, None) => Err(invalid_quoting(format!("key {path} does not exist, and no default was given"), &[&path])),
    }
}

fn kv_entry_to_value(catalog::Entry { key, value, flags }: catalog::Entry) -> Value {
    context! { key, value => String::from_utf8_lossy(&value).into_owned(), flags }
}

fn to_value(value: impl Serialize) -> Value {
    Value::from(Serde(value))
}

fn to_list_value<T>(items: Vec<T>, each: impl Fn(T) -> Value) -> Value {
    Value::from(items.into_iter().map(each).collect::<Vec<_>>())
}

fn to_jinja_result<T>(result: Result<T>, arguments: &[&str]) -> Result<T, Error> {
    result.map_err(|error| invalid_quoting(format!("{error:#}"), arguments))
}

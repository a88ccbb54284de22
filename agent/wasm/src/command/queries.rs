//! The queries in the config of a plain program that renders a file, and the JSON document with their results.

use std::collections::BTreeMap;

use serde::Deserialize;
use serde_json::{Map, Value, json};

use crate::catalog::{Catalog, CatalogFailure, DataDependency, Entry, Health, Instance, Node};
use crate::{CATALOG_READS_MAX, RenderRequest};

#[derive(Deserialize)]
struct Config {
    #[serde(default)]
    queries: BTreeMap<String, Query>,
}

#[derive(Deserialize)]
struct Query {
    service: Option<String>,
    tag: Option<String>,
    passing: Option<bool>,
    #[serde(default)]
    services: bool,
    #[serde(default)]
    nodes: bool,
    key: Option<String>,
    prefix: Option<String>,
    #[serde(default)]
    datacenter: String,
}

/// The queries of a config, by name.
pub(crate) type Queries = BTreeMap<String, DataDependency>;

/// Whether a config has the field `queries`, and so is meant for a renderer.
pub(crate) fn are_declared(config: &str) -> bool {
    serde_json::from_str::<Value>(config).is_ok_and(|config| config.get("queries").is_some())
}

/// Reads the queries of a config that is valid for the schema.
pub(crate) fn parse(config: &str) -> Result<Queries, String> {
    let Config { queries } = serde_json::from_str(config).map_err(|error| format!("config: {error}"))?;
    if queries.len() > CATALOG_READS_MAX {
        return Err(format!("config.queries has more than {CATALOG_READS_MAX} entries: read a prefix instead of keys"));
    }
    let parse = |(name, query): (String, Query)| match query.into_dependency() {
        Ok(dependency) => Ok((name, dependency)),
        Err(remedy) => Err(format!("config.queries: {name:?} {remedy}")),
    };
    queries.into_iter().map(parse).collect()
}

impl Query {
    fn into_dependency(self) -> Result<DataDependency, &'static str> {
        let Query { service, tag, passing, services, nodes, key, prefix, datacenter } = self;
        if service.is_none() && (tag.is_some() || passing.is_some()) {
            return Err("can have tag and passing only together with service");
        }
        match (service, services, nodes, key, prefix) {
            (Some(service), false, false, None, None) => {
                let tag = tag.unwrap_or_default();
                let passing = passing.unwrap_or(true);
                Ok(DataDependency::Instances { service, tag, passing, datacenter })
            }
            (None, true, false, None, None) => Ok(DataDependency::Services { datacenter }),
            (None, false, true, None, None) => Ok(DataDependency::Nodes { datacenter }),
            (None, false, false, Some(path), None) => Ok(DataDependency::Key { path, datacenter }),
            (None, false, false, None, Some(prefix)) => Ok(DataDependency::Tree { prefix, datacenter }),
            _ => Err("must have exactly one of service, services, nodes, key and prefix"),
        }
    }
}

/// Runs the queries, and returns the program's standard input. Fails if any query does.
pub(crate) async fn build_input(
    request: &RenderRequest,
    queries: &Queries,
    catalog: &dyn Catalog,
) -> Result<String, String> {
    let mut results = Map::new();
    for (name, query) in queries {
        let failed = |failure| {
            let (CatalogFailure::Unavailable(cause) | CatalogFailure::Denied(cause) | CatalogFailure::Invalid(cause)) =
                failure;
            format!("the query {name:?} failed: {cause}")
        };
        results.insert(name.clone(), run(query, catalog).await.map_err(failed)?);
    }
    let RenderRequest { template, node, datacenter, .. } = request;
    let mut input = json!({"node": node, "datacenter": datacenter, "template": template});
    input["queries"] = results.into();
    Ok(input.to_string())
}

async fn run(query: &DataDependency, catalog: &dyn Catalog) -> Result<Value, CatalogFailure> {
    Ok(match query {
        DataDependency::Instances { service, tag, passing, datacenter } => {
            catalog.instances(service, tag, *passing, datacenter).await?.into_iter().map(encode_instance).collect()
        }
        DataDependency::Services { datacenter } => catalog.services(datacenter).await?.into_iter().collect(),
        DataDependency::Nodes { datacenter } => catalog.nodes(datacenter).await?.into_iter().map(encode_node).collect(),
        DataDependency::Key { path, datacenter } => {
            catalog.key(path, datacenter).await?.map(decode_entry).transpose()?.map(|(_, text)| text).into()
        }
        DataDependency::Tree { prefix, datacenter } => {
            catalog.tree(prefix, datacenter).await?.into_iter().map(decode_entry).collect::<Result<_, _>>()?
        }
    })
}

fn decode_entry(Entry { key, value, .. }: Entry) -> Result<(String, String), CatalogFailure> {
    match String::from_utf8(value) {
        Ok(text) => Ok((key, text)),
        Err(_) => Err(CatalogFailure::Invalid(format!("the value of {key:?} is not UTF-8: store it in Base64"))),
    }
}

fn encode_node(Node { name, address, datacenter, meta }: Node) -> Value {
    json!({"name": name, "address": address, "datacenter": datacenter, "meta": Value::from_iter(meta)})
}

fn encode_instance(instance: Instance) -> Value {
    let Instance { id, service, node, address, port, tags, meta, weights: (passing, warning), health } = instance;
    let health = match health {
        Health::Passing => "passing",
        Health::Warning => "warning",
        Health::Critical => "critical",
        Health::Maintenance => "maintenance",
    };
    json!({
        "id": id, "service": service, "node": encode_node(node), "address": address, "port": port, "tags": tags,
        "meta": Value::from_iter(meta), "weights": {"passing": passing, "warning": warning}, "health": health,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_query_has_exactly_one_subject() {
        let parse = |query: &str| parse(&format!(r#"{{"queries": {{"q": {{{query}}}}}}}"#));
        for valid in [r#""service": "a", "tag": "b""#, r#""nodes": true"#, r#""prefix": "", "datacenter": "a""#] {
            assert_eq!(parse(valid).unwrap().len(), 1);
        }
        for invalid in ["", r#""key": "a", "prefix": "a""#, r#""services": true, "tag": "a""#] {
            assert!(parse(invalid).unwrap_err().starts_with("config.queries: \"q\" "), "{invalid}");
        }
    }
}

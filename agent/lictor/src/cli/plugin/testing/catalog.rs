//! The catalog that a renderer reads during a test. The test declares this catalog in its `instance` blocks and its
//! `keys` field.

use std::collections::{BTreeMap, BTreeSet};

use agent_api::definition::Fields;
use agent_compat::sort::CompactSort;
use agent_wasm::catalog::{Catalog, CatalogFuture, Entry, Health, Instance, Node};
use serde_json::Value;

use super::case::{ParseResult, parse_block_fields, parse_blocks, required_string};
use super::{DATACENTER_NAME, NODE_NAME};

/// The service instances and KV entries that a `test` block declares. Every datacenter has the same data.
#[derive(Clone)]
pub(super) struct MockCatalog {
    instances: Vec<Instance>,
    keys: BTreeMap<String, String>,
}

impl MockCatalog {
    /// Reads the catalog from the fields of a `test` block.
    pub(super) fn parse(test: &Fields<'_>) -> ParseResult<MockCatalog> {
        let mut instances = parse_blocks(test, "instance", parse_instance)?;
        instances.compact_sort_by(|a, b| (&a.node.name, &a.id).cmp(&(&b.node.name, &b.id)));
        Ok(MockCatalog { instances, keys: test.string_map("keys")? })
    }
}

fn parse_instance(block: &Value) -> ParseResult<Instance> {
    let fields = parse_block_fields(block, &["service", "id", "node", "address", "port", "tags", "meta", "status"])?;
    let string_or = |key: &str, default: &str| {
        fields.string(key).map(|text| if text.is_empty() { default.to_owned() } else { text })
    };
    let service = required_string(&fields, "service")?;
    let address = string_or("address", "127.0.0.1")?;
    let health = match string_or("status", "passing")?.as_str() {
        "passing" => Health::Passing,
        "warning" => Health::Warning,
        "critical" => Health::Critical,
        "maintenance" => Health::Maintenance,
        _ => return Err("status must be \"passing\", \"warning\", \"critical\" or \"maintenance\"".into()),
    };
    let name = string_or("node", NODE_NAME)?;
    Ok(Instance {
        id: string_or("id", &service)?,
        service,
        node: Node { name, address: address.clone(), datacenter: DATACENTER_NAME.to_owned(), meta: Vec::new() },
        address,
        port: u16::try_from(fields.integer("port")?).map_err(|_| "port must be 0 to 65535")?,
        tags: fields.strings("tags")?,
        meta: fields.string_map("meta")?.into_iter().collect(),
        weights: (1, 1),
        health,
    })
}

fn ready_future<'a, T: Send + 'a>(value: T) -> CatalogFuture<'a, T> {
    Box::pin(std::future::ready(Ok(value)))
}

fn entry((key, value): (&String, &String)) -> Entry {
    Entry { key: key.clone(), value: value.clone().into_bytes(), flags: 0 }
}

impl Catalog for MockCatalog {
    fn instances<'a>(
        &'a self,
        service: &'a str,
        tag: &'a str,
        passing: bool,
        _: &'a str,
    ) -> CatalogFuture<'a, Vec<Instance>> {
        let is_selected = |instance: &&Instance| {
            instance.service == service
                && (tag.is_empty() || instance.tags.iter().any(|own| own == tag))
                && (!passing || instance.health == Health::Passing)
        };
        ready_future(self.instances.iter().filter(is_selected).cloned().collect())
    }

    fn services<'a>(&'a self, _: &'a str) -> CatalogFuture<'a, Vec<(String, Vec<String>)>> {
        let mut services = BTreeMap::<String, BTreeSet<String>>::new();
        for instance in &self.instances {
            services.entry(instance.service.clone()).or_default().extend(instance.tags.iter().cloned());
        }
        ready_future(services.into_iter().map(|(name, tags)| (name, tags.into_iter().collect())).collect())
    }

    fn nodes<'a>(&'a self, _: &'a str) -> CatalogFuture<'a, Vec<Node>> {
        let mut nodes: Vec<Node> = self.instances.iter().map(|instance| instance.node.clone()).collect();
        nodes.dedup_by(|a, b| a.name == b.name);
        ready_future(nodes)
    }

    fn key<'a>(&'a self, path: &'a str, _: &'a str) -> CatalogFuture<'a, Option<Entry>> {
        ready_future(self.keys.get_key_value(path).map(entry))
    }

    fn tree<'a>(&'a self, prefix: &'a str, _: &'a str) -> CatalogFuture<'a, Vec<Entry>> {
        ready_future(self.keys.iter().filter(|(key, _)| key.starts_with(prefix)).map(entry).collect())
    }
}

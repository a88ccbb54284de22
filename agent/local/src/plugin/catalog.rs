//! The catalog and KV store as renderer plugins see them, read through the HTTP API.

use std::collections::BTreeSet;

use agent_api::health::{CheckStatus, ServiceEntry};
use agent_api::kv::KvEntry;
use agent_api::{Client, Error, Request};
use agent_compat::sort::CompactSort;
use agent_node_rules::secret::free_text::hide_values_in_error;
use agent_wasm::catalog::{Catalog, CatalogFailure, CatalogFuture, Entry, Health, Instance, Node};
use parking_lot::Mutex;

/// Gives a plugin access to the catalog and the KV store, through an agent's HTTP API.
pub struct HttpApiCatalog {
    client: Client,
    /// The values of the keys that have been read, if they are remembered.
    values: Option<Mutex<BTreeSet<String>>>,
}

impl HttpApiCatalog {
    /// A catalog that reads through `client`.
    pub fn new(client: Client) -> HttpApiCatalog {
        HttpApiCatalog { client, values: None }
    }

    /// Remembers the values of keys for [`HttpApiCatalog::take_values`], so that they can be hidden in an error.
    pub(super) fn remembering_values(self) -> HttpApiCatalog {
        HttpApiCatalog { values: Some(Mutex::default()), ..self }
    }

    pub(super) fn take_values(&self) -> BTreeSet<String> {
        self.values.as_ref().map(|values| std::mem::take(&mut *values.lock())).unwrap_or_default()
    }

    /// Hides the remembered values in a line that the renderer logs.
    pub(super) fn hide_values(&self, line: String) -> String {
        let Some(values) = &self.values else { return line };
        hide_values_in_error(&line, "", values.lock().iter().map(String::as_str))
    }

    fn to_plugin_entry(&self, KvEntry { key, value, flags, .. }: KvEntry) -> Entry {
        if let Some(values) = &self.values {
            values.lock().insert(String::from_utf8_lossy(&value).into_owned());
        }
        Entry { key, value, flags }
    }
}

impl Catalog for HttpApiCatalog {
    fn instances<'a>(
        &'a self,
        service: &'a str,
        tag: &'a str,
        passing: bool,
        datacenter: &'a str,
    ) -> CatalogFuture<'a, Vec<Instance>> {
        Box::pin(async move {
            let request = self.client.health().service(service).tag(tag);
            let mut entries = read(if passing { request.passing() } else { request }, datacenter).await?;
            entries.compact_sort_by(|a, b| (&a.node.name, &a.service.id).cmp(&(&b.node.name, &b.service.id)));
            Ok(entries.into_iter().map(to_plugin_instance).collect())
        })
    }

    fn services<'a>(&'a self, datacenter: &'a str) -> CatalogFuture<'a, Vec<(String, Vec<String>)>> {
        Box::pin(async move { Ok(read(self.client.catalog().services(), datacenter).await?.into_iter().collect()) })
    }

    fn nodes<'a>(&'a self, datacenter: &'a str) -> CatalogFuture<'a, Vec<Node>> {
        Box::pin(async move {
            let mut nodes = read(self.client.catalog().nodes(), datacenter).await?;
            nodes.compact_sort_by(|a, b| a.name.cmp(&b.name));
            Ok(nodes.into_iter().map(to_plugin_node).collect())
        })
    }

    fn key<'a>(&'a self, path: &'a str, datacenter: &'a str) -> CatalogFuture<'a, Option<Entry>> {
        Box::pin(async move {
            Ok(read(self.client.kv().get(path), datacenter).await?.map(|entry| self.to_plugin_entry(entry)))
        })
    }

    fn tree<'a>(&'a self, prefix: &'a str, datacenter: &'a str) -> CatalogFuture<'a, Vec<Entry>> {
        Box::pin(async move {
            Ok(read(self.client.kv().list(prefix), datacenter)
                .await?
                .into_iter()
                .map(|entry| self.to_plugin_entry(entry))
                .collect())
        })
    }
}

async fn read<T: Send + 'static>(request: Request<T>, datacenter: &str) -> Result<T, CatalogFailure> {
    request.datacenter(datacenter).await.map_err(|error| match error {
        Error::Status { status: 403, message, .. } => CatalogFailure::Denied(message),
        Error::Status { status: 400..=499, message, .. } => CatalogFailure::Invalid(message),
        other => CatalogFailure::Unavailable(other.to_string()),
    })
}

fn to_plugin_node(node: agent_api::catalog::Node) -> Node {
    Node { name: node.name, address: node.address, datacenter: node.datacenter, meta: node.meta.into_iter().collect() }
}

fn to_plugin_instance(entry: ServiceEntry) -> Instance {
    let health = match entry.status() {
        _ if entry.checks.iter().any(|check| check.is_maintenance()) => Health::Maintenance,
        CheckStatus::Passing => Health::Passing,
        CheckStatus::Warning => Health::Warning,
        CheckStatus::Critical => Health::Critical,
    };
    let address = entry.address().to_owned();
    let service = entry.service;
    Instance {
        id: service.id,
        service: service.name,
        address,
        node: to_plugin_node(entry.node),
        port: service.port,
        tags: service.tags,
        meta: service.meta.into_iter().collect(),
        weights: (service.weights.passing, service.weights.warning),
        health,
    }
}

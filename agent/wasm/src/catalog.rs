//! The host side of the `catalog` interface in `wit/render.wit`, through which renderers read data.
//!
//! Each read is recorded as a dependency before the read starts, so that failed reads are tracked too.

use std::pin::Pin;

pub use agent_node_rules::plugin::render::DataDependency;

pub use crate::bindings::catalog::{Entry, Failure as CatalogFailure, Health, Instance, Node};

/// The pending result of a catalog query.
pub type CatalogFuture<'a, T> = Pin<Box<dyn Future<Output = Result<T, CatalogFailure>> + Send + 'a>>;

/// The source of the data that renderers read. An empty `datacenter` means the local datacenter. The plugin host limits
/// the duration of a run and the guest's memory, but an implementation of this trait must limit its own resource use.
pub trait Catalog: Send + Sync {
    /// Returns the instances of a service, sorted by node and ID. If `tag` is not empty, returns only instances with
    /// that tag. If `passing` is set, returns only passing instances.
    fn instances<'a>(
        &'a self,
        service: &'a str,
        tag: &'a str,
        passing: bool,
        datacenter: &'a str,
    ) -> CatalogFuture<'a, Vec<Instance>>;
    /// Returns all services with their tags, sorted.
    fn services<'a>(&'a self, datacenter: &'a str) -> CatalogFuture<'a, Vec<(String, Vec<String>)>>;
    /// Returns all nodes, sorted by name.
    fn nodes<'a>(&'a self, datacenter: &'a str) -> CatalogFuture<'a, Vec<Node>>;
    /// Returns a KV entry, or `None` if the key does not exist.
    fn key<'a>(&'a self, path: &'a str, datacenter: &'a str) -> CatalogFuture<'a, Option<Entry>>;
    /// Returns the KV entries under `prefix`, sorted by key.
    fn tree<'a>(&'a self, prefix: &'a str, datacenter: &'a str) -> CatalogFuture<'a, Vec<Entry>>;
}

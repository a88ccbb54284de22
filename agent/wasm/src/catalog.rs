//! The host side of the `catalog` interface in `wit/render.wit`, through which renderers read data.
//!
//! Each read is recorded before it starts, so failed reads are tracked too.

use std::pin::Pin;

pub use crate::bindings::catalog::{Entry, Failure as CatalogFailure, Health, Instance, Node};

pub use agent_core::plugin::render::Read;

/// An answer that is on its way.
pub type CatalogFuture<'a, T> = Pin<Box<dyn Future<Output = Result<T, CatalogFailure>> + Send + 'a>>;

/// The data source of renderers. An empty `datacenter` means the local one. The host bounds the run time and the
/// guest's memory; the implementation must bound its own resources.
pub trait Catalog: Send + Sync {
    /// The instances of a service, sorted by node and id: with this tag unless it is empty, and those alone that pass if `passing`.
    fn instances<'a>(
        &'a self,
        service: &'a str,
        tag: &'a str,
        passing: bool,
        datacenter: &'a str,
    ) -> CatalogFuture<'a, Vec<Instance>>;
    /// All services with their tags, sorted.
    fn services<'a>(&'a self, datacenter: &'a str) -> CatalogFuture<'a, Vec<(String, Vec<String>)>>;
    /// All nodes, sorted by name.
    fn nodes<'a>(&'a self, datacenter: &'a str) -> CatalogFuture<'a, Vec<Node>>;
    /// A key, unless it is not there.
    fn key<'a>(&'a self, path: &'a str, datacenter: &'a str) -> CatalogFuture<'a, Option<Entry>>;
    /// The keys that begin with `prefix`, sorted, with their values.
    fn tree<'a>(&'a self, prefix: &'a str, datacenter: &'a str) -> CatalogFuture<'a, Vec<Entry>>;
}

//! Lets renderers read services, nodes and keys. The agent records every read and renders again when that data changes.

use crate::bindings::renderer::lictor::plugin::catalog as wit;
use crate::{Error, Result, anyhow};

pub use wit::{Entry, Health, Instance, Node};

/// Returns the passing instances of a service in the agent's datacenter, sorted by node and ID. Filters by `tag` unless
/// it is empty.
///
/// # Errors
/// No server is reachable, or the token is not authorized to read the service.
pub fn passing(service: &str, tag: &str) -> Result<Vec<Instance>> {
    instances(service, tag, true, "")
}

/// Returns the instances of a service. If `tag` is not empty, returns only instances with that tag. If `passing` is
/// set, returns only passing instances. An empty `datacenter` means the agent's own datacenter.
///
/// # Errors
/// No server is reachable, or the token is not authorized to read the service.
pub fn instances(service: &str, tag: &str, passing: bool, datacenter: &str) -> Result<Vec<Instance>> {
    wit::instances(service, tag, passing, datacenter)
        .map_err(|failure| explain_read_failure(&format!("service `{service}`"), failure))
}

/// Returns all services with their tags, sorted.
///
/// # Errors
/// No server is reachable.
pub fn services(datacenter: &str) -> Result<Vec<(String, Vec<String>)>> {
    wit::services(datacenter).map_err(|failure| explain_read_failure("services", failure))
}

/// Returns all nodes, sorted by name.
///
/// # Errors
/// No server is reachable.
pub fn nodes(datacenter: &str) -> Result<Vec<Node>> {
    wit::nodes(datacenter).map_err(|failure| explain_read_failure("nodes", failure))
}

/// Returns a KV entry, or `None` if the key does not exist.
///
/// # Errors
/// No server is reachable, or the token is not authorized to read the key.
pub fn key(path: &str) -> Result<Option<Entry>> {
    wit::key(path, "").map_err(|failure| explain_read_failure(&format!("key `{path}`"), failure))
}

/// Returns the KV entries under `prefix`, sorted by key.
///
/// # Errors
/// No server is reachable, or the token is not authorized to read the keys.
pub fn tree(prefix: &str) -> Result<Vec<Entry>> {
    wit::tree(prefix, "").map_err(|failure| explain_read_failure(&format!("keys below `{prefix}`"), failure))
}

fn explain_read_failure(what: &str, failure: wit::Failure) -> Error {
    match failure {
        wit::Failure::Unavailable(reason) => anyhow!("could not read {what}: {reason}"),
        wit::Failure::Denied(reason) => anyhow!("not authorized to read {what}: {reason}"),
        wit::Failure::Invalid(reason) => anyhow!("invalid request for {what}: {reason}"),
    }
}

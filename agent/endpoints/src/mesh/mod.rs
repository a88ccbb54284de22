//! Service mesh endpoints: config entries, intentions, discovery chains, certificates and peering.

mod authority;
mod chain;
mod config_entry;
pub(super) mod exported;
mod gateway;
mod inbound;
mod intention;
mod issuer;
mod leaf;
mod peering;
pub(crate) mod proxy;
pub(crate) mod replication;
pub(super) mod settings;
mod source;

use std::sync::Arc;

use agent_cluster::mesh::config_entry::{bootstrap, log_stored_entry_warnings};
use agent_core::mesh::{Entry, Kind, permission};
use agent_http::message::authorize::{Access, Authorizer, Resource};
use agent_http::message::{ApiError, Request};

use super::ServerApi;
use super::routes::Route;

pub use source::AgentSource;

pub(super) const ROUTES: &[&[Route]] = &[
    config_entry::ROUTES,
    exported::ROUTES,
    intention::ROUTES,
    inbound::ROUTES,
    chain::ROUTES,
    gateway::ROUTES,
    authority::ROUTES,
    leaf::ROUTES,
    peering::ROUTES,
    replication::ROUTES,
];

/// Runs a server's background work for the mesh, for as long as it is polled.
pub async fn run(api: Arc<ServerApi>, bootstrap_entries: Vec<serde_json::Value>) {
    let server = api.server();
    // A secondary datacenter without token replication creates the bootstrap entries itself, because it may have no
    // access to the primary's entries.
    let is_replica = api.replication.config_entry_source_datacenter().is_some()
        && api.access.settings.token_resolution_datacenter().is_none();
    let entries = if is_replica { Vec::new() } else { bootstrap_entries };
    tokio::join!(bootstrap(server, &entries), log_stored_entry_warnings(server), api.mesh_ca().maintain());
}

/// Whether a token may read a config entry.
fn may_read(token: &Authorizer, kind: Kind, name: &str) -> bool {
    permission::may_read(&|access, resource| token.allows(access, resource), kind, name)
}

/// Fails unless the request's token may write or delete a config entry.
fn require_write(api: &ServerApi, request: &Request, entry: &Entry) -> Result<(), ApiError> {
    let allows: &permission::PermissionCheck<'_> = &|access, resource| request.authorizer.allows(access, resource);
    if api.store.read(|state| permission::may_write(allows, state, entry)) {
        Ok(())
    } else {
        Err(request.permission_error())
    }
}

/// Fails unless a resolved token has a permission.
fn require(authorizer: &Authorizer, access: Access, resource: Resource<'_>) -> Result<(), ApiError> {
    if authorizer.allows(access, resource) { Ok(()) } else { Err(ApiError::denied()) }
}

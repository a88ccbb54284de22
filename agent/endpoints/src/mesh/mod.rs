//! Service mesh endpoints: config entries, intentions, discovery chains, certificates and peering.

mod ca;
mod chain;
mod config_entry;
pub(super) mod exported_services;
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

use agent_cluster::mesh::config_entry::{create_bootstrap_entries, warn_about_unsupported_fields};
use agent_http::message::authorize::Authorizer;
use agent_http::message::{ApiError, Request};
use agent_mesh_rules::{Entry, Kind, permission};

use super::ServerApi;
use super::routes::Route;

pub use source::AgentProxySource;

pub(super) const ROUTES: &[&[Route]] = &[
    config_entry::ROUTES,
    exported_services::ROUTES,
    intention::ROUTES,
    inbound::ROUTES,
    chain::ROUTES,
    gateway::ROUTES,
    ca::ROUTES,
    leaf::ROUTES,
    peering::ROUTES,
    proxy::ROUTES,
    replication::ROUTES,
];

/// Runs a server's background work for the mesh, for as long as it is polled.
pub async fn run(api: Arc<ServerApi>, bootstrap_entries: Vec<serde_json::Value>) {
    let server = api.server();
    // A datacenter that replicates config entries gets them from the primary, so it skips `bootstrap_entries`. The
    // exception is a secondary datacenter that has ACLs but no token replication. It may be unable to read the
    // primary's entries, so it still writes its own.
    let is_replica = api.replication.config_entry_source_datacenter().is_some()
        && api.access.settings.token_lookup_datacenter().is_none();
    let entries = if is_replica { Vec::new() } else { bootstrap_entries };
    tokio::join!(
        create_bootstrap_entries(server, &entries),
        warn_about_unsupported_fields(server),
        api.mesh_ca().maintain()
    );
}

/// Whether a token may read a config entry.
fn may_read(token: &Authorizer, kind: Kind, name: &str) -> bool {
    permission::may_read(&|access, resource| token.allows(access, resource), kind, name)
}

/// Fails unless the request's token may write or delete a config entry.
fn require_entry_write_access(api: &ServerApi, request: &Request, entry: &Entry) -> Result<(), ApiError> {
    request.authorizer.require_rule(|allows| api.store.read(|state| permission::may_write(allows, state, entry)))
}

/// Fails unless a token may read a config entry.
fn require_entry_read_access(token: &Authorizer, kind: Kind, name: &str) -> Result<(), ApiError> {
    token.require_rule(|allows| permission::may_read(allows, kind, name))
}

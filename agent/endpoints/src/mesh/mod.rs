//! Service mesh endpoints: config entries, intentions, discovery chains, certificates and peering.

pub mod authority;
mod chain;
mod config_entry;
pub(super) mod exported;
mod intention;
pub mod leaf;
pub mod peering;
pub mod proxy;
pub mod replication;
mod root;
pub(super) mod settings;
mod signing_limits;

use std::sync::Arc;

use agent_core::mesh::{Entry, permission};
use agent_core::state::tables::DocumentOp;
use agent_core::state::{Command, Reply};
use agent_http::message::{ApiError, Request};
use hyper::StatusCode;

use super::ServerApi;
use super::read::{Consistency, barrier};
use super::routes::Route;

pub(super) const ROUTES: &[&[Route]] = &[
    config_entry::ROUTES,
    intention::ROUTES,
    chain::ROUTES,
    authority::ROUTES,
    leaf::ROUTES,
    peering::ROUTES,
    replication::ROUTES,
];

/// Runs a server's background work for the mesh, for as long as it is polled.
pub async fn run(api: Arc<ServerApi>, bootstrap_entries: Vec<serde_json::Value>) {
    let bootstrap = config_entry::bootstrap(Arc::clone(&api), bootstrap_entries);
    tokio::join!(bootstrap, config_entry::report_stored(&api), root::maintain(&api));
}

/// Whether the request's token may read a config entry.
fn may_read(request: &Request, kind: &str, name: &str) -> bool {
    permission::may_read(&|access, resource| request.authorizer.allows(access, resource), kind, name)
}

/// Fails unless the request's token may write or delete a config entry.
fn require_write(api: &ServerApi, request: &Request, entry: &Entry) -> Result<(), ApiError> {
    let allows: &permission::Allows<'_> = &|access, resource| request.authorizer.allows(access, resource);
    if api.store.read(|state| permission::may_write(allows, state, entry)) { Ok(()) } else { Err(request.refusal()) }
}

/// Writes documents, and returns once this server has them too. Answers whether all conditions held.
async fn write(api: &ServerApi, ops: Vec<DocumentOp>) -> Result<bool, ApiError> {
    let applied = api.write(Command::Documents(ops)).await?;
    barrier(api, Consistency::Default).await?;
    Ok(applied.reply != Reply::Bool(false))
}

/// What is said where a condition of our own did not hold.
fn overtaken() -> ApiError {
    ApiError::new(StatusCode::CONFLICT, "another request changed the record at the same time: try again")
}

//! `/v1/snapshot`: saves and restores the whole state, without ever holding an archive in memory.
//!
//! ```text
//! save.rs      server packs ──stream──▶ the caller's agent spools and verifies ──▶ caller
//! restore.rs   caller ──▶ its agent spools and verifies ──parts──▶ any server (restore_parts.rs) ──chunks──▶ Raft log
//! ```
//!
//! To pack is to encode the state as an archive. To spool is to buffer an archive in a temporary file.
//!
//! A restore sends the state in parts, and a server splits each part into chunks for the Raft log. Each part is an
//! ordinary request, so it is authorized and routed like any other request, even if it is for another datacenter.

pub mod file;
mod origin;
mod restore;
mod restore_parts;
mod save;
pub mod status;

pub(super) use restore::{BUFFERED_ARCHIVE_BYTES_MAX, restore_upload};
pub(super) use save::verify_relayed_archive;

use agent_http::message::ApiError;
use agent_http::message::authorize::{Access, Resource};
use agent_runtime::task::spawn_blocking;

use super::routes::{Route, RouteKind, route};

/// The path that clients use to save and restore snapshots.
pub(super) const PATH: &str = "/v1/snapshot";

// The internal routes are below the public path, so that `block_endpoints` covers them.
pub(super) const ROUTES: &[Route] = &[
    route!(GET "/v1/snapshot" => save::save).of_kind(RouteKind::Archive).with_permission(Access::Write, Resource::Acl),
    route!(PUT "/v1/snapshot" => restore::restore, Snapshot).with_permission(Access::Write, Resource::Acl),
    route!(PUT "/v1/snapshot/part" => restore_parts::receive_part).with_permission(Access::Write, Resource::Acl),
    route!(DELETE "/v1/snapshot/part" => restore_parts::cancel_restore).with_permission(Access::Write, Resource::Acl),
];

/// Runs `work` on a blocking thread. An error from `work` becomes a 500.
async fn run_blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, String> + Send + 'static,
) -> Result<T, ApiError> {
    let done = spawn_blocking(work).await;
    done.map_err(|error| error.to_string()).and_then(|result| result).map_err(ApiError::internal)
}

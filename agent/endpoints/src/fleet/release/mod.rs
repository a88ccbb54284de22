//! Stores and serves release files, and lets a node test whether it can reach the hub.
//!
//! ```text
//! upload.rs  `fleet apply` stores a file on a quorum of the hub's servers
//! serve.rs   a site's servers answer their client agents
//! node.rs    the operations that a node's updater calls
//! ```
//!
//! The transfers between servers are in `agent_fleet`.

mod node;
mod serve;
mod upload;

use agent_core::digest::Digest;
use agent_core::state::blob::BlobRef;
use agent_fleet_records::release::FILE_BYTES_MAX;
use agent_fleet_records::release::transfer::ChunkRequest;
use agent_http::message::authorize::{Access, Resource};
use agent_http::message::{ApiError, Request};

pub use node::{DownloadError, contact_hub, download};

use crate::routes::{Route, RouteKind, ServingLocation, route};

pub(crate) const HUB_CONTACT_PATH: &str = "/v1/internal/hub-contact/";

pub(crate) const ROUTES: &[Route] = &[
    route!(PUT "/v1/fleet/release-file/" => upload::upload)
        .with_permission(Access::Write, Resource::Fleet)
        .with_serving_location(ServingLocation::Hub),
    route!(GET "/v1/internal/release-file/" => serve::read_chunk)
        .of_kind(RouteKind::FileChunk)
        .with_serving_location(ServingLocation::Ours),
    route!(GET "/v1/internal/hub-contact/" => serve::query_revision_stability)
        .with_serving_location(ServingLocation::Ours),
];

/// The URL path prefix from which client agents download the chunks of release files.
pub(crate) const CHUNK_PATH: &str = "/v1/internal/release-file/";

/// Decodes a digest, and the parameters `size` and `offset`.
fn parse_chunk_request(request: &Request, digest: &str) -> Result<ChunkRequest, ApiError> {
    let number = |name: &str, max: u64| {
        let number = request.parameter(name).and_then(|text| text.parse::<u64>().ok()).filter(|number| *number <= max);
        number.ok_or_else(|| ApiError::bad_request(format!("the ?{name}= parameter must be 0 to {max}")))
    };
    let size = number("size", FILE_BYTES_MAX)?;
    let digest = Digest::parse(digest).map_err(ApiError::bad_request)?;
    Ok(ChunkRequest { blob: BlobRef { digest, size }, offset: number("offset", size)? })
}

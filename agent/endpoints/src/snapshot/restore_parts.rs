//! The server's side of a restore. The agent that has verified the archive sends the archive's state in parts, one per
//! request. The server proposes each part to Raft.
//!
//! A server keeps no state between parts, so each part may arrive at a different server.

use std::io::Read;

use agent_core::migration::command_to_finish_import;
use agent_core::state::restore::{RESTORE_CHUNK_BYTES, RESTORE_CHUNK_BYTES_USIZE, RestoreChunk};
use agent_core::state::{Command, snapshot};
use agent_http::message::{ApiError, Request, Response};
use agent_runtime::draft_file::check_free_space;
use flate2::bufread::GzDecoder;
use hyper::StatusCode;

use super::origin::protect_own_data;
use super::run_blocking;
use crate::ServerApi;
use crate::agent_ca::replace_dns_secret_after_restore;
use crate::fleet::history::record_restore;
use crate::fleet::hold::restore_notice_about_sites;
use crate::routes::DEFAULT_BODY_BYTES_MAX;

/// A restore uploads the state in parts of this many bytes, before compression. This size keeps each request below the
/// ordinary body limit, even if the data does not compress.
pub(super) const RESTORE_PART_BYTES: u64 = 3 * RESTORE_CHUNK_BYTES;

/// A small snapshot is restored without checking that it fits in memory. It counts as small if its state takes at most
/// a quarter of `limits.memory`. This constant is the divisor.
const SMALL_SNAPSHOT_MEMORY_DIVISOR: u64 = 4;

/// A restore uploads the snapshot's state in several parts. This type says which restore a part belongs to, and at
/// which offset the part starts.
#[derive(Clone, Copy)]
pub(super) struct RestorePartPosition {
    /// The restore's random ID, which is the same for all parts.
    pub id: u64,
    /// The size of the whole state, in bytes.
    pub size: u64,
    /// The number of records in the whole state.
    pub records: u64,
    /// The number of bytes before this part.
    pub offset: u64,
}

impl RestorePartPosition {
    /// Returns the URL path and query string of the request for this part. `query` is the caller's query string, which
    /// may name a datacenter.
    pub fn to_request_target(self, query: &str) -> String {
        let RestorePartPosition { id, size, records, offset } = self;
        format!("/v1/snapshot/part?id={id}&size={size}&records={records}&offset={offset}&{query}")
    }

    fn from_request(request: &Request) -> Result<RestorePartPosition, ApiError> {
        let number = |name: &str| {
            let parsed = request.parameter(name).and_then(|text| text.parse().ok());
            parsed.ok_or_else(|| ApiError::bad_request(format!("parameter {name} must be a number")))
        };
        Ok(RestorePartPosition {
            id: number("id")?,
            size: number("size")?,
            records: number("records")?,
            offset: number("offset")?,
        })
    }
}

/// Allocates the buffer for one part of a restore.
///
/// A blocking thread fills the buffer, but the calling thread frees it. The buffer is allocated here so that the same
/// thread allocates and frees it.
pub(super) fn allocate_part_buffer() -> Vec<u8> {
    Vec::with_capacity(DEFAULT_BODY_BYTES_MAX)
}

/// Receives one gzipped part of a snapshot's state from the agent that holds the archive.
pub(super) async fn receive_part(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    protect_own_data(api, request, request.parameter("origin"))?;
    let position = RestorePartPosition::from_request(request)?;
    let body = request.body.clone();
    let mut part = allocate_part_buffer();
    let part =
        run_blocking(move || match GzDecoder::new(&body[..]).take(RESTORE_PART_BYTES + 1).read_to_end(&mut part) {
            Ok(length) if (1..=RESTORE_PART_BYTES).contains(&(length as u64)) => Ok(part),
            Ok(_) => Err(format!("each uploaded part of a snapshot must contain 1 to {RESTORE_PART_BYTES} bytes")),
            Err(error) => Err(format!("could not decompress a snapshot part: {error}")),
        });
    propose_restore_part(api, request, position, &part.await?).await
}

/// Frees the staged chunks of an interrupted restore, which would otherwise stay until they expire.
pub(super) async fn cancel_restore(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    let empty = RestoreChunk {
        id: RestorePartPosition::from_request(request)?.id.into(),
        size: 0,
        offset: 1,
        bytes: [].into(),
    };
    // Send an empty chunk. The state machine rejects it, and discards the restore that the chunk belongs to.
    let _ = api.write(Command::Recover(empty)).await;
    Ok(Response::empty(StatusCode::OK))
}

/// Proposes one part of a snapshot's state to Raft. The last part replaces the cluster's state.
///
/// At a hub, the response to the last part explains how the restore affects the sites. This may be the last chance to
/// tell the operator, because the restore can remove the operator's token.
pub(super) async fn propose_restore_part(
    api: &ServerApi,
    request: &Request,
    position: RestorePartPosition,
    part: &[u8],
) -> Result<Response, ApiError> {
    let RestorePartPosition { id, size, mut offset, .. } = position;
    if offset == 0 {
        check_snapshot_fits(api, position).await?;
    }
    for chunk in part.chunks(RESTORE_CHUNK_BYTES_USIZE) {
        api.write(Command::Recover(RestoreChunk { id: id.into(), size, offset, bytes: chunk.into() })).await?;
        offset += chunk.len() as u64;
    }
    if offset == size {
        tracing::info!(bytes = size, "restored a snapshot");
        // The backup takes the place of an import that the replacement of a Consul server is waiting for.
        if api.store.is_import_pending()
            && let Some(command) = api.store.read(command_to_finish_import)
        {
            api.write(command).await?;
        }
        record_restore(api, request).await;
        if let Err(error) = replace_dns_secret_after_restore(api).await {
            tracing::warn!(%error, "could not replace the restored DNS token, which a revoked node may know: repeat `lictor revoke`");
        }
        // Ignore a failed barrier, because the restore has succeeded even if this server cannot read the restored state
        // yet.
        if api.server().barrier().await.is_ok()
            && let Some(notice) = api.store.read(restore_notice_about_sites)
        {
            tracing::warn!("{}", notice.replace('\n', " "));
            return Ok(Response::text(StatusCode::OK, notice));
        }
    }
    Ok(Response::empty(StatusCode::OK))
}

/// Rejects a state that would exhaust this server's disk or memory limit.
async fn check_snapshot_fits(
    api: &ServerApi,
    RestorePartPosition { size, records, .. }: RestorePartPosition,
) -> Result<(), ApiError> {
    let state = api.store.snapshot();
    let limit = api.limits.memory_bytes_max;
    let data_dir = api.access.settings.data_dir.clone().filter(|_| size > RESTORE_PART_BYTES);
    run_blocking(move || {
        if let Some(data_dir) = data_dir {
            // Require 3 times the size of the state. The state takes twice its size in the Raft log, and is then also
            // written to a Raft snapshot.
            check_free_space(&data_dir, size.saturating_mul(3))
                .map_err(|error| format!("cannot restore the snapshot: {error}"))?;
        }
        if limit == 0 || size <= limit / SMALL_SNAPSHOT_MEMORY_DIVISOR {
            return Ok(());
        }
        match snapshot::memory_estimate(size, records).saturating_add(snapshot::memory_estimate_of(&state)) {
            needed if needed <= limit => Ok(()),
            needed => Err(format!(
                "restoring the snapshot needs about {needed} bytes of memory, but the limit is {limit} \
                 bytes: raise limits.memory"
            )),
        }
    })
    .await
}

//! Uploads and downloads the content of revisions. The rules are in [`agent_fleet_records::desired::store`].

use agent_api::revision::{UPLOAD_BLOBS_MAX, UPLOAD_BYTES_MAX};
use agent_core::acl::rules::ResourceKind;
use agent_core::digest::Digest;
use agent_core::state::State;
use agent_core::state::blob::{BLOB_BYTES_MAX, BlobRef, BlobVerificationError, CHUNK_BYTES};
use agent_fleet_records::desired::limits::blob_storage_bytes;
use agent_fleet_records::desired::store::{self, GarbageCollection, STORE_BYTES_MAX};
use agent_fleet_records::hub::HubRecords;
use agent_http::message::authorize::{Access, Resource};
use agent_http::message::{ApiError, Request, Response};
use agent_runtime::task::spawn_blocking;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use hyper::StatusCode;

use super::access::UnprivilegedCaller;
use crate::ServerApi;
use crate::routes::{Route, ServingLocation, route};
use crate::write::update_documents_with_retry;

pub(crate) const ROUTES: &[Route] = &[
    route!(GET "/v1/fleet/blob/" => download)
        .with_permission(Access::Read, Resource::Fleet)
        .with_serving_location(ServingLocation::Hub),
    route!(PUT "/v1/fleet/blob/" => upload)
        .with_permission(Access::Write, Resource::Fleet)
        .with_serving_location(ServingLocation::Hub),
    route!(PUT "/v1/fleet/blobs" => upload_small_blobs)
        .with_permission(Access::Write, Resource::Fleet)
        .with_serving_location(ServingLocation::Hub),
];

/// Runs `work` on the current state. Uses a blocking thread if `work` reads more than `CHUNK_BYTES`. The caller passes
/// the amount in `bytes`.
pub(super) async fn spawn_blocking_if_large<T: Send + 'static>(
    api: &ServerApi,
    bytes: u64,
    work: impl FnOnce(&State) -> T + Send + 'static,
) -> Result<T, ApiError> {
    let state = api.store.snapshot();
    if bytes <= CHUNK_BYTES as u64 {
        return Ok(work(&state));
    }
    spawn_blocking(move || work(&state)).await.map_err(ApiError::internal)
}

/// Waits until this server's state is current, and then fails if this datacenter is a site.
///
/// A site must not accept uploads. It would store them together with the blobs that it received from its hub, and the
/// cleanup of unused uploads would then delete the hub's blobs too.
pub(super) async fn reject_upload_at_site(api: &ServerApi) -> Result<(), ApiError> {
    api.server().barrier().await?;
    match api.store.read(|state| state.hubs().next().map(|(hub, _)| hub.to_owned())) {
        None => Ok(()),
        Some(hub) => Err(ApiError::bad_request(format!(
            "datacenter {} is a site of {hub}, so it cannot store revisions: send the request to an agent of the hub",
            api.identity.datacenter
        ))),
    }
}

/// Runs a garbage collection (a sweep) to its end. It deletes old revisions and unused blobs, one batch at a time.
pub(super) async fn run_blob_sweep(api: &ServerApi, mut sweep: GarbageCollection) -> Result<(), ApiError> {
    loop {
        let ops = api.store.read(|state| sweep.next_batch(state));
        if ops.is_empty() {
            return Ok(());
        }
        api.server().write_documents(ops).await?;
    }
}

fn check_blob_capacity(api: &ServerApi, bytes: u64) -> Result<(), ApiError> {
    if api.store.read(store::stored_bytes) + bytes <= STORE_BYTES_MAX {
        return Ok(());
    }
    let message = format!(
        "the hub's blobs would exceed {} MiB: run `lictor fleet apply` again, which deletes abandoned uploads",
        STORE_BYTES_MAX >> 20
    );
    Err(ApiError::new(StatusCode::CONFLICT, message))
}

/// Returns the content of a blob.
///
/// A blob may hold secrets. The caller must therefore be allowed to read at least one revision item that uses this
/// blob. `acl:write` is also sufficient, because that permission already reveals token secrets.
async fn download(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    let caller = UnprivilegedCaller::of(request, ResourceKind::Fleet)?;
    let digest = Digest::parse(request.path_after_route()).map_err(ApiError::bad_request)?;
    api.server().barrier().await?;
    if let Some(caller) = caller {
        caller.authorize_blob_read(api, digest).await?;
    }
    let unknown = || ApiError::not_found(format!("there is no blob with the digest {digest}"));
    let size = api.store.read(|state| state.blob_completion_marker(&digest)).ok_or_else(unknown)?.size;
    let content = spawn_blocking_if_large(api, size, move |state| state.blob(&BlobRef { digest, size }))
        .await?
        .ok_or_else(unknown)?;
    let mut response = Response::text(StatusCode::OK, content);
    response.set_header("content-type", "application/octet-stream");
    Ok(response)
}

/// Stores one or more complete chunks of a blob. Once all chunks are stored, verifies the blob's digest and marks the
/// blob as complete. Repeating a request has no effect.
async fn upload(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    reject_upload_at_site(api).await?;
    let number = |name: &str| {
        let number = request.parameter(name).and_then(|text| text.parse().ok()).filter(|n| *n <= BLOB_BYTES_MAX);
        number.ok_or_else(|| ApiError::bad_request(format!("the ?{name}= parameter must be 0 to {BLOB_BYTES_MAX}")))
    };
    let blob = BlobRef {
        digest: Digest::parse(request.path_after_route()).map_err(ApiError::bad_request)?,
        size: number("size")?,
    };
    let offset = number("offset")?;
    let data = &request.body[..];
    let chunk_bytes = CHUNK_BYTES as u64;
    let end = offset + data.len() as u64;
    let is_aligned = offset.is_multiple_of(chunk_bytes) && (end.is_multiple_of(chunk_bytes) || end == blob.size);
    if !is_aligned || end > blob.size || data.len() > UPLOAD_BYTES_MAX {
        return Err(ApiError::bad_request(format!(
            "the body must be whole chunks of the blob, of {CHUNK_BYTES} bytes each and at most {UPLOAD_BYTES_MAX} \
             bytes together"
        )));
    }
    check_blob_capacity(api, blob_storage_bytes(&BlobRef { size: data.len() as u64, ..blob }))?;
    update_documents_with_retry(api, |state| match state.blob_completion_marker(&blob.digest) {
        Some(_) => Ok(Vec::new()),
        None => Ok(store::ops_to_put_chunks(state, &blob.digest, (offset / chunk_bytes) as u32, data)),
    })
    .await?;
    finalize_blob_if_complete(api, blob).await?;
    Ok(Response::json(request, api.limits.pretty, &true))
}

async fn finalize_blob_if_complete(api: &ServerApi, blob: BlobRef) -> Result<(), ApiError> {
    let is_due = move |state: &State| {
        state.blob_completion_marker(&blob.digest).is_none() && state.first_missing_chunk(&blob).is_none()
    };
    while api.store.read(is_due) {
        let now_ms = api.env.clock.wall_ms();
        match spawn_blocking_if_large(api, blob.size, move |state| store::ops_to_complete_blob(state, &blob, now_ms))
            .await?
        {
            Ok(ops) => _ = api.server().write_documents(ops).await?,
            Err(BlobVerificationError::Missing(_)) => break,
            Err(BlobVerificationError::Mismatch) => {
                run_blob_sweep(
                    api,
                    api.store.read(|state| GarbageCollection::plan_for_corrupt_upload(state, blob.digest)),
                )
                .await?;
                let message = format!("the chunks of {} do not match that digest: upload the blob again", blob.digest);
                return Err(ApiError::new(StatusCode::CONFLICT, message));
            }
        }
    }
    Ok(())
}

/// Stores several small blobs, each of which fits in one chunk.
async fn upload_small_blobs(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    reject_upload_at_site(api).await?;
    // Discard the decoder's error, because it would quote the body.
    let texts = serde_json::from_slice::<Vec<String>>(&request.body).ok().filter(|all| all.len() <= UPLOAD_BLOBS_MAX);
    let decode = |text: &String| STANDARD.decode(text).ok().filter(|content| content.len() <= CHUNK_BYTES);
    let contents: Vec<_> = texts.and_then(|texts| texts.iter().map(decode).collect()).ok_or_else(|| {
        ApiError::bad_request(format!(
            "the body must be a JSON list of at most {UPLOAD_BLOBS_MAX} base64 strings, each for at most \
             {CHUNK_BYTES} bytes"
        ))
    })?;
    check_blob_capacity(api, contents.iter().map(|content| blob_storage_bytes(&BlobRef::of(content))).sum())?;
    let now_ms = api.env.clock.wall_ms();
    for ops in api.store.read(|state| store::ops_to_put_single_chunk_blobs(state, &contents, now_ms)) {
        api.server().write_documents(ops).await?;
    }
    Ok(Response::json(request, api.limits.pretty, &true))
}

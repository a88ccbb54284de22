//! `/v1/plugins` and `/v1/plugin`: the replicated plugin store. Consul has no equivalent.
//!
//! Files are transferred in chunks, which bounds the messages between agents. The rules are in
//! [`agent_core::state::plugin`]. In addition, if `plugin_trust` is set, only files signed by one of its keys can be
//! published.

pub mod fetch;
pub mod files;
pub mod nodes;
pub mod reporter;
pub mod view;

use agent_cluster::leader::propose::propose;
use agent_compat::go::parse_uint;
use agent_compat::json;
use agent_core::digest::Digest;
use agent_core::signature;
use agent_core::state::plugin::{self, CHUNK_BYTES, RELEASE_FILE_BYTES_MAX};
use agent_core::state::{Command, Refusal, Reply, State};
use agent_core::watch::Topic;
use agent_http::message::authorize::{Access, Resource};
use agent_http::message::decode::parse_first_json_value;
use agent_http::message::{ApiError, Request, Response};
use agent_local::plugin::trust::signature_error_message;
use bytes::Bytes;
use hyper::StatusCode;

use super::ServerApi;
use super::read::{Consistency, ReadOptions, barrier, read};
use super::routes::{Route, ServingLocation, route};
use view::{PluginView, PublishRequest, UploadProgressView};

pub(super) const ROUTES: &[Route] = &[
    route!(GET "/v1/plugins" => list),
    route!(GET "/v1/plugin/name/" => show),
    route!(PUT "/v1/plugin/name/" => publish),
    route!(DELETE "/v1/plugin/name/" => remove),
    route!(GET "/v1/plugin/chunk/" => get_chunk_or_upload_progress),
    route!(PUT "/v1/plugin/chunk/" => upload),
    route!(GET "/v1/plugin/nodes/" => nodes::list).with_serving_location(ServingLocation::Leader),
    route!(PUT "/v1/internal/plugin-report/" => nodes::receive_plugin_report)
        .with_serving_location(ServingLocation::Leader),
    route!(GET "/v1/internal/plugin-report/" => nodes::poll_stored_report)
        .with_serving_location(ServingLocation::Leader),
];

/// The header of a chunk response that gives the size of the whole plugin file, in bytes.
pub(crate) const SIZE_HEADER: &str = "x-lictor-file-size";

async fn list(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    let options = ReadOptions::parse(api, request)?;
    request.require(Access::List, Resource::KeyPrefix(plugin::KEY_PREFIX))?;
    let topics = || vec![Topic::PLUGINS, Topic::KvPrefix(plugin::KEY_PREFIX.to_owned())];
    let found = read(api, &options, topics, State::plugin_list).await?;
    let may_read =
        |name: &str| request.authorizer.allows(Access::Read, Resource::Key(&plugin::plugin_version_key(name)));
    let readable = found.value.iter().filter(|one| may_read(&one.plugin.name));
    let views: Vec<PluginView> = readable.map(PluginView::new).collect();
    Ok(found.json(api, request, &views))
}

async fn show(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    let options = ReadOptions::parse(api, request)?;
    let (name, key) = plugin_name_and_key(request)?;
    request.require(Access::Read, Resource::Key(&key))?;
    let topics = || vec![Topic::plugin(name), Topic::KvKey(key.clone())];
    let found = read(api, &options, topics, |state| state.plugin(name)).await?;
    Ok(match &found.value {
        Some(plugin) => found.json(api, request, &PluginView::new(plugin)),
        None => found.not_found(),
    })
}

/// Publishes a fully uploaded file.
async fn publish(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    let (name, key) = plugin_name_and_key(request)?;
    request.require(Access::Write, Resource::Key(&key))?;
    let bad = |reason: String| ApiError::bad_request(format!("Request decode failed: {reason}"));
    let body = parse_first_json_value(&request.body).map_err(bad)?;
    let publication: PublishRequest = json::decode_value(&body).map_err(|error| bad(error.to_string()))?;
    let version = publication.into_plugin_version().map_err(bad)?;
    let trusted = &api.limits.plugin_trust;
    signature::check_file_signature(&version.digest, version.signature.as_ref(), trusted)
        .map_err(|distrust| ApiError::new(StatusCode::FORBIDDEN, signature_error_message(&distrust)))?;
    let cas = parse_uint_parameter(request, "cas")?;
    let reply = write(api, Command::PluginSet { name: name.to_owned(), version: Box::new(version), cas }).await?;
    Ok(Response::json(request, api.limits.pretty, &(reply != Reply::Bool(false))))
}

async fn remove(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    let (name, key) = plugin_name_and_key(request)?;
    request.require(Access::Write, Resource::Key(&key))?;
    write(api, Command::PluginRemove { name: name.to_owned() }).await?;
    Ok(Response::json(request, api.limits.pretty, &true))
}

/// Stores a chunk. Returns 409 if it is not the next chunk. A client can get the expected offset by sending a GET
/// request with `?have`.
async fn upload(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    let digest = requested_digest(request)?;
    request.require(Access::Write, Resource::KeyPrefix(plugin::KEY_PREFIX))?;
    let missing = |name| ApiError::bad_request(format!("the parameter {name} is missing"));
    let size = parse_uint_parameter(request, "size")?.ok_or_else(|| missing("size"))?;
    let offset = parse_uint_parameter(request, "offset")?.ok_or_else(|| missing("offset"))?;
    // Reject an oversized chunk here, because the Raft log would store it even if the state machine rejected it.
    if request.body.len() as u64 > CHUNK_BYTES {
        let bytes = request.body.len();
        let text = format!("but the limit is {CHUNK_BYTES}");
        return Err(ApiError::new(StatusCode::PAYLOAD_TOO_LARGE, format!("the chunk has {bytes} bytes, {text}")));
    }
    // Not a server error, after which a client would try again. An invalid size gets its own error.
    if offset == 0 && size <= RELEASE_FILE_BYTES_MAX {
        let missing = size.saturating_sub(api.store.read(|state| upload_progress(state, &digest).have));
        let fits = api.shedding.data.check(&api.store, missing).await;
        fits.map_err(|error| ApiError::new(StatusCode::PAYLOAD_TOO_LARGE, error.to_string()))?;
    }
    let bytes = request.body[..].into();
    write(api, Command::PluginChunk { digest, size, offset, bytes }).await?;
    Ok(Response::json(request, api.limits.pretty, &true))
}

/// Returns the chunk at `?offset` of a fully uploaded plugin file. `?start` and `?length` select a part of that chunk.
/// With `?have`, returns the progress of the upload instead.
async fn get_chunk_or_upload_progress(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    let digest = requested_digest(request)?;
    request.require(Access::Read, Resource::KeyPrefix(plugin::KEY_PREFIX))?;
    if request.has_parameter("have") {
        barrier(api, Consistency::Default).await?;
        let view = api.store.read(|state| upload_progress(state, &digest));
        return Ok(Response::json(request, api.limits.pretty, &view));
    }
    let offset = parse_uint_parameter(request, "offset")?.unwrap_or(0);
    // Content is immutable, so a read barrier is needed only if the chunk is missing locally.
    let mut found = api.store.read(|state| chunk_at_offset(state, &digest, offset));
    if found.is_none() {
        barrier(api, Consistency::Default).await?;
        found = api.store.read(|state| chunk_at_offset(state, &digest, offset));
    }
    let (size, bytes) =
        found.ok_or_else(|| ApiError::not_found(format!("plugin file {digest} has no chunk at offset {offset}")))?;
    let mut response = Response::text(StatusCode::OK, slice_requested_range(request, &bytes)?);
    response.set_header("content-type", "application/octet-stream");
    response.set_header(SIZE_HEADER, &size.to_string());
    Ok(response)
}

fn slice_requested_range(request: &Request, chunk: &Bytes) -> Result<Bytes, ApiError> {
    let size = chunk.len() as u64;
    let start = parse_uint_parameter(request, "start")?.unwrap_or(0);
    let end = parse_uint_parameter(request, "length")?.map_or(size, |length| start.saturating_add(length));
    if start > end || end > size {
        return Err(ApiError::bad_request(format!("start and length exceed the chunk, which has {size} bytes")));
    }
    Ok(chunk.slice(start as usize..end as usize))
}

fn upload_progress(state: &State, digest: &Digest) -> UploadProgressView {
    let file = state.plugin_files.get(digest);
    let (have, complete) = file.map_or((0, false), |file| (file.uploaded_bytes(), file.is_complete()));
    UploadProgressView { digest: digest.to_string(), have, complete }
}

/// Returns the size of a complete file and its chunk at `offset`, without copying.
fn chunk_at_offset(state: &State, digest: &Digest, offset: u64) -> Option<(u64, Bytes)> {
    let file = state.plugin_files.get(digest).filter(|file| file.is_complete())?;
    let place = usize::try_from(offset / CHUNK_BYTES).ok().filter(|_| offset.is_multiple_of(CHUNK_BYTES))?;
    let chunk = file.chunks.get(place)?;
    Some((file.size, Bytes::from_owner(chunk.clone())))
}

/// Proposes a command. If the command is rejected, returns 409 for an incomplete upload and 400 for any other reason.
async fn write(api: &ServerApi, command: Command) -> Result<Reply, ApiError> {
    let applied = propose(&api.consensus, &api.levels, &api.metrics, command).await;
    match applied.map_err(ApiError::internal)?.reply {
        Reply::Refused(refusal @ Refusal::PluginIncomplete { .. }) => {
            Err(ApiError::new(StatusCode::CONFLICT, refusal.to_string()))
        }
        Reply::Refused(refusal) => Err(ApiError::bad_request(refusal.to_string())),
        reply => Ok(reply),
    }
}

/// Returns the plugin's name, and the KV key that selects the version to run.
fn plugin_name_and_key(request: &Request) -> Result<(&str, String), ApiError> {
    let name = request.path_after_route();
    plugin::check_name(name).map_err(ApiError::bad_request)?;
    Ok((name, plugin::plugin_version_key(name)))
}

fn requested_digest(request: &Request) -> Result<Digest, ApiError> {
    Digest::parse(request.path_after_route()).map_err(ApiError::bad_request)
}

fn parse_uint_parameter(request: &Request, name: &str) -> Result<Option<u64>, ApiError> {
    let bad = |reason| ApiError::bad_request(format!("the parameter {name} is not a number: {reason}"));
    request.parameter(name).map(parse_uint).transpose().map_err(bad)
}

#[cfg(test)]
mod tests;

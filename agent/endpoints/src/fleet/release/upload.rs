//! Stores the chunks of a release file on the hub's servers.
//!
//! The receiving server repeats each request at every other live server, with the caller's token. The response is the
//! offset at which the upload continues, so an empty chunk at offset 0 asks what is missing.

use std::time::Duration;

use agent_cluster::rpc::{HttpHead, RequestHead};
use agent_core::acl::rules::Kind;
use agent_core::fleet::release::transfer::{ChunkRequest, upload_offset};
use agent_gossip::Status;
use agent_http::message::{ApiError, Request, Response};
use agent_raft::Server;
use futures_util::future::join_all;
use hyper::StatusCode;
use tokio::time::timeout;

use super::parse_chunk_request;
use crate::ServerApi;
use crate::fleet::access::LimitedCaller;
use crate::fleet::blob::catch_up_and_require_hub;

/// How long another server may take to store a chunk, which includes verifying the file after its last chunk.
const SERVER_TIMEOUT: Duration = Duration::from_secs(15);

pub(super) async fn upload(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    catch_up_and_require_hub(api).await?;
    let chunk = parse_chunk_request(request, request.path_after_pattern())?;
    if request.body.len() as u64 > chunk.blob.size - chunk.offset {
        return Err(ApiError::bad_request("the body extends beyond the size of the file"));
    }
    // Every apply asks what is missing, even if it leaves the releases as they are.
    if let Some(caller) = LimitedCaller::of(request, Kind::Fleet)?.filter(|_| !request.body.is_empty()) {
        caller.require_release_upload()?;
    }
    let offset = match request.has_parameter("single-server") {
        true => store_here(api, request, chunk).await?,
        false => store_on_quorum(api, request, chunk).await?,
    };
    Ok(Response::json(request, api.limits.pretty, &offset))
}

async fn store_here(api: &ServerApi, request: &Request, chunk: ChunkRequest) -> Result<u64, ApiError> {
    api.fleet.renew_release_file(&chunk.blob.digest);
    api.release_files.append(chunk.blob, chunk.offset, request.body.to_vec()).await.map_err(ApiError::internal)
}

async fn store_on_quorum(api: &ServerApi, request: &Request, chunk: ChunkRequest) -> Result<u64, ApiError> {
    let servers = api.consensus.servers();
    let stores: Vec<_> = servers.iter().map(|server| store_on(api, request, chunk, server)).collect();
    let results = join_all(stores).await;
    let (mut stored, mut failures) = (Vec::new(), String::new());
    for (server, result) in servers.iter().zip(results) {
        if let Err(error) = &result {
            failures.push_str(&format!("; {}: {error}", server.node));
        }
        stored.push((server.voter, result.ok()));
    }
    let message = || format!("a quorum of the hub's servers must store the file{failures}");
    upload_offset(&stored).ok_or_else(|| ApiError::new(StatusCode::SERVICE_UNAVAILABLE, message()))
}

async fn store_on(api: &ServerApi, request: &Request, chunk: ChunkRequest, server: &Server) -> Result<u64, ApiError> {
    if server.id == api.identity.node_id {
        return store_here(api, request, chunk).await;
    }
    // Every chunk would otherwise wait for the timeout.
    if !api.gossip.roster().members.iter().any(|it| it.status == Status::Alive && *it.profile.name == *server.node) {
        return Err(ApiError::internal("the server is not alive"));
    }
    let ChunkRequest { blob, offset } = chunk;
    let uri = format!("/v1/fleet/release-file/{}?size={}&offset={offset}&single-server", blob.digest.hex(), blob.size);
    let head = RequestHead::Http(HttpHead { uri: uri.into(), ..HttpHead::of(request, &api.identity.node_name) });
    let response = timeout(SERVER_TIMEOUT, api.servers.forward_http(server.address, &head, request.body.clone())).await;
    let response = response.map_err(ApiError::internal)?.map_err(ApiError::internal)?;
    match response.status {
        StatusCode::OK => serde_json::from_slice(response.body_bytes()).map_err(ApiError::internal),
        StatusCode::NOT_FOUND => Err(ApiError::internal("the server cannot store releases: upgrade it to lictor 0.8")),
        _ => Err(ApiError::internal(String::from_utf8_lossy(response.body_bytes()))),
    }
}

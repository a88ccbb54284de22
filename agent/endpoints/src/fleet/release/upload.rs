//! Stores the chunks of a release file on the hub's servers.
//!
//! The server that receives a request forwards it to every other live server, with the caller's token.
//!
//! Each response contains the offset of the next byte to upload. To find out where to resume, a client sends an empty
//! chunk at offset 0.

use std::time::Duration;

use agent_cluster::rpc::{HttpHead, RequestHead};
use agent_core::acl::rules::ResourceKind;
use agent_fleet_records::release::transfer::{ChunkRequest, upload_offset};
use agent_gossip::Status;
use agent_http::message::{ApiError, Request, Response};
use agent_raft::Server;
use agent_runtime::silence;
use futures_util::future::join_all;
use hyper::StatusCode;

use super::parse_chunk_request;
use crate::ServerApi;
use crate::fleet::access::UnprivilegedCaller;
use crate::fleet::blob::reject_upload_at_site;

/// How long another server may take to store a chunk, which includes verifying the file after its last chunk.
const STORE_CHUNK_TIMEOUT: Duration = Duration::from_secs(15);

pub(super) async fn upload(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    reject_upload_at_site(api).await?;
    let chunk = parse_chunk_request(request, request.path_after_route())?;
    if request.body.len() as u64 > chunk.blob.size - chunk.offset {
        return Err(ApiError::bad_request("the body extends beyond the size of the file"));
    }
    // An empty chunk uploads nothing: the client only wants to know how much of the file is stored. Every `fleet apply`
    // sends such a request, even if it changes no release, so it must not need the upload permission.
    if let Some(caller) = UnprivilegedCaller::of(request, ResourceKind::Fleet)?.filter(|_| !request.body.is_empty()) {
        caller.authorize_release_upload()?;
    }
    let offset = match request.has_parameter("single-server") {
        true => store_chunk_locally(api, request, chunk).await?,
        false => store_chunk_on_quorum(api, request, chunk).await?,
    };
    Ok(Response::json(request, api.limits.pretty, &offset))
}

async fn store_chunk_locally(api: &ServerApi, request: &Request, chunk: ChunkRequest) -> Result<u64, ApiError> {
    api.fleet.releases.postpone_release_file_deletion(&chunk.blob.digest);
    api.site_node
        .release_files
        .append(chunk.blob, chunk.offset, request.body.to_vec())
        .await
        .map_err(ApiError::internal)
}

async fn store_chunk_on_quorum(api: &ServerApi, request: &Request, chunk: ChunkRequest) -> Result<u64, ApiError> {
    let servers = api.consensus.servers();
    let stores: Vec<_> = servers.iter().map(|server| store_chunk_on_server(api, request, chunk, server)).collect();
    let results = join_all(stores).await;
    let mut stored = Vec::new();
    let mut failures = String::new();
    for (server, result) in servers.iter().zip(results) {
        if let Err(error) = &result {
            failures.push_str(&format!("; {}: {error}", server.node));
        }
        stored.push((server.voter, result.ok()));
    }
    let message = || format!("a quorum of the hub's servers must store the file{failures}");
    upload_offset(&stored).ok_or_else(|| ApiError::new(StatusCode::SERVICE_UNAVAILABLE, message()))
}

async fn store_chunk_on_server(
    api: &ServerApi,
    request: &Request,
    chunk: ChunkRequest,
    server: &Server,
) -> Result<u64, ApiError> {
    if server.id == api.identity.node_id {
        return store_chunk_locally(api, request, chunk).await;
    }
    // Fail at once if the server is not alive, because every chunk would otherwise wait for the timeout.
    if !api.gossip.roster().members.iter().any(|it| it.status == Status::Alive && *it.profile.name == *server.node) {
        return Err(ApiError::internal("the server is not alive"));
    }
    let ChunkRequest { blob, offset } = chunk;
    let uri = format!("/v1/fleet/release-file/{}?size={}&offset={offset}&single-server", blob.digest.hex(), blob.size);
    let head = RequestHead::Http(HttpHead { uri: uri.into(), ..HttpHead::of(request, &api.identity.node_name) });
    let response =
        silence::timeout(STORE_CHUNK_TIMEOUT, api.servers.forward_http(server.address, &head, request.body.clone()))
            .await;
    let response = response.map_err(ApiError::internal)?.map_err(ApiError::internal)?;
    match response.status {
        StatusCode::OK => serde_json::from_slice(response.body_bytes()).map_err(ApiError::internal),
        _ => Err(ApiError::internal(String::from_utf8_lossy(response.body_bytes()))),
    }
}

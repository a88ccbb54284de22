//! `/v1/operator`: the Raft configuration.

use agent_http::message::authorize::{Access, Resource};
use agent_http::message::{ApiError, Request, Response};
use agent_raft::{Change, Consensus};
use hyper::StatusCode;
use serde::Serialize;

use super::ServerApi;
use super::routes::{Route, route};

pub(super) const ROUTES: &[Route] = &[
    route!(GET "/v1/operator/raft/configuration" => raft_configuration)
        .with_permission(Access::Read, Resource::Operator),
    route!(DELETE "/v1/operator/raft/peer" => raft_remove_peer).with_permission(Access::Write, Resource::Operator),
    route!(POST "/v1/operator/raft/transfer-leader" => transfer_leader)
        .with_permission(Access::Write, Resource::Operator),
];

/// The Consul Raft protocol version that these responses imitate.
const RAFT_PROTOCOL: &str = "3";

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct Configuration {
    servers: Vec<ServerView>,
    index: u64,
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct ServerView {
    #[serde(rename = "ID")]
    id: String,
    node: String,
    address: String,
    leader: bool,
    protocol_version: &'static str,
    voter: bool,
}

fn server_views(consensus: &Consensus) -> Vec<ServerView> {
    let leader = consensus.known_leader().map(|server| server.id);
    let view = |server: agent_raft::Server| ServerView {
        leader: leader.as_ref() == Some(&server.id),
        id: server.id,
        node: server.node,
        address: server.address.to_string(),
        protocol_version: RAFT_PROTOCOL,
        voter: server.voter,
    };
    consensus.servers().into_iter().map(view).collect()
}

async fn raft_configuration(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    let configuration = Configuration { servers: server_views(&api.consensus), index: 0 };
    Ok(Response::json(request, api.limits.pretty, &configuration))
}

/// Removes a permanently failed server, by ID or address.
async fn raft_remove_peer(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    let known = api.consensus.servers();
    let found = match (request.parameter("id"), request.parameter("address")) {
        (None, None) => {
            let text =
                "Bad request: Must specify either ?id with the server's ID or ?address with IP:port of peer to remove";
            return Err(ApiError::bad_request(text));
        }
        (Some(_), Some(_)) => {
            return Err(ApiError::bad_request("Bad request: Must specify only one of ?id or ?address"));
        }
        (Some(id), None) => {
            let found = known.iter().find(|server| server.id == id);
            found.ok_or_else(|| format!("id {id:?} was not found in the Raft configuration"))
        }
        (None, Some(address)) => {
            let found = known.iter().find(|server| server.address.to_string() == address);
            found.ok_or_else(|| format!("address {address:?} was not found in the Raft configuration"))
        }
    };
    let server = found.map_err(ApiError::internal)?;
    if known.len() < 2 {
        return Err(ApiError::internal("could not remove the server: it is the only server in the datacenter"));
    }
    change_raft_configuration(api, &Change::Remove(server.id.clone())).await?;
    Ok(Response::empty(StatusCode::OK))
}

/// Transfers leadership to the server named by `id`, or else to the most up-to-date server.
async fn transfer_leader(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    let to = request.parameter("id").filter(|id| !id.is_empty()).map(str::to_owned);
    change_raft_configuration(api, &Change::Transfer(to)).await?;
    Ok(Response::json(request, api.limits.pretty, &TransferLeaderResponse { success: true }))
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct TransferLeaderResponse {
    success: bool,
}

async fn change_raft_configuration(api: &ServerApi, change: &Change) -> Result<(), ApiError> {
    api.consensus.change_membership(change).await.map_err(ApiError::internal)
}

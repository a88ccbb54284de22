//! `PUT /v1/sites/forward/SITE`: turns an HTTP connection into a TCP connection to a port at a site.
//!
//! ```text
//! command ── HTTP upgrade ── client agent ── RPC tunnel ── hub server ── site connection ── site server ── target
//!                            (optional)                    at_hub.rs                        at_site.rs
//! ```
//!
//! The route rejects HTTP requests that another agent has forwarded, so sites, peers and other datacenters cannot use
//! it.

pub(crate) mod at_hub;
pub(crate) mod at_site;

use std::sync::Arc;

use agent_cluster::rpc::frame::ProxyAddress;
use agent_cluster::rpc::tunnel::{PortForwardRequest, TunnelTarget};
use agent_core::forwarding::Policy;
use agent_fleet::forward::read_reply;
use agent_fleet_records::forward::{
    CONNECTION_TIME_LIMIT_DEFAULT, Refusal, Target, UPGRADE_PROTOCOL, parse_time_limit,
};
use agent_http::message::request::UpgradeHandler;
use agent_http::message::{ApiError, Request, Response};
use agent_runtime::env::{BoxFuture, Stream};
use hyper::StatusCode;
use tokio::io::copy_bidirectional;
use tokio::time::timeout;

use self::at_hub::ForwardSession;
use crate::routes::{Route, route};
use crate::{Api, ClientApi};

pub(crate) const ROUTES: &[Route] = &[route!(here PUT "/v1/sites/forward/" => forward_port)];

async fn forward_port(api: &Api, request: &Request) -> Result<Response, ApiError> {
    let Some(upgrade) = &request.upgrade else {
        return Err(ApiError::bad_request("the request needs an Upgrade header: use `lictor site forward`"));
    };
    let order = decode_forward_request(request)?;
    let token = request.authorizer.token();
    let handler: UpgradeHandler = match api {
        Api::Server(server) => {
            let session = ForwardSession::open(Arc::clone(server), order, token.to_owned()).await.map_err(api_error)?;
            Box::new(move |client: Box<dyn Stream>| -> BoxFuture<'static, ()> { Box::pin(session.run(client)) })
        }
        Api::Client(agent) => {
            let time_limit = order.time_limit;
            let mut server = open_tunnel_through_server(agent, order, token).await?;
            Box::new(move |mut client: Box<dyn Stream>| -> BoxFuture<'static, ()> {
                // The result of the copy need not be logged here, because the hub server logs how the connection ended.
                Box::pin(async move { drop(timeout(time_limit, copy_bidirectional(&mut client, &mut server)).await) })
            })
        }
    };
    upgrade.try_send(handler).map_err(|_| ApiError::internal("the HTTP connection cannot be upgraded"))?;
    let mut response = Response::empty(StatusCode::SWITCHING_PROTOCOLS);
    response.set_header("connection", "upgrade");
    response.set_header("upgrade", UPGRADE_PROTOCOL);
    Ok(response)
}

fn decode_forward_request(request: &Request) -> Result<PortForwardRequest, ApiError> {
    let target = request.parameter("address").unwrap_or_default().parse::<Target>();
    let time_limit = request.parameter("time-limit").map_or(Ok(CONNECTION_TIME_LIMIT_DEFAULT), parse_time_limit);
    Ok(PortForwardRequest {
        site: request.path_after_route().to_ascii_lowercase(),
        target: target.map_err(ApiError::bad_request)?,
        time_limit: time_limit.map_err(ApiError::bad_request)?,
        client: request.sender.client_address(),
    })
}

async fn open_tunnel_through_server(
    api: &ClientApi,
    order: PortForwardRequest,
    token: &str,
) -> Result<Box<dyn Stream>, ApiError> {
    let target = &TunnelTarget::Forward(order);
    let credential = &ProxyAddress { service: "".into(), host: "".into(), port: 0, token: token.into() };
    let open = |server| api.servers.pool.tunnel(server, target, credential);
    let mut stream = api.servers.call_with_retries(Policy::ONE_ROUND, open).await.map_err(ApiError::internal)?;
    read_reply(&mut stream).await.map_err(api_error)?;
    Ok(stream)
}

fn api_error(refusal: Refusal) -> ApiError {
    let status = match refusal {
        Refusal::UnknownToken
        | Refusal::WeakToken
        | Refusal::OtherHub
        | Refusal::HubPolicy
        | Refusal::Unauthenticated
        | Refusal::NotListed
        | Refusal::AgentPort => StatusCode::FORBIDDEN,
        Refusal::UnknownSite | Refusal::UnknownNode | Refusal::AddressReused => StatusCode::NOT_FOUND,
        Refusal::TooMany => StatusCode::TOO_MANY_REQUESTS,
        Refusal::Unavailable => StatusCode::SERVICE_UNAVAILABLE,
        Refusal::Offline
        | Refusal::NoResponse
        | Refusal::TimedOut
        | Refusal::ConnectionRefused
        | Refusal::Unreachable => StatusCode::BAD_GATEWAY,
    };
    ApiError::new(status, refusal)
}

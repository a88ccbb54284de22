//! Serves the recent measurements of a plugin check or script check, for the web UI's plots.
//!
//! Only the agent that runs a check has the check's values. Servers accept RPC, so any agent can get the values of a
//! server. Client agents accept no RPC, so their values are available only from their own HTTP API.

use std::time::Duration;

use agent_cluster::gossip::roster;
use agent_cluster::rpc::{HttpHead, RequestHead};
use agent_compat::go::escape_query;
use agent_core::leader::reconcile::GossipPresence;
use agent_http::message::authorize::{Access, Resource};
use agent_http::message::{ApiError, Request, Response};
use agent_runtime::silence::timeout;
use bytes::Bytes;
use hyper::StatusCode;

use super::check::acl_resource_of_check;
use crate::read::check_namespace;
use crate::routes::{Route, remote_datacenter, route};
use crate::{AgentApi, Api, ServerApi};

pub(crate) const ROUTES: &[Route] = &[
    route!(here GET "/v1/agent/measurements" => serve_agent_measurements),
    route!(GET "/v1/internal/ui/measurements" => serve_server_measurements),
];

/// The deadline for another server's response.
const SERVER_RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);

/// Serves the measurements of a check on this agent. Fails if `?node=` and `?dc=` name another agent. A caller can use
/// these parameters to verify that it reached the right agent, even without permission to read `/v1/agent/self`.
async fn serve_agent_measurements(api: &Api, request: &Request) -> Result<Response, ApiError> {
    check_namespace(request)?;
    if let Some(node) = request.parameter("node") {
        request.require(Access::Read, Resource::Node(node))?;
        if node != api.identity.node_name || remote_datacenter(api, request).is_some() {
            return Err(ApiError::not_found(format!("this agent is not node {node:?} of the requested datacenter")));
        }
    }
    serve_local_measurements(api, request)
}

/// Returns the measurements of a local check. If the token may not read the check, responds as if the check did not
/// exist.
fn serve_local_measurements(api: &AgentApi, request: &Request) -> Result<Response, ApiError> {
    let id = required_parameter(request, "check")?;
    let view = api.local.view();
    let check = view
        .checks
        .get(id)
        .filter(|local| request.authorizer.allows(Access::Read, acl_resource_of_check(api, &local.check)));
    let check = check.ok_or_else(|| ApiError::not_found(format!("Unknown check ID {id:?}")))?;
    let measured = api.plugins.as_ref().map(|plugins| plugins.histories.measurements_for_check(&check.spec));
    Ok(Response::json(request, api.limits.pretty, &measured.unwrap_or_default()))
}

async fn serve_server_measurements(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    let node = required_parameter(request, "node")?;
    let check = required_parameter(request, "check")?;
    request.require(Access::Read, Resource::Node(node))?;
    if node == api.identity.node_name {
        return serve_local_measurements(api, request);
    }
    let servers = roster::servers_in_datacenter(&api.gossip.roster(), &api.identity.datacenter)
        .into_iter()
        .map(|found| found.server);
    let mut reachable = servers.filter(|server| server.name == node && server.presence == GossipPresence::Alive);
    // Never forward a request that was already forwarded. Such a request can arrive here if this server has taken over
    // the target server's address.
    let Some(server) = reachable.next().filter(|_| !request.has_parameter("forwarded")) else {
        let reason = format!("node {node:?} is not a reachable server: request /v1/agent/measurements from its agent");
        return Err(ApiError::not_found(reason));
    };
    let uri = format!("{}?forwarded&node={}&check={}", request.path, escape_query(node), escape_query(check));
    let token = request.authorizer.token();
    let agent = request.receiving_agent_name(&api.identity.node_name);
    let head = RequestHead::Http(HttpHead {
        method: "GET",
        uri: uri.into(),
        token,
        agent,
        peer: request.sender.client_address(),
    });
    let cause =
        match timeout(SERVER_RESPONSE_TIMEOUT, api.servers.forward_http(server.address, &head, Bytes::new())).await {
            Ok(Ok(response)) => return Ok(response),
            Ok(Err(error)) => error.to_string(),
            Err(_) => "timed out".to_owned(),
        };
    Err(ApiError::new(StatusCode::SERVICE_UNAVAILABLE, format!("could not reach server {node:?}: {cause}")))
}

fn required_parameter<'a>(request: &'a Request, parameter: &str) -> Result<&'a str, ApiError> {
    let value = request.parameter(parameter).filter(|value| !value.is_empty());
    value.ok_or_else(|| ApiError::bad_request(format!("Missing ?{parameter}= parameter")))
}

//! Answers the client agents of a site, which authenticate with `node:write` on their own node.

use agent_core::fleet::release::transfer::{FetchError, RevisionStability};
use agent_http::message::authorize::{Access, Resource};
use agent_http::message::{ApiError, Request, Response};
use hyper::StatusCode;

use super::parse_chunk_request;
use crate::ServerApi;

/// Returns a chunk of an assigned file, or status 202 while the server is still getting the file.
pub(super) async fn read_chunk(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    request.require(Access::Write, Resource::Node(request.path_after_pattern()))?;
    let chunk = parse_chunk_request(request, request.parameter("digest").unwrap_or_default())?;
    match api.fleet.read_release_chunk(chunk).await {
        Ok(Some(data)) => {
            let mut response = Response::text(StatusCode::OK, data);
            response.set_header("content-type", "application/octet-stream");
            Ok(response)
        }
        Ok(None) => Ok(Response::empty(StatusCode::ACCEPTED)),
        Err(error @ FetchError::NotAssigned) => Err(ApiError::not_found(error)),
        Err(FetchError::Disk(cause)) => {
            Err(ApiError::new(StatusCode::SERVICE_UNAVAILABLE, format!("server {}: {cause}", api.identity.node_name)))
        }
        Err(error) => Err(ApiError::new(StatusCode::SERVICE_UNAVAILABLE, error)),
    }
}

/// Returns the hub's [`RevisionStability`] of a revision, or `null` if the hub does not respond.
pub(super) async fn probe_hub_and_get_stability(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    request.require(Access::Write, Resource::Node(request.path_after_pattern()))?;
    let revision = request.parameter("revision").unwrap_or("0").parse::<u64>();
    let revision = revision.map_err(|_| ApiError::bad_request("the ?revision= parameter must be a number"))?;
    let contact = api.fleet.contact_hub(revision, false).await;
    let stability =
        contact.map(|contact| RevisionStability { is_stable: contact.is_stable, restarts: contact.restarts });
    Ok(Response::json(request, api.limits.pretty, &stability))
}

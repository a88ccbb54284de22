//! Endpoints that a site's client agents use to download release files and to check that the hub is reachable. A client
//! agent needs `node:write` on its own node.

use agent_fleet_records::release::transfer::{FetchError, RevisionQueryResponse};
use agent_http::message::authorize::{Access, Resource};
use agent_http::message::{ApiError, Request, Response};
use hyper::StatusCode;

use super::parse_chunk_request;
use crate::ServerApi;

/// Returns a chunk of a release file that the hub has assigned to this site, or status 202 while this server is still
/// downloading the file.
pub(super) async fn read_chunk(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    request.require(Access::Write, Resource::Node(request.path_after_route()))?;
    let chunk = parse_chunk_request(request, request.parameter("digest").unwrap_or_default())?;
    match api.fleet.releases.read_release_chunk(chunk).await {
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

/// Asks the hub whether the revision in `?revision=` is stable. Responds with a [`RevisionQueryResponse`], or with
/// `null` if the hub does not respond.
pub(super) async fn query_revision_stability(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    request.require(Access::Write, Resource::Node(request.path_after_route()))?;
    let revision = request.parameter("revision").unwrap_or("0").parse::<u64>();
    let revision = revision.map_err(|_| ApiError::bad_request("the ?revision= parameter must be a number"))?;
    let contact = api.fleet.releases.contact_hub(revision, false).await;
    let stability =
        contact.map(|contact| RevisionQueryResponse { is_stable: contact.is_stable, restarts: contact.restarts });
    Ok(Response::json(request, api.limits.pretty, &stability))
}

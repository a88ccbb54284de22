//! Checks the token of a request before a large body is read, so that a caller without permission cannot fill memory.
//!
//! This check only serves to reject requests early. An admitted request is still authorized by its route and handler.

use std::error::Error;
use std::time::Duration;

use agent_cluster::acl::TokenPurpose;
use agent_compat::go::encode_query;
use agent_http::message::authorize::{Access, Authorizer, Resource, permission_denied_error};
use agent_http::message::{ApiError, Request};
use bytes::Bytes;
use http_body_util::BodyExt;
use hyper::body::Body;
use hyper::header::HeaderMap;
use hyper::{Method, StatusCode};
use serde_json::Value;
use tokio::sync::SemaphorePermit;
use tokio::time::timeout;

use crate::routes::{BodyLimit, Route, check_route_permission, remote_datacenter};
use crate::token_resolution::resolve_token_on_any_agent;
use crate::{Api, respond_to_forwarded_request};

/// The size of the largest request body that is read before its token is checked, in bytes. Such a body needs no early
/// check, because it uses no more memory than its connection's buffers.
pub(super) const UNAUTHENTICATED_BODY_BYTES_MAX: u64 = 16 << 10;

/// A client that stalls in a body may keep its connection for as long as an idle one.
const BODY_SILENCE_MAX: Duration = Duration::from_secs(600);

/// Reads a whole body, however slowly it arrives. Fails if the client stops sending.
pub(super) async fn collect_until_silent<B>(mut body: B) -> Result<Bytes, B::Error>
where
    B: Body<Data = Bytes, Error = Box<dyn Error + Send + Sync>> + Unpin,
{
    let mut chunks = Vec::new();
    while let Some(frame) = timeout(BODY_SILENCE_MAX, body.frame()).await.map_err(|_| "timed out")? {
        chunks.extend(frame?.into_data());
    }
    Ok(if let [only] = &chunks[..] { only.clone() } else { chunks.concat().into() })
}

/// Decides whether a request body of up to `bytes` bytes may be read.
///
/// If ACLs are disabled, or the token is known to have some write permission, the body may be read and the result is
/// `None`. All other requests share a small memory budget for their bodies. For such a request, this function reserves
/// `bytes` from that budget and returns the permit.
pub(super) async fn authorize_upload<'a>(
    api: &'a Api,
    request: &mut Request,
    route: Option<&Route>,
    bytes: u64,
) -> Result<Option<SemaphorePermit<'a>>, ApiError> {
    request.authorizer.set_token_if_missing(|| api.access.token(TokenPurpose::Default));
    let is_verified = match route {
        Some(route) if route.body == BodyLimit::Snapshot => {
            authorize_snapshot_restore(api, request).await.map(|()| true)?
        }
        _ if !api.access.settings.enabled => true,
        Some(route) if remote_datacenter(api, request).is_none() => verify_token_can_write(api, request, route).await?,
        Some(_) | None => false,
    };
    if is_verified { Ok(None) } else { api.shedding.reserve_memory_for_unverified_body(bytes).await.map(Some) }
}

async fn verify_token_can_write(api: &Api, request: &mut Request, route: &Route) -> Result<bool, ApiError> {
    resolve_token_on_any_agent(api, request, route).await?;
    // Only a server checks the route's permissions this early. A client agent's cached permissions may be outdated.
    if matches!(api, Api::Server(_)) {
        check_route_permission(api, request, route)?;
        if route.body == BodyLimit::KvValue {
            request.require(Access::Write, Resource::Key(&request.path[route.pattern.len()..]))?;
        }
    }
    Ok(request.permissions_to_enforce().is_ok_and(|token| token.is_none_or(|token| !token.rights.is_read_only())))
}

/// Checks `acl:write` with the servers that would restore the snapshot, which may be in another datacenter.
async fn authorize_snapshot_restore(api: &Api, request: &Request) -> Result<(), ApiError> {
    let query = encode_query(&[("dc".to_owned(), request.parameter("dc").unwrap_or_default().to_owned())]);
    let uri = format!("/v1/internal/acl/authorize?{query}").parse().map_err(|_| ApiError::bad_request("Invalid dc"))?;
    let body = Bytes::from_static(br#"[{"Resource": "acl", "Access": "write"}]"#);
    let probe = Request::new(Method::POST, &uri, &HeaderMap::new(), body, request.sender.client_address())?;
    let probe = Request { authorizer: Authorizer::new(request.authorizer.token().to_owned()), ..probe };
    let response = match api {
        Api::Server(server) => respond_to_forwarded_request(server.clone(), probe).await,
        Api::Client(client) => client.forward_to_server(&probe).await?,
    };
    let is_allowed =
        || serde_json::from_slice::<Value>(response.body_bytes()).is_ok_and(|list| list[0]["Allow"] == true);
    match response.status {
        StatusCode::OK if is_allowed() => Ok(()),
        StatusCode::OK => Err(permission_denied_error("the token lacks permission 'acl:write'")),
        // A 401 means that ACLs are disabled.
        StatusCode::UNAUTHORIZED => Ok(()),
        status => Err(ApiError::new(status, String::from_utf8_lossy(response.body_bytes()).into_owned())),
    }
}

#[cfg(test)]
mod tests {
    use futures_util::StreamExt;
    use http_body_util::StreamBody;
    use hyper::body::Frame;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_slow_body_is_read_and_a_stalled_one_fails() {
        for (pause, expected) in [(BODY_SILENCE_MAX / 2, Some("aaaa")), (BODY_SILENCE_MAX * 2, None)] {
            let frames = futures_util::stream::iter(0..4).then(|_| async move {
                tokio::time::sleep(pause).await;
                Ok(Frame::data(Bytes::from("a")))
            });
            let body = StreamBody::new(Box::pin(frames));
            assert_eq!(collect_until_silent(body).await.ok(), expected.map(Bytes::from));
        }
    }
}

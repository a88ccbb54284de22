//! Forwards HTTP requests: from a client agent to a server, and from a server to the leader, another datacenter or a
//! peer.
//!
//! A request's route declares what it needs, and [`agent_core::forwarding`] decides the attempts. While no server is
//! reachable, a `?stale` query receives the cached response, with its age in the headers.

mod permissions;
mod to_datacenter;
mod to_leader;
mod to_server;

use agent_api::Rejection;
use agent_core::forwarding::RouteNeeds;
use agent_http::message::{Request, Response};

use super::routes::{RouteKind, route_of};
pub(crate) use to_leader::decline_without_leader;

/// Returns what the request's route declares. The server answers a request that has no route.
fn declaration_of(request: &Request) -> (RouteNeeds, RouteKind) {
    route_of(&request.method, &request.path)
        .map_or((RouteNeeds::WRITE, RouteKind::Ordinary), |route| (route.needs, route.kind))
}

/// Whether the response to a request may be cached. One with the `since` parameter is never repeated.
fn is_cacheable(request: &Request, kind: RouteKind) -> bool {
    !request.has_parameter("since") && kind != RouteKind::FileChunk
}

fn classify_error_response(response: &Response) -> Option<Rejection> {
    (!response.status.is_success()).then(|| Rejection::classify(response.status.as_u16(), response.body_bytes()))
}

fn is_unknown_token(response: &Response) -> bool {
    classify_error_response(response) == Some(Rejection::UnknownToken)
}

/// Whether a response rejects the request's own token as unknown.
fn is_request_token_rejected(request: &Request, response: &Response) -> bool {
    is_unknown_token(response) && !matches!(declaration_of(request).1, RouteKind::AclRecord(_))
}

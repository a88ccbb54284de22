//! Decides where a request runs.

use std::sync::Arc;

use agent_http::message::{ApiError, Request, Sender};

use super::{Handler, Route, RouteKind, ServingLocation};
use crate::AgentApi;

/// Where a request runs. A client agent sends the request to a server, unless its place is [`Place::ThisAgent`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Place {
    /// On this agent, without the replicated state.
    ThisAgent,
    /// On any server of this datacenter.
    AnyServer,
    /// On the leader of this datacenter.
    Leader,
    /// In the primary datacenter if that owns the record, and otherwise on any server. Only the current state tells.
    RecordOwner,
    /// On a server that knows the targets of this datacenter's fleet, which can be in the primary datacenter.
    Hub,
    /// In this other datacenter, which authorizes the request with its own tokens.
    Datacenter(String),
    /// At this peer, once a server has authorized the request.
    Peer(String),
    /// On any server, with the services that are exported to this peer in place of a token.
    ExportsTo(Arc<str>),
}

/// Returns the place of a request that an agent of `datacenter` has admitted.
///
/// # Errors
/// The request names a peer or a datacenter that its route or its sender may not reach.
pub(super) fn place_of(request: &Request, route: &Route, datacenter: &str) -> Result<Place, ApiError> {
    if let Sender::Peer { name, .. } = &request.sender {
        return Ok(Place::ExportsTo(Arc::clone(name)));
    }
    let peer = named_peer(request);
    if peer.is_some() && route.reach != ServingLocation::Peers {
        let why = format!("{} does not support cluster peering: remove the ?peer= parameter", route.pattern);
        return Err(ApiError::bad_request(why));
    }
    if let Some(other) = other_datacenter(request, datacenter).filter(|_| route.reach != ServingLocation::Here) {
        // Forwarding a request from another datacenter could create a loop.
        let stays = route.reach == ServingLocation::Ours
            || matches!(route.handler, Handler::Here(_))
            || request.sender.is_remote();
        return if stays { Err(no_path_to_datacenter()) } else { Ok(Place::Datacenter(other.to_owned())) };
    }
    if !matches!(route.handler, Handler::Server(_)) {
        return Ok(Place::ThisAgent);
    }
    Ok(match (peer, route.reach, route.kind) {
        (Some(peer), ..) => Place::Peer(peer.to_owned()),
        (_, ServingLocation::Leader, _) => Place::Leader,
        (_, ServingLocation::Hub, _) => Place::Hub,
        (_, ServingLocation::Primary, _) | (_, _, RouteKind::OwnToken | RouteKind::AclRecord(Some(_))) => {
            Place::RecordOwner
        }
        _ => Place::AnyServer,
    })
}

fn other_datacenter<'a>(request: &'a Request, own: &str) -> Option<&'a str> {
    request.parameter("dc").filter(|dc| !dc.is_empty() && *dc != own)
}

/// Returns the remote datacenter that the request names, if any.
pub(crate) fn remote_datacenter<'a>(api: &AgentApi, request: &'a Request) -> Option<&'a str> {
    other_datacenter(request, &api.identity.datacenter)
}

/// Returns the peer that the request names, if any.
pub(crate) fn named_peer(request: &Request) -> Option<&str> {
    request.parameter("peer").filter(|peer| !peer.is_empty())
}

/// Returns the error for an unreachable datacenter.
pub(crate) fn no_path_to_datacenter() -> ApiError {
    ApiError::internal("No path to datacenter")
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use hyper::{HeaderMap, Method};

    use super::*;
    use crate::routes::{all_routes, route_of};

    fn place(line: &str, sender: Sender) -> Result<Place, u16> {
        let (method, uri) = line.split_once(' ').unwrap();
        let method: Method = method.parse().unwrap();
        let request = Request::new(method, &uri.parse().unwrap(), &HeaderMap::new(), Bytes::new(), None).unwrap();
        let route = route_of(&request.method, &request.path).unwrap();
        place_of(&Request { sender, ..request }, route, "north").map_err(|error| error.status().as_u16())
    }

    #[test]
    fn the_route_and_the_parameters_decide_where_a_request_runs() {
        let south = Ok(Place::Datacenter("south".into()));
        for (line, expected) in [
            ("GET /v1/agent/self?dc=south", Ok(Place::ThisAgent)),
            ("PUT /v1/event/fire/deploy", Ok(Place::ThisAgent)),
            ("PUT /v1/event/fire/deploy?dc=south", south.clone()),
            ("GET /v1/kv/a?dc=", Ok(Place::AnyServer)),
            ("GET /v1/kv/a?dc=north", Ok(Place::AnyServer)),
            ("GET /v1/kv/a?dc=south", south.clone()),
            ("GET /v1/kv/a?peer=east", Err(400)),
            ("PUT /v1/catalog/register?dc=south", Ok(Place::AnyServer)),
            ("PUT /v1/operator/invitation?dc=south", Err(500)),
            ("GET /v1/operator/autopilot/health", Ok(Place::Leader)),
            ("PUT /v1/fleet/revision", Ok(Place::Hub)),
            ("PUT /v1/config", Ok(Place::RecordOwner)),
            ("GET /v1/acl/token/self", Ok(Place::RecordOwner)),
            ("GET /v1/health/service/web?peer=east", Ok(Place::Peer("east".into()))),
            ("GET /v1/health/service/web?peer=east&dc=south", south.clone()),
        ] {
            assert_eq!(place(line, Sender::Client { client: None, session: None }), expected, "{line}");
        }
    }

    #[test]
    fn a_request_from_outside_reaches_no_third_datacenter() {
        let line = "GET /v1/health/service/web?dc=south";
        assert_eq!(place(line, Sender::Datacenter { client: None, agent: "s1".into() }), Err(500));
        let peer = Sender::Peer { client: None, agent: "".into(), name: "east".into() };
        assert_eq!(place(line, peer), Ok(Place::ExportsTo("east".into())));
    }

    #[test]
    fn no_route_needs_both_the_leader_and_the_owner_of_an_acl_record() {
        for route in all_routes().filter(|route| route.reach == ServingLocation::Leader) {
            assert!(!matches!(route.kind, RouteKind::OwnToken | RouteKind::AclRecord(Some(_))), "{}", route.pattern);
        }
    }
}

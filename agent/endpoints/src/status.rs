//! `/v1/status` and `/`: the leader, the Raft peers and liveness. These need no leader and no token.

use agent_http::message::{ApiError, Request, Response};
use hyper::StatusCode;

use super::routes::{Route, RouteKind, route};
use super::{Api, ServerApi, ui};

pub(super) const ROUTES: &[Route] = &[
    route!(here GET "/" => serve_liveness).allow_without_token(),
    route!(here HEAD "/" => serve_liveness).allow_without_token(),
    route!(GET "/v1/status/leader" => leader).allow_without_token().of_kind(RouteKind::Status),
    route!(GET "/v1/status/peers" => peers).allow_without_token().of_kind(RouteKind::Status),
];

/// Serves `/`, which load balancers use as a liveness check: Consul's banner, or a redirect to the UI if it is enabled.
async fn serve_liveness(api: &Api, request: &Request) -> Result<Response, ApiError> {
    Ok(match &api.limits.ui {
        None => Response::text(StatusCode::OK, "Consul Agent"),
        Some(ui) if ui.path == "/" => {
            ui::serve_ui_request(api, request).await.unwrap_or(Response::empty(StatusCode::NOT_FOUND))
        }
        // Redirect to a relative path, because a reverse proxy for several agents may add a prefix.
        Some(ui) => ui::redirect_response(&ui.path[1..]),
    })
}

/// Returns the leader's RPC address, or an empty string if there is no leader or contact with it is lost.
async fn leader(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    let leader = api.consensus.known_leader().map(|server| server.address.to_string());
    Ok(Response::json(request, api.limits.pretty, &leader.unwrap_or_default()))
}

/// Returns the RPC addresses of all servers in the Raft configuration.
async fn peers(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    let peers: Vec<String> = api.consensus.servers().iter().map(|server| server.address.to_string()).collect();
    Ok(Response::json(request, api.limits.pretty, &peers))
}

//! `/v1/status` and `/`: the leader, the voters and liveness. These need no leader and no token.

use agent_http::message::{ApiError, Request, Response};
use hyper::StatusCode;

use super::routes::{Route, route};
use super::{Api, ServerApi, ui};

pub(super) const ROUTES: &[Route] = &[
    route!(here GET "/" => alive).open(),
    route!(here HEAD "/" => alive).open(),
    route!(GET "/v1/status/leader" => leader).open(),
    route!(GET "/v1/status/peers" => peers).open(),
];

/// What Consul answers without its UI; with it, the way there. Load balancers ask for it to see whether the agent lives.
async fn alive(api: &Api, request: &Request) -> Result<Response, ApiError> {
    Ok(match &api.limits.ui {
        None => Response::text(StatusCode::OK, "Consul Agent"),
        Some(ui) if ui.path == "/" => ui::answer(api, request).await.unwrap_or(Response::empty(StatusCode::NOT_FOUND)),
        // Seen from here: whoever serves many agents below one name has more before it.
        Some(ui) => ui::moved(&ui.path[1..]),
    })
}

/// The RPC address of the leader, or an empty string where there is none or it is not heard any more.
async fn leader(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    let leader = api.consensus.known_leader().map(|server| server.address.to_string());
    Ok(Response::json(request, api.limits.pretty, &leader.unwrap_or_default()))
}

/// The RPC addresses of all voters.
async fn peers(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    let peers: Vec<String> = api.consensus.servers().iter().map(|server| server.address.to_string()).collect();
    Ok(Response::json(request, api.limits.pretty, &peers))
}

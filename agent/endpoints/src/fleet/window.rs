//! The maintenance windows of a hub.

use agent_core::fleet::window::{self, Window};
use agent_core::level::SAFE_ROLLOUTS;
use agent_http::message::authorize::{Access, Resource};
use agent_http::message::{ApiError, Request, Response};

use crate::ServerApi;
use crate::fleet::history::update_with_history;
use crate::read::{ReadOptions, barrier};
use crate::routes::{Route, ServingLocation, route};

const fn operator_write_route(route: Route) -> Route {
    route.needs(Access::Write, Resource::Operator).with_serving_location(ServingLocation::Ours)
}

pub(crate) const ROUTES: &[Route] = &[
    route!(GET "/v1/sites/windows" => list).needs(Access::Read, Resource::Operator),
    operator_write_route(route!(PUT "/v1/sites/window/" => write)),
    operator_write_route(route!(DELETE "/v1/sites/window/" => delete)),
];

async fn list(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    barrier(api, ReadOptions::parse(api, request)?.consistency).await?;
    Ok(Response::json(request, api.limits.pretty, &api.store.read(window::list)))
}

async fn write(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    let name = request.path_after_pattern();
    let body: Window = serde_json::from_slice(&request.body)
        .map_err(|error| ApiError::bad_request(format!("Request decode failed: {error}")))?;
    api.store.read(|state| window::write(state, name, body.clone())).map_err(ApiError::bad_request)?;
    // Run the barrier first, because the barrier fails if there is no leader, whereas `try_reach_level` would wait
    // without a timeout.
    api.server().barrier().await?;
    api.levels
        .try_reach_level(SAFE_ROLLOUTS)
        .await
        .map_err(|outdated| ApiError::bad_request(format!("older servers would ignore the window: {outdated}")))?;
    update_with_history(api, request, |state| {
        Ok([window::write(state, name, body.clone()).map_err(ApiError::bad_request)?])
    })
    .await?;
    tracing::info!(name, "wrote a maintenance window");
    Ok(Response::json(request, api.limits.pretty, &true))
}

async fn delete(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    let name = request.path_after_pattern();
    let unknown =
        || ApiError::not_found(format!("there is no maintenance window named {name:?}: run `lictor site window list`"));
    update_with_history(api, request, |state| Ok([window::delete(state, name).ok_or_else(unknown)?])).await?;
    tracing::info!(name, "deleted a maintenance window");
    Ok(Response::json(request, api.limits.pretty, &true))
}

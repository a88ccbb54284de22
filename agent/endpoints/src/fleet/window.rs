//! The maintenance windows of a hub.

use agent_fleet_records::window::{self, Window};
use agent_http::message::authorize::{Access, Resource};
use agent_http::message::decode::decode_typed_body;
use agent_http::message::{ApiError, Request, Response};

use crate::ServerApi;
use crate::fleet::history::update_documents_and_record_history;
use crate::read::{ReadOptions, barrier};
use crate::routes::{Route, ServingLocation, route};

const fn route_requiring_operator_write(route: Route) -> Route {
    route.with_permission(Access::Write, Resource::Operator).with_serving_location(ServingLocation::Hub)
}

pub(crate) const ROUTES: &[Route] = &[
    route!(GET "/v1/sites/windows" => list)
        .with_permission(Access::Read, Resource::Operator)
        .with_serving_location(ServingLocation::Hub),
    route_requiring_operator_write(route!(PUT "/v1/sites/window/" => write)),
    route_requiring_operator_write(route!(DELETE "/v1/sites/window/" => delete)),
];

async fn list(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    barrier(api, ReadOptions::parse(api, request)?.consistency).await?;
    Ok(Response::json(request, api.limits.pretty, &api.store.read(window::list)))
}

async fn write(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    let name = request.path_after_route();
    let body: Window = decode_typed_body(&request.body)?;
    api.store.read(|state| window::write_window_op(state, name, body.clone())).map_err(ApiError::bad_request)?;
    update_documents_and_record_history(api, request, |state| {
        Ok([window::write_window_op(state, name, body.clone()).map_err(ApiError::bad_request)?])
    })
    .await?;
    tracing::info!(name, "wrote a maintenance window");
    Ok(Response::json(request, api.limits.pretty, &true))
}

async fn delete(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    let name = request.path_after_route();
    let unknown =
        || ApiError::not_found(format!("there is no maintenance window named {name:?}: run `lictor site window list`"));
    update_documents_and_record_history(api, request, |state| {
        Ok([window::delete_window_op(state, name).ok_or_else(unknown)?])
    })
    .await?;
    tracing::info!(name, "deleted a maintenance window");
    Ok(Response::json(request, api.limits.pretty, &true))
}

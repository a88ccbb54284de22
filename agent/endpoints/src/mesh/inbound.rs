//! `/v1/internal/connect/policy`: everything that a proxy needs to authorize the callers of its service.

use agent_core::mesh::Kind;
use agent_core::mesh::authorization::ConnectionPolicy;
use agent_core::mesh::inbound::InboundPolicy;
use agent_http::message::authorize::{Access, Authorizer, Resource};
use agent_http::message::{ApiError, Request, Response};

use super::require;
use super::settings::request_policy;
use crate::ServerApi;
use crate::read::{ReadOptions, ReadResult, wait_for_result_index};
use crate::routes::{Route, ServingLocation, route};

pub(super) const ROUTES: &[Route] =
    &[route!(GET "/v1/internal/connect/policy/" => show).with_serving_location(ServingLocation::Ours)];

async fn show(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    let (options, settings) = (ReadOptions::parse(api, request)?, request_policy(api, request));
    let found = read_policy(api, &request.authorizer, &options, settings, request.path_after_pattern()).await?;
    Ok(found.json(api, request, &found.value))
}

/// Authorizes and reads the policy of a service.
pub(super) async fn read_policy(
    api: &ServerApi,
    token: &Authorizer,
    options: &ReadOptions,
    settings: ConnectionPolicy,
    service: &str,
) -> Result<ReadResult<InboundPolicy>, ApiError> {
    require(token, Access::Write, Resource::Service(service))?;
    if !super::may_read(token, Kind::ServiceIntentions, service) {
        return Err(ApiError::denied());
    }
    let found = wait_for_result_index(api, options, InboundPolicy::topics, InboundPolicy::index).await?;
    Ok(found.map(|_| InboundPolicy::of(&api.store.snapshot(), &settings, service)))
}

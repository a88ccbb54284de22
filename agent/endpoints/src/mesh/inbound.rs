//! `/v1/internal/connect/policy`: everything that a proxy needs to authorize the callers of its service.

use agent_core::state::{QueryResult, State};
use agent_http::message::authorize::{Access, Authorizer, Resource};
use agent_http::message::{ApiError, Request, Response};
use agent_mesh_rules::Kind;
use agent_mesh_rules::authorization::ConnectionPolicy;
use agent_mesh_rules::inbound::InboundPolicy;

use super::settings::connection_policy_for_request;
use crate::ServerApi;
use crate::read::{ReadOptions, ReadResult};
use crate::routes::{Route, ServingLocation, route};
use crate::shared_index::wait_for_new_inputs;

pub(super) const ROUTES: &[Route] =
    &[route!(GET "/v1/internal/connect/policy/" => show).with_serving_location(ServingLocation::Ours)];

async fn show(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    let options = ReadOptions::parse(api, request)?;
    let settings = connection_policy_for_request(api, request);
    let found = read_inbound_policy(api, &request.authorizer, &options, settings, request.path_after_route()).await?;
    Ok(found.json(api, request, &found.value))
}

/// Reads the policy for inbound connections to `service`. The token needs `service:write` and read access to the
/// service's intentions.
pub(super) async fn read_inbound_policy(
    api: &ServerApi,
    token: &Authorizer,
    options: &ReadOptions,
    settings: ConnectionPolicy,
    service: &str,
) -> Result<ReadResult<InboundPolicy>, ApiError> {
    token.require(Access::Write, Resource::Service(service))?;
    super::require_entry_read_access(token, Kind::ServiceIntentions, service)?;
    let index = InboundPolicy::last_change_index;
    let policy = |state: &State| InboundPolicy::from_state(state, &settings, service);
    // At a hub, building a policy reads every site's record, so it must not be built for each change.
    let inputs =
        |state: &State| if state.site_documents().next().is_some() { Err(index(state)) } else { Ok(policy(state)) };
    let found = wait_for_new_inputs(api, options, |_| InboundPolicy::topics(), index, inputs).await?;
    Ok(found.with_result(api.store.read(|state| QueryResult { index: index(state), value: policy(state) })))
}

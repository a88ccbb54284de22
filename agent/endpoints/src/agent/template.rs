//! `/v1/agent/templates`: the status of the templates that this agent renders.

use agent_http::message::authorize::Access;
use agent_http::message::{ApiError, Request, Response};

use crate::Api;
use crate::read::check_namespace;
use crate::routes::{Route, route};

pub(crate) const ROUTES: &[Route] =
    &[route!(here GET "/v1/agent/templates" => list_template_statuses).with_agent_permission(Access::Read)];

async fn list_template_statuses(api: &Api, request: &Request) -> Result<Response, ApiError> {
    check_namespace(request)?;
    let mut states = api.templates.all().clone();
    states.extend(api.site_node.templates.all().iter().cloned());
    states.iter_mut().for_each(|state| state.error = state.all_errors());
    Ok(Response::json(request, api.limits.pretty, &states))
}

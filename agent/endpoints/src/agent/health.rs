//! `/v1/agent/health/service`: the health of local services, reported in the status code.

use std::sync::Arc;

use agent_http::message::authorize::{Access, Resource};
use agent_http::message::{ApiError, Request, Response};
use agent_node_rules::local::{LocalService, LocalView};
use hyper::StatusCode;
use serde::Serialize;

use super::aggregated_status::{AggregatedStatus, service_and_node_checks};
use crate::Api;
use crate::read::check_namespace;
use crate::routes::{Route, route};
use crate::view::{AgentCheckView, AgentServiceView};

pub(crate) const ROUTES: &[Route] = &[
    route!(here GET "/v1/agent/health/service/id/" => service_health_by_id),
    route!(here GET "/v1/agent/health/service/name/" => service_health_by_name),
];

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct InstanceHealthReport<'a> {
    aggregated_status: &'static str,
    service: Option<AgentServiceView<'a>>,
    checks: Option<Vec<AgentCheckView<'a>>>,
}

/// Builds the health report of one service instance. The node's checks always affect the status, but the report lists
/// them only if the token may read the node.
fn build_instance_health_report<'a>(
    api: &'a Api,
    request: &Request,
    view: &'a LocalView,
    local: &'a LocalService,
) -> (AggregatedStatus, InstanceHealthReport<'a>) {
    let mut checks = service_and_node_checks(view, &local.service.id);
    let verdict = AggregatedStatus::worst_of(checks.iter().copied());
    checks.retain(|check| request.authorizer.allows(Access::Read, super::check::acl_resource_of_check(api, check)));
    let report = InstanceHealthReport {
        aggregated_status: verdict.as_str(),
        service: Some(AgentServiceView::new(&local.service, None).with_datacenter(&api.identity.datacenter)),
        checks: Some(checks.into_iter().map(AgentCheckView::new).collect()),
    };
    (verdict, report)
}

fn wants_text(request: &Request) -> bool {
    request.parameter("format").map_or(request.prefers_text, |format| format == "text")
}

/// Builds a response with the given status code and `X-Consul-Reason` header, as text or JSON.
fn build_health_response(api: &Api, request: &Request, code: u16, reason: &str, body: &impl Serialize) -> Response {
    let mut response = match wants_text(request) {
        true => {
            let mut response = Response::text(StatusCode::OK, reason.to_owned());
            response.set_header("content-type", "text/plain");
            response
        }
        false => Response::json(request, api.limits.pretty, body),
    };
    response.status = StatusCode::from_u16(code).expect("200, 404, 429 and 503 are status codes");
    response.set_header("x-consul-reason", reason);
    response
}

async fn service_health_by_id(api: &Api, request: &Request) -> Result<Response, ApiError> {
    check_namespace(request)?;
    let id = request.path_after_route();
    if id.is_empty() {
        return Err(ApiError::internal("Bad request: Missing serviceID"));
    }
    let view = api.local.view();
    let Some(local) = view.services.get(id) else {
        let reason = format!("ServiceId {id} not found");
        let nothing = InstanceHealthReport { aggregated_status: "critical", service: None, checks: None };
        if wants_text(request) {
            // Consul responds with JSON here even if text was requested.
            let mut response = Response::json(request, api.limits.pretty, &reason);
            response.status = StatusCode::NOT_FOUND;
            response.set_header("x-consul-reason", &reason);
            return Ok(response);
        }
        return Ok(build_health_response(api, request, 404, &reason, &nothing));
    };
    request.require(Access::Read, Resource::Service(&local.service.name))?;
    let (verdict, report) = build_instance_health_report(api, request, &view, local);
    Ok(build_health_response(api, request, verdict.http_status_code(), verdict.as_str(), &report))
}

/// Reports all instances of a service. The worst status determines the status code.
async fn service_health_by_name(api: &Api, request: &Request) -> Result<Response, ApiError> {
    check_namespace(request)?;
    let name = request.path_after_route();
    if name.is_empty() {
        return Err(ApiError::internal("Bad request: Missing service Name"));
    }
    request.require(Access::Read, Resource::Service(name))?;
    let view = api.local.view();
    let named = view.services.values().filter(|local: &&Arc<LocalService>| local.service.name == name);
    let (verdicts, reports): (Vec<_>, Vec<_>) =
        named.map(|local| build_instance_health_report(api, request, &view, local)).unzip();
    Ok(match verdicts.into_iter().max() {
        Some(worst) => build_health_response(api, request, worst.http_status_code(), worst.as_str(), &reports),
        None => build_health_response(api, request, 404, &format!("ServiceName {name} Not Found"), &reports),
    })
}

//! `/v1/agent/service`: the services that this agent registered.

use std::sync::Arc;

use agent_api::definition::{Defaults, decode_services, warnings_of};
use agent_compat::go::parse_bool;
use agent_core::acl::effect::WriteAuthorizer;
use agent_core::filter::{Filter, RecordKind};
use agent_core::state::tables::Service;
use agent_http::message::authorize::{Access, Resource};
use agent_http::message::decode::parse_json_body;
use agent_http::message::{ApiError, Request, Response, json};
use agent_local::sync::LocalStateError;
use agent_node_rules::health::spec::ServiceSpec;
use agent_node_rules::local::{
    DefinitionSource, Input, LocalService, LocalView, Refusal, SyncToken, authorize_local_change,
};
use agent_node_rules::origin::Origin;

use crate::Api;
use crate::read::{ReadOptions, check_namespace};
use crate::routes::{Route, ServingLocation, route};
use crate::view::{AgentServiceView, ViewsById};

pub(crate) const ROUTES: &[Route] = &[
    route!(here GET "/v1/agent/services" => list_local_services),
    route!(here GET "/v1/agent/service/" => show_local_service).with_serving_location(ServingLocation::Datacenter),
    route!(here PUT "/v1/agent/service/register" => register),
    route!(here PUT "/v1/agent/service/deregister/" => deregister),
    route!(here PUT "/v1/agent/service/maintenance/" => set_service_maintenance),
];

/// Attaches the request's ACL permissions to `input`, a change to the agent's local state. The local state machine
/// applies the change only if those permissions allow it.
pub(super) fn attach_request_permissions(request: &Request, input: Input) -> Result<Input, ApiError> {
    Ok(match request.permissions_to_enforce()? {
        Some(token) => Input::Restricted { token: Arc::clone(token), input: Box::new(input) },
        None => input,
    })
}

/// Returns the origin to record for a definition that is registered through the API. While ACLs are disabled, the
/// caller is unauthenticated and is not recorded as an administrator. The distinction matters if ACLs are enabled
/// later.
pub(super) fn registration_origin(api: &Api, request: &Request) -> Origin {
    let agent = Resource::Agent(&api.identity.node_name);
    let is_administrator = api.access.settings.enabled && request.authorizer.allows(Access::Write, agent);
    if is_administrator { Origin::Administrator } else { Origin::Token }
}

/// Returns the token for syncing a definition: the definition's own token, or else the request's token. The default
/// token is only a fallback, because it may be replaced.
pub(super) fn token_for_catalog_sync(own: String, request: &Request) -> String {
    let token = match if own.is_empty() { request.authorizer.explicit_token() } else { &own } {
        "" => SyncToken::Default { fallback: Some(request.authorizer.token()) },
        token => SyncToken::Own(token),
    };
    token.encode()
}

/// Compiles the `filter` parameter of a request.
pub(crate) fn compile_filter_parameter(request: &Request, family: RecordKind) -> Result<Filter, ApiError> {
    let text = request.parameter("filter").unwrap_or_default();
    Filter::compile(family, text).map_err(ApiError::internal)
}

async fn list_local_services(api: &Api, request: &Request) -> Result<Response, ApiError> {
    check_namespace(request)?;
    let filter = compile_filter_parameter(request, RecordKind::Services)?;
    let view = api.local.view();
    let listed = view.services.values().map(|local| &local.service).filter(|service| {
        request.authorizer.allows(Access::Read, Resource::Service(&service.name)) && filter.matches(*service)
    });
    let datacenter = &api.identity.datacenter;
    let views = listed.map(|one| (one.id.as_str(), AgentServiceView::new(one, None).with_datacenter(datacenter)));
    let views = ViewsById(views.collect());
    Ok(Response::json(request, api.limits.pretty, &views))
}

/// Returns one service, with a hash of its definition for hash-based blocking queries.
async fn show_local_service(api: &Api, request: &Request) -> Result<Response, ApiError> {
    let options = ReadOptions::parse(api, request)?;
    let seen = request.parameter("hash").unwrap_or_default();
    let deadline = tokio::time::Instant::now() + options.wait;
    let mut view = api.local.view();
    loop {
        let local = find(&view, request.path_after_route())?;
        request.require(Access::Read, Resource::Service(&local.service.name))?;
        let hash = content_hash(&local.service);
        if hash != seen || tokio::time::Instant::now() >= deadline {
            let body = AgentServiceView::new(&local.service, Some(&hash)).with_datacenter(&api.identity.datacenter);
            let mut response = Response::json(request, api.limits.pretty, &body);
            response.set_header("x-consul-contenthash", &hash);
            return Ok(response);
        }
        tokio::select! {
            biased;
            newer = api.local.wait_for_view_change(view.version) => view = newer,
            () = tokio::time::sleep_until(deadline) => {}
        }
    }
}

fn find<'a>(view: &'a LocalView, id: &str) -> Result<&'a Arc<LocalService>, ApiError> {
    view.services.get(id).ok_or_else(|| ApiError::not_found(format!("unknown service ID: {id}")))
}

/// Hashes a service's JSON with FNV-1a, as 16 hex digits.
fn content_hash(service: &Service) -> String {
    let bytes = json::encode(&AgentServiceView::new(service, None), false);
    format!("{:016x}", agent_core::fnv::hash(bytes.iter().copied()))
}

async fn register(api: &Api, request: &Request) -> Result<Response, ApiError> {
    check_namespace(request)?;
    let body = parse_json_body(&request.body)?;
    let specs = decode_services(&body, &Defaults::http())?;
    for check in specs.iter().flat_map(|spec| &spec.checks) {
        super::check::reject_command_from_stranger(api, request, check)?;
    }
    let replace_existing_checks = matches!(request.parameter("replace-existing-checks"), Some("" | "true"));
    let origin = registration_origin(api, request);
    let view = api.local.view();
    let permitted = specs.iter().try_for_each(|spec| view.authorize_service(&spec.service, origin));
    let input = |spec: ServiceSpec| {
        let spec = Box::new(ServiceSpec { token: token_for_catalog_sync(spec.token, request), origin, ..spec });
        Input::AddService { spec, source: DefinitionSource::Api, replace_existing_checks }
    };
    let inputs: Vec<Input> = specs.into_iter().map(input).collect();
    if let Some(token) = request.permissions_to_enforce()? {
        // Authorize all inputs first, so that a service is not registered if ACLs deny the registration of its sidecar.
        let writer = WriteAuthorizer::new(&token.rights);
        let decision =
            inputs.iter().try_for_each(|input| authorize_local_change(&writer, &view, &api.identity.node_name, input));
        decision.map_err(|missing| LocalStateError::Refused(Refusal::Denied(missing)))?;
    }
    permitted.map_err(|denial| LocalStateError::Refused(Refusal::NotPermitted(denial)))?;
    // Warnings are only logged, because clients expect an empty response.
    for warning in warnings_of(std::slice::from_ref(&body), &[], Defaults::http().source) {
        tracing::warn!("{warning}");
    }
    for input in inputs {
        api.local.send(attach_request_permissions(request, input)?).await?;
    }
    Ok(Response::empty(hyper::StatusCode::OK))
}

/// Deregisters a service. An unknown service is not an error.
async fn deregister(api: &Api, request: &Request) -> Result<Response, ApiError> {
    check_namespace(request)?;
    if request.path_after_route().is_empty() {
        return Err(ApiError::internal("ServiceID missing"));
    }
    let id = request.path_after_route();
    let exists = api.local.view().services.contains_key(id);
    api.local.send(attach_request_permissions(request, Input::RemoveService { id: id.to_owned() })?).await?;
    if exists {
        api.local.record_deregistration(id);
    }
    let mut response = Response::empty(hyper::StatusCode::OK);
    if api.local.was_deregistered(id) {
        response.set_header("x-lictor-was-registered", "true");
    }
    Ok(response)
}

/// Parses the `enable` and `reason` parameters of a maintenance request.
pub(super) fn maintenance_parameters(request: &Request) -> Result<(bool, String), ApiError> {
    let enable = request.parameter("enable").ok_or_else(|| ApiError::bad_request("Missing value for enable"))?;
    let enable =
        parse_bool(enable).ok_or_else(|| ApiError::bad_request(format!("Invalid value for enable: {enable:?}")))?;
    Ok((enable, request.parameter("reason").unwrap_or_default().to_owned()))
}

async fn set_service_maintenance(api: &Api, request: &Request) -> Result<Response, ApiError> {
    check_namespace(request)?;
    let id = request.path_after_route().to_owned();
    if id.is_empty() {
        return Err(ApiError::bad_request("Missing service ID"));
    }
    let (enable, reason) = maintenance_parameters(request)?;
    match api.local.send(attach_request_permissions(request, Input::ServiceMaintenance { id, enable, reason })?).await {
        Ok(()) => Ok(Response::empty(hyper::StatusCode::OK)),
        Err(LocalStateError::Refused(unknown @ Refusal::UnknownService(_))) => {
            Err(ApiError::not_found(unknown.to_string()))
        }
        Err(error) => Err(error.into()),
    }
}

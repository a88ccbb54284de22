//! `/v1/agent/check`: local check registration and TTL updates.

use agent_api::definition::{Defaults, Fields, Source, decode_checks, warnings_of};
use agent_core::acl::DefaultPolicy;
use agent_core::acl::record::ANONYMOUS_SECRET;
use agent_core::filter::{Filter, FilterError, RecordKind};
use agent_core::state::tables::{Check, Status};
use agent_http::message::authorize::{Access, Resource, permission_denied_error};
use agent_http::message::decode::parse_json_body;
use agent_http::message::{ApiError, Request, Response};
use agent_local::sync::LocalStateError;
use agent_node_rules::health::extra_checks;
use agent_node_rules::health::spec::{CheckKind, CheckSpec};
use agent_node_rules::local::{Input, Refusal};

use super::service::{attach_request_permissions, registration_origin, token_for_catalog_sync};
use crate::read::check_namespace;
use crate::routes::{Route, route};
use crate::view::{LocalCheckView, ViewsById};
use crate::{AgentApi, Api};

pub(crate) const ROUTES: &[Route] = &[
    route!(here GET "/v1/agent/checks" => list_local_checks),
    route!(here PUT "/v1/agent/check/register" => register),
    route!(here PUT "/v1/agent/check/deregister/" => deregister),
    route!(here PUT "/v1/agent/check/pass/" => set_ttl_check_passing),
    route!(here PUT "/v1/agent/check/warn/" => set_ttl_check_warning),
    route!(here PUT "/v1/agent/check/fail/" => set_ttl_check_critical),
    route!(here PUT "/v1/agent/check/update/" => update),
];

/// Returns the ACL resource of a check. A token sees the check only if the token may read this resource.
pub(super) fn acl_resource_of_check<'a>(api: &'a AgentApi, check: &'a Check) -> Resource<'a> {
    match check.service_id.is_empty() {
        true => Resource::Node(&api.identity.node_name),
        false => Resource::Service(&check.service_name),
    }
}

async fn list_local_checks(api: &Api, request: &Request) -> Result<Response, ApiError> {
    check_namespace(request)?;
    let view = api.local.view();
    let mut listed: Vec<_> = view.checks.values().collect();
    listed.retain(|local| request.authorizer.allows(Access::Read, acl_resource_of_check(api, &local.check)));
    match Filter::compile(RecordKind::Checks, request.parameter("filter").unwrap_or_default()) {
        Ok(filter) => listed.retain(|local| filter.matches(&local.check)),
        Err(FilterError::SchemaMismatch(_)) if listed.is_empty() => {}
        Err(FilterError::SchemaMismatch(reason)) => return Err(ApiError::internal(reason)),
        Err(error @ FilterError::Malformed(_)) => return Err(ApiError::internal(error.to_string())),
    }
    let views =
        ViewsById(listed.into_iter().map(|local| (local.check.id.as_str(), LocalCheckView::new(local))).collect());
    Ok(Response::json(request, api.limits.pretty, &views))
}

async fn register(api: &Api, request: &Request) -> Result<Response, ApiError> {
    check_namespace(request)?;
    let body = parse_json_body(&request.body)?;
    let specs = decode_checks(&body, &Defaults::http())?;
    specs.iter().try_for_each(|spec| reject_command_from_stranger(api, request, spec))?;
    let mut outdated = registered_extra_checks(api, &specs[0].id);
    for mut spec in specs {
        outdated.retain(|id| *id != spec.id);
        spec.token = token_for_catalog_sync(spec.token, request);
        spec.origin = registration_origin(api, request);
        let source = agent_node_rules::local::DefinitionSource::Api;
        api.local.send(attach_request_permissions(request, Input::AddCheck { spec: Box::new(spec), source })?).await?;
    }
    remove_checks(api, request, outdated).await?;
    for warning in warnings_of(&[], std::slice::from_ref(&body), Source::Http) {
        tracing::warn!("{warning}");
    }
    Ok(Response::empty(hyper::StatusCode::OK))
}

/// Rejects a check that runs a command, if any host of the network could have sent the request.
pub(super) fn reject_command_from_stranger(
    api: &AgentApi,
    request: &Request,
    spec: &CheckSpec,
) -> Result<(), ApiError> {
    let runs_command = matches!(spec.kind, CheckKind::Script { .. } | CheckKind::Docker { .. });
    let is_remote = request.sender.client_address().is_some_and(|peer| !peer.ip().to_canonical().is_loopback());
    let acls = &api.access.settings;
    let has_token = !matches!(request.authorizer.explicit_token(), "" | ANONYMOUS_SECRET);
    let is_identified = acls.enabled && (has_token || acls.default == DefaultPolicy::Deny);
    if !runs_command || !is_remote || is_identified || !api.limits.writers.is_empty() || api.limits.verifies_callers {
        return Ok(());
    }
    Err(permission_denied_error(
        "a check that runs a command needs an ACL token if it comes from another host: register it on the agent's \
         host, enable ACLs, or list the caller's network in http_config.allow_write_http_from",
    ))
}

/// Deregisters a check. An unknown check is not an error.
async fn deregister(api: &Api, request: &Request) -> Result<Response, ApiError> {
    check_namespace(request)?;
    if request.path_after_route().is_empty() {
        return Err(ApiError::internal("CheckID missing"));
    }
    let mut ids = vec![request.path_after_route().to_owned()];
    ids.extend(registered_extra_checks(api, request.path_after_route()));
    remove_checks(api, request, ids).await?;
    Ok(Response::empty(hyper::StatusCode::OK))
}

fn registered_extra_checks(api: &Api, main: &str) -> Vec<String> {
    let view = api.local.view();
    extra_checks::possible_ids(main).filter(|id| view.checks.contains_key(id)).collect()
}

async fn remove_checks(api: &Api, request: &Request, ids: Vec<String>) -> Result<(), ApiError> {
    for id in ids {
        api.local.send(attach_request_permissions(request, Input::RemoveCheck { id })?).await?;
    }
    Ok(())
}

async fn set_ttl_check_passing(api: &Api, request: &Request) -> Result<Response, ApiError> {
    update_ttl_check(api, request, Status::Passing, note_from_query(request)).await
}

async fn set_ttl_check_warning(api: &Api, request: &Request) -> Result<Response, ApiError> {
    update_ttl_check(api, request, Status::Warning, note_from_query(request)).await
}

async fn set_ttl_check_critical(api: &Api, request: &Request) -> Result<Response, ApiError> {
    update_ttl_check(api, request, Status::Critical, note_from_query(request)).await
}

fn note_from_query(request: &Request) -> String {
    request.parameter("note").unwrap_or_default().to_owned()
}

async fn update(api: &Api, request: &Request) -> Result<Response, ApiError> {
    let body = parse_json_body(&request.body)?;
    let fields = Fields::open(&body, &["Status", "Output"], Source::Http, "agent.checkUpdate")?.of("checkUpdate");
    let word = fields.string("Status")?;
    let output = fields.string("Output")?;
    let status =
        Status::parse(&word).ok_or_else(|| ApiError::bad_request(format!("Invalid check status: '{word}'")))?;
    update_ttl_check(api, request, status, output).await
}

/// Updates a TTL check. Clients react to a 404 by registering the check again.
async fn update_ttl_check(api: &Api, request: &Request, status: Status, output: String) -> Result<Response, ApiError> {
    check_namespace(request)?;
    let update = Input::TtlUpdate { id: request.path_after_route().to_owned(), status, output };
    match api.local.send(attach_request_permissions(request, update)?).await {
        Ok(()) => Ok(Response::empty(hyper::StatusCode::OK)),
        Err(LocalStateError::Refused(Refusal::NoTtl(id))) if !api.local.view().checks.contains_key(&id) => {
            Err(ApiError::not_found(format!(
                "Unknown check ID {id:?}. Ensure that the check ID is passed, not the check name."
            )))
        }
        Err(error) => Err(error.into()),
    }
}

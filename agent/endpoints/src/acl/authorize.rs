//! `/v1/internal/acl`: permission lookups for user interfaces and client agents.

use agent_core::acl::rules::ResourceKind;
use agent_http::message::authorize::{Access, Resource};
use agent_http::message::decode::{parse_first_json_value, string_field_or_empty};
use agent_http::message::{ApiError, Request, Response};
use hyper::StatusCode;
use serde_json::Value;

use super::{bad_request, require_acls_enabled};
use crate::ServerApi;

/// The maximum number of authorizations per request, as in Consul.
const AUTHORIZATIONS_PER_REQUEST_MAX: usize = 64;

pub(super) async fn authorize(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    require_acls_enabled(api)?;
    let undecoded = |reason| bad_request(format!("Failed to decode request body: {reason}"));
    let Value::Array(mut questions) = parse_first_json_value(&request.body).map_err(undecoded)? else {
        return Err(undecoded("expected a list of objects with Resource, Segment and Access".to_owned()));
    };
    if questions.len() > AUTHORIZATIONS_PER_REQUEST_MAX {
        return Err(bad_request(format!(
            "Refusing to process more than {AUTHORIZATIONS_PER_REQUEST_MAX} authorizations at once"
        )));
    }
    for question in &mut questions {
        let kind = string_field_or_empty(question, "Resource");
        let name = string_field_or_empty(question, "Segment");
        let access = string_field_or_empty(question, "Access");
        let resource = parse_acl_resource(kind, name)
            .ok_or_else(|| bad_request(format!("Invalid ACL resource requested: {kind:?}")))?;
        let access = match access {
            "read" => Access::Read,
            "write" => Access::Write,
            "list" if kind == "key" => Access::List,
            other => return Err(bad_request(format!("Invalid access level for {kind} resource: {other}"))),
        };
        question["Allow"] = request.authorizer.allows(access, resource).into();
    }
    Ok(Response::json(request, api.limits.pretty, &questions))
}

fn parse_acl_resource<'a>(kind: &str, name: &'a str) -> Option<Resource<'a>> {
    Some(match ResourceKind::parse(kind)? {
        ResourceKind::Acl => Resource::Acl,
        ResourceKind::Agent => Resource::Agent(name),
        ResourceKind::Event => Resource::Event(name),
        ResourceKind::Fleet => Resource::Fleet,
        ResourceKind::Forward => Resource::Forward,
        ResourceKind::Intention => Resource::Intention(name),
        ResourceKind::Key => Resource::Key(name),
        ResourceKind::Keyring => Resource::Keyring,
        ResourceKind::Mesh => Resource::Mesh,
        ResourceKind::Node => Resource::Node(name),
        ResourceKind::Operator => Resource::Operator,
        ResourceKind::Peering => Resource::Peering,
        ResourceKind::Query => Resource::Query(name),
        ResourceKind::Rollout => Resource::Rollout,
        ResourceKind::Service => Resource::Service(name),
        ResourceKind::Session => Resource::Session(name),
    })
}

/// Returns all permissions of the request's token, so that a client agent can authorize requests while the servers are
/// unreachable.
pub(super) async fn show_token_permissions(_: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    let body = postcard::to_vec(&request.authorizer.resolved_token().map(|token| &**token));
    let mut response = Response::text(StatusCode::OK, body.map_err(ApiError::internal)?);
    response.set_header("content-type", "application/octet-stream");
    Ok(response)
}

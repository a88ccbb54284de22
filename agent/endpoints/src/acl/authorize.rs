//! `/v1/internal/acl`: permission lookups for user interfaces and client agents.

use agent_core::acl::ResolvedToken;
use agent_core::acl::rules::Kind;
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
        let (kind, name, access) = (
            string_field_or_empty(question, "Resource"),
            string_field_or_empty(question, "Segment"),
            string_field_or_empty(question, "Access"),
        );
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
    Some(match Kind::parse(kind)? {
        Kind::Acl => Resource::Acl,
        Kind::Agent => Resource::Agent(name),
        Kind::Event => Resource::Event(name),
        Kind::Fleet => Resource::Fleet,
        Kind::Forward => Resource::Forward,
        Kind::Intention => Resource::Intention(name),
        Kind::Key => Resource::Key(name),
        Kind::Keyring => Resource::Keyring,
        Kind::Mesh => Resource::Mesh,
        Kind::Node => Resource::Node(name),
        Kind::Operator => Resource::Operator,
        Kind::Peering => Resource::Peering,
        Kind::Query => Resource::Query(name),
        Kind::Rollout => Resource::Rollout,
        Kind::Service => Resource::Service(name),
        Kind::Session => Resource::Session(name),
    })
}

/// Returns all permissions of the request's token, so that a client agent can authorize requests while the servers are
/// unreachable.
pub(super) async fn show_token_permissions(_: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    // Omit the rule kinds that older agents cannot decode. Client agents need no intention rules, because only servers
    // authorize requests about intentions.
    let resolved = request
        .authorizer
        .resolved_permissions()
        .map(|known| ResolvedToken { rights: known.rights.without_newer_rule_kinds(), ..(**known).clone() });
    let body = postcard::to_allocvec(&resolved);
    let mut response = Response::text(StatusCode::OK, body.map_err(ApiError::internal)?);
    response.set_header("content-type", "application/octet-stream");
    Ok(response)
}

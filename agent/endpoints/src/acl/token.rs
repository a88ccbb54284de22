//! `/v1/acl/token`: creates, reads, updates, clones and deletes tokens.

use std::collections::BTreeSet;

use agent_api::definition::Fields;
use agent_cluster::acl::{UnknownToken, is_delegated_token};
use agent_compat::duration;
use agent_compat::go::try_parse_time;
use agent_core::acl::record::Record;
use agent_core::acl::token::{self, TokenError, TokenRequest};
use agent_core::acl::token_cache::DownPolicy;
use agent_core::filter::{JsonRow, RecordKind};
use agent_core::state::State;
use agent_core::state::tables::Collection;
use agent_http::message::authorize::{Access, Resource};
use agent_http::message::{ApiError, Request, Response};
use serde_json::Value;

use super::{
    AclRecordKind, MissingRecordResponse, bad_request, links, record_json_with_hash, require_acls_enabled,
    set_json_field, write_documents,
};
use crate::ServerApi;
use crate::ui::scope::HIDE_SECRETS_PARAMETER;

/// The `SecretID` that a caller without `acl = "write"` sees.
const HIDDEN_SECRET: &str = "<hidden>";

pub(super) const TOKEN_KIND: AclRecordKind = AclRecordKind {
    collection: Collection::AclToken,
    name: "token",
    title: "Token",
    extra_request_fields: &["ExpirationTTL", "Namespace", "Rules"],
};

/// Returns a token in the format of Consul's API. `secret` is the value to show as the token's secret, if any.
pub(super) fn token_json(state: &State, token: &Record, secret: Option<&str>) -> Value {
    let mut view = record_json_with_hash(token);
    links::add_policy_and_role_links(state, token, &mut view);
    set_json_field(&mut view, "AccessorID", token.id.as_str());
    set_json_field(&mut view, "Description", token.string_field("Description"));
    view.entry("Local").or_insert(false.into());
    view.entry("CreateTime").or_insert("0001-01-01T00:00:00Z".into());
    if view.remove("Type").is_some() {
        set_json_field(&mut view, "Legacy", true);
    }
    match secret {
        Some(secret) => set_json_field(&mut view, "SecretID", secret),
        None => _ = view.remove("Rules"),
    }
    view.into()
}

pub(super) async fn list(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    let now_ms = api.env.clock.wall_ms();
    let wanted = |name: &str| request.parameter(name).unwrap_or_default();
    let policy = wanted("policy");
    let role = wanted("role");
    let method = wanted("authmethod");
    let service = wanted("servicename");
    let filter = crate::agent::service::compile_filter_parameter(request, RecordKind::Tokens)?;
    // A delegated token marks a request from a site connection, which no secret may cross.
    let sees_secrets = request.authorizer.allows(Access::Write, Resource::Acl)
        && !request.has_parameter(HIDE_SECRETS_PARAMETER)
        && !is_delegated_token(request.authorizer.token());
    super::serve_acl_list(api, request, Collection::AclToken, &|state, token| {
        let is_listed = token.is_unexpired(now_ms)
            && (policy.is_empty() || token.string_list_field("Policies").any(|id| id == policy))
            && (role.is_empty() || token.string_list_field("Roles").any(|id| id == role))
            && (method.is_empty() || token.string_field("AuthMethod") == method)
            && (service.is_empty() || has_service_identity(token, service));
        let mut view =
            is_listed.then(|| token_json(state, token, None)).filter(|view| filter.matches(&JsonRow(view)))?;
        view["SecretID"] = if sees_secrets { token.name.as_str() } else { HIDDEN_SECRET }.into();
        Some(view)
    })
    .await
}

/// Whether a token has this service identity, directly or as a templated policy.
fn has_service_identity(token: &Record, service: &str) -> bool {
    let is_service = |name: &Value| name.as_str().is_some_and(|name| name.eq_ignore_ascii_case(service));
    let is_templated = |policy: &Value| {
        policy["TemplateName"] == "builtin/service" && is_service(&policy["TemplateVariables"]["Name"])
    };
    token.list_field("ServiceIdentities").iter().any(|identity| is_service(&identity["ServiceName"]))
        || token.list_field("TemplatedPolicies").iter().any(is_templated)
}

/// Adds the fields that `?expanded` requests: the token's roles, the policies of the token and of its roles, and this
/// server's ACL defaults.
fn add_expanded_fields(api: &ServerApi, state: &State, token: &Record, view: &mut Value) {
    let roles =
        Vec::from_iter(token.string_list_field("Roles").filter_map(|id| Record::by_id(state, Collection::AclRole, id)));
    let ids: BTreeSet<&str> =
        roles.iter().chain([token]).flat_map(|holder| holder.string_list_field("Policies")).collect();
    let policies = ids.into_iter().filter_map(|id| Record::by_id(state, Collection::AclPolicy, id));
    view["ExpandedPolicies"] = policies.map(|policy| super::policy::policy_json(&policy, true)).collect();
    view["ExpandedRoles"] = roles.iter().map(|role| super::role::role_json(state, role)).collect();
    view["AgentACLDefaultPolicy"] = super::default_policy(api).into();
    view["AgentACLDownPolicy"] = Value::from(match api.access.settings.down_policy {
        DownPolicy::Allow => "allow",
        DownPolicy::Deny => "deny",
        DownPolicy::ExtendCache => "extend-cache",
    });
    view["ResolvedByAgent"] = api.identity.node_name.as_str().into();
}

pub(super) async fn show(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    require_acls_enabled(api)?;
    let id = request.path_after_route();
    TOKEN_KIND.check_id(id)?;
    let now_ms = api.env.clock.wall_ms();
    let sees_secret = request.authorizer.allows(Access::Write, Resource::Acl);
    let is_expanded = request.is_parameter_enabled("expanded");
    super::serve_acl_read(api, request, MissingRecordResponse::Forbidden, &|state| {
        let token = token::find(state, id, now_ms)?;
        let mut view = token_json(state, &token, Some(if sees_secret { &token.name } else { HIDDEN_SECRET }));
        if is_expanded {
            add_expanded_fields(api, state, &token, &mut view);
        }
        Some(view)
    })
    .await
}

/// Reads the request's own token, which requires no permission.
pub(super) async fn show_own_token(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    let secret = request.authorizer.token();
    super::serve_acl_read(api, request, MissingRecordResponse::Forbidden, &|state| {
        let token = Record::by_name(state, Collection::AclToken, secret)?;
        Some(token_json(state, &token, Some(secret)))
    })
    .await
}

fn decode(fields: &Fields<'_>) -> Result<TokenRequest, ApiError> {
    let ttl_ns = match fields.get("ExpirationTTL") {
        Some(Value::String(text)) if text.is_empty() => 0,
        Some(Value::String(text)) => {
            duration::parse(text).map_err(|error| TOKEN_KIND.decoding_error_with_reason(error))?
        }
        Some(_) => fields.integer("ExpirationTTL").map_err(|error| TOKEN_KIND.decoding_error_with_reason(error))?,
        None => 0,
    };
    let invalid_time = || {
        TOKEN_KIND
            .decoding_error_with_reason("ExpirationTime must be an RFC 3339 time such as \"2030-01-02T15:04:05Z\"")
    };
    let expires_ms = match TOKEN_KIND.read_string_field(fields, "ExpirationTime")?.as_str() {
        "" => None,
        text => Some(try_parse_time(text).ok_or_else(invalid_time)?),
    };
    Ok(TokenRequest {
        accessor: TOKEN_KIND.read_string_field(fields, "AccessorID")?,
        secret: TOKEN_KIND.read_string_field(fields, "SecretID")?,
        description: TOKEN_KIND.read_string_field(fields, "Description")?,
        local: fields.flag("Local").map_err(|error| TOKEN_KIND.decoding_error_with_reason(error))?.unwrap_or(false),
        auth_method: TOKEN_KIND.read_string_field(fields, "AuthMethod")?,
        rules: TOKEN_KIND.read_string_field(fields, "Rules")?,
        ttl_ns,
        expires_ms,
    })
}

/// Converts a token error to an API error with status 500, as Consul does.
fn token_api_error(error: TokenError) -> ApiError {
    ApiError::internal(error.to_string())
}

async fn write_token_and_respond(api: &ServerApi, request: &Request, token: &Record) -> Result<Response, ApiError> {
    write_documents(api, vec![token.conditional_put_op()]).await?;
    Ok(token_response_with_secret(api, request, &token.id))
}

/// Builds the response for a token that was just written, including its secret.
pub(super) fn token_response_with_secret(api: &ServerApi, request: &Request, id: &str) -> Response {
    let view = api.store.read(|state| {
        let token = Record::by_id(state, Collection::AclToken, id)?;
        Some(token_json(state, &token, Some(&token.name)))
    });
    Response::json(request, api.limits.pretty, &view)
}

pub(super) async fn create(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    require_acls_enabled(api)?;
    let body = TOKEN_KIND.parse_request_body(request)?;
    let fields = TOKEN_KIND.decode_body_fields(&body)?;
    let decoded = decode(&fields)?;
    let now_ms = api.env.clock.wall_ms();
    let mut token =
        token::create(&api.store.snapshot(), &decoded, now_ms, || api.env.uuid()).map_err(token_api_error)?;
    links::set_permission_fields(api, &TOKEN_KIND, &mut token, &fields)?;
    write_token_and_respond(api, request, &token).await
}

pub(super) async fn update(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    require_acls_enabled(api)?;
    let body = TOKEN_KIND.parse_request_body(request)?;
    let fields = TOKEN_KIND.decode_body_fields(&body)?;
    if let Some((id, what)) = request.path_after_route().split_once('/') {
        return match what {
            "clone" => clone_token(api, request, id, &fields).await,
            _ => Err(ApiError::not_found(format!("unknown token operation {what:?}: only \"clone\" is supported"))),
        };
    }
    let id = request.path_after_route();
    let decoded = decode(&fields)?;
    if !decoded.accessor.is_empty() && decoded.accessor != id {
        return Err(bad_request("Token Accessor ID in URL and payload do not match"));
    }
    TOKEN_KIND.check_id(id)?;
    let mut token =
        token::update(&api.store.snapshot(), id, &decoded, api.env.clock.wall_ms()).map_err(token_api_error)?;
    links::set_permission_fields(api, &TOKEN_KIND, &mut token, &fields)?;
    write_token_and_respond(api, request, &token).await
}

async fn clone_token(api: &ServerApi, request: &Request, id: &str, fields: &Fields<'_>) -> Result<Response, ApiError> {
    TOKEN_KIND.check_id(id)?;
    let description = TOKEN_KIND.read_string_field(fields, "Description")?;
    let now_ms = api.env.clock.wall_ms();
    let original = token::find(&api.store.snapshot(), id, now_ms).ok_or(UnknownToken)?;
    let clone = token::clone_token(original, &description, now_ms, || api.env.uuid()).map_err(token_api_error)?;
    write_token_and_respond(api, request, &clone).await
}

pub(super) async fn delete(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    require_acls_enabled(api)?;
    let secret = request.authorizer.token();
    let now_ms = api.env.clock.wall_ms();
    token::check_deletion(&api.store.snapshot(), request.path_after_route(), secret, now_ms)
        .map_err(token_api_error)?;
    TOKEN_KIND.delete(api, request).await
}

//! The legacy ACL endpoints that Consul 1.8 still serves. Legacy tokens embed their rules.

use agent_cluster::acl::UnknownToken;
use agent_compat::sort::CompactSort;
use agent_core::acl::record::{MANAGEMENT_POLICY_ID, Record};
use agent_core::acl::rules::{RuleSyntax, translate_legacy_rules as translated, validate};
use agent_core::state::tables::Collection;
use agent_http::message::authorize::permission_denied_error;
use agent_http::message::decode::{parse_json_body, string_field_or_empty};
use agent_http::message::{ApiError, Request, Response};
use hyper::StatusCode;
use serde_json::{Value, json};

use super::token::TOKEN_KIND;
use super::{
    MissingRecordResponse, bad_request, delete_document_op, require_acls_enabled, serve_acl_read, write_documents,
};
use crate::ServerApi;

fn find_token_by_secret(api: &ServerApi, secret: &str) -> Option<Record> {
    api.store.read(|state| Record::by_name(state, Collection::AclToken, secret))
}

fn is_management(token: &Record) -> bool {
    token.string_field("Type") == "management"
        || token.string_list_field("Policies").any(|id| id == MANAGEMENT_POLICY_ID)
}

fn legacy_token_json(token: &Record) -> Value {
    json!({
        "ID": token.name,
        "Name": token.string_field("Description"),
        "Type": if is_management(token) { "management" } else { "client" },
        "Rules": token.string_field("Rules"),
        "CreateIndex": token.create_index,
        "ModifyIndex": token.modify_index,
    })
}

/// Writes the legacy token with this secret, and responds with the secret as the token's ID.
async fn put(api: &ServerApi, request: &Request, secret: &str, body: &Value) -> Result<Response, ApiError> {
    let secret = if secret.is_empty() { api.env.uuid() } else { secret.to_owned() };
    let is_taken = api.store.read(|state| Record::by_id(state, Collection::AclToken, &secret)).is_some();
    let mut token = match find_token_by_secret(api, &secret) {
        Some(token) if token.members.contains_key("Type") => token,
        Some(_) => return Err(ApiError::internal("This is not a legacy token: use /v1/acl/token")),
        None if is_taken => {
            return Err(ApiError::internal(
                "The legacy token's ID is already in use as the AccessorID of another token",
            ));
        }
        None => Record::new(Collection::AclToken, &api.env.uuid(), &secret),
    };
    let kind = string_field_or_empty(body, "Type");
    let rules = string_field_or_empty(body, "Rules");
    if !matches!(kind, "" | "client" | "management") {
        return Err(ApiError::internal("Invalid ACL Type"));
    }
    validate(rules, RuleSyntax::Legacy)
        .map_err(|error| ApiError::internal(format!("ACL rule compilation failed: {error}")))?;
    token.set("Type", if kind.is_empty() { "client" } else { kind }.into());
    token.set("Description", string_field_or_empty(body, "Name").into());
    token.set("Rules", rules.into());
    write_documents(api, vec![token.conditional_put_op()]).await?;
    Ok(Response::json(request, api.limits.pretty, &json!({"ID": secret})))
}

pub(super) async fn create(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    require_acls_enabled(api)?;
    let body = if request.body.is_empty() { json!({}) } else { parse_json_body(&request.body)? };
    put(api, request, string_field_or_empty(&body, "ID"), &body).await
}

pub(super) async fn update(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    require_acls_enabled(api)?;
    let body = parse_json_body(&request.body)?;
    match string_field_or_empty(&body, "ID") {
        "" => Err(ApiError::bad_request("ACL ID must be set")),
        id => put(api, request, id, &body).await,
    }
}

fn secret_in_path(request: &Request) -> Result<&str, ApiError> {
    Some(request.path_after_route()).filter(|id| !id.is_empty()).ok_or_else(|| ApiError::bad_request("Missing ACL"))
}

pub(super) async fn destroy(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    require_acls_enabled(api)?;
    if let Some(token) =
        find_token_by_secret(api, secret_in_path(request)?).filter(|token| token.members.contains_key("Type"))
    {
        write_documents(api, vec![delete_document_op(Collection::AclToken, &token.id)]).await?;
    }
    Ok(Response::json(request, api.limits.pretty, &true))
}

pub(super) async fn clone_token(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    require_acls_enabled(api)?;
    let token = find_token_by_secret(api, secret_in_path(request)?)
        .ok_or_else(|| permission_denied_error("the token to clone does not exist"))?;
    put(api, request, "", &legacy_token_json(&token)).await
}

/// Returns the token with the given secret. Knowing the secret is sufficient authorization.
pub(super) async fn show_token_by_secret(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    serve_acl_read(api, request, MissingRecordResponse::NotFound, &|state| {
        Some(
            Record::by_name(state, Collection::AclToken, request.path_after_route())
                .iter()
                .map(legacy_token_json)
                .collect(),
        )
    })
    .await
}

pub(super) async fn list(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    serve_acl_read(api, request, MissingRecordResponse::NotFound, &|state| {
        let is_legacy = |token: &Record| token.members.contains_key("Type") || is_management(token);
        let mut tokens = Vec::from_iter(Record::iter(state, Collection::AclToken).filter(is_legacy));
        tokens.compact_sort_by(|one, other| one.name.cmp(&other.name));
        Some(tokens.iter().map(legacy_token_json).collect())
    })
    .await
}

fn translated_rules_response(rules: &str) -> Result<Response, ApiError> {
    let translated = translated(rules).map_err(|error| bad_request(error.to_string().replace("ACL rules", "rules")))?;
    Ok(Response::text(StatusCode::OK, translated))
}

pub(super) async fn translate_rules(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    require_acls_enabled(api)?;
    translated_rules_response(&agent_compat::text::decode(&request.body).map_err(bad_request)?)
}

pub(super) async fn translate_token(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    require_acls_enabled(api)?;
    TOKEN_KIND.check_id(request.path_after_route())?;
    let token = api.store.read(|state| Record::by_id(state, Collection::AclToken, request.path_after_route()));
    let token = token.ok_or(UnknownToken)?;
    if !token.members.contains_key("Type") {
        return Err(ApiError::internal("No rules to translate: this is not a legacy token"));
    }
    translated_rules_response(token.string_field("Rules"))
}

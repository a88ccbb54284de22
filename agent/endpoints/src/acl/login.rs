//! `/v1/acl/login` and `/v1/acl/logout`: create and revoke a token through an auth method.

use agent_cluster::acl::UnknownToken;
use agent_compat::duration;
use agent_core::acl::login::granted_token_fields;
use agent_core::acl::record::Record;
use agent_core::state::State;
use agent_core::state::tables::Collection;
use agent_http::message::authorize::permission_denied_error;
use agent_http::message::decode::{field_of, parse_first_json_value, string_field_or_empty};
use agent_http::message::{ApiError, Request, Response};
use hyper::StatusCode;

use super::{bad_request, delete_document_op, require_acls_enabled, token, write_documents};
use crate::ServerApi;
use crate::routes::criteria::reject_other_namespace_in;
use crate::view::format_consul_time;

pub(super) async fn login(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    require_acls_enabled(api)?;
    let body = parse_first_json_value(&request.body);
    let body = body.map_err(|reason| bad_request(format!("Failed to decode request body: {reason}")))?;
    reject_other_namespace_in(&body)?;
    let name = string_field_or_empty(&body, "AuthMethod");
    let find = |state: &State| Record::by_id(state, Collection::AuthMethod, name);
    let method = api.store.read(find).ok_or(UnknownToken)?;
    let identity =
        api.authenticator.authenticate(&api.env, &api.store, &method, string_field_or_empty(&body, "BearerToken"));
    let identity = Box::pin(identity).await.map_err(ApiError::internal)?;
    // The auth method may have been changed or deleted while the server waited for the identity provider.
    let members = api.store.read(|state| match find(state) {
        Some(current) if current.members == method.members => {
            Ok(granted_token_fields(state, name, &identity, &api.identity.datacenter))
        }
        Some(_) => Err(ApiError::new(StatusCode::CONFLICT, "the auth method was modified during the login: try again")),
        None => Err(UnknownToken.into()),
    })?;
    let now_ms = api.env.clock.wall_ms();
    if members.is_empty() {
        return Err(permission_denied_error("no binding rule of the auth method matches this login"));
    }
    let mut token = Record::new(Collection::AclToken, &api.env.uuid(), &api.env.uuid());
    token.members = members;
    let about = field_of(&body, "Meta").filter(|meta| meta.as_object().is_some_and(|meta| !meta.is_empty()));
    let about = about.map(|meta| format!(": {meta}")).unwrap_or_default();
    token.set("Description", format!("token created via login{about}").into());
    token.set("AuthMethod", name.into());
    token.set("Local", (method.string_field("TokenLocality") != "global").into());
    token.set("CreateTime", format_consul_time(now_ms).into());
    if let Ok(ttl_ms) = duration::parse_ms(method.string_field("MaxTokenTTL"))
        && ttl_ms > 0
    {
        token.expires_ms = now_ms.saturating_add(ttl_ms);
        token.set("ExpirationTime", format_consul_time(token.expires_ms).into());
    }
    write_documents(api, vec![token.conditional_put_op()]).await?;
    Ok(token::token_response_with_secret(api, request, &token.id))
}

pub(super) async fn logout(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    require_acls_enabled(api)?;
    let token = request.authorizer.token();
    let found = api.store.read(|state| Record::by_name(state, Collection::AclToken, token));
    let found = found.filter(|_| !token.is_empty()).ok_or(UnknownToken)?;
    if found.string_field("AuthMethod").is_empty() {
        return Err(permission_denied_error("the token was not created by a login"));
    }
    write_documents(api, vec![delete_document_op(Collection::AclToken, &found.id)]).await?;
    Ok(Response::json(request, api.limits.pretty, &true))
}

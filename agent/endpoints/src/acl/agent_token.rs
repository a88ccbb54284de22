//! `/v1/agent/token`: the tokens that this agent uses itself.

use agent_cluster::acl::TokenPurpose;
use agent_http::message::decode::{parse_json_body, string_field_or_empty};
use agent_http::message::{ApiError, Request, Response};
use agent_node_rules::local::Input;
use hyper::StatusCode;

use super::require_acls_enabled;
use crate::Api;

pub(super) async fn set(api: &Api, request: &Request) -> Result<Response, ApiError> {
    require_acls_enabled(api)?;
    let body = parse_json_body(&request.body)?;
    let word = request.path_after_route();
    let unknown = || ApiError::not_found(format!("Token {word:?} is unknown"));
    api.access.set_token(TokenPurpose::parse(word).ok_or_else(unknown)?, string_field_or_empty(&body, "Token"));
    // Trigger a sync, because registrations that were denied by ACLs may succeed with the new token.
    api.local.send(Input::ServersChanged).await?;
    api.access.save_tokens().await.map_err(|why| {
        ApiError::internal(format!(
            "the token is active, but could not be persisted and will be lost on restart: {why}"
        ))
    })?;
    tracing::info!(token = word, "Updated agent's ACL token");
    Ok(Response::empty(StatusCode::OK))
}

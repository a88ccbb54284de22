//! `/v1/internal/ui/login`: signs in to the web UI with a token, and signs out.

use std::time::Duration;

use agent_http::message::authorize::Authorizer;
use agent_http::message::decode::{field_of, parse_json_body, string_field_or_empty};
use agent_http::message::{ApiError, Request, Response};
use bytes::Bytes;
use hyper::header::HeaderMap;
use hyper::{Method, StatusCode, Uri};
use serde_json::json;

use super::LOGIN_PATH;
use super::sessions::ENDED_SESSION_TOKEN;
use crate::{Api, respond};

/// The delay before responding to an invalid token. The delay slows down attempts to guess a token.
const FAILED_SIGN_IN_DELAY: Duration = Duration::from_secs(1);

/// Returns the caller's sign-in status. If the caller has an unknown token, or has neither a session nor any
/// permissions, the response is a 401 that asks the caller to sign in.
pub(super) async fn sign_in_status(api: &Api, request: &Request) -> Result<Response, ApiError> {
    let authorizer = &request.authorizer;
    if authorizer.token() == ENDED_SESSION_TOKEN {
        // The session has ended: clear the cookie, and respond as if the request had no token.
        let mut response = get_with_token(api, request, LOGIN_PATH, "").await?;
        response.set_header("set-cookie", &api.sessions.end_session(""));
        return Ok(response);
    }
    let sees_nothing = || authorizer.resolved_token().is_some_and(|resolved| resolved.rights.denies_everything());
    if authorizer.is_token_unknown() || request.sender.session().is_none() && sees_nothing() {
        return Err(ApiError::new(StatusCode::UNAUTHORIZED, "sign in first"));
    }
    let view = json!({
        "AccessControl": api.access.settings.enabled,
        "SignedIn": request.sender.session().is_some(),
        "Datacenter": api.identity.datacenter,
    });
    Ok(Response::json(request, false, &view))
}

/// Sends an internal GET request to this agent with `token`.
async fn get_with_token(api: &Api, request: &Request, path: &'static str, token: &str) -> Result<Response, ApiError> {
    let uri = Uri::from_static(path);
    let asked = Request::new(Method::GET, &uri, &HeaderMap::new(), Bytes::new(), request.sender.client_address())?;
    let mut asked = Request { authorizer: Authorizer::new(token.to_owned()), ..asked };
    Ok(Box::pin(respond(api, &mut asked)).await)
}

/// Stores the token in a new session, and sets the session cookie. Ends the session that the cookie replaces.
pub(super) async fn sign_in(api: &Api, request: &Request) -> Result<Response, ApiError> {
    let body = parse_json_body(&request.body)?;
    let token = string_field_or_empty(&body, "Token").trim();
    if token.is_empty() {
        return Err(ApiError::bad_request("Token is missing: provide the secret ID of an ACL token"));
    }
    if api.access.resolve_recovery_token(token).is_none() {
        let answer = get_with_token(api, request, "/v1/acl/token/self", token).await?;
        if answer.status == StatusCode::FORBIDDEN {
            tokio::time::sleep(FAILED_SIGN_IN_DELAY).await;
        }
        if !answer.status.is_success() {
            return Ok(answer);
        }
    }
    if let Some(replaced) = request.sender.session() {
        api.sessions.end_session(replaced);
    }
    let is_encrypted = field_of(&body, "Encrypted").is_some_and(|value| *value == true);
    let page_key = api.env.uuid();
    let mut response = Response::json(request, false, &json!({"PageKey": page_key}));
    response.set_header("set-cookie", &api.sessions.start_session(token, &page_key, is_encrypted));
    Ok(response)
}

/// Ends the caller's session.
pub(super) async fn sign_out(api: &Api, request: &Request) -> Result<Response, ApiError> {
    let mut response = Response::json(request, false, &json!({}));
    if let Some(name) = request.sender.session() {
        response.set_header("set-cookie", &api.sessions.end_session(name));
    }
    Ok(response)
}

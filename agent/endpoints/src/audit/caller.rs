//! Identifies the token of an audited request. Nothing here authorizes a request.

use std::sync::Arc;
use std::time::Duration;

use agent_cluster::acl::{TokenLookupOutcome, TokenPurpose};
use agent_core::acl::ResolvedToken;
use agent_core::acl::record::Record;
use agent_core::state::tables::Collection;
use agent_http::message::Request;
use agent_node_rules::secret::Secret;
use agent_runtime::silence::timeout;
use hyper::HeaderMap;

use super::event::AuditedToken;
use crate::Api;
use crate::server::health_check_requests::restrict_health_check_request;

/// How long a client agent waits for its servers to identify a token that it has not seen before.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(2);

/// Returns the token that applies to a client's request: the token in the request, the token of its login session, or
/// the agent's default token.
pub(super) fn client_token(api: &Api, request: &mut Request, headers: &HeaderMap) -> Secret {
    // Ignore the errors here, because a rejected request must be recorded too.
    let _ = api.sessions.attach_session_token(request, headers);
    let _ = restrict_health_check_request(request, headers);
    request.authorizer.set_token_if_missing(|| api.access.token(TokenPurpose::Default));
    Secret(request.authorizer.token().to_owned())
}

/// Identifies a token. Returns `None` if ACLs are disabled or the token is unknown.
pub(super) async fn identify(api: &Api, secret: &str) -> Option<AuditedToken> {
    match (identify_from_cache(api, secret), api) {
        (None, Api::Client(client)) if api.access.settings.enabled => {
            let token = timeout(LOOKUP_TIMEOUT, client.permissions(secret)).await.ok()?.ok()??;
            describe_token(api, &token)
        }
        (found, _) => found,
    }
}

/// Identifies a token without waiting. The age of a cache entry does not matter, because accessor IDs never change.
pub(super) fn identify_from_cache(api: &Api, secret: &str) -> Option<AuditedToken> {
    let token = api.access.resolve_recovery_token(secret).or_else(|| cached_token(api, secret))?;
    describe_token(api, &token)
}

pub(super) fn cached_token(api: &Api, secret: &str) -> Option<Arc<ResolvedToken>> {
    match api {
        Api::Server(server) => api.access.resolve_cached(&server.store, secret).ok()?,
        Api::Client(_) => match api.access.fresh_cached_lookup(secret) {
            Ok(TokenLookupOutcome::Found(token)) | Err(Some(token)) => Some(token),
            _ => None,
        },
    }
}

fn describe_token(api: &Api, token: &ResolvedToken) -> Option<AuditedToken> {
    // Return `None` if there is no accessor ID, which means that the permissions come from the ACL down policy and not
    // from a token.
    let accessor = Some(token.accessor.as_str()).filter(|accessor| !accessor.is_empty())?;
    let record = stored_token(api, accessor);
    Some(AuditedToken::new(accessor, record.as_ref().map_or("", |record| record.string_field("Description"))))
}

/// Returns the stored token with this accessor ID. Always returns `None` on a client agent, which stores no tokens.
pub(super) fn stored_token(api: &Api, accessor: &str) -> Option<Record> {
    let Api::Server(server) = api else { return None };
    server.store.read(|state| Record::by_id(state, Collection::AclToken, accessor))
}

//! ACLs in a secondary datacenter that does not replicate tokens. Such a datacenter asks the primary datacenter to
//! resolve tokens, and forwards ACL API requests to the primary.

use std::sync::{Arc, Weak};

use agent_cluster::acl::{PrimaryDatacenterClient, TokenLookupOutcome, UnknownToken};
use agent_compat::go::encode_query;
use agent_core::acl::enforcement::is_bootstrapped;
use agent_core::acl::record::Record;
use agent_core::acl::resolve::{TokenResolutionContext, resolve};
use agent_core::encoding;
use agent_core::state::Command;
use agent_core::state::tables::{Collection, Index};
use agent_http::message::authorize::Authorizer;
use agent_http::message::{ApiError, Request, Response};
use agent_runtime::env::BoxFuture;
use agent_wan_rules::replication::records::is_local_token;
use agent_wan_rules::target::RemoteTarget;
use bytes::Bytes;
use hyper::header::HeaderMap;
use hyper::{Method, StatusCode};

use super::replication::wants_local_token;
use super::{bad_request, require_acls_enabled};
use crate::ServerApi;
use crate::routes::{Route, RouteKind};

/// The size limit for the encoded rules of one token, in bytes.
const RULES_BYTES_MAX: usize = 8 << 20;

/// The primary datacenter, as reached through a server's WAN connections. The reference is weak, because the server
/// owns this value.
pub struct WanPrimaryClient(pub Weak<ServerApi>);

impl PrimaryDatacenterClient for WanPrimaryClient {
    fn lookup<'a>(&'a self, secret: &'a str, is_cached: bool) -> BoxFuture<'a, TokenLookupOutcome> {
        Box::pin(async move {
            self.request_token_lookup(secret, is_cached).await.unwrap_or(TokenLookupOutcome::Unreachable)
        })
    }

    fn next_index(&self) -> BoxFuture<'_, Option<Index>> {
        Box::pin(async move { Some(self.0.upgrade()?.write(Command::Txn(Vec::new())).await.ok()?.index) })
    }
}

impl WanPrimaryClient {
    async fn request_token_lookup(&self, secret: &str, is_cached: bool) -> Option<TokenLookupOutcome> {
        let api = self.0.upgrade()?;
        let query = encode_query(&[("for".to_owned(), api.identity.datacenter.clone())]);
        let uri = format!("/v1/internal/acl/resolve?{query}").parse().ok()?;
        let request = Request::new(Method::GET, &uri, &HeaderMap::new(), Bytes::new(), None).ok()?;
        let request = Request { authorizer: Authorizer::new(secret.to_owned()), ..request };
        let response = api
            .wan
            .send_remote_http(RemoteTarget::Datacenter(&api.access.settings.primary), &request, is_cached)
            .await
            .ok()?;
        match response.status {
            StatusCode::OK => {
                let body = response.body.collect_limited(RULES_BYTES_MAX).await.ok()?;
                // If the rules cannot be decoded (they come from a newer version), treat the token as unknown.
                // Reporting the primary as unreachable would apply the ACL down policy, which could allow the request.
                Some(
                    encoding::from_bytes(&body)
                        .map_or(TokenLookupOutcome::Unknown, |token| TokenLookupOutcome::Found(Arc::new(token))),
                )
            }
            // The primary has ACLs disabled, does not know the token, or runs a version without this endpoint.
            StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN | StatusCode::NOT_FOUND => {
                Some(TokenLookupOutcome::Unknown)
            }
            _ => None,
        }
    }
}

/// Runs in the primary datacenter. Returns the permissions that the request's token has in the secondary datacenter
/// that `?for=` names.
///
/// A local token is valid only in its own datacenter. The primary's local tokens are therefore reported as unknown.
pub(super) async fn resolve_token_for_secondary(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    require_acls_enabled(api)?;
    let datacenter = request
        .parameter("for")
        .ok_or_else(|| bad_request("Missing datacenter name: set the `for` query parameter"))?;
    let place = TokenResolutionContext { datacenter: datacenter.to_owned(), default: api.access.settings.default };
    let state = api.store.snapshot();
    let secret = request.authorizer.token();
    let is_local = Record::by_name(&state, Collection::AclToken, secret).is_some_and(|token| is_local_token(&token));
    let is_valid = !is_local && api.access.settings.enabled;
    let token = resolve(&state, secret, api.env.clock.wall_ms(), &place).filter(|_| is_valid).ok_or(UnknownToken)?;
    let body = postcard::to_vec(&token).map_err(ApiError::internal)?;
    Ok(Response::text(StatusCode::OK, body))
}

/// Returns the primary datacenter if the request is about tokens, policies or roles that only the primary stores.
///
/// # Errors
/// Returns status 400 for a request to write a local token. The token would be stored here, but its policies exist only
/// in the primary datacenter.
pub fn forwarding_target<'a>(
    api: &'a ServerApi,
    request: &Request,
    route: &Route,
) -> Result<Option<&'a str>, ApiError> {
    let Some(primary) = api.access.settings.token_lookup_datacenter().filter(|_| !request.sender.is_remote()) else {
        return Ok(None);
    };
    let (collection, id) = match route.kind {
        RouteKind::OwnToken => {
            return Ok(api.access.is_resolved_by_primary(&api.store, request.authorizer.token()).then_some(primary));
        }
        RouteKind::AclRecord(Some(collection)) => (collection, request.path_after_route()),
        _ => return Ok(None),
    };
    // Serve the request locally in these cases:
    // - ACLs were bootstrapped in this datacenter.
    // - The requested token, policy or role is stored here.
    // - The query has `?authmethod=`, because tokens from a login are always stored here.
    let is_own = api.store.read(|state| is_bootstrapped(state) || state.document(collection, id).value.is_some());
    if is_own || request.has_parameter("authmethod") {
        return Ok(None);
    }
    if collection == Collection::AclToken && wants_local_token(request) {
        return Err(bad_request("Local tokens are disabled: set acl.enable_token_replication = true on the servers"));
    }
    Ok(Some(primary))
}

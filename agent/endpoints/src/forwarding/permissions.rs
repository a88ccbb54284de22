//! Asks a server for a token's permissions, on a client agent or on a server whose disk has failed.

use std::sync::Arc;

use agent_cluster::acl::{TokenLookupOutcome, TokenPermissions, UnknownToken, is_delegated_token};
use agent_cluster::rpc::{HttpHead, RequestHead};
use agent_core::acl::ResolvedToken;
use agent_core::encoding;
use agent_core::forwarding::timeouts::SLOW_SERVER_SILENCE;
use agent_core::forwarding::{Policy, RouteNeeds};
use agent_http::message::Response;
use agent_runtime::silence::timeout;
use bytes::Bytes;
use hyper::StatusCode;

use super::is_unknown_token;
use crate::body_cache::cache_key_suffix;
use crate::{ClientApi, ServerApi};

/// For a lookup whose caller can fall back on cached permissions.
const REFRESH_POLICY: Policy = Policy::ONE_ROUND.with_silence_timeout(SLOW_SERVER_SILENCE);

fn build_permissions_lookup<'a>(agent: &'a str, token: &'a str) -> RequestHead<'a> {
    RequestHead::Http(HttpHead { method: "GET", uri: "/v1/internal/acl/rights?stale".into(), token, agent, peer: None })
}

impl ServerApi {
    /// Fetches a token's permissions from the leader while this server cannot write to its disk. Returns `None` if the
    /// disk is writable, the token is a temporary token of a site connection, no other server is the leader, or the
    /// leader gives no usable response.
    pub(crate) async fn fetch_permissions_from_leader(
        &self,
        secret: &str,
    ) -> Option<Result<TokenPermissions, UnknownToken>> {
        let leader = self.consensus.leader_if_local_disk_is_faulty().filter(|_| !is_delegated_token(secret))?;
        let head = build_permissions_lookup(&self.identity.node_name, secret);
        let request = self.servers.forward_http(leader.address, &head, Bytes::new());
        decode_permissions(&Box::pin(timeout(SLOW_SERVER_SILENCE, request)).await.ok()?.ok()?)
    }
}

/// Decodes the response to a [`build_permissions_lookup`]. Returns `None` if the response contains neither permissions
/// nor an "unknown token" error.
fn decode_permissions(response: &Response) -> Option<Result<TokenPermissions, UnknownToken>> {
    if response.status != StatusCode::OK {
        return is_unknown_token(response).then_some(Err(UnknownToken));
    }
    let token = encoding::from_bytes::<Option<ResolvedToken>>(response.body_bytes()).ok()?;
    Some(Ok(token.map(Arc::new)))
}

impl ClientApi {
    /// Returns a token's permissions, from a server or the cache.
    ///
    /// # Errors
    /// There is no such token.
    pub async fn permissions(&self, secret: &str) -> Result<TokenPermissions, UnknownToken> {
        let last = match self.access.fresh_cached_lookup(secret) {
            Ok(fresh) => return self.access.permissions_from_lookup(fresh),
            Err(last) => last,
        };
        let head = build_permissions_lookup(&self.identity.node_name, secret);
        let retry_policy = match &last {
            Some(_) => REFRESH_POLICY,
            None => Policy::for_route(RouteNeeds::READ, self.servers.hold_time, false),
        };
        let answered = self
            .servers
            .call_with_retries(retry_policy, |to| self.servers.pool.forward_http(to, &head, Bytes::new()))
            .await;
        let lookup = match answered {
            Ok(response) if response.status == StatusCode::OK => {
                match encoding::from_bytes::<Option<ResolvedToken>>(response.body_bytes()) {
                    Ok(None) => return Ok(None),
                    Ok(Some(token)) if token.is_from_down_policy() => TokenLookupOutcome::Unreachable,
                    Ok(Some(token)) => TokenLookupOutcome::Found(Arc::new(token)),
                    Err(error) => {
                        tracing::warn!(%error, "could not decode the token permissions that a server sent");
                        TokenLookupOutcome::Unknown
                    }
                }
            }
            Ok(response) if is_unknown_token(&response) => {
                self.evict_token_caches(secret);
                return Err(UnknownToken);
            }
            Ok(_) | Err(_) => TokenLookupOutcome::Unreachable,
        };
        self.access.record_lookup_result(secret, lookup)
    }

    /// Fetches a token's permissions without using or changing the cache. Returns `None` if no server gives a usable
    /// response.
    pub(crate) async fn fetch_current_permissions(
        &self,
        secret: &str,
    ) -> Option<Result<TokenPermissions, UnknownToken>> {
        let head = build_permissions_lookup(&self.identity.node_name, secret);
        let request = |to| self.servers.pool.forward_http(to, &head, Bytes::new());
        decode_permissions(&self.servers.call_with_retries(REFRESH_POLICY, request).await.ok()?)
    }

    /// Drops everything that is cached for a token that the servers no longer know.
    pub(super) fn evict_token_caches(&self, secret: &str) {
        self.servers.seen.evict_by_query_suffix(&cache_key_suffix(secret));
        self.subscriptions.evict_token(secret);
        // Cache the token as unknown. The result is ignored, because it is always an `UnknownToken` error for this
        // input.
        let _ = self.access.record_lookup_result(secret, TokenLookupOutcome::Unknown);
    }
}
